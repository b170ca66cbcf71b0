"""The options of a sink: what they are called, and what goes together (spec streams §17.6)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from ...streams.formats.codec import Compression
from ...streams.rows.evolution import check_storable
from ...streams.rows.types import DataType, struct_of
from ...streams.topics.errors import InvalidTopicError
from ...streams.topics.topic import check_topic_name
from ..errors import OptionError
from ..options import CATALOG, TABLES, client_configuration, client_setting, similar
from ..values import choice, flag, number, seconds, size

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
}
"""Options that name a column of typed rows, and the types that it may have."""

NAMES = {
    name.lower(): name
    for name in (
        "uri",
        "stream",
        "topic",
        "sinkId",
        "epoch",
        "sinkIdReset",
        "createStreams",
        "compression",
        "maxLedgersPerTask",
        "mergeTargetBytes",
        "mergeMaxBytes",
        "delivery",
        "commitTimeout",
        "metadataTimeout",
        "checkpointLocation",
        "queryName",
        "rowMode",
        "omitColumns",
        "fingerprint",
        "skipEpoch",
        "strictReplay",
        *ROLES,
    )
}
OF_EXACTLY_ONCE = (
    "sinkId",
    "epoch",
    "sinkIdReset",
    "fingerprint",
    "skipEpoch",
    "strictReplay",
    "mergeTargetBytes",
    "mergeMaxBytes",
)
"""Options without a meaning where tasks append."""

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
"""What columns may be."""

OF_KAFKA = ("partition", "offset", "timestampType")
"""Columns of rows as Kafka's source gives them, which are not stored."""

OF_KAFKA_SINK = ("key", "value", "headers", "topic", "partition")
"""The only columns that `rowMode=kafka` uses."""


@dataclass(frozen=True, slots=True)
class MergePolicy:
    """Which small drafts of a batch become one segment. Bytes, as they are stored."""

    target: int = 16 << 20
    """Drafts below it are small, and merged until they are not. 0: nothing is merged."""
    most: int = 64 << 20
    """That one commit copies."""
    compression: Compression = Compression.NONE


class Delivery(StrEnum):
    EXACTLY_ONCE = "exactly-once"
    """All rows of a batch are visible at once, and once."""
    AT_LEAST_ONCE = "at-least-once"
    """Each row is visible as soon as it is stored; those of a task that is repeated are there twice."""


@dataclass(frozen=True)
class SinkOptions:
    """What a write is to do. Times in seconds."""

    uri: str
    """Of the namespace."""
    stream: str | None = None
    """Where rows go that do not name a stream themselves."""
    sink_id: str | None = None
    """Whose epochs are counted. None: those of the query; a batch write is not counted then."""
    epoch: int | None = None
    """Of a batch write."""
    reset: bool = False
    create_streams: bool = True
    compression: Compression = Compression.NONE
    max_ledgers: int = 64
    """Of one task: streams that it writes to."""
    commit_timeout: float = 600.0
    metadata_timeout: float = 30.0
    checkpoint: str | None = None
    client: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    merge: MergePolicy = MergePolicy()
    delivery: Delivery = Delivery.EXACTLY_ONCE
    row_mode: str = "auto"
    roles: tuple[tuple[str, str], ...] = ()
    """Those of `ROLES` that are set, with their columns."""
    omitted: tuple[str, ...] = ()
    fingerprint: str | None = None
    """The user's identifier of a batch write's input."""
    skip_epoch: int | None = None
    """An epoch that the user declares to be a replay, whatever its rows."""
    strict_replay: bool = True
    """Whether a replay with an unknown input must have the same rows, even after the restart of a query."""
    to_topics: bool = False
    """The option `topic` gave `stream`: all targets are topics, also new ones."""

    @classmethod
    def parse(cls, options: Mapping[str, str], *, streaming: bool) -> SinkOptions:
        """Raises `OptionError` that says what is wrong with which option."""
        given, client = _sort_out(options)
        uri = given.get("uri", "").strip()
        if not uri:
            raise OptionError(
                "the option uri is missing: set it to the namespace URI, such as distributedlog://host:2181/orders"
            )
        delivery = _delivery(given)
        sink_id, epoch = _identity(given, streaming=streaming)
        compression = Compression[choice(given, "compression", ("none", "lz4")).upper()]
        made = cls(
            uri,
            _target(given),
            sink_id,
            epoch,
            flag(given, "sinkIdReset", False),
            flag(given, "createStreams", True),
            compression,
            number(given, "maxLedgersPerTask", 64, least=1),
            seconds(given, "commitTimeout", 600.0),
            seconds(given, "metadataTimeout", 30.0),
            given.get("checkpointlocation"),
            tuple(sorted(client.items())),
            _merge(given, compression),
            delivery,
            _row_mode(given),
            tuple((name, given[name.lower()]) for name in ROLES if name.lower() in given),
            tuple(name.strip() for name in given.get("omitcolumns", "").split(",") if name.strip()),
            given.get("fingerprint") or None,
            number(given, "skipEpoch", None, least=0),
            flag(given, "strictReplay", True),
            "topic" in given,
        )
        if client:
            made.configuration()
        return made

    def configuration(self) -> ClientConfiguration:
        """The client's settings. Raises `OptionError`."""
        return client_configuration(dict(self.client))


def _target(given: Mapping[str, str]) -> str | None:
    if "topic" not in given:
        return given.get("stream") or None
    if "stream" in given:
        raise OptionError("set either stream or topic")
    try:
        check_topic_name(given["topic"])
    except InvalidTopicError as error:
        raise OptionError(str(error)) from None
    return given["topic"]


