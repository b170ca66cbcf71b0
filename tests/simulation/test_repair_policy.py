"""What autorecovery repairs, when, and in which order. Times are virtual."""

import asyncio

import pytest

from bookkeeper.autorecovery import manual
from bookkeeper.autorecovery.repair import repair_with
from bookkeeper.autorecovery.salvage import close_unrecoverable
from bookkeeper.client.reads.replicas import Replicas
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import IllegalOpError, LedgerRecoveryError, RequestTimeoutError
from bookkeeper.types import LedgerState

from .healing import bad_copies, close, closed_ledgers, healers, names_in, until
from .scenario import BOOKIES, play, power_off

DEFAULTS = {"rwRereplicateBackoffMs": 5000, "openLedgerRereplicationGracePeriod": 30000}


class Operator:
    """A client and repair tools on machine `o`."""

    @classmethod
    async def of(cls, s):
        self = cls()
        self.s, self.bk = s, await s.connect("o")
        self.driver = s.cluster.driver("o")
        self.marks = self.driver.underreplication
        self.repair = repair_with(self.bk.context.runtime, ServerConfiguration.from_mapping({}), self.driver, self.bk)
        return self

    async def do(self, work):
        return await self.s.on("o", work)

    async def marked(self):
        async def listing():
            return [mark.ledger_id async for mark in self.marks.list()]

        return await self.do(listing())

    async def until_unmarked(self):
        while await self.marked():
            await asyncio.sleep(0.5)

    async def lose(self, *bookies):
        for bookie in bookies:
            await power_off(self.s, host(bookie))
        while set(map(host, bookies)) & set(map(host, await self.do(self.repair.available()))):
            await asyncio.sleep(0.5)


def host(bookie):
    return bookie.partition(":")[0]


async def ledger_with_gap(s, op, ensemble=3):
    """An open ledger, and a running bookie that has its first and last entries but not those between."""
    writer = await s.create(await s.connect("w", delayEnsembleChange=True), ensemble)
    await s.append(writer, 4)
    await asyncio.sleep(1)
    bookie = s.stored(writer).ensembles[0][0]
    await op.lose(bookie)
    await s.append(writer, 8)
    await asyncio.sleep(3)
    await s.start(host(bookie))
    for _ in range(8):
        await asyncio.sleep(1)
        await s.append(writer)
    await asyncio.sleep(1)
    held = await op.do(op.bk.list_entries_of(writer.id, bookie))
    assert held.missing([0, 8, 19]) == [8]
    return writer, bookie


@pytest.mark.parametrize(
    ("ensemble", "closed", "lists"), [(3, True, True), (3, False, True), (4, False, True), (3, True, False)]
)
def test_gaps_are_filled_in_place(ensemble, closed, lists, monkeypatch):
    async def unsupported(*_, **__):
        return None

    async def scenario(s):
        op = await Operator.of(s)
        writer, bookie = await ledger_with_gap(s, op, ensemble)
        if closed:
            await close(s, writer)
        before, held = s.stored(writer), await op.do(op.bk.list_entries_of(writer.id, bookie))
        await op.do(op.marks.mark(writer.id, [bookie]))
        with monkeypatch.context() as patch:
            if not lists:
                patch.setattr(Replicas, "listed", unsupported)
            (healer,) = await healers(s, "h", **DEFAULTS)
            await op.until_unmarked()
        assert s.stored(writer) == before
        assert 20 * 3 // ensemble - held.count == healer.daemon.repair.stats.NUM_ENTRIES_WRITTEN
        if not closed:
            await s.append(writer)
            await close(s, writer)
        assert not await bad_copies(s, op.bk, writer.id)

    play(scenario, bookies=ensemble)


@pytest.mark.parametrize("idle", [False, True])
def test_rolling_restart_without_a_spare_does_not_fence_the_writer(idle):
    async def scenario(s):
        op = await Operator.of(s)
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 3)
        await healers(s, "h", **DEFAULTS)
        for name in BOOKIES:
            await op.lose(name)
            for _ in range(4):  # longer than the grace period
                await s.append(writer, 0 if idle else 2)
                await asyncio.sleep(10)
            assert await op.marked() == [writer.id]
            await s.start(name)
            await asyncio.sleep(2)
        await s.append(writer)
        await op.until_unmarked()
        assert s.stored(writer).state is LedgerState.OPEN
        await close(s, writer)
        assert not await bad_copies(s, op.bk, writer.id)

    play(scenario)


