"""Validates the options of stream reads and of `readStream` (spec streams §17). `option_table` lists them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from ... import SchemaError, StreamSchema
from ...streams.rows.evolution import changes, merge
from ...streams.rows.types import DataType, leaves
from ...topics.topic import OFFSETS_TOPIC
from ..errors import OptionError
from ..option_table import Operation, OptionValues
from ..options import ReadOptions, check_columns, listed_columns
from .admission import Limits, MinBatch
from .conditions import EVERY, Conditions
from .offsets import LEDGERS, STREAMS
from .row_filter import RowCondition
from .starting import EARLIEST, LATEST, RequestedOffsets, parse_starting
from .subscription import NAMING as NAMING_TOPICS
from .subscription import Subscription

MAX_LOGS = 5000
"""The maximum number of streams or ledgers in a query, whose checkpoint stores an offset for each in every batch."""

RECORD_COLUMNS = (
    "stream", "segment", "ledger_id", "entry_id", "slot", "dlsn", "txid", "sequence_id", "timestamp", "payload",
)  # fmt: skip
KAFKA_COLUMNS = ("key", "value", "topic", "partition", "offset", "timestamp", "timestampType")
KEY, HEADERS = "key", "headers"
NATIVE_COLUMNS = (*RECORD_COLUMNS, KEY, HEADERS)

NAMING = ("stream", "streams", "streamPattern", *NAMING_TOPICS)
"""The options that select streams or topics instead of ledgers."""


@dataclass(frozen=True, slots=True)
class TypedRead:
    """The columns to decode, filter and output when Spark reads streams that have a row schema."""

    row: DataType
    """The columns to decode from the stored rows."""
    names: tuple[str, ...]
    """The output columns in order, including record columns such as `_txid`."""
    loaded: DataType | None = None
    """The streams' columns when the DataFrame was loaded, merged with the columns to decode."""
    selected: bool = False
    """Whether `.schema(...)`, or the option `columns` without `*`, fixes the columns to read."""
    conditions: tuple[RowCondition, ...] = ()
    """The conditions of `where` on the streams' own columns, which are decoded even if they are not output."""
    skips_tombstones: bool = False

    def check(self, stream: str, schema: StreamSchema | None) -> StreamSchema:
        """Check that a stream's row schema is compatible with this read, and return it. Raises `SchemaError`."""
        if schema is None:
            raise SchemaError(f"stream {stream} has no schema; read it separately, with rowMode=native")
        try:
            merge(schema.row, self.row, convert=True)
        except SchemaError as error:
            raise SchemaError(f"stream {stream}: {error}") from None
        return schema

    def check_width(self, stream: str, schema: StreamSchema) -> None:
        """Raise `SchemaError` if the read declares a narrower type than the stream stores, such as int for bigint."""
        if any(changes(self.row, schema.row, added=False)):
            stored, declared = dict(leaves(schema.row)), dict(leaves(self.row))
            path = next(
                key for key in declared if key in stored and any(changes(declared[key], stored[key], added=False))
            )
            raise SchemaError(
                f"stream {stream}: the column {path} is stored as {stored[path]}, not {declared[path]}; "
                "use the stored type"
            )

    def check_names(self, stored: DataType) -> None:
        """Raise `OptionError` if this read asks for a column that none of its streams has."""
        check_columns([name for name, _ in self.row.fields], tuple(name for name, _ in stored.fields))


