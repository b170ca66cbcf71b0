"""Replays the records of one key, to find its last row and the origin of each value in that row. No I/O.

An event can omit unchanged values. The row then takes each from the last record that had it, and notes that record's
place, so that a record that arrives late can still correct it. When a primary key changes, the values come from the
old key's row. The source position, which the deletion and the insertion share, links the two.
"""

from __future__ import annotations

import heapq
import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cmp_to_key
from typing import Any, NamedTuple

from ..ordering import Order, Place, Truncations

LINKED_ORIGINS = r"(true|false), true\]"
"""Matches the encoded origins that have a `linked` one."""


class Kind(IntEnum):
    PENDING = 0
    """A row that an earlier batch has set aside for a key change. It only supplies values."""
    NOTE = 1
    """What the job remembers of a recent change. Without a stored row, the key was deleted."""
    STORED = 2
    NEW = 3


@dataclass(slots=True, eq=False)
class Version:
    """One record of a key. `number` is the caller's."""

    number: int
    kind: int
    place: Place
    deleted: bool = False
    rekeyed: bool = False
    unavailable: Sequence[str] | None = None
    origins: str | None = None
    """The result of `Origins.encode`, if an earlier batch has read it."""
    seen: int = 0
    table: str | None = None
    """The source table of a new change event."""


class Origin(NamedTuple):
    """The record that set a value, and the row that now holds it. A `linked` value is from a changed key's old row."""

    place: Place | None = None
    holder: Version | None = None
    linked: bool = False


class Origins(NamedTuple):
    """The origins of a row's values: `own` for all but the `carried` columns."""

    own: Origin = Origin()
    carried: Mapping[str, Origin] = {}
    deletion: Place | None = None
    """A deletion that had no effect, and whose tombstone is still to come."""

    def of(self, column: str) -> Origin:
        return self.carried.get(column, self.own)

    def encode(self) -> str:
        every = {"": self.own, **self.carried}.items()
        return json.dumps(
            [{name: (each.place, each.holder is not None, each.linked) for name, each in every}, self.deletion]
        )

    @classmethod
    def stored_in(cls, row: Version) -> Origins:
        if row.origins is None:
            return cls(Origin(row.place, row))
        every, deletion = json.loads(row.origins)
        found = {
            name: Origin(at and Place(*at), row if held else None, linked) for name, (at, held, linked) in every.items()
        }
        return cls(found.pop(""), found, deletion and Place(*deletion))


