"""The position of a record in a stream: the DLSN (spec streams §5.5).

A position consists of the segment number, the entry id and the slot, which is the record's index in its entry.
Positions sort as triples, and are not stored in entries.

    offset  size  field
    0       1     version: 1
    1       8     segment
    9       8     entry
    17      8     slot

Version 0 is padded with zeros to 200 bytes. The text form is the padded base64 of these bytes.

Segment numbers are used again after a metadata restore and in a recreated stream. The text of a position in such a
segment ends with `@` and the segment's ledger id, its *tag* (`tags`). The tag is a class attribute, so that a position
remains a triple and costs nothing more to create.
"""

from __future__ import annotations

import base64
import binascii
import re
from functools import lru_cache
from struct import Struct
from typing import NamedTuple, Self

from .errors import InvalidPositionError

_LAYOUT = Struct(">bqqq")
_SIZES = {0: 200, 1: _LAYOUT.size}
_NUMBER = r"(-?[0-9]{1,18})"
_DECIMAL_FORMS = (
    re.compile(rf"{_NUMBER}/{_NUMBER}/{_NUMBER}"),
    re.compile(rf"DLSN\(segment={_NUMBER}, entry={_NUMBER}, slot={_NUMBER}\)"),
)
_URL_SAFE = str.maketrans("-_", "+/")
_TAGGED = re.compile(r"(.*)@([0-9]{1,19})")

UNTAGGED = -1
"""The tag of a position in a segment whose number had not been used before."""


class DLSN(NamedTuple):
    """The position of a record. Positions compare in stream order."""

    segment: int
    """Number of its segment, from 1."""
    entry: int
    """Id of its entry in the segment's ledger."""
    slot: int
    """Index of the record in its entry."""

    def __str__(self) -> str:
        """Return the position as base64, followed by `@` and the ledger id if its segment number may be reused."""
        return base64.b64encode(bytes(self)).decode("ascii") + _suffix(self)

    @property
    def tag(self) -> int | None:
        """The ledger id used to detect that a metadata restore or stream re-creation made this position stale.

        It is -1 if the segment predates any such event. It is None for a position built only from segment, entry and
        slot numbers, which is never checked for staleness. Comparisons ignore the tag.
        """
        return None

    def tagged(self, tag: int | None) -> DLSN:
        """Return this position with another tag, the value that tells segments with a reused number apart."""
        return position_type(tag)(*self)

    def __bytes__(self) -> bytes:
        return _LAYOUT.pack(1, self.segment, self.entry, self.slot)

    def next(self) -> Self:
        """Return the position at which to resume after this record."""
        return self._replace(slot=self.slot + 1)

    def next_segment(self) -> Self:
        """Return the first position of the next segment."""
        return self._replace(segment=self.segment + 1, entry=0, slot=0)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decode a position from 25 bytes (version 1) or 200 (version 0). Raises `SegmentFormatError`."""
        size = _SIZES.get(data[0]) if data else None
        if size is None or len(data) != size:
            head = f"version {data[0]}" if data else "no version"
            raise InvalidPositionError(f"{len(data)} bytes with {head} are not a stream position")
        if any(data[_LAYOUT.size :]):
            raise InvalidPositionError("a position of version 0 must end with zeros")
        _, segment, entry, slot = _LAYOUT.unpack_from(data)
        return cls(segment, entry, slot)

    @classmethod
    def parse(cls, text: str) -> DLSN:
        """Parse `SEGMENT/ENTRY/SLOT`, `str(position)` (standard or URL-safe base64) or `repr(position)`.

        Raises `SegmentFormatError`.
        """
        text, tag = text.strip(), UNTAGGED
        if match := _TAGGED.fullmatch(text):
            text, tag = match[1], int(match[2])
        return cls._parse_numbers(text).tagged(tag)

    @classmethod
    def _parse_numbers(cls, text: str) -> Self:
        for form in _DECIMAL_FORMS:
            if (match := form.fullmatch(text)) and not match[1].startswith("-"):
                return cls(*map(int, match.groups()))
        try:
            data = base64.b64decode(text.translate(_URL_SAFE), validate=True)
        except (binascii.Error, ValueError) as error:
            raise InvalidPositionError(
                f"{text!r} is not a stream position: expected SEGMENT/ENTRY/SLOT or the text of str(position)"
            ) from error
        return cls.decode(data)


@lru_cache(maxsize=256)
def position_type(tag: int | None) -> type[DLSN]:
    """Return a `DLSN` class whose instances carry the ledger id `tag`, by which stale positions are detected."""
    if tag is None:
        return DLSN
    members = {
        "__slots__": (),
        "tag": tag,
        "__repr__": lambda self: repr(DLSN(*self)) + _suffix(self),
        "__reduce__": lambda self: (DLSN.tagged, (DLSN(*self), tag)),
    }
    return type(DLSN.__name__, (DLSN,), members)


def _suffix(position: DLSN) -> str:
    return "" if position.tag in (None, UNTAGGED) else f"@{position.tag}"


def position_text(position: DLSN) -> str:
    """Return the readable form, SEGMENT/ENTRY/SLOT, which `DLSN.parse` accepts."""
    return f"{position.segment}/{position.entry}/{position.slot}{_suffix(position)}"


def stored_text(position: DLSN) -> str:
    """Format a position for the metadata store. The `@ledger` suffix that detects stale positions is omitted, because a
    metadata restore rolls back stored positions together with the segments."""
    return str(position.tagged(None))


LOWER_BOUND = DLSN(1, 0, -1)
"""Before every position of a stream."""
