"""Autorecovery with lost bookies, returning bookies and active writers. Every ledger must end fully replicated."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from bookkeeper.autorecovery import fragments, waiting
from bookkeeper.autorecovery.auditor import Auditor
from bookkeeper.autorecovery.copying import copy as copy_room
from bookkeeper.autorecovery.copying.copy import Copier
from bookkeeper.autorecovery.gaps import GapFinder
from bookkeeper.client.reads.replicas import Replicas
from bookkeeper.errors import LedgerFencedError
from bookkeeper.metadata.api import UnderreplicationStore
from bookkeeper.metadata.cluster_state.restores import Hold, RestoreRecords
from bookkeeper.protocol.availability import decode_availability, encode_availability
from bookkeeper.types import LedgerState
from tests.simulator.checkers.history import Violation

from .healing import bad_copies, close, closed_ledgers, healers, names_in, skip_verification, until
from .scenario import Scenario, play, power_off


@pytest.mark.parametrize("shape", [(3, 3, 2), (3, 2, 2), (4, 2, 1), (1, 1, 1)])
def test_the_entries_of_a_lost_bookie_are_rereplicated(shape: tuple[int, int, int]) -> None:
    """W1: every ledger is fully replicated again, without the lost bookie."""

    async def scenario(s: Scenario) -> None:
        ensemble, write, ack = shape
        ledgers = await closed_ledgers(s, 6, ensemble=ensemble, write=write, ack=ack)
        await healers(s, "h")
        await power_off(s, "b1")
        keep = [ledger for ledger in ledgers if ensemble > 1 or "b1" not in names_in(s, ledger)]
        await until(lambda: not any("b1" in names_in(s, ledger) for ledger in keep))
        bk = await s.connect("r")
        for ledger in keep:
            assert not await bad_copies(s, bk, ledger.id)
            await s.recover(bk, ledger.id)

    play(scenario, bookies=5)


def test_a_bookie_that_returns_within_the_delay_is_not_replaced() -> None:
    async def scenario(s: Scenario) -> None:
        (ledger,) = await closed_ledgers(s, 1)
        before = s.stored(ledger).ensembles
        (healer,) = await healers(s, "h", lostBookieRecoveryDelay=60)
        await until(lambda: healer.daemon.auditor is not None)
        await asyncio.sleep(5)
        name = sorted(names_in(s, ledger))[0]
        await power_off(s, name)
        await asyncio.sleep(20)
        await s.start(name)
        await asyncio.sleep(120)
        assert s.stored(ledger).ensembles == before

    play(scenario, bookies=4)


def test_the_auditor_logs_for_which_bookies_it_waits_and_how_long() -> None:
    s, messages = Scenario(1), []
    s.create_cluster(4)
    s.on_log = lambda record: messages.append(record.getMessage())

    async def scenario() -> None:
        (ledger,) = await closed_ledgers(s, 1)
        (healer,) = await healers(s, "h", lostBookieRecoveryDelay=60)
        await until(lambda: healer.daemon.auditor is not None)
        await asyncio.sleep(5)
        await s.cluster.stop_bookie(name := min(names_in(s, ledger)))
        await asyncio.sleep(20)
        assert [each for each in messages if each.startswith("waiting up to")] == [
            f"waiting up to 60 s for bookies that may be starting or restarting: {s.cluster.bookie_id(name)}"
        ]

    s.execute(scenario)


def test_an_idle_open_ledger_is_fenced_after_the_grace_period() -> None:
    """An idle writer does not replace a lost bookie, so its ledger is recovered, closed and repaired."""

    async def scenario(s: Scenario) -> None:
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 5)
        await healers(s, "h")
        lost = sorted(names_in(s, writer))[0]
        await power_off(s, lost)
        await until(lambda: s.stored(writer).closed and lost not in names_in(s, writer))
        bk = await s.connect("r")
        assert not await bad_copies(s, bk, writer.id)
        with pytest.raises(LedgerFencedError):
            await s.append(writer, 1)

    play(scenario, bookies=4)


def test_an_open_ledger_is_not_recovered_during_the_hold_after_a_restore() -> None:
    """MF-9. Every bookie has reported, so only the worker's own check keeps the ledger open."""

    async def scenario(s: Scenario) -> None:
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 5)
        driver = s.cluster.driver("w")
        records = RestoreRecords(driver, await s.on("w", driver.admin.instance_id()))
        await s.on("w", records.suspend_gc(Hold("restored", 1)))
        while (status := await s.on("w", records.status())).unreported:
            await asyncio.sleep(1)
        await healers(s, "h")
        lost = sorted(names_in(s, writer))[0]
        await power_off(s, lost)
        await asyncio.sleep(60)
        assert await s.on("w", driver.underreplication.info(writer.id))
        assert s.stored(writer).state is LedgerState.OPEN
        await s.on("w", records.resume_gc(status.hold.version))
        await until(lambda: s.stored(writer).closed and lost not in names_in(s, writer))

    play(scenario, bookies=4)


