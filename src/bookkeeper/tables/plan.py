"""The arguments and the report of the job that writes a table."""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

from ..spark.errors import MissingRequirementError, OptionError
from ..version import install_hint
from .doubts import cases_for

APPEND, LATEST = "append", "latest"
COPY_ON_WRITE, MERGE_ON_READ = "copy-on-write", "merge-on-read"
EPOCH_UNITS = {"s": 10**9, "ms": 10**6, "us": 1000, "ns": 1}
IDENTITY = "identity"
REPORTED_TEXTS = ("schema_changes", "erasure_delays", "open_transactions", "key_warnings")
_PARTITION = re.compile(r"\s*(?:(year|month|day|hour)s?\s*\(\s*([^()]+?)\s*\)|([^()\s][^()]*?))\s*", re.IGNORECASE)
_PACKAGES = {"delta": ("deltalake", "obstore", "botocore", "pyroaring"), "iceberg": ("pyiceberg",)}
_FIXED_OPTIONS = {
    "columns", "rowmode", "includeheaders", "stream", "streams", "streampattern", "topic", "subscribe",
    "subscribepattern", "uri",
}  # fmt: skip


class PartitionBy(NamedTuple):
    """A column by which a table is partitioned, and the transform of its values."""

    transform: str
    column: str


def parse_partitions(text: str) -> list[PartitionBy]:
    """Parse a list such as `day(placed), country`. Raises `OptionError`."""
    parts = []
    for each in text.split(",") if text.strip() else ():
        if not (found := _PARTITION.fullmatch(each)):
            raise OptionError(
                f"cannot partition by {each.strip()!r}; name a column, or year, month, day or hour(COLUMN)"
            )
        parts.append(PartitionBy((found[1] or IDENTITY).lower(), (found[2] or found[3]).strip("`")))
    if len({part.column for part in parts}) < len(parts):
        raise OptionError(f"the partitions {text!r} name a column twice; keep one")
    return parts


def parse_fields(text: str) -> set[str]:
    """Parse a list such as `email, address.street` into lower case. Raises `OptionError`."""
    names = {each.strip().replace("`", "").lower() for each in text.split(",")} if text.strip() else set()
    for name in names:
        if not all(name.split(".")) or re.search(r"\*|\[\d*\]", name):
            raise OptionError(f"cannot omit {name!r}; name a field, such as email or addresses.street")
        if name in ("_key", "_partition", "_offset", "_timestamp", "_txid", "_deleted", "_headers"):
            raise OptionError(f"cannot omit {name}, which describes the record; name a field of its value")
    return names