def test_each_restarted_bookie_gets_its_own_grace_period():
    async def scenario(s):
        op = await Operator.of(s)
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 3)
        await healers(s, "h", **DEFAULTS)
        for name in sorted(names_in(s, writer)):
            await op.lose(name)
            await asyncio.sleep(18)
            await s.start(name)
        await op.until_unmarked()
        assert s.stored(writer).state is LedgerState.OPEN

    play(scenario, bookies=4)


def test_ledgers_with_the_fewest_copies_go_first():
    async def scenario(s):
        op = await Operator.of(s)
        await op.lose("b5")
        copies = {}
        for write in (4, 2, 3):
            copies |= dict.fromkeys(await closed_ledgers(s, 5, ensemble=4, write=write), write - 1)
        await s.start("b5")
        await op.lose("b1")
        await healers(s, "h", rwLedgersAtOnce=1, replicationRateByBytes=150)
        order = []
        while len(order) < len(copies):
            order += [ledger for ledger in copies if ledger not in order and "b1" not in names_in(s, ledger)]
            await asyncio.sleep(0.02)
        ranks = [copies[ledger] for ledger in order[2:]]  # the worker starts before the audit has ended
        assert ranks == sorted(ranks)

    play(scenario, bookies=5)


def test_unrepairable_and_open_ledgers_back_off_without_delaying_others():
    """FX-73."""

    async def scenario(s):
        op = await Operator.of(s)
        await op.lose("b2", "b3")
        hopeless = await closed_ledgers(s, 20, entries=1, ensemble=1, write=1, ack=1)
        await s.start("b2")
        good = await closed_ledgers(s, 10, entries=1, ensemble=2, write=2)
        for _ in range(10):
            await s.append(await s.create(op.bk, 2, 2, 2))
        await s.start("b3")
        await op.lose("b1")
        (healer,) = await healers(s, "h", rwRereplicateBackoffMs=1_000_000)
        await s.until(lambda: not any("b1" in names_in(s, ledger) for ledger in good))
        await asyncio.sleep(70)
        assert await op.marked() == [ledger.id for ledger in hopeless]
        assert 20 <= healer.daemon.repair.stats.exceptions["ReadError"] <= 20 * 4

    play(scenario)


@pytest.mark.parametrize("fault", ["unresponsive", "absent at election"])
def test_every_detector_respects_the_recovery_delay(fault):
    """FX-72."""

    async def scenario(s):
        op = await Operator.of(s)
        (ledger,) = await closed_ledgers(s, 1)
        name = min(names_in(s, ledger))
        if fault == "unresponsive":
            s.cut("h", name)
        else:
            await op.lose(name)
        await healers(s, "h", lostBookieRecoveryDelay=30)
        await asyncio.sleep(28)
        assert name in names_in(s, ledger)
        assert not await op.marked()
        await s.until(lambda: name not in names_in(s, ledger))

    play(scenario, bookies=4)


def test_throttled_check_passes_an_unreadable_ledger_and_marks_no_healthy_one():
    """FX-76."""

    async def scenario(s):
        op = await Operator.of(s)
        unreadable = await s.create(op.bk, 1, 1, 1)
        await s.append(unreadable)
        await op.lose(*names_in(s, unreadable))
        await closed_ledgers(s, 6, ensemble=2, write=2)
        (healer,) = await healers(
            s,
            "h",
            inFlightReadEntryNumInLedgerChecker=1,
            auditorMaxNumberOfConcurrentOpenLedgerOperations=1,
            auditorLedgerVerificationPercentage=100,
        )
        await s.until(lambda: healer.daemon.auditor and healer.daemon.auditor.stats.NUM_LEDGERS_CHECKED == 7)
        assert await op.marked() == [unreadable.id]
        assert healer.daemon.repair.stats.rereplicate.succeeded == 0

    play(scenario)


