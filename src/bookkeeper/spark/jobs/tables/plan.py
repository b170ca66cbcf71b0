"""The arguments and the report of the job that writes a table."""

from __future__ import annotations

import importlib.util
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from ....version import install_hint
from ...errors import MissingRequirementError, OptionError

APPEND, LATEST = "append", "latest"
_PACKAGES = {"delta": "deltalake", "iceberg": "pyiceberg"}
_FIXED_OPTIONS = {
    "columns", "rowmode", "includeheaders", "stream", "streams", "streampattern", "topic", "subscribe",
    "subscribepattern", "uri",
}  # fmt: skip


@dataclass(frozen=True)
class TablePlan:
    """The arguments of `bookkeeper.spark.to_table`, which describes them. Raises `OptionError`."""

    uri: str
    source: str
    table: str
    format: str = "delta"
    mode: str = APPEND
    schema: str | None = None
    debezium: bool = False
    registry: Mapping[str, str] | None = field(default=None, repr=False)
    dead_letters: str | None = None
    catalog: str | None = None
    follow: bool = False
    interval: float = 30.0
    history: float = 900.0
    retry_timeout: float | None = None
    options: Mapping[str, str] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        if self.format not in _PACKAGES:
            raise OptionError(f"the table format must be delta or iceberg, not {self.format!r}")
        if self.mode not in (APPEND, LATEST):
            raise OptionError(f"the mode must be append or latest, not {self.mode!r}")
        if self.catalog is not None and self.format != "iceberg":
            raise OptionError("a catalog needs the format iceberg")
        if not self.interval > 0 or not self.history >= 0:
            raise OptionError("the interval must be positive, and the history must not be negative")
        if self.registry is not None and not self.registry.get("url"):
            raise OptionError("the settings of the schema registry lack its url")
        if fixed := [name for name in self.options if name.lower() in _FIXED_OPTIONS]:
            raise OptionError(f"the job sets the option {fixed[0]} itself; remove it")
        _require(self.format, _PACKAGES[self.format])
        if self.registry is not None:
            _require("registry", "confluent_kafka", "authlib")


def _require(extra: str, *packages: str) -> None:
    for package in packages:
        if importlib.util.find_spec(package) is None:
            raise MissingRequirementError(f"the job needs the Python package {package}: {install_hint(extra)}")


@dataclass(frozen=True)
class TableReport:
    """What a run of `bookkeeper.spark.to_table` has done so far."""

    records: int = 0
    """The records that were committed, including deletions and dead letters."""
    dead_letters: int = 0
    batches: int = 0
    lag: int = 0
    """The records of the source that the table did not reflect at the last poll."""
    files: int = 0
    """The table's data files."""
    seconds: float = 0.0
    schema_changes: tuple[str, ...] = ()
    subscriber: str = ""
    """The name under which the job keeps unread records from retention and compaction."""

    def as_dict(self) -> dict[str, Any]:
        """Return the report as JSON values."""
        return {**asdict(self), "schema_changes": list(self.schema_changes)}
