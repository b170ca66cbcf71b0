"""The offsets that Spark stores in a query's checkpoint, and their JSON (spec streams §17.4). Pure.

Spark does not store where a query started, and asks again when it replays the first batch, by which time *latest* has
moved. But it logs a batch's end before it runs the batch. So the end offset carries the start (`i0`), and the first
batch runs at once even if it is empty.

Spark compares offsets as text, so keys are sorted at all levels.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

from ...streams.dlsn import DLSN
from ...streams.formats.first_entry import FirstEntryPosition, legacy_tag, with_own_ledger
from ...types import MAX_LEDGER_ID
from ..errors import OptionError

FORMAT = 1
STREAMS, LEDGERS = "s", "r"
Positions = Mapping[str, DLSN]


@dataclass(frozen=True, slots=True)
class Offset:
    """The next position to read in each stream or ledger of a query."""

    kind: str
    """Whether the query reads streams (`STREAMS`) or raw ledgers (`LEDGERS`)."""
    positions: Positions
    initial: Positions | None = None
    """The start of each stream or ledger that the batch ending here reads for the first time, if there are any."""
    first: bool = False
    """Whether this is the initial offset of a query, which Spark does not store in the checkpoint."""
    compacted: Mapping[str, int] = field(default_factory=dict)
    """The segment before which each stream was compacted when the query began, until the query gets there."""
    ahead_ms: int | None = None
    """For a query that no subscriber protects: the last time at which it was known to be ahead of compaction."""

    def __eq__(self, other: object) -> bool:
        """Compare by JSON as Spark does, so that a position in a recreated stream differs from the old one."""
        return isinstance(other, Offset) and self.to_json() == other.to_json()

    def to_json(self) -> dict[str, Any]:
        """Return the form that Spark stores in the checkpoint."""
        made: dict[str, Any] = {"first": True} if self.first else {}
        if self.initial is not None:
            made["i0"] = _encode(self.initial)
        if self.compacted:
            made["k"] = dict(sorted(self.compacted.items()))
        made[self.kind] = _encode(self.positions)
        if self.ahead_ms is not None:
            made["t"] = self.ahead_ms
        return {**made, "v": FORMAT}

    @classmethod
    def from_json(cls, found: Mapping[str, Any]) -> Self:
        """Parse an offset from a checkpoint. Raises `OptionError` if it is malformed or of another source."""
        try:
            if found["v"] != FORMAT:
                raise ValueError("unknown format version")
            kind = STREAMS if STREAMS in found else LEDGERS
            initial = _decode(found["i0"]) if "i0" in found else None
            compacted = {str(name): _id(number) for name, number in found.get("k", {}).items()}
            ahead_ms = _id(found["t"]) if "t" in found else None
            return cls(kind, _decode(found[kind]), initial, bool(found.get("first", False)), compacted, ahead_ms)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise OptionError(f"the checkpoint has an invalid offset for this source ({error}): {found}") from None

    def to(self, positions: Positions, added: Positions | None = None) -> Offset:
        """Build the end offset of a micro-batch that reads from this offset up to `positions`.

        `added` gives the start positions of newly found streams. An empty batch, except the first, returns `self`.
        """
        if not self.first and positions == self.positions:
            ledgers = ((position.tag, self.positions[name].tag) for name, position in positions.items())
            if all(new == old or None in (new, old) for new, old in ledgers):  # else recreated with the same length
                return self
        initial = {**(self.positions if self.first else {}), **(added or {})}
        return Offset(self.kind, positions, initial if self.first or initial else None)

    def start_for(self, end: Offset) -> Offset:
        """Return the true start offset of the micro-batch from this offset to `end`. Spark does not checkpoint where
        reading of a stream began, so those positions are recorded in `end`."""
        if end.initial is None:
            return self
        if self.first:
            return Offset(self.kind, end.initial, first=True)
        return Offset(self.kind, {**end.initial, **self.positions})


def _encode(positions: Positions) -> dict[str, dict[str, int]]:
    encoded = {}
    for name, position in sorted(positions.items()):
        own = position.tag if isinstance(position, FirstEntryPosition) else None
        tags = {key: tag for key, tag in (("a", legacy_tag(position)), ("c", own)) if tag is not None}
        slot = {"o": position.slot} if position.slot else {}
        encoded[name] = {**tags, "e": position.entry, "l": position.segment, **slot}
    return encoded


def _decode(found: Mapping[str, Mapping[str, Any]]) -> Positions:
    positions = {}
    for name, at in found.items():
        tag, own = (_id(at[key]) if key in at else None for key in ("a", "c"))
        positions[str(name)] = with_own_ledger(DLSN(_id(at["l"]), _id(at["e"]), _id(at.get("o", 0))).tagged(tag), own)
    return positions


def _id(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= MAX_LEDGER_ID:
        raise ValueError(f"{value!r} is not a valid segment, entry or ledger id")
    return value