class RegistryAccess(NamedTuple):
    """What a process needs to decode the records of one topic."""

    settings: Mapping[str, str]
    """Those of Confluent's `SchemaRegistryClient`, as text."""
    topic: str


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
    history: float | None = None
    retry_timeout: float | None = None
    options: Mapping[str, str] = field(default_factory=dict, repr=False)
    updates: str | None = None
    partition_by: str | None = None
    portable_names: bool = False
    headers: bool = False
    epoch_units: Mapping[str, str] = field(default_factory=dict)
    pattern: bool = False
    metrics: str | None = None
    omit: str = ""
    stop_omitting: str = ""
    erase_after: float | None = None
    change_columns: bool = False
    accept: Sequence[str] = ()
    shared: bool = False
    """Whether a pattern has selected the source, so that the options may name columns which it lacks."""

    def __post_init__(self) -> None:
        if self.format not in _PACKAGES:
            raise OptionError(f"the table format must be delta or iceberg, not {self.format!r}")
        if self.mode not in (APPEND, LATEST):
            raise OptionError(f"the mode must be append or latest, not {self.mode!r}")
        if self.catalog is not None and self.format != "iceberg":
            raise OptionError("a catalog needs the format iceberg")
        if not self.interval > 0 or not (self.history or 0) >= 0:
            raise OptionError("the interval must be positive, and the history must not be negative")
        if self.registry is not None and not self.registry.get("url"):
            raise OptionError("the settings of the schema registry lack its url")
        if fixed := [name for name in self.options if name.lower() in _FIXED_OPTIONS]:
            raise OptionError(f"the job sets the option {fixed[0]} itself; remove it")
        _require(self.format, *_PACKAGES[self.format])
        if self.registry is not None:
            _require("registry", "confluent_kafka", "authlib")
        if self.updates not in (None, COPY_ON_WRITE, MERGE_ON_READ):
            raise OptionError(f"updates must be {COPY_ON_WRITE} or {MERGE_ON_READ}, not {self.updates!r}")
        if self.updates == MERGE_ON_READ and self.mode != LATEST:
            raise OptionError(f"{MERGE_ON_READ} needs the mode latest, because the mode append updates no rows")
        if unknown := set(self.epoch_units.values()) - EPOCH_UNITS.keys():
            raise OptionError(f"an epoch unit must be s, ms, us or ns, not {min(unknown)!r}")
        if parse_partitions(self.partition_by or "") and self.format == "iceberg":
            _require(self.format, "pyiceberg_core")
        if self.metrics is not None:
            _require(self.format, "prometheus_client")
        if self.pattern:
            self._check_pattern()
        if both := parse_fields(self.omit) & parse_fields(self.stop_omitting):
            raise OptionError(f"the field {min(both)} is named both to omit and to stop omitting; remove one")
        if not (self.erase_after or 0) >= 0:
            raise OptionError("the time after which deleted rows are erased must not be negative")
        if self.change_columns and not self.debezium:
            raise OptionError("only change events have an operation and a source position; add --debezium")
        cases_for(self.source, self.accept)

    @property
    def schemas(self) -> RegistryAccess | None:
        return None if self.registry is None else RegistryAccess(self.registry, self.source.partition("/")[0])

    def _check_pattern(self) -> None:
        try:
            re.compile(self.source)
        except re.error as error:
            raise OptionError(f"the pattern {self.source!r} is not a regular expression: {error}") from None
        for name in filter(None, (self.table, self.dead_letters)):
            if "{topic}" not in name:
                raise OptionError(f"with a pattern, each topic needs its own table; put {{topic}} into {name}")

    def for_topic(self, topic: str) -> TablePlan:
        """Return the plan for one of the pattern's topics."""
        found = re.fullmatch(self.source, topic)
        name = found[1] if found and found.re.groups and (found[1] or "").strip(".") else topic
        name = name if self.catalog is None else re.sub(r"\W", "_", name)
        letters = self.dead_letters and self.dead_letters.replace("{topic}", name)
        table = self.table.replace("{topic}", name)
        return replace(self, source=topic, table=table, dead_letters=letters, pattern=False, shared=True)


def _require(extra: str, *packages: str) -> None:
    for package in packages:
        if importlib.util.find_spec(package) is None:
            hint = f"; {extra}-platform leaves an installed PySpark as it is" * (extra in _PACKAGES)
            raise MissingRequirementError(f"the job needs the Python package {package}: {install_hint(extra)}{hint}")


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
    holds_retention: bool = field(default=True, kw_only=True)
    """False if the job's profile has the role `read`, which cannot store that subscriber."""
    unavailable_values: int = 0
    """The values that Debezium omitted and the table did not have, which were stored as null."""
    doubtful_nulls: int = 0
    """The stored nulls that Debezium may have sent for unchanged long values."""
    tables: Mapping[str, TableReport] = field(default_factory=dict, hash=False)
    """With a pattern: the report of each topic. The other fields are then totals."""
    error: str | None = None
    """Why the table's last attempt has failed, if it has."""
    erasure_delays: tuple[str, ...] = ()
    """What can keep deleted rows for longer than `erase_after`."""
    open_transactions: tuple[str, ...] = ()
    """Each names a transaction that keeps later records out of the table."""
    blocked_records: int = 0
    """The records that wait for those transactions. `lag` does not include them."""
    key_warnings: tuple[str, ...] = ()
    """Why a key may have several rows."""
    duplicate_keys: int = 0
    """The primary keys that had several rows when the run started."""
    remembered_options: str = ""
    """The options that the table applies in every run, as a command line has them."""

    def as_dict(self) -> dict[str, Any]:
        """Return the report as JSON values."""
        tables = {topic: each.as_dict() for topic, each in self.tables.items()}
        lists = {name: list(getattr(self, name)) for name in REPORTED_TEXTS}
        return {**asdict(self), **lists, "tables": tables}
