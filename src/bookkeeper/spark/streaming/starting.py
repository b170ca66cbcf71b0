"""Parses the starting and ending offsets of a read (spec streams §17.4).

As in Spark's Kafka source, the first of these options that is set takes precedence:

    startingTimestamp             one time for all streams, in milliseconds since 1970
    startingOffsetsByTimestamp    a time for each: {"clicks": 1700000000000}
    startingTxid                  one transaction id for all
    startingOffsets               earliest, latest, or a position for each: {"clicks": "<dlsn>"}

A time is that of the `timestamp` column. Times and transaction ids mean the first record that has this one or a higher
one. All four exist with `ending`, too.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from ...streams.dlsn import DLSN
from ...streams.errors import SegmentFormatError
from ...types import MAX_LEDGER_ID
from ..errors import OptionError
from ..option_table import OptionValues
from .offsets import FORMAT, LEDGERS, STREAMS
from .subscription import NAMING as NAMING_TOPICS
from .subscription import topic_partition

EARLIEST, LATEST = "earliest", "latest"


class AtTxid(NamedTuple):
    """The first record with this transaction id or a higher one."""

    txid: int


@dataclass(frozen=True, slots=True)
class AtSequenceId:
    number: int


Begin = str | tuple[int, int, int] | AtTxid | AtSequenceId
"""A requested offset: `EARLIEST`, `LATEST`, a (segment, entry, slot) position, a transaction id or a sequence id."""


@dataclass(frozen=True, slots=True)
class RequestedOffsets:
    """The requested starting or ending offsets of a read."""

    default: Begin
    places: Mapping[str, Begin] = field(default_factory=dict)
    """The offsets that override the default, by stream or ledger."""
    must_exist: bool = False
    """Whether a time or transaction id after the last record is an error. Otherwise it means the end."""
    by_time: bool = False
    """Whether times were requested, so that a record's event time, if any, is compared in place of its txid."""

    def of(self, log: str) -> Begin:
        """Return the requested offset of one stream or ledger."""
        return self.places.get(log, self.default)

    def for_partitions(self, streams: Collection[str]) -> RequestedOffsets:
        """Map offsets given by `TOPIC` or `TOPIC/PARTITION` to each partition's stream. Raises `OptionError`."""
        if not self.places:
            return self
        keys = {name: ("{}/{}".format(*topic_partition(name)), topic_partition(name)[0]) for name in streams}
        if unknown := sorted(self.places.keys() - {key for both in keys.values() for key in both}):
            raise OptionError(f"the offsets name {unknown[0]}, which is no topic or partition that the query reads")
        if missing := [own for own, topic in keys.values() if own not in self.places and topic not in self.places]:
            raise OptionError(f"the offsets omit the partition {missing[0]}; use -2 for earliest and -1 for latest")
        places = {name: self.places[own if own in self.places else topic] for name, (own, topic) in keys.items()}
        return replace(self, places=places)


def parse_starting(
    given: OptionValues, side: str, default: str, kind: str, names: Iterable[str] | None
) -> RequestedOffsets:
    """Parse the offset options of one `side`, "starting" or "ending". Raises `OptionError`.

    Per-stream offsets must cover exactly `names`, unless that is None because the streams are discovered later.
    """
    must_exist = side == "starting" and given["startingOffsetsByTimestampStrategy"] == "error"
    by_time = f"{side}OffsetsByTimestamp"
    timestamp, txid = given[f"{side}Timestamp"], given[f"{side}Txid"]
    if (timestamp is not None or by_time in given) and not given["txidAsTimestamp"]:
        raise OptionError(f"{side}Timestamp requires txidAsTimestamp=true")
    if timestamp is not None:
        return RequestedOffsets(AtTxid(timestamp), must_exist=must_exist, by_time=True)
    if by_time in given:
        times = _offsets_from_json(
            given, by_time, names, 'JSON such as {"clicks": 1700000000000}', lambda it: AtTxid(_integer(it))
        )
        return RequestedOffsets(default, times, must_exist, by_time=True)
    if txid is not None:
        return RequestedOffsets(AtTxid(txid), must_exist=must_exist)
    option = f"{side}Offsets"
    text = given[option].strip().lower() if option in given else default
    if text in (EARLIEST, LATEST):
        return RequestedOffsets(text)
    if kind == STREAMS and not text.startswith("{"):
        with suppress(ValueError, SegmentFormatError):  # reported below
            begin = _parse_offset(given[option].strip(), kind)
            if names is None or len(set(names)) != 1:
                raise OptionError(f'{option}: with several streams, give a position for each: {{"clicks": "1/0/5"}}')
            return RequestedOffsets(begin)
    example = '{"clicks": "1/0/5"}' if kind == STREAMS else '{"5": 17}'
    wanted = f"earliest, latest, or JSON such as {example}"
    return RequestedOffsets(
        default, _offsets_from_json(given, option, names, wanted, lambda value: _parse_offset(value, kind))
    )