def test_nothing_more_is_copied_once_the_bookie_is_back():
    """FX-79."""

    async def scenario(s):
        op = await Operator.of(s)
        await op.lose("b4")
        ledgers = await closed_ledgers(s, 6, ack=3)
        await s.start("b4")
        await op.lose("b1")
        (healer,) = await healers(s, "h", rwLedgersAtOnce=1, replicationRateByBytes=100)
        await until(lambda: any("b1" not in names_in(s, ledger) for ledger in ledgers))
        await s.start("b1")
        await op.until_unmarked()
        assert sum("b1" in names_in(s, ledger) for ledger in ledgers) == 4  # the second was already in flight
        assert healer.daemon.repair.stats.NUM_ENTRIES_WRITTEN == 14

    play(scenario, bookies=4)


def test_decommission_names_blockers_and_ends_when_they_are_resolved():
    """FX-74: with closed, open and empty ledgers."""

    async def scenario(s):
        op = await Operator.of(s)
        await op.lose("b4")
        closed = await closed_ledgers(s, 12, entries=1)
        await closed_ledgers(s, 1, entries=0)
        opened = [await s.create(op.bk) for _ in range(2)]
        await s.append(opened[0])
        (healer,) = await healers(s, "h")
        await until(lambda: healer.daemon.auditor)
        bookie = s.stored(closed[0]).ensembles[0][0]
        await op.lose(bookie)
        reasons = {}
        waiting = s.begin("o", manual.decommission(op.driver, op.repair, bookie, lambda *_: None, reasons.__setitem__))
        await s.until(lambda: reasons.keys() == {ledger.id for ledger in closed + opened})
        assert all("no spare bookie" in reason for reason in reasons.values())
        with pytest.raises(IllegalOpError, match="14 ledgers still store entries"):
            await op.do(manual.remove_cookie(op.driver, bookie))
        s.cut("h", "b4")
        await s.start("b4")
        await s.until(lambda: "log of the replication worker" in reasons[closed[0].id])
        await op.lose("b4")
        s.cut("h", "b4", False)
        await s.start("b4")
        await s.until(waiting.done, 15)
        waiting.result()
        assert await op.do(manual.remove_cookie(op.driver, bookie))

    play(scenario, bookies=4)


@pytest.mark.parametrize("dry_run", [False, True])
def test_manual_recovery_fences_no_writer_when_there_is_no_spare(dry_run):
    async def scenario(s):
        op = await Operator.of(s)
        writer = await s.create(await s.connect("w"))
        await s.append(writer)
        recovery = manual.Recovery(
            op.bk, op.repair, s.stored(writer).ensembles[0][:1], skip_open=False, dry_run=dry_run
        )
        outcome = await op.do(recovery.recover(writer.id))
        assert outcome.error
        assert not outcome.fenced
        await s.append(writer)

    play(scenario)


@pytest.mark.parametrize("entries", [0, 5])
def test_operator_closes_a_ledger_that_is_stuck_in_recovery(entries):
    """FX-80."""

    async def scenario(s):
        op = await Operator.of(s)
        writer = await s.create(await s.connect("w"))
        await s.append(writer, entries)
        await asyncio.sleep(1)
        lost = s.stored(writer).ensembles[0][:2]

        def force(bookies, dry_run):
            return op.do(close_unrecoverable(op.driver, op.bk.context, writer.id, bookies, dry_run=dry_run))

        with pytest.raises(IllegalOpError, match="is running"):
            await force(lost, False)
        await op.lose(*lost)
        with pytest.raises((LedgerRecoveryError, RequestTimeoutError)):
            await s.open(op.bk, writer.id, recover=True)
        assert await force(lost[:1], False) is None
        planned = await force(lost, True)
        assert s.stored(writer).state is LedgerState.IN_RECOVERY
        assert await force(lost, False) == planned
        assert s.stored(writer).closed
        assert (planned.last_entry_id, planned.length) == (entries - 1, writer.length)
        await healers(s, "h")
        await op.until_unmarked()
        assert not await bad_copies(s, op.bk, writer.id)

    play(scenario, bookies=5)
