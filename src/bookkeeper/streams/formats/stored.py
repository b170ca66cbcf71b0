"""The decoded records of an entry, held as columns so that record objects are created only on demand."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, compress, repeat
from typing import Any, NamedTuple, overload

from .kinds import is_user


class StoredRecord(NamedTuple):
    """One record decoded from a ledger entry. A DistributedLog record set is expanded into one record per payload."""

    slot: int
    flags: int
    position: int
    txid: int
    payload: bytes


_stored: Callable[[Iterable[Any]], StoredRecord] = partial(tuple.__new__, StoredRecord)
"""Builds a record from its fields, much faster than calling the class."""


class StoredRecords(Sequence[StoredRecord]):
    """The records of one ledger entry, in order, held as parallel lists with one list per field."""

    __slots__ = ("flags", "payloads", "positions", "slots", "txids")

    def __init__(
        self,
        slots: Sequence[int],
        flags: Sequence[int] | None,
        positions: Sequence[int],
        txids: Sequence[int],
        payloads: Sequence[bytes],
    ) -> None:
        self.slots = slots
        self.flags = flags
        """None if no record has flags."""
        self.positions = positions
        self.txids = txids
        self.payloads = payloads

    @classmethod
    def joined(cls, parts: Sequence[StoredRecords]) -> StoredRecords:
        """Concatenate one or more consecutive parts of an entry's user records."""
        assert all(each.flags is None for each in parts)
        if len(parts) == 1:
            return parts[0]
        return cls(
            list(chain.from_iterable(each.slots for each in parts)),
            None,
            list(chain.from_iterable(each.positions for each in parts)),
            list(chain.from_iterable(each.txids for each in parts)),
            list(chain.from_iterable(each.payloads for each in parts)),
        )

    def __len__(self) -> int:
        return len(self.payloads)

    def __iter__(self) -> Iterator[StoredRecord]:
        flags = repeat(0) if self.flags is None else self.flags
        return map(_stored, zip(self.slots, flags, self.positions, self.txids, self.payloads, strict=False))

    @overload
    def __getitem__(self, index: int) -> StoredRecord: ...
    @overload
    def __getitem__(self, index: slice) -> StoredRecords: ...
    def __getitem__(self, index: int | slice) -> StoredRecord | StoredRecords:
        flags: Any = None if self.flags is None else self.flags[index]
        columns = (self.positions[index], self.txids[index], self.payloads[index])
        if isinstance(index, slice):
            return StoredRecords(self.slots[index], flags, *columns)  # type: ignore[arg-type]
        return _stored((self.slots[index], flags or 0, *columns))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Sequence):
            return NotImplemented
        return list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"StoredRecords({list(self)})"

    def where(self, wanted: Iterable[bool]) -> StoredRecords:
        """Return the records that a mask selects."""
        chosen = list(wanted)
        return StoredRecords(
            list(compress(self.slots, chosen)),
            None if self.flags is None else list(compress(self.flags, chosen)),
            list(compress(self.positions, chosen)),
            list(compress(self.txids, chosen)),
            list(compress(self.payloads, chosen)),
        )

    def after(self, first: StoredRecord) -> StoredRecords:
        """Return a copy of these user records with the control record `first` inserted before them."""
        assert self.flags is None
        return StoredRecords(
            range(len(self) + 1),
            [first.flags] + [0] * len(self),
            [first.position, *self.positions],
            [first.txid, *self.txids],
            [first.payload, *self.payloads],
        )

    def users(self, slot: int = 0, txid: int = -1) -> StoredRecords:
        """Return the entry's user (non-control) records, from index `slot` and transaction id `txid` onwards."""
        if self.flags is not None:
            only_first = self.flags and self.flags[0] and self.flags.count(0) == len(self) - 1
            some = self[1:] if only_first else self.where(map(is_user, self.flags))
            return StoredRecords(some.slots, None, some.positions, some.txids, some.payloads).users(slot, txid)
        if not self.payloads or (slot <= self.slots[0] and txid <= self.txids[0]):
            return self
        return self.where(at >= slot and each >= txid for at, each in zip(self.slots, self.txids, strict=True))

    def renumbered(self, shift: int) -> StoredRecords:
        """Return the records with `shift` added to their numbers in the segment."""
        positions = [each + shift for each in self.positions]
        return StoredRecords(self.slots, self.flags, positions, self.txids, self.payloads)

    def not_below(self, txid: int) -> StoredRecords:
        """Return the records with their transaction ids raised to at least `txid`."""
        return StoredRecords(
            self.slots, self.flags, self.positions, [max(each, txid) for each in self.txids], self.payloads
        )