@dataclass(frozen=True)
class StreamOptions:
    """The validated options of a batch read of streams, or of any streaming read. Durations are in seconds."""

    reads: ReadOptions
    """The options for reading the underlying ledgers. For streams, their `uri` is the namespace URI."""
    kind: str
    """The kind of source: `offsets.STREAMS` or `offsets.LEDGERS`."""
    logs: tuple[str, ...]
    """The stream names or ledger ids to read. Empty if `pattern` or `topics` selects the streams."""
    pattern: str | None
    topics: Subscription | None
    columns: tuple[str, ...]
    every: tuple[str, ...]
    """The columns that a user's schema may name."""
    starting: RequestedOffsets
    ending: RequestedOffsets
    limits: Limits
    patience: MinBatch
    min_poll: float
    txid_as_timestamp: bool
    timestamp_mode: str | None
    """The option `timestampMode`; None if it is not given, which means `filter` except for topics."""
    read_from: str
    source_id: str | None
    where: Conditions
    wait_for_streams: float
    strict_rows: bool
    """Whether a record that is not a valid row fails a typed read."""
    skips_tombstones: bool
    fail_on_source_change: bool
    typed: TypedRead | None = None
    """The output columns of a read of typed streams. If set, `columns` are the record columns they are decoded from."""
    awaits_schema: bool = False
    """Whether records are read only because no stream had a schema or records when the DataFrame was loaded."""

    @classmethod
    def parse(cls, options: Mapping[str, str], *, streaming: bool | None, typed: bool = False) -> StreamOptions:
        """Parse and validate the options of a read. Raises `OptionError`.

        `streaming` is None while Spark only asks for the schema. `typed` lets `where` use the stream's schema columns.
        """
        given = OptionValues(options)
        kind = STREAMS if selects_streams(options) else LEDGERS
        if kind == STREAMS:
            operations = {None: Operation.STREAMS, True: Operation.STREAM_QUERY, False: Operation.STREAM_BATCH}
            given.validate(operations[streaming])
            reads, names = ReadOptions.common(given, namespace=True), _names(given)
            columns, every = _columns(options)
        else:
            reads = ReadOptions.parse(options, Operation.LEDGER_QUERY)
            names = _ledgers(reads)
            columns = every = reads.columns
        check_count(names)
        return cls(
            reads=reads,
            kind=kind,
            logs=names,
            pattern=given["streamPattern"],
            topics=Subscription.parse(given),
            columns=columns,
            every=every,
            starting=parse_starting(given, "starting", LATEST if streaming else EARLIEST, kind, names or None),
            ending=parse_starting(given, "ending", LATEST, kind, names or None),
            limits=Limits(given["maxEntriesPerTrigger"], given["maxBytesPerTrigger"], _max_records(given)),
            patience=_minimum_batch(given),
            min_poll=given["minPollInterval"],
            txid_as_timestamp=given["txidAsTimestamp"],
            timestamp_mode=given["timestampMode"],
            read_from=given["readFrom"],
            source_id=_source_id(given, kind),
            where=Conditions.parse(given["where"], typed=typed) if kind == STREAMS and "where" in given else EVERY,
            wait_for_streams=_wait(given),
            strict_rows=given["malformedRows"] == "fail",
            skips_tombstones=given["tombstones"] == "skip",
            fail_on_source_change=given["failOnSourceChange"],
        )

    @property
    def discovers(self) -> bool:
        """Whether the set of streams can change while a query runs."""
        return self.pattern is not None or self.topics is not None

    def reads_stream(self, name: str) -> bool:
        """Return whether the options select this stream."""
        if self.topics is not None:
            return self.topics.has_stream(name)
        if self.pattern is None:
            return name in self.logs
        return re.fullmatch(self.pattern, name) is not None and not name.startswith(f"{OFFSETS_TOPIC}/")

    def with_columns(self, columns: tuple[str, ...]) -> StreamOptions:
        """Return a copy that reads these columns."""
        return replace(self, columns=columns)


def row_mode(options: Mapping[str, str]) -> str:
    return str(OptionValues(options)["rowMode"])


def columns_of(options: Mapping[str, str]) -> tuple[str, ...]:
    """Return the column names that the options select for streams without a row schema. Raises `OptionError`."""
    return _columns(options)[0]


def check_count(names: Iterable[str]) -> None:
    """Raise `OptionError` for more streams or ledgers than a query can have."""
    count = len(tuple(names))
    if count > MAX_LOGS:
        raise OptionError(f"{count} streams or ledgers in one query are too many: {MAX_LOGS} at most")


def selects_streams(options: Mapping[str, str]) -> bool:
    """Return whether the options select streams or topics instead of ledgers."""
    return any(name in OptionValues(options) for name in NAMING)


