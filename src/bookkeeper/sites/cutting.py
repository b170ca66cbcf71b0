"""Takes one cut: the ends of all ledgers at one instant, and their entries up to there (spec sites §2).

A cut has every entry that was acknowledged before the instant, and none that was sent after it:

1. Before it, the metadata is read. A ledger that is closed by then is wholly in the cut, and a deleted one is not.
2. The bookies fix their ends (`holds`). Every reported entry was sent before the instant.
3. Afterwards, the metadata is read again. A ledger is *covered* if each of its ack quorums has a participant, which
   has then reported every acknowledged entry.
4. The new entries are stored, even the unconfirmed ones, because an acknowledged entry can lie beyond the LAC.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from ..autorecovery.fragments import bookies_of
from ..autorecovery.tiering.context import TierContext
from ..bucket.manifest import CutLedger
from ..errors import BucketError, ReadError, text_of
from ..metadata.cluster_state.tier_config import Position, Tuning
from ..metadata.cluster_state.tier_record import tier_record, with_tier_record
from ..metadata.ledger_metadata import LedgerMetadata
from ..quorum.coverage import OK, CoverageSet
from ..quorum.distribution import Distribution
from ..runtime.concurrency import gather_bounded
from ..types import BookieId
from .holds import Holds, Instant, raise_ends
from .packing import Packer
from .tracking import Ledgers, Tracked, is_later_state

HOLD_SECONDS = (0.025, 0.025, 0.05, 0.1, 0.2)
"""The leader's wait in each attempt. A longer one follows only if a ledger needs a bookie that was too slow."""
READ_ENDS_PERIODS = 0.25
"""How long a cut may spend on reading ends after a gap in a bookie's reports."""
LEDGERS_AT_ONCE = 16


class CutFailed(BucketError):
    """A change of the metadata has coincided with a cut. The next one will know of it."""


@dataclass(slots=True)
class Cut:
    """The ledgers of a cut that its backup does not describe."""

    time_ms: int
    avoided: Collection[BookieId]
    """The bookies that have taken no part."""
    ends: dict[int, int] = field(default_factory=dict)
    """By ledger, the highest entry that may be in the cut."""
    problems: dict[int, str] = field(default_factory=dict)
    """By ledger, why acknowledged entries may be missing."""
    was_hurried: bool = False


class Cutter:
    """Takes one cut after another. Calls raise `BucketError` and `MetadataError`."""

    def __init__(self, tier: TierContext, ledgers: Ledgers) -> None:
        self._tier = tier
        self._ledgers = ledgers
        self._holds = Holds(tier.client.context)
        self._ends: dict[int, int] = {}  # what participants have reported, until the ledger's metadata is known

    async def find_ends(self, tuning: Tuning) -> Cut:
        """Take a cut, and repeat that with longer holds while it lacks a bookie that runs."""
        for seconds in HOLD_SECONDS:
            cut = await self._attempt(seconds, tuning)
            if not (cut.problems and cut.was_hurried):
                break
        return cut

    async def _attempt(self, hold_seconds: float, tuning: Tuning) -> Cut:
        bookies = await self._holds.collect()
        deleted = await self._read_before(bookies, tuning)
        open_before = self._ledgers.open()

        instant = await self._holds.hold(bookies, hold_seconds)
        raise_ends(self._ends, instant.ends)

        found = await self._read_after(open_before, deleted)
        members = {bookie for each in self._ledgers.tracked.values() for bookie in bookies_of(each.metadata)}
        cut = Cut(instant.time_ms, members.difference(instant.participants), was_hurried=instant.was_hurried)
        for ledger in self._ledgers.tracked.values():
            if ledger.id in open_before or ledger.id in found:
                _add_growing(cut, ledger, open_before.get(ledger.id), instant)
            else:
                cut.ends[ledger.id] = ledger.metadata.last_entry_id
        return cut

    async def _read_before(self, bookies: Collection[BookieId], tuning: Tuning) -> set[int]:
        """Bring the ledgers and the bookies' reports up to date. Return the ids of the deleted ledgers."""
        ledgers, holds = self._ledgers, self._holds
        with_gaps = holds.with_gaps(bookies)
        new = await ledgers.list_new() if with_gaps else set()
        deleted = set()
        wanted = new.union(ledgers.tracked, holds.reported_ledgers(), self._ends)
        for ledger_id, metadata in (await ledgers.read(wanted)).items():
            if metadata is None:
                deleted.add(ledger_id)
                ledgers.forget(ledger_id)
            else:
                ledgers.note(metadata)
        holds.forget(deleted)
        holds.close_gaps(with_gaps, ledgers.open().values())
        await holds.read_ends(bookies, ledgers.open(), READ_ENDS_PERIODS * tuning.head_seconds)
        return deleted

    async def _read_after(self, open_before: Mapping[int, LedgerMetadata], deleted: set[int]) -> set[int]:
        """Read the ledgers that may have grown, and give them the reported ends. Return the ids of the new ones.

        A ledger that is deleted now existed at the instant, so it keeps its metadata for this cut.
        """
        ledgers = self._ledgers
        reported = self._ends.keys() - deleted - ledgers.tracked.keys()
        new = reported | await ledgers.list_new()
        found = set()
        for ledger_id, metadata in (await ledgers.read(new.union(open_before))).items():
            before = open_before.get(ledger_id)
            is_repaired = ledger_id in ledgers.settled and metadata is not None and tier_record(metadata) is not None
            if metadata is None and ledger_id in reported and ledger_id not in ledgers.settled:
                raise CutFailed(f"ledger {ledger_id} was created and deleted during a cut")
            if metadata is None or is_repaired:
                continue
            if before is not None and not is_later_state(before, metadata):
                raise CutFailed(f"ledger {ledger_id} was deleted and created again during a cut")
            ledgers.note(metadata)
            if before is None:
                found.add(ledger_id)

        for ledger_id in self._ends.keys() & ledgers.tracked.keys():
            ledger = ledgers.tracked[ledger_id]
            ledger.highest = max(ledger.highest, self._ends[ledger_id])
        self._ends = {}
        return found

    async def store(self, cut: Cut, position: Position, tuning: Tuning) -> list[CutLedger]:
        """Store the entries that the bucket lacks, and return the manifest's entries. Adds to the cut's problems."""
        packer = Packer(self._tier, position, tuning, cut.avoided)
        ledgers = [self._ledgers.tracked[ledger_id] for ledger_id in sorted(cut.ends)]

        async def add(ledger: Tracked) -> None:
            end = cut.ends[ledger.id]
            if _is_uploaded(ledger, end):
                ledger.drop_from(0)
                return
            if ledger.metadata.closed:  # an earlier cut may have entries that recovery has given up
                ledger.drop_from(ledger.metadata.last_entry_id + 1)
            try:
                await packer.add(ledger, end)
            except ReadError as error:
                cut.problems[ledger.id] = text_of(error)

        await gather_bounded(add, ledgers, LEDGERS_AT_ONCE)
        await packer.flush()
        return [_entry_of(ledger, cut) for ledger in ledgers]


