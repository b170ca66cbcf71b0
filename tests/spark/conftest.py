"""One cluster of bookies and one local Spark for all of these tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

pytest.importorskip("pyspark")

from pyspark.sql import SparkSession

from bookkeeper.spark.compat import HAS_ADMISSION_CONTROL
from bookkeeper.spark.launch import spark_session
from bookkeeper.spark.session import close_idle

from .support import LiveCluster


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents:
            item.add_marker(pytest.mark.spark)
            if not HAS_ADMISSION_CONTROL:  # older PySpark leaves the socket of each collect() open
                item.add_marker(pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning"))


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LiveCluster]:
    """Four bookies."""
    running = LiveCluster(tmp_path_factory.mktemp("bookies"), 4)
    yield running
    running.close()


@pytest.fixture(scope="package")
def shared_spark() -> Iterator[ExitStack]:
    """Owns the local session. A process has one Spark at a time, so tests of a standalone cluster close this first."""
    with ExitStack() as stack:
        yield stack
    close_idle()


@pytest.fixture(scope="module")
def spark(shared_spark: ExitStack) -> SparkSession:
    """The shared session on two threads; `spark_session` starts one only if none is running."""
    session = shared_spark.enter_context(spark_session("tests", "local[2]"))
    session.conf.set("spark.sql.shuffle.partitions", "2")
    return session