def selects_topics(options: Mapping[str, str]) -> bool:
    return any(name in OptionValues(options) for name in NAMING_TOPICS)


def _max_records(given: OptionValues) -> int | None:
    if "maxRecordsPerTrigger" in given:
        given.refuse("maxOffsetsPerTrigger", "an alias of maxRecordsPerTrigger; set only one of them")
    records: int | None = given["maxRecordsPerTrigger"] or given["maxOffsetsPerTrigger"]
    return records


def _minimum_batch(given: OptionValues) -> MinBatch:
    if (records := given["minOffsetsPerTrigger"]) is not None:
        given.refuse("minEntriesPerTrigger", "set either this or minOffsetsPerTrigger")
        if records > (_max_records(given) or records):
            raise OptionError(f"minOffsetsPerTrigger={records} is more than maxOffsetsPerTrigger={_max_records(given)}")
        return MinBatch(records, given["maxTriggerDelay"], counts_records=True)
    least, most = given["minEntriesPerTrigger"], given["maxEntriesPerTrigger"]
    if least is None:
        given.refuse("maxTriggerDelay", "requires minEntriesPerTrigger or minOffsetsPerTrigger")
    elif most is not None and least > most:
        raise OptionError(f"minEntriesPerTrigger={least} is more than maxEntriesPerTrigger={most}")
    return MinBatch(least or 0, given["maxTriggerDelay"])


def _wait(given: OptionValues) -> float:
    if "streamPattern" in given:
        given.refuse("waitForStream", "requires stream or streams; streamPattern discovers new streams itself")
    if "subscribePattern" in given:
        given.refuse("waitForStream", "requires subscribe; subscribePattern discovers new topics itself")
    return given["waitForStream"] or 0.0


def _source_id(given: OptionValues, kind: str) -> str | None:
    name: str | None = given["sourceId"]
    if name is None:
        return None
    if kind != STREAMS:
        raise OptionError("sourceId: applies only to streams; ledgers have no subscribers")
    if not name or "/" in name:
        raise OptionError(f"sourceId={name!r} must be non-empty and contain no slash")
    return name


def _names(given: OptionValues) -> tuple[str, ...]:
    option, *others = (name for name in NAMING if name in given)
    if others:
        raise OptionError(f"streams are named twice: give one of the options {', '.join(NAMING)}")
    if option not in ("stream", "streams"):
        return ()
    names = [given["stream"].strip()] if option == "stream" else given["streams"]
    if not any(names):
        raise OptionError(f"the option {option} names no stream")
    return tuple(dict.fromkeys(names))


def _ledgers(reads: ReadOptions) -> tuple[str, ...]:
    selection = reads.selection
    if selection.everything or selection.ranges or selection.custom:
        raise OptionError("readStream needs explicit ledger ids, such as ledgers=5 or ledgers=5,7")
    for name, found, default in (
        ("entriesFrom", reads.entries_from, 0),
        ("entriesTo", reads.entries_to, None),
        ("where", reads.where, type(reads.where)()),
        ("openLedgers", reads.open_ledgers, "lac"),
    ):
        if found != default:
            raise OptionError(f"{name}: valid only with read; for readStream see startingOffsets")
    return tuple(str(ledger_id) for ledger_id in selection.ids)


def _columns(options: Mapping[str, str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the columns that a read outputs by default, and all those that `.schema(...)` may select."""
    given = OptionValues(options)
    if given["rowMode"] == "kafka" or (given["rowMode"] == "auto" and selects_topics(options)):
        every: tuple[str, ...] = (*KAFKA_COLUMNS, HEADERS)
        columns = every if given["includeHeaders"] else KAFKA_COLUMNS
    else:
        given.refuse("includeHeaders", "requires rowMode=kafka; in native mode, list headers in the columns option")
        every, columns = NATIVE_COLUMNS, RECORD_COLUMNS
    if "columns" in given:
        columns = every = listed_columns(given, every)
    return columns, every
