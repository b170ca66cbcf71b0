"""A replica that the metadata names is complete or marked, whatever happens during its move."""

import asyncio
from functools import partial

import pytest

from bookkeeper.autorecovery.bookie_cache import BookieCache
from bookkeeper.autorecovery.manual import Recovery
from bookkeeper.autorecovery.mover import Mover
from bookkeeper.autorecovery.rebalancing.rebalancer import Goal, Rebalancer
from bookkeeper.autorecovery.repair import repair_with
from bookkeeper.bookie.storage.engines import ENGINES
from bookkeeper.bookie.storage.gc.ledgers import LedgerCollector
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.metadata.stores.records.underreplication import Lock
from tests.mutations.registry import mutated
from tests.simulator.checkers.history import Violation
from tests.support.interleaving import before

from .healing import bad_copies, close, closed_ledgers, healers, names_in
from .scenario import play
from .test_empty_bookie import storage

COLLECTING = {"gcWaitTime": 500, "gcOverreplicatedLedgerWaitTime": 1000}
ENTRIES = 30


def run(scenario, bookies=2, **settings):
    play(scenario, bookies=bookies, settings={**COLLECTING, **settings})


async def recovery_of(s, source, machine="o"):
    bk = await s.connect(machine)
    config = ServerConfiguration()
    repair = repair_with(bk.context.runtime, config, s.cluster.driver(machine), bk)
    return Recovery(bk, repair, [s.cluster.bookie_id(source)], skip_open=False, dry_run=False)


async def recover(s, ledger, source):
    return await s.on("o", (await recovery_of(s, source)).recover(ledger.id))


async def drain(s, _ledger, source):
    bk, goal = await s.connect("o"), Goal(drain=[s.cluster.bookie_id(source)])
    return await s.on("o", Rebalancer(ServerConfiguration(), s.cluster.driver("o"), bk, goal).run())


async def repair(s, ledger, source):
    await healers(s, "o")
    s.cluster.machine(source).power_off()
    await s.until(lambda: source not in names_in(s, ledger) and not marked(s), 120)


def marked(s):
    return bool(s.cluster.store.records(Table.MARKS))


async def prepared(s):
    """Return a closed ledger on all bookies but one, a bookie to leave, and the spare."""
    size = len(s.cluster.names) - 1
    (ledger,) = await closed_ledgers(s, 1, entries=ENTRIES, ensemble=size, write=size, ack=size)
    (target,) = set(s.cluster.names) - names_in(s, ledger)
    return ledger, min(names_in(s, ledger)), target


async def assert_complete(s, ledger):
    await asyncio.sleep(5)  # surplus copies are dropped
    assert not await bad_copies(s, await s.connect("r"), ledger.id), "incomplete replica"


async def lose_the_middle(s, ledger, name):
    """Have the effect of losing the disk with one entry log."""
    local = storage(s, name)
    kept = {each: await s.on(name, local.read_entry(ledger.id, each)) for each in (0, ENTRIES - 1)}
    local.drop_entries(ledger.id)
    for entry_id, entry in kept.items():
        local.add_entry(ledger.id, entry_id, entry)


async def reformat(s, _ledger, name):
    s.cluster.format_bookie(name)
    assert await s.cluster.start_bookie(name)
    await asyncio.sleep(5)


async def restart(s, _ledger, name):
    s.cluster.machine(name).power_off()
    await s.start(name)


async def collect(s, _ledger, _name):
    await asyncio.sleep(5)


async def disturbed(s, move, step, fault):
    ledger, source, target = await prepared(s)
    with before(*step, partial(fault, s, ledger, target)):
        await move(s, ledger, source)
    if source in names_in(s, ledger):
        await assert_complete(s, ledger)
        await move(s, ledger, source)
    await assert_complete(s, ledger)
    assert source not in names_in(s, ledger)
    assert not marked(s)


COPIED, VERIFIED = (Mover, "commit"), (Lock, "write_marked")


@pytest.mark.parametrize("fault", [lose_the_middle, reformat, restart, collect])
@pytest.mark.parametrize("step", [COPIED, VERIFIED], ids=["copied", "verified"])
@pytest.mark.parametrize("move", [recover, drain, repair])
def test_a_move_survives_a_fault_of_its_target(move, step, fault):
    run(partial(disturbed, move=move, step=step, fault=fault), 3 if move is repair else 2)


