"""Validates the sink's options, and maps a DataFrame's columns to record fields (spec streams §17.6)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from ... import Compression
from ...errors import InvalidStreamNameError
from ...streams.catalog.naming import stream_name
from ...streams.rows.evolution import check_storable
from ...streams.rows.types import DataType, struct_of
from ...topics.errors import InvalidTopicError
from ...topics.topic import check_topic_name
from ..errors import OptionError
from ..option_table import Operation, OptionValues
from ..options import client_configuration, client_settings
from ..profiles import uri_of
from ..streaming.typed_rows import DELETED

if TYPE_CHECKING:
    from ...config import ClientConfiguration

BYTES = ("binary", "string")
INTEGERS = ("tinyint", "smallint", "int", "bigint")
ROLES = {
    "streamColumn": ("string",),
    "keyColumn": (*BYTES, *INTEGERS, "boolean", "date", "decimal"),
    "timestampColumn": ("timestamp", "timestamp_ntz", "date", "bigint"),
    "txidColumn": INTEGERS,
    "rawColumn": BYTES,
    "deletedColumn": ("boolean",),
}
"""Options that name a column of typed rows, and the types that it may have."""

PAYLOADS = ("payload", "value")
TXID = "txid"
TARGETS = ("stream", "topic")
TYPES = {
    **dict.fromkeys((*PAYLOADS, "key"), BYTES),
    **dict.fromkeys(TARGETS, ("string",)),
    "headers": ("array<struct<key:string,value:binary>>",),
    "timestamp": ("timestamp",),
    TXID: ("bigint",),
}
"""The columns of untyped records, and the Spark types that each may have."""

KAFKA_SOURCE_COLUMNS = ("partition", "offset", "timestampType")
"""The columns of Spark's Kafka source that say where a record was read. The sink does not store them."""

KAFKA_SINK_COLUMNS = ("key", "value", "headers", "topic", "partition")
"""The only columns that `rowMode=kafka` uses."""

_DEFAULTS = OptionValues({}, write=True)


@dataclass(frozen=True, slots=True)
class MergePolicy:
    """The limits, in stored bytes, for merging the small segments that a batch's tasks wrote before publishing them."""

    target: int = _DEFAULTS["mergeTargetBytes"]
    """Smaller segments are merged until they reach this size. 0 disables merging."""
    most: int = _DEFAULTS["mergeMaxBytes"]
    """The maximum number of bytes that one commit copies."""
    compression: Compression = Compression.NONE


class Delivery(StrEnum):
    EXACTLY_ONCE = "exactly-once"
    """A batch becomes visible atomically, without duplicates."""
    AT_LEAST_ONCE = "at-least-once"
    """Each row is visible as soon as it is stored. A retried task writes duplicates."""