def test_an_active_writer_replaces_the_bookie_itself_and_is_not_fenced() -> None:
    async def scenario(s: Scenario) -> None:
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 5)
        await healers(s, "h", openLedgerRereplicationGracePeriod=20000)
        lost = sorted(names_in(s, writer))[0]
        await power_off(s, lost)
        for _ in range(40):
            await s.append(writer, 1)
            await asyncio.sleep(1)
        assert s.stored(writer).state is LedgerState.OPEN
        await until(lambda: lost not in names_in(s, writer))
        await close(s, writer)
        assert not await bad_copies(s, await s.connect("r"), writer.id)

    play(scenario, bookies=4)


def test_a_ledger_that_is_deleted_while_its_repair_waits_is_no_failure(capsys) -> None:
    async def scenario(s: Scenario) -> None:
        writer = await s.create(bk := await s.connect("w"))
        await s.append(writer, 5)
        await healers(s, "h", openLedgerRereplicationGracePeriod=200_000)
        await power_off(s, sorted(names_in(s, writer))[0])
        await asyncio.sleep(100)
        marks = s.cluster.driver("w").underreplication
        assert await s.on("w", marks.info(writer.id))
        s.ledger(writer).delete_started = True
        await s.on("w", bk.delete_ledger(writer.id))
        await asyncio.sleep(200)
        assert not await s.on("w", marks.info(writer.id))

    play(scenario, bookies=4, show=True)
    assert "deferred repair of" not in capsys.readouterr().out


def test_another_worker_takes_over_from_one_that_dies() -> None:
    async def scenario(s: Scenario) -> None:
        ledgers = await closed_ledgers(s, 8)
        first, _ = await healers(s, "h1", "h2")
        await power_off(s, "b1")
        await until(lambda: any("b1" not in names_in(s, ledger) for ledger in ledgers))
        first.crash()
        await until(lambda: not any("b1" in names_in(s, ledger) for ledger in ledgers))
        bk = await s.connect("r")
        for ledger in ledgers:
            assert not await bad_copies(s, bk, ledger.id)

    play(scenario, bookies=4)


def test_a_worker_drops_a_retained_lock_as_soon_as_it_is_lost(monkeypatch) -> None:
    """When the same worker picks the ledger up again, it holds a new lock."""

    async def scenario(s: Scenario) -> None:
        monkeypatch.setattr(waiting, "MAX_WAITING", 0)  # so that the ledger is retried with a backoff
        (ledger,) = await closed_ledgers(s, 1)
        (healer,) = await healers(s, "h", lockReleaseOfFailedLedgerGracePeriod=320000)
        await power_off(s, "b1")
        worker = healer.daemon.worker
        await until(lambda: worker.kept == 1)
        failed = healer.daemon.repair.stats.fragments_failed
        (lock,) = worker._kept.values()
        lock.lost.set()
        await until(lambda: healer.daemon.repair.stats.fragments_failed > failed and worker.kept == 1)
        (another,) = worker._kept.values()
        assert another is not lock
        await s.start("b1")
        await until(lambda: worker.kept == 0)
        marks = s.cluster.driver("h").underreplication
        await s.on("h", gone(marks, ledger.id))
        assert not await s.on("h", marks.is_locked(ledger.id))

    play(scenario, bookies=3)


async def gone(marks: UnderreplicationStore, ledger_id: int) -> None:
    """Wait until a ledger is no longer marked as under-replicated."""
    while await marks.info(ledger_id) is not None:
        await asyncio.sleep(0.1)


# --- mutations ---


def test_changing_the_metadata_before_copying_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nothing(*_: Any) -> None:
        """Copy nothing."""

    skip_verification(monkeypatch)
    monkeypatch.setattr(Copier, "copy", nothing)
    with pytest.raises(Violation, match="has not acknowledged"):
        test_the_entries_of_a_lost_bookie_are_rereplicated((3, 3, 2))


def test_copying_only_half_of_the_entries_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    skip_verification(monkeypatch)
    real = copy_room.copies
    monkeypatch.setattr(
        copy_room, "copies", lambda *arguments: {bookie: entries[::2] for bookie, entries in real(*arguments).items()}
    )
    with pytest.raises(Violation, match="has not acknowledged"):
        test_the_entries_of_a_lost_bookie_are_rereplicated((3, 3, 2))