@pytest.mark.parametrize(
    ("name", "move", "fault"),
    [("manual_recovery_takes_no_lock", recover, collect), ("moves_verify_only_the_ends", drain, lose_the_middle)],
)
def test_a_careless_move_loses_entries(name, move, fault):
    with mutated(name), pytest.raises((AssertionError, Violation), match=r"incomplete replica|replaces"):
        run(partial(disturbed, move=move, step=COPIED, fault=fault))


def test_a_mover_that_has_not_noticed_the_loss_of_its_lock_changes_nothing():
    async def scenario(s):
        ledger, source, target = await prepared(s)

        async def lose_lock():
            s.cluster.store.transact(lambda tx: tx.clear(Table.LOCKS))
            await asyncio.sleep(5)
            assert not await s.on(target, storage(s, target).has_entries(ledger.id))

        with before(*VERIFIED, lose_lock):
            assert (await recover(s, ledger, source)).error
        assert names_in(s, ledger) == {source}
        assert not marked(s)

    run(scenario)


@pytest.mark.parametrize("successor", ["autorecovery", "rebalance"])
def test_the_source_keeps_and_supplies_its_copy_if_the_mover_dies_before_confirming(successor):
    async def scenario(s):
        ledger, source, target = await prepared(s)
        with before(*VERIFIED, partial(reformat, s, ledger, target)), before(Mover, "confirm", asyncio.Event().wait):
            s.begin("dying", (await recovery_of(s, source, machine="dying")).recover(ledger.id))
            await s.until(lambda: target in names_in(s, ledger))
            await asyncio.sleep(1)
            s.cluster.machine("dying").kill()
        await asyncio.sleep(10)
        assert marked(s)
        await (healers(s, "h") if successor == "autorecovery" else drain(s, ledger, source))
        await s.until(lambda: not marked(s))
        await assert_complete(s, ledger)
        assert not await s.on(source, storage(s, source).has_entries(ledger.id))

    run(scenario)


@pytest.mark.parametrize("seconds", [0, 3], ids=["cached", "flushed"])
def test_a_collector_that_has_lost_its_lock_keeps_a_new_copy(seconds):
    async def scenario(s):
        ledger, source, target = await prepared(s)
        decided, resumed = asyncio.Event(), asyncio.Event()

        async def stall():
            decided.set()
            await resumed.wait()

        with before(LedgerCollector, "_may_delete", stall):
            await recover(s, ledger, source)
            await decided.wait()
        s.cluster.store.transact(lambda tx: tx.clear(Table.LOCKS))
        assert not (await recover(s, ledger, target)).error
        await asyncio.sleep(seconds)
        resumed.set()
        await assert_complete(s, ledger)

    run(scenario)


@pytest.mark.parametrize("move", [recover, drain, repair])
def test_a_java_target_may_discard_the_copy_at_its_next_checkpoint(move, monkeypatch):
    async def scenario(s):
        ledger, source, target = await prepared(s)
        moving = asyncio.ensure_future(move(s, ledger, source))
        await s.until(lambda: storage(s, target).ledger_exists(ledger.id))
        await asyncio.sleep(10)
        await lose_the_middle(s, ledger, target)
        await moving
        await assert_complete(s, ledger)

    monkeypatch.setattr(BookieCache, "is_java", lambda *_: asyncio.sleep(0, True))
    run(scenario, 3)


def test_manual_recovery_waits_for_a_lock_without_holding_up_other_ledgers():
    async def scenario(s):
        await s.cluster.stop_bookie("b2")
        stuck, late, free = ledgers = await closed_ledgers(s, 3, ensemble=1, write=1, ack=1)
        await s.start("b2")
        _, lock = [await s.on("w", s.cluster.driver("w").underreplication.acquire(each.id)) for each in (stuck, late)]
        recovery = await recovery_of(s, "b1")

        async def ids():
            for each in ledgers:
                yield each.id

        async def locked():
            return [outcome.locked async for outcome in recovery.recover_all(ids())]

        task = s.begin("o", locked())
        await s.until(lambda: names_in(s, free) == {"b2"}, 5)
        await s.on("w", lock.release())
        assert await s.wait(task) == [True, False, False]
        assert [names_in(s, each) for each in ledgers] == [{"b1"}, {"b2"}, {"b2"}]

    play(scenario, bookies=2)


