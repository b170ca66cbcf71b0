"""Kafka's topic configurations, one row each (spec broker §2.3)."""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from typing import NamedTuple

MAX_INT, MAX_LONG = (1 << 31) - 1, (1 << 63) - 1

TOPIC_ROLL_AGE = 7 * 86400.0

STORE_BATCHES = "store.producer.batches"
"""Kafka lacks this configuration. Its default depends on the metadata store."""


class Kind(IntEnum):
    """The types of values, numbered as in DescribeConfigs."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class Effect(Enum):
    """What a configuration controls."""

    RETENTION = auto()
    ROLLING = auto()
    COMPACTION = auto()
    ADMISSION = auto()
    FORMAT = auto()
    TIERING = auto()


class Values(NamedTuple):
    """The valid values of a configuration: a range of integers, or the texts that match a pattern."""

    kind: Kind
    valid: range | str
    expected: str


class Setting(NamedTuple):
    values: Values
    default: int | str
    effect: Effect | None = None
    """None if it is only stored and reported, for the tools that set it."""
    broker_name: str = ""
    """The broker setting under which Kafka reports the default."""
    portable: bool = True
    """False if some versions of Kafka refuse it. It is then reported only where it is set."""


def _integer(low: int, high: int = MAX_LONG, kind: Kind | None = None) -> Values:
    expected = f"an integer from {low} to {'2^63 - 1' if high == MAX_LONG else high}"
    return Values(kind or (Kind.INT if high <= MAX_INT else Kind.LONG), range(low, high + 1), expected)


_BOOLEAN = Values(Kind.BOOLEAN, "(?i)true|false", "true or false")
_CLEANUP = Values(Kind.LIST, "|(compact|delete)(,compact|,delete)?", "delete or compact or compact,delete or nothing")
_CODEC = Values(Kind.STRING, "producer|uncompressed|gzip|snappy|lz4|zstd", "producer, uncompressed or a codec")
_RATIO = Values(Kind.DOUBLE, r"0|0?\.[0-9]+|1(\.0*)?|[0-9](\.[0-9]+)?[eE]-0*[1-9][0-9]*", "0 to 1")
_REPLICAS = Values(Kind.LIST, r"\*|([0-9]+:[0-9]+(,|$))*", "* or a list of PARTITION:BROKER")
_TIME_TYPE = Values(Kind.STRING, "CreateTime|LogAppendTime", "CreateTime or LogAppendTime")
_VERSION = Values(Kind.STRING, r"[0-9.]+(-IV[0-9])?", "a version of Kafka")

SETTINGS = {
    "cleanup.policy": Setting(_CLEANUP, "delete", Effect.RETENTION, "log.cleanup.policy"),
    "retention.ms": Setting(_integer(-1), -1, Effect.RETENTION, "log.retention.ms"),
    "retention.bytes": Setting(_integer(-1), -1, Effect.RETENTION, "log.retention.bytes"),
    "segment.ms": Setting(_integer(1), int(TOPIC_ROLL_AGE * 1000), Effect.ROLLING, "log.roll.ms"),
    "segment.bytes": Setting(_integer(1024, kind=Kind.INT), 1 << 30, Effect.ROLLING, "log.segment.bytes"),
    "min.compaction.lag.ms": Setting(_integer(0), 0, Effect.COMPACTION),
    "max.compaction.lag.ms": Setting(_integer(1), MAX_LONG, Effect.COMPACTION),
    "min.cleanable.dirty.ratio": Setting(_RATIO, "0.5", Effect.COMPACTION),
    "delete.retention.ms": Setting(_integer(0), 86_400_000, Effect.COMPACTION),
    "file.delete.delay.ms": Setting(_integer(0), 86_400_000, Effect.COMPACTION),
    "max.message.bytes": Setting(_integer(0, kind=Kind.INT), 1_048_588, Effect.ADMISSION, "message.max.bytes"),
    "message.timestamp.type": Setting(_TIME_TYPE, "CreateTime", Effect.ADMISSION, "log.message.timestamp.type"),
    "message.timestamp.after.max.ms": Setting(
        _integer(0), 3_600_000, Effect.ADMISSION, "log.message.timestamp.after.max.ms"
    ),
    "message.timestamp.before.max.ms": Setting(
        _integer(0), MAX_LONG, Effect.ADMISSION, "log.message.timestamp.before.max.ms"
    ),
    STORE_BATCHES: Setting(_BOOLEAN, "", Effect.FORMAT, portable=False),
    "compression.gzip.level": Setting(_integer(-1, 9), -1),
    "compression.lz4.level": Setting(_integer(1, 17), 9),
    "compression.type": Setting(_CODEC, "producer", broker_name="compression.type"),
    "compression.zstd.level": Setting(_integer(-131_072, 22), 3),
    "errors.deadletterqueue.group.enable": Setting(_BOOLEAN, "false", portable=False),
    "flush.messages": Setting(_integer(1), 1, broker_name="log.flush.interval.messages"),
    "flush.ms": Setting(_integer(0), 0),
    "follower.replication.throttled.replicas": Setting(_REPLICAS, ""),
    "index.interval.bytes": Setting(_integer(0, MAX_INT), 4096),
    "leader.replication.throttled.replicas": Setting(_REPLICAS, ""),
    "local.retention.bytes": Setting(_integer(-2), -2, Effect.TIERING),
    "local.retention.ms": Setting(_integer(-2), -2, Effect.TIERING),
    "max.decompressed.message.bytes": Setting(_integer(1, MAX_INT - 8), MAX_INT - 8, portable=False),
    "message.downconversion.enable": Setting(_BOOLEAN, "false", portable=False),
    "message.format.version": Setting(_VERSION, "3.0-IV1", portable=False),
    "message.timestamp.difference.max.ms": Setting(_integer(0), MAX_LONG, portable=False),
    "min.insync.replicas": Setting(_integer(1, MAX_INT), 1, broker_name="min.insync.replicas"),
    "preallocate": Setting(_BOOLEAN, "false"),
    "remote.copy.lag.bytes": Setting(_integer(-1), -1, portable=False),
    "remote.copy.lag.ms": Setting(_integer(-1), 0, portable=False),
    "remote.log.copy.disable": Setting(_BOOLEAN, "false"),
    "remote.log.delete.on.disable": Setting(_BOOLEAN, "false"),
    "remote.storage.enable": Setting(_BOOLEAN, "false", Effect.TIERING),
    "segment.index.bytes": Setting(_integer(4, MAX_INT), 10 << 20),
    "segment.jitter.ms": Setting(_integer(0), 0),
    "unclean.leader.election.enable": Setting(_BOOLEAN, "false", broker_name="unclean.leader.election.enable"),
}


def names_for(effect: Effect) -> tuple[str, ...]:
    return tuple(name for name, setting in SETTINGS.items() if setting.effect is effect)
