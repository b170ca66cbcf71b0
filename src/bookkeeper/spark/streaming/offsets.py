"""Positions as Spark stores them between the batches of a query (spec streams §17.4). Pure.

    {"i0": {...}, "s": {"clicks": {"a": 17, "e": 43, "l": 7}}, "v": 1}

`s`: streams, by name, with segment (`l`), entry (`e`), slot (`o`, unless 0), and the ledger before (`a`). Of raw
ledgers `r` stands in position of `s`, and the names are their ids. `i0`: where streams begin that are read for the first
time; so it is in the offset that ends the query's first batch, and where streams were found later that fit a pattern.

Theory of operation

Spark never stores where a query began, and asks again whenever the first batch is repeated: *latest* is somewhere else
by then. But the end of a batch is in its log before the batch is read. So the start travels in that, and who reads the
first batch takes it from there: a repeated first batch reads what it read before. The first batch comes at once, even
if there is nothing to read, so that no start is forgotten.

Spark compares offsets as text. Keys are sorted at all levels, so that equal positions are equal texts.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from ...streams.dlsn import DLSN
from ...types import MAX_LEDGER_ID
from ..errors import OptionError

FORMAT = 1
STREAMS, LEDGERS = "s", "r"
Positions = Mapping[str, DLSN]


@dataclass(frozen=True, slots=True)
class Offset:  # noqa: PLW1641
    """A position in each log of a query."""

    kind: str
    """`STREAMS` or `LEDGERS`."""
    positions: Positions
    initial: Positions | None = None
    """Where those logs begin that the batch before this end was the first to read; None: there are none."""
    first: bool = False
    """Whether this is the start of a query: nothing is stored yet."""

    def __eq__(self, other: object) -> bool:
        """Compare as Spark does, including the tags that positions ignore."""
        return isinstance(other, Offset) and self.to_json() == other.to_json()

    def to_json(self) -> dict[str, Any]:
        """As Spark is given it."""
        made: dict[str, Any] = {"first": True} if self.first else {}
        if self.initial is not None:
            made["i0"] = _encode(self.initial)
        return {**made, self.kind: _encode(self.positions), "v": FORMAT}

    @classmethod
    def from_json(cls, found: Mapping[str, Any]) -> Self:
        """Raises `OptionError` for what is no offset of this source."""
        try:
            if found["v"] != FORMAT:
                raise ValueError("unknown format version")
            kind = STREAMS if STREAMS in found else LEDGERS
            initial = _decode(found["i0"]) if "i0" in found else None
            return cls(kind, _decode(found[kind]), initial, bool(found.get("first", False)))
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise OptionError(f"the checkpoint has an invalid offset for this source ({error}): {found}") from None

    def to(self, positions: Positions, added: Positions | None = None) -> Offset:
        """The end of a batch that begins here. This very offset if it reads nothing, and is not the first one.

        - `added`: where logs begin that are not in this offset.
        """
        if not self.first and positions == self.positions:
            ledgers = ((position.tag, self.positions[name].tag) for name, position in positions.items())
            if all(new == old or None in (new, old) for new, old in ledgers):  # else recreated with the same length
                return self
        initial = {**(self.positions if self.first else {}), **(added or {})}
        return Offset(self.kind, positions, initial if self.first or initial else None)

    def start_for(self, end: Offset) -> Offset:
        """Where the batch really begins that ends with `end`."""
        if end.initial is None:
            return self
        if self.first:
            return Offset(self.kind, end.initial, first=True)
        return Offset(self.kind, {**end.initial, **self.positions})


def _encode(positions: Positions) -> dict[str, dict[str, int]]:
    encoded = {}
    for name, position in sorted(positions.items()):
        tag = {} if position.tag is None else {"a": position.tag}
        slot = {"o": position.slot} if position.slot else {}
        encoded[name] = {**tag, "e": position.entry, "l": position.segment, **slot}
    return encoded


def _decode(found: Mapping[str, Mapping[str, Any]]) -> Positions:
    return {
        str(name): DLSN(_id(at["l"]), _id(at["e"]), _id(at.get("o", 0))).tagged(_id(at["a"]) if "a" in at else None)
        for name, at in found.items()
    }


def _id(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= MAX_LEDGER_ID:
        raise ValueError(f"{value!r} is not a valid segment, entry or ledger id")
    return value
