"""The meaning of a record's flags and transaction id (spec streams §5.2). Compiled decoders build these values in."""

from __future__ import annotations

from typing import Final

FLAGS: Final = 0xFFFF
"""The flags in the first field of a record's header. A user record has none."""
CONTROL: Final = 0x1
END: Final = 0x2
"""Marks the end of the stream. Such a record is not a control record."""
SET: Final = 0x4

FIRST_CLOCK_TXID: Final = 100_000_000_000
LAST_CLOCK_TXID: Final = 9_999_999_999_999
CLOCK_TXIDS = range(FIRST_CLOCK_TXID, LAST_CLOCK_TXID + 1)
"""Transaction ids that can be times in milliseconds: the years 1973 to 2286."""


def is_user(flags: int) -> bool:
    """Return whether a record is an application's, and so has a sequence id."""
    return not flags & FLAGS


def is_content(flags: int) -> bool:
    """Return whether readers must get to see a record: a user record, or the end of the stream."""
    return not flags & CONTROL


def record_time(timestamp: int | None, txid: int) -> int | None:
    """Return a record's time in milliseconds: its timestamp, else a transaction id that looks like a time, or None."""
    return txid if timestamp is None and txid in CLOCK_TXIDS else timestamp
