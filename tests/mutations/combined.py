"""Mutations that lose data where two features meet, or leave a cluster in need of an operator."""

from copy import copy
from itertools import pairwise
from statistics import median_high, median_low
from types import SimpleNamespace

from bookkeeper.autorecovery import manual
from bookkeeper.autorecovery.gaps import GapFinder
from bookkeeper.autorecovery.repair import Repair
from bookkeeper.bookie.disk_failures import DiskFailures
from bookkeeper.bookie.repair.former_disks import FormerDisk
from bookkeeper.bookie.repair.refill import Refill
from bookkeeper.bookie.storage.gc.store_guard import StoreGuard, _Status
from bookkeeper.bookie.storage.index import fences
from bookkeeper.bookie.storage.storage import LedgerStorage
from bookkeeper.client import clocks
from bookkeeper.streams.reading.history import History
from bookkeeper.streams.reading.segment_list import numbered
from bookkeeper.streams.stream import Stream
from bookkeeper.streams.writing.sender import Sender
from tests.simulator.faults.data_loss import FORMAT
from tests.simulator.faults.machines import SKEW_MACHINE
from tests.simulator.faults.outages import FAIL_JOURNAL, LONG_OUTAGE

from .registry import Stage, mutation
from .searches import Seeds


def runs_where(condition):
    """Search the combined runs that can reach a mutation. Those with brokers or compactors are slow, and skipped."""
    return Seeds("combined", where=lambda run: condition(run) and {"brokers", "compactors"}.isdisjoint(run.programs))


class PlainWrite:
    """Stands in for a ledger's lock: it changes the record without checking the lock or marking the ledger."""

    def __init__(self, repair):
        self._ledgers = repair._driver.ledgers

    async def write_marked(self, metadata, expected, _replicas):
        await self._ledgers.write(metadata.ledger_id, metadata, expected)


async def nothing(*_):
    pass


@mutation(runs_where(lambda run: "recoverers" in run.programs))
def manual_recovery_takes_no_lock(monkeypatch):
    """`shell recover` neither locks nor verifies, so the target can drop the unfinished copy as surplus."""

    async def unlocked(self, outcome, idle):
        mover = self._repair.mover(PlainWrite(self._repair))
        mover._verify = nothing
        await self._move_all(outcome, idle, mover)

    monkeypatch.setattr(manual.Recovery, "_move_locked", unlocked)


@mutation(
    runs_where(
        lambda run: (
            "recoverers" in run.programs and FORMAT in run.kinds and run.fault_count > 4 and run.longest_restart < 1
        )
    )
)
def moves_verify_only_the_ends(monkeypatch):
    """A move checks the first and last entry once, so it misses what the target lost during the copy."""

    async def ends_only(self, fragment, index, *, verify):
        missing = await self._unreadable(fragment.ensemble[index], sorted({*(fragment.ends(index) or ())}))
        return missing[0] if missing else None

    def unconfirmed(self, _lock):
        found = mover(self, PlainWrite(self))
        found.confirm = nothing
        return found

    mover = Repair.mover
    monkeypatch.setattr(GapFinder, "first_missing", ends_only)
    monkeypatch.setattr(Repair, "mover", unconfirmed)


@mutation(runs_where(lambda run: run.restores and "recoverers" in run.programs), stage=Stage.RARE)
def dropped_copies_leave_no_trace(monkeypatch):
    """A bookie denies the entries that it dropped, also after a restore has reopened the ledger.

    `tests/simulation/test_moves.py` catches it with a script.
    """

    async def only_closed(self, ledger_id):
        if await self._status(ledger_id) is _Status.UNLISTED_CLOSED:
            await mark(self, ledger_id)

    mark = StoreGuard._mark_underreplicated
    monkeypatch.setattr(StoreGuard, "_mark_underreplicated", only_closed)
    monkeypatch.setattr(LedgerStorage, "set_closed_at", lambda *_: None)


@mutation(
    runs_where(
        lambda run: {"maintainers", "stream operators"} <= run.programs.keys() and "maintainers" in run.slow_programs
    )
)
def purge_pins_the_stream_late(monkeypatch):
    """A retention policy is applied to whichever stream has the name after the bookies' clocks were read."""
    retain = Stream.retain

    async def by_name(self, policy, _in_force=None, _files=None):
        async def apply(*args, **options):
            return await (await Stream.load(self.context, self.name)).truncation().apply(*args, **options)

        unpinned = copy(self)
        unpinned.truncation = lambda: SimpleNamespace(apply=apply)
        return await retain(unpinned, policy)

    monkeypatch.setattr(Stream, "retain", by_name)


@mutation(runs_where(lambda run: LONG_OUTAGE in run.kinds))
def former_disks_are_ignored(monkeypatch):
    monkeypatch.setattr(FormerDisk, "run", nothing)


@mutation(runs_where(lambda run: FAIL_JOURNAL in run.kinds))
def failed_journals_stay_closed(monkeypatch):
    monkeypatch.setattr(DiskFailures, "_await_journals", nothing)


@mutation(runs_where(lambda run: run.strands and FORMAT in run.kinds))
def every_ledger_in_limbo_counts_as_lost(monkeypatch):
    monkeypatch.setattr(Refill, "_precautions", property(lambda _: set(), lambda *_: None), raising=False)


@mutation(runs_where(lambda run: run.restores and "stream writers" in run.programs), stage=Stage.RARE)
def restored_rolls_are_not_numbered(monkeypatch):
    """`tests/unit/streams/test_unfinished_roll.py` catches it with a directed test."""

    async def from_the_list(self, _segments, segment):
        return numbered(await self.segments(), segment)

    monkeypatch.setattr(History, "numbered", from_the_list)


@mutation(runs_where(lambda run: run.settings["packedFencesThreshold"] and FORMAT in run.kinds and run.fault_count > 4))
def packed_fences_are_not_stored(monkeypatch):
    """A flush skips the packed fences, so they last only until the next restart."""
    monkeypatch.setattr(fences, "write", lambda *_: None)


def expires_under_skew(run):
    return (
        SKEW_MACHINE in run.kinds and run.fault_count > 4 and {"maintainers", "stream writers"} <= run.programs.keys()
    )


@mutation(Seeds("combined", violation="a live record was deleted", where=expires_under_skew))
def any_two_bookies_decide_the_time(monkeypatch):
    """The first two of five bookies that agree outvote the local clock, even if they share a machine."""

    async def bookies(client):
        return {each: [each] for each in client.context.placement.writable[:5]}, 0

    def median(self, local):
        times = [local, *(each.low for each in self.offsets.values())]
        return clocks.Offset(median_low(times), median_high(times)) if self.offsets else None

    def two_agree(self, _local):
        return any(b.low - a.low <= clocks.TOLERANCE_MS for a, b in pairwise(sorted(self.offsets.values())))

    monkeypatch.setattr(clocks, "_voters", bookies)
    monkeypatch.setattr(clocks.Votes, "bounds", median)
    monkeypatch.setattr(clocks.Votes, "is_decided", two_agree)


@mutation(Seeds("combined", violation="block the drain", where=lambda run: "drainers" in run.programs))
def idle_writers_stay_on_read_only_bookies(monkeypatch):
    """A stream writer leaves a read-only bookie only when an append fails there."""
    monkeypatch.setattr(Sender, "_check_bookies", lambda _: None)


@mutation(runs_where(lambda run: run.restores and "stream writers" in run.programs))
def segments_get_no_label(monkeypatch):
    monkeypatch.setattr(Sender, "_label", lambda *_: None)