def _add_growing(cut: Cut, ledger: Tracked, before: LedgerMetadata | None, instant: Instant) -> None:
    """Add a ledger that may have been open at the instant. `before` is its metadata from before, if it was known.

    One without entries may be younger than the instant. It is added all the same, because the backup may name it.
    """
    metadata = ledger.metadata
    first, earlier_ensemble = (0, ()) if before is None else before.last_ensemble
    ledger.highest = max(ledger.highest, first - 1)  # the earlier fragments were complete
    ensembles = [ensemble for start, ensemble in metadata.ensembles.items() if start >= first]
    for ensemble in filter(None, [earlier_ensemble, *ensembles]):
        if not _is_covered(metadata, ensemble, instant):
            absent = [bookie for bookie in ensemble if not instant.counts(bookie, ledger.id)]
            cut.problems[ledger.id] = f"ledger {ledger.id} needs {' or '.join(absent)}, which took no part"
    cut.ends[ledger.id] = min(ledger.highest, metadata.last_entry_id) if metadata.closed else ledger.highest


def _is_covered(metadata: LedgerMetadata, ensemble: tuple[BookieId, ...], instant: Instant) -> bool:
    coverage = CoverageSet(Distribution(*metadata.quorums))
    for index, bookie in enumerate(ensemble):
        if instant.counts(bookie, metadata.ledger_id):
            coverage.add(index, OK)
    return coverage.covered


def _is_whole(ledger: Tracked, end: int) -> bool:
    return ledger.metadata.closed and ledger.metadata.last_entry_id == end


def _is_uploaded(ledger: Tracked, end: int) -> bool:
    """Return whether a ledger's tier record describes it. An upload with later entries does not."""
    return _is_whole(ledger, end) and tier_record(ledger.metadata) is not None


def _entry_of(ledger: Tracked, cut: Cut) -> CutLedger:
    """Describe a ledger as closed at the cut. A whole one keeps its end, so that readers notice missing entries."""
    end = cut.ends[ledger.id]
    if _is_uploaded(ledger, end):
        return CutLedger(ledger.metadata)
    is_whole = _is_whole(ledger, end)
    metadata = ledger.metadata if is_whole else ledger.metadata.close(ledger.next_entry - 1, ledger.length)
    return CutLedger(
        metadata=with_tier_record(metadata, None),
        table=ledger.table,
        rows=tuple(ledger.rows),
        packed_ms=ledger.packed_ms,
        is_cut_short=not is_whole,
        is_incomplete=ledger.id in cut.problems,
    )