async def restored_after_moves(s, shape, count, afterwards=None, *, reopened=True):
    """Back up, close the ledger, drain `count` of its bookies, and restore. Returns it and its other bookies."""
    writer = await s.create(await s.connect("w"), *shape)
    await s.append(writer, ENTRIES)
    snapshot = s.cluster.snapshot_metadata()
    await close(s, writer)
    snapshot = snapshot if reopened else s.cluster.snapshot_metadata()
    old, bk = sorted(names_in(s, writer)), await s.connect("o")
    goal = Goal(drain=[*map(s.cluster.bookie_id, old[:count])])
    await s.on("o", Rebalancer(ServerConfiguration(), s.cluster.driver("o"), bk, goal).run())
    await asyncio.sleep(8)
    for name in old[:count]:
        assert not await s.on(name, storage(s, name).has_entries(writer.id))
        if afterwards is not None:
            afterwards(s.cluster, name)
            assert await s.cluster.start_bookie(name)
    s.cluster.restore_metadata(snapshot)
    s.metadata.restored(s.cluster.store)
    await asyncio.sleep(15)
    driver = s.cluster.driver("o")
    records = RestoreRecords(driver, await s.on("o", driver.admin.instance_id()))
    await s.on("o", records.resume_gc((await s.on("o", records.hold())).version))
    return writer, old[count:]


def power_off(cluster, name):
    cluster.machine(name).power_off()


def format_bookie(cluster, name):
    cluster.format_bookie(name)


async def recovered_without_the_other_replica(s, afterwards=power_off):
    ledger, (kept,) = await restored_after_moves(s, (2, 2, 2), 1, afterwards)
    await s.cluster.stop_bookie(kept)
    bk = await s.connect("r")
    with pytest.raises(BookKeeperError):
        await s.recover(bk, ledger.id)
    await s.start(kept)
    await asyncio.sleep(2)
    await s.recover(bk, ledger.id)
    assert s.stored(ledger).last_entry_id == ENTRIES - 1
    assert marked(s)


@pytest.mark.parametrize("afterwards", [power_off, format_bookie])
@pytest.mark.parametrize("engine", ENGINES)
def test_a_dropped_copy_does_not_truncate_a_ledger_that_a_restore_reopened(engine, afterwards):
    run(partial(recovered_without_the_other_replica, afterwards=afterwards), 3, ledgerStorageClass=engine)


def test_a_dropped_copy_without_a_trace_truncates_the_ledger():
    with mutated("dropped_copies_leave_no_trace"), pytest.raises(Violation, match="closed"):
        run(recovered_without_the_other_replica, 3)


@pytest.mark.parametrize("reopened", [False, True])
@pytest.mark.parametrize("shape", [(1, 1, 1), (3, 2, 2)])
def test_autorecovery_brings_back_a_ledger_whose_replicas_all_moved_after_the_backup(shape, reopened):
    async def scenario(s):
        ledger, _ = await restored_after_moves(s, shape, shape[0], reopened=reopened)
        await healers(s, "h")
        await s.until(lambda: not marked(s))
        await s.recover(await s.connect("r"), ledger.id)
        await assert_complete(s, ledger)

    run(scenario, 2 * shape[0])


def test_ledgers_that_waited_for_their_locks_are_still_copied_one_at_a_time():
    async def scenario(s):
        await s.cluster.stop_bookie("b2")
        ledgers = await closed_ledgers(s, 4, entries=ENTRIES, ensemble=1, write=1, ack=1)
        await s.start("b2")
        recovery = await recovery_of(s, "b1")
        outcomes = await asyncio.gather(*(s.on("o", recovery.recover(each.id)) for each in ledgers))
        assert [outcome.moves[0].copies for outcome in outcomes] == [ENTRIES] * 4

    play(scenario, bookies=2)