@dataclass(frozen=True)
class SinkOptions:
    """The validated options of a write, which `option_table` describes. Durations are in seconds."""

    uri: str
    stream: str | None
    """The default target, from the option `stream` or `topic`. It has no leading slash."""
    to_topics: bool
    """Whether the option `topic` is set, which makes every target a topic, even a new one."""
    sink_id: str | None
    epoch: int | None
    reset: bool
    create_streams: bool
    compression: Compression
    max_ledgers: int
    commit_timeout: float
    metadata_timeout: float
    checkpoint: str | None
    client: tuple[tuple[str, str], ...] = field(repr=False)
    merge: MergePolicy
    delivery: Delivery
    row_mode: str
    roles: tuple[tuple[str, str], ...]
    """The options such as `keyColumn` that are set, each with the column that it names."""
    omitted: tuple[str, ...]
    fingerprint: str | None
    skip_epoch: int | None
    strict_replay: bool
    overwrite_unread: bool

    @classmethod
    def parse(cls, options: Mapping[str, str], *, streaming: bool) -> SinkOptions:
        """Validate the options of a batch or streaming write. Raises `OptionError`."""
        given = OptionValues(options, write=True)
        delivery = Delivery(given["delivery"])
        given.validate(Operation[delivery.name])
        if not (uri := uri_of(given, namespace=True)):
            raise OptionError(
                "the option uri is missing: set it to the namespace URI, such as distributedlog://host:2181/orders"
            )
        sink_id, epoch = _identity(given, streaming=streaming)
        compression = Compression[given["compression"].upper()]
        parsed = cls(
            uri=uri,
            stream=_target(given),
            to_topics="topic" in given,
            sink_id=sink_id,
            epoch=epoch,
            reset=given["sinkIdReset"],
            create_streams=given["createStreams"],
            compression=compression,
            max_ledgers=given["maxLedgersPerTask"],
            commit_timeout=given["commitTimeout"],
            metadata_timeout=given["metadataTimeout"],
            checkpoint=given["checkpointLocation"],
            client=tuple(sorted(client_settings(given).items())),
            merge=MergePolicy(given["mergeTargetBytes"], given["mergeMaxBytes"], compression),
            delivery=delivery,
            row_mode=_row_mode(given),
            roles=tuple((name, given[name]) for name in ROLES if name in given),
            omitted=given["omitColumns"],
            fingerprint=given["fingerprint"] or None,
            skip_epoch=given["skipEpoch"],
            strict_replay=given["strictReplay"],
            overwrite_unread=given["overwriteUnread"],
        )
        if parsed.client:
            parsed.configuration()
        return parsed

    def configuration(self) -> ClientConfiguration:
        """Build the client's configuration. Raises `OptionError`."""
        return client_configuration(dict(self.client))


def _target(given: OptionValues) -> str | None:
    if "topic" not in given:
        return _default_stream(given["stream"])
    if "stream" in given:
        raise OptionError("set either stream or topic")
    try:
        check_topic_name(given["topic"])
    except InvalidTopicError as error:
        raise OptionError(str(error)) from None
    return str(given["topic"])


def _default_stream(text: str | None) -> str | None:
    if not text:
        return None
    try:
        return stream_name(text)
    except InvalidStreamNameError as error:
        raise OptionError(str(error)) from None


def _row_mode(given: OptionValues) -> str:
    mode: str = given["rowMode"]
    typed = [name for name in (*ROLES, "omitColumns") if name in given]
    if typed and mode in ("native", "kafka"):
        raise OptionError(f"{typed[0]}: applies to typed rows, not to rowMode={mode}")
    return "typed" if typed else mode


def _identity(given: OptionValues, *, streaming: bool) -> tuple[str | None, int | None]:
    """Return the `sinkId` and `epoch` options. Raises `OptionError` for an invalid combination."""
    sink_id, epoch = given["sinkId"], given["epoch"]
    if streaming and epoch is not None:
        raise OptionError("epoch: valid only with df.write; a streaming query numbers its own batches")
    if not streaming and (epoch is None) != (sink_id is None):
        raise OptionError("sinkId and epoch must be set together; they make a batch write idempotent")
    if "fingerprint" in given and epoch is None:
        raise OptionError("fingerprint: valid only with df.write, sinkId and epoch")
    if sink_id is not None and not sink_id:
        raise OptionError("sinkId is empty")
    return sink_id, epoch


@dataclass(frozen=True, slots=True)
class Layout:
    """The DataFrame column that supplies each field of a record."""

    payload: str | None
    """The value column. For typed rows it is `rawColumn`, whose non-null values replace their rows."""
    stream: str | None
    """The column with each row's target stream, or None to use the `stream` option."""
    key: str | None = None
    headers: str | None = None
    timestamp: str | None = None
    txid: str | None = None
    row: DataType | None = None
    """The stored columns of typed rows."""
    partition: str | None = None
    deleted: str | None = None
    """For typed rows: the boolean column that marks tombstones."""
    guesses_deletions: bool = False
    """Whether typed rows have a key but no option `deletedColumn`, so that doubtful rows must be refused."""
    guesses_typed: bool = False
    """Whether rows are typed only by default, although Kafka's sink would write just their column `value`."""
    to_topics: bool = False
    """Whether the column `stream` has names of topics, for which the rules of stream names do not hold."""