class Histories:
    """Replays the keys of a batch. Call `linked` only after all of them."""

    def __init__(self, order: Order, truncations: Truncations, partial_truncations: Truncations) -> None:
        self._order = order
        self._truncations = truncations
        self._partial_truncations = partial_truncations
        self._sort_key = cmp_to_key(self._compare)
        self.old_rows: dict[int | None, tuple[Version, Origins]] = {}
        """Each deletion and the row before it, by source position."""
        self.claimed: set[int | None] = set()
        """The positions of the old rows that a new key has asked for."""
        self.overtaken: list[tuple[Version, Origins]] = []
        """The rows that a record of another partition has replaced. A late key change may still need them."""

    def _compare(self, first: Version, second: Version) -> int:
        return -1 if self._order.precedes(first.place, second.place) else 1

    def replay(self, versions: Sequence[Version]) -> tuple[Version | None, Origins]:
        """Return the last version of a key, if any is left, and the origins of its values."""
        if self._partial_truncations.places:
            versions = self._without_parents_copies(versions)
        partitions, deletions = defaultdict(list), dict[int, Place]()
        for each in sorted(_with_note(versions), key=lambda each: (each.kind == Kind.NEW, each.place[1:3], each.kind)):
            if each.origins is not None and each.kind != Kind.PENDING and (awaited := Origins.stored_in(each).deletion):
                deletions[awaited.partition] = awaited
            partitions[each.place.partition].append(each)
        runs = [list(self._effective(run, deletions))[::-1] for run in partitions.values()]
        merged = runs[0] if len(runs) == 1 else list(heapq.merge(*runs, key=self._sort_key, reverse=True))
        last, origins, previous = None, Origins(), None
        for each in reversed(merged):
            if previous and not previous.deleted and previous.place.partition != each.place.partition:
                self.overtaken.append((previous, origins))
            origins, previous = self._applied(origins, each), each
            last = last if each.kind == Kind.PENDING else each
        return last, origins._replace(deletion=next(iter(deletions.values()), None))

    def _without_parents_copies(self, versions: Sequence[Version]) -> list[Version]:
        """Drop the row that a snapshot has sent for a partitioned table, if it has it in a truncated partition too."""
        snapshot = [each for each in versions if each.place.snapshot]
        truncated = {each.place.position for each in snapshot if self._truncations.removes(each.table, each.place)}
        of_parents = (each for each in snapshot if self._partial_truncations.removes(each.table, each.place))
        copies = {each for each in of_parents if each.place.position in truncated}
        return [each for each in versions if each not in copies]

    def _effective(self, run: Sequence[Version], deletions: dict[int, Place]) -> Iterator[Version]:
        """Yield a partition's versions, without those that were truncated or sent again.

        A tombstone has no source position, so it takes that of the deletion before it.
        """
        live: Place | None = None
        for each in run:
            if each.kind == Kind.NEW:
                deletion = deletions.pop(each.place.partition, None)
                if each.deleted and each.place.position is not None:
                    deletions[each.place.partition] = each.place
                elif each.deleted and deletion is not None:
                    each.place = each.place._replace(position=deletion.position, committed=deletion.committed)
                if live is not None and each.place.is_repeated_after(live):
                    continue
                if self._truncations.removes(each.table, each.place):
                    continue
            live = None if each.deleted else each.place
            yield each

    def _applied(self, before: Origins, version: Version) -> Origins:
        place = version.place
        if version.kind in (Kind.STORED, Kind.PENDING):
            before = self._merged(Origins.stored_in(version), before)
        if version.deleted:
            if place.position is not None and version.kind != Kind.NOTE:
                first, known = self.old_rows.get(place.position, (version, Origins()))
                self.old_rows[place.position] = first, self._merged(known, before)
            return Origins()
        if version.kind != Kind.NEW:
            return before
        repeated = before.own.place is not None and before.own.place.position == place.position
        if version.rekeyed and not repeated:
            before = Origins(Origin(place, linked=place.position is not None))
        return Origins(Origin(place, version), {name: before.of(name) for name in version.unavailable or ()})

    def _merged(self, known: Origins, other: Origins) -> Origins:
        def later(first: Origin, second: Origin) -> Origin:
            if first.place is None or second.place is None:
                return second if first.place is None else first
            same = first.place.position is not None and first.place.position == second.place.position
            return second if not same and self._order.precedes(first.place, second.place) else first

        names = {**known.carried, **other.carried}
        return Origins(later(known.own, other.own), {name: later(known.of(name), other.of(name)) for name in names})

    def linked(self, origins: Origins) -> Origins:
        """Return the origins with the rows that hold the values of changed keys, as far as those are known."""
        carried = dict(origins.carried)
        for name, first in origins.carried.items():
            origin, visited = first, set[Any]()
            while (
                origin.linked and origin.place and (at := origin.place.position) in self.old_rows and at not in visited
            ):
                visited.add(at)
                origin = self.old_rows[at][1].of(name)
                if origin.holder is not None:
                    carried[name] = first._replace(holder=origin.holder)
            self.claimed |= visited
        return origins._replace(carried=carried)


def _with_note(versions: Sequence[Version]) -> list[Version]:
    """Give a stored row its source position and origins from the key's last note. Without a row, that is a deletion."""
    note = max((each for each in versions if each.kind == Kind.NOTE), key=lambda each: each.seen, default=None)
    rows = [each for each in versions if each.kind == Kind.STORED]
    for row in rows:
        if note is not None and note.place[:3] == row.place[:3]:
            row.place, row.origins, row.seen = note.place, note.origins, note.seen
    others = [each for each in versions if each.kind in (Kind.NEW, Kind.PENDING)]
    return others + (rows if rows or note is None else [note])
