"""The client cache of a Spark worker."""

from __future__ import annotations

import subprocess
import sys
from importlib.machinery import ModuleSpec
from typing import Any

import pytest

from bookkeeper import ClientConfiguration, NamespaceNotBoundError
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.spark import session


class Silent:
    """A stub without a connection."""

    def close(self) -> None:
        pass


@pytest.mark.parametrize(
    ("started_as", "times"), [("pyspark.daemon", 1), ("pyspark.worker", 1), ("pytest.__main__", 0), (None, 0)]
)
def test_only_spark_workers_freeze_loaded_objects(
    monkeypatch: pytest.MonkeyPatch, started_as: str | None, times: int
) -> None:
    """A user's program is left alone, and a freeze for each connection would leak closed clients."""
    frozen: list[RealRuntime] = []
    monkeypatch.setattr(RealRuntime, "freeze_memory", lambda self: frozen.append(self))
    spec = started_as and ModuleSpec(started_as, None)
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", spec)
    kept: Any = session._Cache()
    for key in ("a", "b", "a"):
        with kept.lease((key,), Silent):
            assert len(frozen) == times
    for number in range(session.FREEZE_AFTER_MODULES):
        monkeypatch.setitem(sys.modules, f"imported_later_{number}", session)
    for _ in range(2):
        with kept.lease(("a",), Silent):
            assert len(frozen) == 2 * times
    kept.close()


def test_a_missing_namespace_names_the_command_that_creates_it(monkeypatch):
    def refuse(*_):
        raise NamespaceNotBoundError("there is no namespace at /a or above it: open the namespace with create=True")

    monkeypatch.setattr(session, "Connected", refuse)
    monkeypatch.setattr(session, "open_namespace", lambda *_, **__: None)
    with (
        pytest.raises(NamespaceNotBoundError, match="above it: check the URI, or run `bookkeeper stream create"),
        session.namespace_session("distributedlog-memory://x/ledgers?namespace=/a", ClientConfiguration(), 1),
    ):
        pass


def test_parsing_options_loads_neither_the_client_nor_its_settings() -> None:
    """Spark starts several processes for each query, and most of them do only this."""
    code = (
        "import sys; from pyspark_bookkeeper import DefaultSource as Source\n"
        "source = Source({'uri': 'x', 'stream': 'a', 'rowMode': 'kafka'}); source.streamReader(source.schema())\n"
        "print({'bookkeeper.config', 'bookkeeper.client.client', 'pandas'} & set(sys.modules))"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"