def is_typed(columns: Sequence[tuple[str, str]], options: SinkOptions) -> bool:
    """Return whether rows with these (name, type) columns are written as typed rows instead of plain records."""
    if options.row_mode != "auto":
        return options.row_mode == "typed"
    types = dict(columns)
    known = {*TYPES, *(KAFKA_SOURCE_COLUMNS if "value" in types else ())}
    return not (set(types) <= known and any(types.get(name) in BYTES for name in PAYLOADS))


def typed_layout(columns: DataType, options: SinkOptions) -> Layout:
    """Return which DataFrame columns supply each record field when the sink writes rows with a schema. Raises
    `OptionError` if a column is missing or has the wrong type."""
    types = dict(columns.fields)
    roles = {option: name for option, name in options.roles if name or option != "deletedColumn"}
    guesses_deletions = "keyColumn" in roles and "deletedColumn" not in dict(options.roles)
    has_marker = DELETED in types and types[DELETED].name == "boolean"
    if guesses_deletions and has_marker and DELETED not in (*roles.values(), *options.omitted):
        roles["deletedColumn"] = DELETED
    for option, name in (*roles.items(), *(("omitColumns", name) for name in options.omitted)):
        if name not in types:
            raise OptionError(f"{option}: there is no column {name!r}; the columns are {', '.join(types)}")
        if option in ROLES and types[name].name not in ROLES[option]:
            raise OptionError(f"{option}: the column {name} is {types[name]}; cast it to {' or '.join(ROLES[option])}")
    stream, key, timestamp, txid, raw, deleted = map(roles.get, ROLES)
    if deleted is not None and key is None:
        raise OptionError("deletedColumn: set keyColumn too, because a tombstone deletes a key")
    if stream is None and options.stream is None:
        raise OptionError("no target stream for typed rows: set the option stream or streamColumn")
    row = struct_of(each for each in columns.fields if each[0] not in (stream, raw, deleted, *options.omitted))
    if not row.fields:
        raise OptionError("the rows have no columns to store")
    check_storable(row)
    guesses_typed = options.row_mode == "auto" and "value" in types and types["value"].name in BYTES
    return Layout(
        raw,
        stream,
        key,
        timestamp=timestamp,
        txid=txid,
        row=row,
        deleted=deleted,
        guesses_deletions=guesses_deletions,
        guesses_typed=guesses_typed,
        to_topics=options.to_topics,
    )


def layout(columns: Sequence[tuple[str, str]], options: SinkOptions) -> Layout:
    """Return which DataFrame column supplies each record field (payload, key and so on). Raises `OptionError`."""
    types = {name: kind for name, kind in columns if options.row_mode != "kafka" or name in KAFKA_SINK_COLUMNS}
    if options.row_mode == "kafka" and "value" not in types:
        raise OptionError(f"rowMode=kafka needs a column value; the columns are {', '.join(dict(columns))}")
    payloads = [name for name in PAYLOADS if name in types]
    targets = [name for name in TARGETS if name in types]
    others = sorted(set(types) - {*TYPES, *(KAFKA_SOURCE_COLUMNS if "value" in types else ())})
    if len(payloads) != 1 or len(targets) > 1 or others:
        what = f"{', '.join(others)} cannot be written" if others else "the columns do not match"
        raise OptionError(
            "rows need one column payload (or value) and may have stream (or topic), key, headers, "
            f"timestamp, txid: {what}. Set rowMode=typed to store the columns as they are"
        )
    for name, wanted in TYPES.items():
        if name in types and types[name] not in wanted:
            raise OptionError(
                f"the column {name} is {types[name]}: cast it to {' or '.join(wanted)}, or set rowMode=typed"
            )
    if not targets and options.stream is None:
        raise OptionError("no target stream: set the stream option or add a stream column")
    if types.get("partition", "int") not in INTEGERS:
        raise OptionError(f"the column partition is {types['partition']}: cast it to int, or set rowMode=typed")
    present = {name: name for name in types}
    return Layout(
        payloads[0],
        targets[0] if targets else None,
        key=present.get("key"),
        headers=present.get("headers"),
        timestamp=present.get("timestamp"),
        txid=present.get(TXID),
        partition=present.get("partition"),
    )
