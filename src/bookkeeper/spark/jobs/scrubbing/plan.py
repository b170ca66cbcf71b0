"""Plans a scrub: selects the ledgers to verify and divides their entries among Spark tasks.

Sampling reads only the sampled ledgers' metadata. Filtering by age or id range reads the metadata of every candidate.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from ....client.client import BookKeeper
from ....errors import NoSuchLedgerOnMetadataError
from ....metadata.ledger_metadata import LedgerMetadata
from ....runtime.concurrency import gather_bounded
from ...options import ReadOptions, Selection
from ...planning import AT_ONCE, EntryRange, Plan, fits, into_partitions, plan_read, selected_ids
from .scope import ScrubScope, merge_overlapping, sampled_ids, sampled_runs

UNDIVIDED = 1 << 62
"""A partition size so large that no entry range is split. Splitting must wait until the sample size is known."""

Unlisted = dict[int, list[tuple[str, int, int]]]
"""By ledger id: the (bookie, first entry, last entry) ranges that a bookie should store but does not list."""


class LedgerVersion(NamedTuple):
    """The state of a ledger at the time of a scrub. If it is the same later, the ledger has not changed."""

    ledger_id: int
    last: int
    """The last entry; -1 for an empty ledger."""
    bookies: int
    """A checksum of the ensembles, so that a re-replicated ledger counts as changed."""


class ScrubRange(NamedTuple):
    """A range of entries within one fragment that a scrub task verifies."""

    ledger_id: int
    first: int
    last: int
    bytes: int
    """The estimated payload bytes to read, without replication."""
    quorum: int
    """The expected number of replicas of each entry."""
    wanted: int
    """The number of entries to read, which in a sample is less than the whole range."""

    def within(self, unlisted: Unlisted) -> list[tuple[str, int, int]]:
        """Clip the missing replicas in `unlisted` to this entry range, and return them as (bookie, first, last)."""
        found = unlisted.get(self.ledger_id, ())
        return [
            (bookie, max(first, self.first), min(last, self.last))
            for bookie, first, last in found
            if first <= self.last and last >= self.first
        ]

    def runs(self, seed: int, unlisted: Sequence[tuple[str, int, int]]) -> list[tuple[int, int]]:
        """Return the entry ranges to verify. A full scrub takes this whole range. A sampling scrub takes random parts,
        plus the ranges in `unlisted`, which are missing from bookies' entry lists."""
        if self.wanted == self.last - self.first + 1:
            return [(self.first, self.last)]
        rng = random.Random(f"{seed} {self.ledger_id} {self.first}")
        drawn = sampled_runs(self.first, self.last, self.wanted, rng)
        return merge_overlapping([*drawn, *((first, last) for _, first, last in unlisted)])

    def steps(self, first: int, last: int, most_bytes: int, most_entries: int) -> Iterator[EntryRange]:
        """Split the entries `first` to `last` into ranges within the given size limits."""
        step = max(1, min(most_entries, most_bytes * self.wanted // max(1, self.bytes)))
        for start in range(first, last + 1, step):
            yield EntryRange(self.ledger_id, start, min(start + step - 1, last), 0)


@dataclass(frozen=True)
class ScrubPlan:
    """The ledgers that a scrub verifies, and the entry ranges of each task."""

    ledgers: tuple[LedgerVersion, ...]
    units: tuple[tuple[ScrubRange, ...], ...]
    seed: int

    @property
    def entries(self) -> int:
        return sum(piece.wanted for unit in self.units for piece in unit)

    @property
    def bytes(self) -> int:
        return sum(piece.bytes for unit in self.units for piece in unit)

    @property
    def total_copies(self) -> int:
        return sum(piece.wanted * piece.quorum for unit in self.units for piece in unit)

    @property
    def total_bytes(self) -> int:
        return sum(piece.bytes * piece.quorum for unit in self.units for piece in unit)


class VerifiedLedgers:
    """A compact set of the ledgers that passed a scrub. A ledger that has changed since is no longer a member."""

    def __init__(self, ids: npt.NDArray[np.int64], last: npt.NDArray[np.int64], bookies: npt.NDArray[np.int64]) -> None:
        order = np.argsort(ids)
        self.ids, self.last, self.bookies = ids[order], last[order], bookies[order]

    @classmethod
    def of(cls, ledgers: Sequence[LedgerVersion]) -> VerifiedLedgers:
        table = np.array(ledgers, np.int64).reshape(-1, 3)
        return cls(table[:, 0], table[:, 1], table[:, 2])

    def __contains__(self, ledger: LedgerVersion) -> bool:
        at = int(np.searchsorted(self.ids, ledger.ledger_id))
        return at < len(self.ids) and (self.ids[at], self.last[at], self.bookies[at]) == ledger

    def updated(self, later: VerifiedLedgers, bad: npt.NDArray[np.int64]) -> VerifiedLedgers:
        """Return this set with the newly scrubbed ledgers `later` added, and the `bad` ids removed."""
        old, new = ~np.isin(self.ids, np.concatenate((later.ids, bad))), ~np.isin(later.ids, bad)
        both = zip((self.ids, self.last, self.bookies), (later.ids, later.last, later.bookies), strict=True)
        return VerifiedLedgers(*(np.concatenate((mine[old], its[new])) for mine, its in both))


NONE_VERIFIED = VerifiedLedgers.of(())


def ledger_version(metadata: LedgerMetadata, last: int) -> LedgerVersion:
    """Summarise a ledger's last entry and ensembles, so that a later scrub can tell whether the ledger has changed."""
    return LedgerVersion(metadata.ledger_id, last, zlib.crc32(repr(sorted(metadata.ensembles.items())).encode()))


async def plan_of(
    bk: BookKeeper, options: ReadOptions, choice: ScrubScope, seen: VerifiedLedgers = NONE_VERIFIED
) -> ScrubPlan:
    """Select the ledgers to scrub and divide them into units of work. The option `since=last` skips the ledgers that an
    earlier scrub verified (`seen`). Raises the same errors as `plan_read`."""
    selection = await _selected(bk, options, choice, seen)
    if selection is None:
        return ScrubPlan((), (), choice.seed)
    whole = replace(options, selection=selection, target_partition_bytes=UNDIVIDED, min_partitions=1)
    plan = await plan_read(bk, whole)
    ledgers = tuple(ledger_version(snapshot.metadata, snapshot.last) for snapshot in plan.snapshots)
    return ScrubPlan(ledgers, _units(plan, options, choice), choice.seed)


async def _selected(
    bk: BookKeeper, options: ReadOptions, choice: ScrubScope, seen: VerifiedLedgers
) -> Selection | None:
    """Narrow the ledgers of a scrub by its options `since` and `sample`. Returns None if no ledger remains."""
    selection = options.selection
    if choice.ledgers is None and choice.since is None:
        return selection
    ids = [ledger_id async for ledger_id in selected_ids(bk, selection) if ledger_id in options.where.ledgers]
    named = frozenset(selection.ids)
    if selection.custom or selection.ranges or choice.since is not None:  # not all ids of a range exist

        async def wanted(ledger_id: int) -> bool:
            try:
                metadata = await bk.get_ledger_metadata(ledger_id)
            except NoSuchLedgerOnMetadataError:
                return ledger_id in named  # plan_read reports a missing ledger that was named
            return fits(metadata, selection) and _is_new(metadata, choice, seen)

        answers = await gather_bounded(wanted, ids, AT_ONCE)
        ids = [ledger_id for ledger_id, is_wanted in zip(ids, answers, strict=True) if is_wanted]
    if choice.ledgers is not None:
        ids = sampled_ids(ids, choice.ledgers, choice.seed)
    if not ids:
        return None
    return replace(
        selection,
        everything=False,
        ids=tuple(ledger_id for ledger_id in ids if ledger_id in named),
        ranges=tuple((ledger_id, ledger_id) for ledger_id in ids if ledger_id not in named),
    )


def _is_new(metadata: LedgerMetadata, choice: ScrubScope, seen: VerifiedLedgers) -> bool:
    if choice.since_last:
        return not metadata.closed or ledger_version(metadata, metadata.last_entry_id) not in seen
    return choice.is_new(metadata)


def _units(plan: Plan, options: ReadOptions, choice: ScrubScope) -> tuple[tuple[ScrubRange, ...], ...]:
    """Divide the entry ranges among tasks by the bytes that will be read after sampling."""
    quorums = {snapshot.ledger_id: snapshot.metadata.write_quorum for snapshot in plan.snapshots}
    totals: dict[int, int] = {}
    pieces = [piece for partition in plan.partitions for piece in partition]
    for piece in pieces:
        totals[piece.ledger_id] = totals.get(piece.ledger_id, 0) + piece.entries

    def share(ledger_id: int) -> float:
        total = totals[ledger_id]
        return 1.0 if choice.entries is None else choice.entries.of(total) / total

    reading = [piece._replace(bytes=round(piece.bytes * share(piece.ledger_id))) for piece in pieces]
    target, most = options.target_partition_bytes, options.max_partition_records
    return tuple(
        tuple(
            ScrubRange(
                *(part.ledger_id, part.first, part.last, part.bytes, quorums[part.ledger_id]),
                wanted=min(part.entries, max(1, round(part.entries * share(part.ledger_id)))),
            )
            for part in unit
        )
        for unit in into_partitions(reading, target, options.min_partitions or 1, most)
    )
