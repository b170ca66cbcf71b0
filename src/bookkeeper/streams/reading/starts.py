"""The ways to say where a reader starts (spec streams §9.1)."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from numbers import Integral

from ...client.arguments import check_integer, wrong_type
from ...errors import IncorrectParameterError
from ..dlsn import DLSN
from ..formats.kinds import CLOCK_TXIDS as CLOCK_TXIDS
from ..formats.kinds import record_time
from .records import Record

EARLIEST = DLSN(0, 0, 0)
"""Start at the oldest retained record."""


@dataclass(frozen=True, slots=True)
class TxId:
    """Start at the first record with at least this transaction id."""

    txid: int
    """The lowest transaction id to read."""


@dataclass(frozen=True, slots=True)
class SequenceId:
    """Start at the record with this sequence id."""

    sequence_id: int
    """The record's number in the stream, from 0. The number after the last record's is the end of the stream."""

    def __post_init__(self) -> None:
        check_integer("the sequence id", self.sequence_id)
        if self.sequence_id < 0:
            raise IncorrectParameterError(f"the sequence id must be at least 0, not {self.sequence_id}")


@dataclass(frozen=True, slots=True)
class Latest:
    """Start after the last record that is visible when the reader is opened."""


LATEST = Latest()

StartAt = DLSN | TxId | SequenceId | Latest | datetime


def checked_position(given: object) -> DLSN:
    """Convert a string or three integers to a record position (DLSN). Raises `SegmentFormatError`, `WrongTypeError`."""
    if isinstance(given, str):
        return DLSN.parse(given)
    if not isinstance(given, tuple | list) or len(given) != 3 or not all(isinstance(n, Integral) for n in given):
        wrong_type("a position", "a Position or its text", given)
    tag = given.tag if isinstance(given, DLSN) else None
    return DLSN(*map(int, given)).tagged(tag)  # JSON turns a position into a list


def checked_start(given: object) -> StartAt:
    """Validate and return the argument that says where reading starts. Raises `SegmentFormatError`,
    `WrongTypeError`."""
    if isinstance(given, TxId | SequenceId | Latest | datetime):
        return given
    if not isinstance(given, str | tuple | list):
        wrong_type("the start", "a Position or its text, EARLIEST, LATEST, SequenceId(n), TxId(n) or a datetime", given)
    return checked_position(given)


def shown_time(record: Record) -> int | None:
    """Return a record's time in milliseconds: its timestamp, else a transaction id that looks like a time, or None."""
    return record_time(record.timestamp, record.txid)