def _offsets_from_json(
    given: OptionValues,
    option: str,
    names: Iterable[str] | None,
    wanted: str,
    place: Callable[[Any], Begin],
) -> dict[str, Begin]:
    """Parse a JSON option that gives an offset for each stream or ledger."""
    text = given[option]
    try:
        found = json.loads(text)
        if not isinstance(found, dict):
            raise ValueError("expected a JSON object")
        found = _unwrapped(found)
        if any(name in given for name in NAMING_TOPICS):
            found = _by_partition(found)
        places = {str(name): place(value) for name, value in found.items()}
    except (ValueError, TypeError, KeyError, SegmentFormatError) as error:
        raise OptionError(f"{option}={text!r} must be {wanted}: {error}") from None
    if names is not None and set(places) != set(names):
        raise OptionError(f"{option} names {', '.join(sorted(places))}, but the query reads {', '.join(sorted(names))}")
    return places


def _unwrapped(found: dict[str, Any]) -> dict[str, Any]:
    """Extract the positions from an offset in a query's progress or checkpoint. Other JSON is returned unchanged."""
    places = found.get(STREAMS, found.get(LEDGERS))
    return places if found.get("v") == FORMAT and isinstance(places, dict) else found


def _by_partition(found: dict[str, Any]) -> dict[str, Any]:
    """Flatten Kafka's form, `{"orders": {"0": 5}}`, to `{"orders/0": 5}`."""
    flat: dict[str, Any] = {}
    for name, value in found.items():
        nested = isinstance(value, dict) and value and all(key.isdecimal() for key in value)
        flat |= {f"{name}/{int(key)}": each for key, each in value.items()} if nested else {name: value}
    return flat


def _parse_offset(value: Any, kind: str) -> Begin:
    if value in (-1, -2):
        return LATEST if value == -1 else EARLIEST
    if kind != STREAMS:
        return (0, _integer(value["e"] if isinstance(value, dict) else value), 0)
    if isinstance(value, dict) and set(value) == {"0"}:  # Kafka's form, with the only partition
        return _parse_offset(value["0"], kind)
    if isinstance(value, int) or (isinstance(value, str) and value.isdecimal()):
        return AtSequenceId(_integer(int(value) if isinstance(value, str) else value))
    tag = None
    if isinstance(value, dict) and {"l", "e"} <= set(value) <= {"l", "e", "o", "a", "c"}:
        tag = next((_integer(value[key]) for key in ("c", "a") if key in value), None)
        value = [value["l"], value["e"], value.get("o", 0)]
    elif isinstance(value, str):
        if value.lower() in (EARLIEST, LATEST):
            return value.lower()
        position = DLSN.parse(value)
        tag, value = position.tag, list(position)
    if not isinstance(value, list) or len(value) != len(DLSN._fields):
        raise ValueError(f"{value!r} is not a position")
    segment, entry, slot = value
    place = (
        _integer(segment),
        _integer(entry),
        0 if slot == -1 else _integer(slot),
    )  # slot -1: before the first record
    return EARLIEST if place == (0, 0, 0) else DLSN(*place).tagged(tag)


def _integer(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= MAX_LEDGER_ID:
        raise ValueError(f"{value!r} is not a position")
    return value