@pytest.mark.parametrize(("shape", "missing"), [((3, 3, 2), (0, 0, 1)), ((3, 2, 2), (0, 1, 0)), ((1, 1, 1), (1, 0, 0))])
def test_the_replicas_check_counts_ledgers_with_too_few_copies(
    shape: tuple[int, int, int], missing: tuple[int, int, int]
) -> None:
    """One bookie has silently lost one entry."""

    async def scenario(s: Scenario) -> None:
        ensemble, write, ack = shape
        _, damaged = await closed_ledgers(s, 2, ensemble=ensemble, write=write, ack=ack)
        bookie = s.stored(damaged).ensembles[0][0]
        real = Replicas.listed

        async def listed(replicas: Replicas, asked: Any) -> Any:
            found = await real(replicas, asked)
            if replicas.metadata.ledger_id != damaged.id or asked != bookie or found is None:
                return found
            return decode_availability(encode_availability([entry for entry in found if entry != 0]))

        Replicas.listed = listed  # type: ignore[method-assign]
        try:
            (healer,) = await healers(s, "h", auditorReplicasCheckInterval=3600, auditorPeriodicCheckInterval=0)
            await until(lambda: healer.daemon.auditor is not None and healer.daemon.auditor.replicas.ledgers == 2)
        finally:
            Replicas.listed = real  # type: ignore[method-assign]
        assert healer.daemon.auditor is not None
        found = healer.daemon.auditor.replicas
        assert missing == (
            found.NUM_LEDGERS_HAVING_NO_REPLICA_OF_AN_ENTRY,
            found.NUM_LEDGERS_HAVING_LESS_THAN_AQ_REPLICAS_OF_AN_ENTRY,
            found.NUM_LEDGERS_HAVING_LESS_THAN_WQ_REPLICAS_OF_AN_ENTRY,
        )

    play(scenario, bookies=4)


async def slow_third(s: Scenario) -> None:
    """Some entries are on only two of three bookies, and one of the two is lost while the writer is idle."""
    writer = await s.create(await s.connect("w"))
    await s.append(writer, 3)
    lost, _, slow = (bookie.partition(":")[0] for bookie in s.stored(writer).ensembles[0])
    s.cut("w", slow)
    await s.append(writer, 3)
    await healers(s, "h")
    await power_off(s, lost)
    await until(lambda: lost not in names_in(s, writer))
    s.cut("w", slow, False)
    await s.recover(await s.connect("r"), writer.id)


def test_the_end_of_an_open_ledger_is_never_repaired_without_a_fence(monkeypatch: pytest.MonkeyPatch) -> None:
    # Only the writer knows that the last entry is confirmed.
    quiet: Any = {"explicitLacInterval": 0}
    play(slow_third, bookies=5, **quiet)
    # Three mutations: the slow bookie does not get the last entries, the open fragment counts as complete, and its
    # ensemble is changed without a check.
    monkeypatch.setattr(GapFinder, "with_tail", lambda _, fragment, *__: asyncio.sleep(0, fragment))
    monkeypatch.setattr(fragments, "_settled", lambda *_: True)
    monkeypatch.setattr(
        "bookkeeper.autorecovery.mover.moved",
        lambda record, part, chosen: record.with_ensemble(part.first, part.with_bookies(chosen).ensemble),
    )
    with pytest.raises(Violation, match="its ensemble was changed"):
        play(slow_third, bookies=5, **quiet)


def test_a_due_check_waits_for_a_delayed_audit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The auditor sleeps meanwhile, instead of polling in a busy loop."""
    steps = 0
    step = Auditor._step

    async def counted(auditor: Auditor) -> bool:
        nonlocal steps
        steps += 1
        assert steps < 200, "the auditor is in a busy loop"
        return await step(auditor)

    monkeypatch.setattr(Auditor, "_step", counted)

    async def scenario(s: Scenario) -> None:
        (ledger,) = await closed_ledgers(s, 1)
        (healer,) = await healers(s, "h", lostBookieRecoveryDelay=60, auditorReplicasCheckInterval=10)
        await until(lambda: healer.daemon.auditor is not None and healer.daemon.auditor.replicas.ledgers == 1)
        lost = sorted(names_in(s, ledger))[0]
        await power_off(s, lost)
        await until(lambda: lost not in names_in(s, ledger))

    play(scenario, bookies=4)


def test_bookies_that_come_back_do_not_hide_one_that_does_not() -> None:
    """While most bookies are down, the auditor suspects a partition. It must still repair the one that stays down."""

    async def scenario(s: Scenario) -> None:
        ledgers = await closed_ledgers(s, 3)
        (healer,) = await healers(s, "h")
        await until(lambda: healer.daemon.auditor is not None)
        await asyncio.sleep(2)
        for name in ("b1", "b2", "b3"):
            await power_off(s, name)
        await asyncio.sleep(20)
        await s.start("b2", "b3")
        await until(lambda: not any("b1" in names_in(s, ledger) for ledger in ledgers))

    play(scenario, bookies=5)