def _row_mode(given: Mapping[str, str]) -> str:
    mode = choice(given, "rowMode", ("auto", "native", "typed", "kafka"))
    typed = [name for name in (*ROLES, "omitColumns") if name.lower() in given]
    if typed and mode in ("native", "kafka"):
        raise OptionError(f"{typed[0]}: applies to typed rows, not to rowMode={mode}")
    return "typed" if typed else mode


def _delivery(given: Mapping[str, str]) -> Delivery:
    found = Delivery(choice(given, "delivery", tuple(Delivery)))
    wrong = [name for name in OF_EXACTLY_ONCE if name.lower() in given]
    if found is Delivery.AT_LEAST_ONCE and wrong:
        raise OptionError(f"{wrong[0]}: not supported with delivery={found}")
    return found


def _identity(given: Mapping[str, str], *, streaming: bool) -> tuple[str | None, int | None]:
    """The sink's name and the epoch."""
    epoch = number(given, "epoch", None, least=0)
    sink_id = given.get("sinkid")
    if streaming and epoch is not None:
        raise OptionError("epoch: valid only with df.write; a streaming query numbers its own batches")
    if not streaming and (epoch is None) != (sink_id is None):
        raise OptionError("sinkId and epoch must be set together; they make a batch write idempotent")
    if "fingerprint" in given and epoch is None:
        raise OptionError("fingerprint: valid only with df.write, sinkId and epoch")
    if sink_id is not None and not sink_id:
        raise OptionError("sinkId is empty")
    return sink_id, epoch


def _merge(given: Mapping[str, str], compression: Compression) -> MergePolicy:
    default = MergePolicy()
    nothing = given.get("mergetargetbytes", "").strip() == "0"
    target = 0 if nothing else size(given, "mergeTargetBytes", default.target)
    return MergePolicy(target, size(given, "mergeMaxBytes", default.most), compression)


@dataclass(frozen=True, slots=True)
class Layout:
    """Which columns of the rows are what."""

    payload: str | None
    """With `row`: the column whose values, unless null, are stored untyped instead of their rows."""
    stream: str | None
    """None: all rows go to the stream of the options."""
    key: str | None = None
    headers: str | None = None
    timestamp: str | None = None
    txid: str | None = None
    row: DataType | None = None
    """The stored columns of typed rows."""
    partition: str | None = None


def is_typed(columns: Sequence[tuple[str, str]], options: SinkOptions) -> bool:
    """Return whether columns, given as for `layout`, are ordinary ones and not the fields of a record."""
    if options.row_mode != "auto":
        return options.row_mode == "typed"
    types = dict(columns)
    known = {*TYPES, *(OF_KAFKA if "value" in types else ())}
    return not (set(types) <= known and any(types.get(name) in BYTES for name in PAYLOADS))


def typed_layout(columns: DataType, options: SinkOptions) -> Layout:
    """Raises `OptionError`."""
    types, roles = dict(columns.fields), dict(options.roles)
    for option, name in (*options.roles, *(("omitColumns", name) for name in options.omitted)):
        if name not in types:
            raise OptionError(f"{option}: there is no column {name!r}; the columns are {', '.join(types)}")
        if option in ROLES and types[name].name not in ROLES[option]:
            raise OptionError(f"{option}: the column {name} is {types[name]}; cast it to {' or '.join(ROLES[option])}")
    stream, key, timestamp, txid, raw = map(roles.get, ROLES)
    if stream is None and options.stream is None:
        raise OptionError("no target stream for typed rows: set the option stream or streamColumn")
    row = struct_of(each for each in columns.fields if each[0] not in (stream, raw, *options.omitted))
    if not row.fields:
        raise OptionError("the rows have no columns to store")
    check_storable(row)
    return Layout(raw, stream, key, None, timestamp, txid, row)


def layout(columns: Sequence[tuple[str, str]], options: SinkOptions) -> Layout:
    """From the names and types of the columns, as `binary`. Raises `OptionError` for what cannot be written."""
    types = {name: kind for name, kind in columns if options.row_mode != "kafka" or name in OF_KAFKA_SINK}
    if options.row_mode == "kafka" and "value" not in types:
        raise OptionError(f"rowMode=kafka needs a column value; the columns are {', '.join(dict(columns))}")
    payloads = [name for name in PAYLOADS if name in types]
    targets = [name for name in TARGETS if name in types]
    others = sorted(set(types) - {*TYPES, *(OF_KAFKA if "value" in types else ())})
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
    optional = {name: name if name in types else None for name in ("key", "headers", "timestamp", TXID)}
    if options.to_topics and types.get("partition", "int") not in INTEGERS:
        raise OptionError(f"the column partition is {types['partition']}: cast it to int")
    optional["partition"] = "partition" if types.get("partition") in INTEGERS else None
    return Layout(payloads[0], targets[0] if targets else None, row=None, **optional)


def _sort_out(options: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    given: dict[str, str] = {}
    client: dict[str, str] = {}
    for key, value in options.items():
        name = key.lower()
        setting = client_setting(key)
        if setting is not None:
            client[setting] = value
        elif name in CATALOG:
            raise OptionError(TABLES)
        elif name in NAMES:
            given[name] = value
        else:
            raise OptionError(f"a write has no option {key}{similar(name, NAMES)}")
    return given, client
