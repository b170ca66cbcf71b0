"""Parses the start positions that users type into a command or the console."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Literal

from ...errors import IncorrectParameterError
from ...units import parse_duration
from ..dlsn import DLSN
from ..errors import SegmentFormatError, StreamEmptyError
from ..namespace import Namespace
from ..reading.queries import sequence_id_before
from ..reading.records import Record
from ..reading.starts import EARLIEST, LATEST, SequenceId, StartAt, TxId
from ..stream import Stream
from ..topics.consumer import TopicStart

FORMS = "earliest, latest, last:N, an age such as '1h ago', time:ISO-TIME, sequence:N, txid:N or SEGMENT/ENTRY/SLOT"
TOPIC_FORMS = (
    "earliest, latest, last:N of each partition, an age such as '1h ago', a local time such as '2026-01-31 12:00', "
    "time:ISO-TIME, an offset, or PARTITION=OFFSET,... (other partitions start at earliest)"
)

_NUMBERED = re.compile(r"(last|sequence|txid)[: ]([0-9]{1,19})")
_TIME = re.compile(r"time:|[0-9]{4}-[0-9]")
_AGE = re.compile(r"(.+)[ _-]ago")


@dataclass(frozen=True, slots=True)
class Last:
    """A start position that selects the last `count` records of a stream."""

    count: int


def parse_start(text: str, now_ms: int) -> StartAt | Last:
    """Parse a start position such as `earliest`, `last:10` or `1h ago`. Raises `IncorrectParameterError`."""
    if text in ("earliest", "latest"):
        return EARLIEST if text == "earliest" else LATEST
    if match := _NUMBERED.fullmatch(text):
        number = int(match[2])
        return Last(number) if match[1] == "last" else TxId(number) if match[1] == "txid" else SequenceId(number)
    if match := _AGE.fullmatch(text):
        with suppress(ValueError):  # reported below
            return datetime.fromtimestamp(max(now_ms / 1000 - parse_duration(match[1], default_unit=None), 0), UTC)
    if text.startswith("time:"):
        return _parse_time(text)
    try:
        return DLSN.parse(text)
    except SegmentFormatError:
        raise IncorrectParameterError(f"{text!r} is not a stream position: expected {FORMS}") from None


def _parse_time(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text := text.removeprefix("time:")).astimezone(UTC)
    except (ValueError, OverflowError) as error:
        message = f"{text!r} is not a valid time: use the form 2026-01-31T12:00:00+00:00 ({error})"
        raise IncorrectParameterError(message) from None


def parse_reset_target(text: str, now_ms: int) -> Literal["earliest", "latest"] | int | datetime:
    """Parse the position to which a consumer group is reset. Raises `IncorrectParameterError`."""
    if text in ("earliest", "latest"):
        return "earliest" if text == "earliest" else "latest"
    if re.fullmatch("[0-9]{1,19}", text):
        return int(text)
    with suppress(IncorrectParameterError):
        if isinstance(time := parse_start(text, now_ms), datetime):
            return time
    raise IncorrectParameterError(
        f"cannot reset to {text!r}: expected earliest, latest, an offset, an age such as '1h ago' or time:ISO-TIME"
    )


def parse_topic_start(text: str, now_ms: int) -> TopicStart:
    """Parse where a read of a topic starts. Raises `IncorrectParameterError`."""
    if match := re.fullmatch("last:([0-9]{1,19})", text):
        return -int(match[1]) or "latest"
    if re.fullmatch("([0-9]{1,9}=[0-9]{1,19}(,|$))+", text):
        return {int(index): int(offset) for index, offset in re.findall("([0-9]+)=([0-9]+)", text)}
    if _TIME.match(text):
        return _parse_time(text)
    try:
        return parse_reset_target(text, now_ms)
    except IncorrectParameterError:
        raise IncorrectParameterError(f"cannot start at {text[:200]!r}: expected {TOPIC_FORMS}") from None


async def resolved(namespace: Namespace, name: str, start: StartAt | Last) -> StartAt:
    """Convert a request for the last N records to a `start` for `open_reader`; return other starts unchanged. Raises
    `IncorrectParameterError` if the stream's segments are too old to have sequence ids."""
    if not isinstance(start, Last):
        return start
    if not start.count:
        return LATEST
    try:
        last = await namespace.last(name, recover_abandoned=False)
    except StreamEmptyError:
        return EARLIEST
    if await namespace.count(name, until=last.position.next(), recover_abandoned=False) <= start.count:
        return EARLIEST
    if last.sequence_id + 1 < start.count:
        raise IncorrectParameterError(
            f"stream {name} has old segments without sequence ids: start at a time or position"
        )
    return await start_before(namespace, name, last, start.count - 1)


async def start_before(namespace: Namespace, name: str, record: Record, count: int) -> SequenceId:
    """Return the start position `count` records before `record`, or the stream's start if fewer records precede it."""
    return SequenceId(await sequence_id_before((await Stream.load(namespace.context, name)).history, record, count))
