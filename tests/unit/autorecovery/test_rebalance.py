"""`bookkeeper rebalance` beside deletions, repairs, garbage collection and a second run."""

import asyncio
import json

import pytest

from bookkeeper.autorecovery.fragments import bookies_of
from bookkeeper.autorecovery.rebalancing import rebalancer, throttle
from bookkeeper.autorecovery.rebalancing.rebalancer import Goal, Rebalancer
from bookkeeper.client.placement.mapping import assign
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import IllegalOpError, LockHeld, ServiceUnavailable
from bookkeeper.http_api.metrics.cluster import ClusterGauges
from bookkeeper.http_api.metrics.exposition import Exposition, Windows
from bookkeeper.metadata.cluster_state.restores import Hold, RestoreRecords
from bookkeeper.metadata.stores.records.underreplication import Lock
from bookkeeper.protocol.messages import AddRequest, ReadRequest, Status
from bookkeeper.runtime import TaskScope
from tests.support.cli import command, findings
from tests.support.fake_bookie import HOLD, fake_cluster
from tests.support.waiting import until
from tests.unit.client.support import make_ledger, package, refuse

CONFIG = ServerConfiguration.from_mapping({"flushInterval": 1, "zkTimeout": 50})


@pytest.fixture
async def cluster(monkeypatch, tmp_path):
    """Four bookies, named a to d."""
    for name in ("POLL_SECONDS", "STATUS_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(rebalancer, name, 0.01)
    monkeypatch.setenv("BK_flushInterval", "1")
    async with fake_cluster(4, f"sqlite://{tmp_path}/meta.db") as running:
        running.a, running.b, running.c, running.d = running.bookies
        for bookie in running.bookies:
            bookie.space = (10**9, 10**9)
        yield running


async def ledger_on(cluster, *bookies, count=5):
    size = len(bookies)
    return await make_ledger(cluster, count, quorums=(size, size, size), ensembles={0: bookies})


async def new_run(cluster, *drain, config=CONFIG, rate=0):
    client = await cluster.connect()
    return Rebalancer(
        config, client.context.driver.unwrapped, client, Goal(drain=[each.id for each in drain], rate=rate)
    )


async def members(cluster, ledger):
    """The ledger's bookies, after checking that each has its entries."""
    ledger.metadata = (await cluster.driver.ledgers.read(ledger.id, fresh=True)).value
    for entry_id in range(ledger.metadata.last_entry_id + 1):
        for bookie in ledger.replicas(entry_id):
            assert bookie.ledger(ledger.id).entries.get(entry_id) == package(ledger.id, entry_id)
    return {cluster.by_id(each) for each in bookies_of(ledger.metadata)}


async def held_move(cluster):
    """A drain of a into d, whose first copies d has not acknowledged yet."""
    ledger = await ledger_on(cluster, cluster.a, cluster.b, cluster.c)
    cluster.d.on_request = refuse(HOLD, AddRequest)
    run = await new_run(cluster, cluster.a)
    task = asyncio.create_task(run.run())
    await until(lambda: cluster.d.count(AddRequest) == 5)
    cluster.d.on_request = None
    return ledger, run, task


async def test_the_rate_counts_each_copy_of_an_entry(cluster, monkeypatch):
    spent = []

    async def spend(_, size):
        spent.append(size)

    monkeypatch.setattr(throttle.Throttle, "spend", spend)
    ledger = await ledger_on(cluster, cluster.a, cluster.b)
    run = await new_run(cluster, cluster.a, cluster.b)
    await run.run()
    assert await members(cluster, ledger) == {cluster.c, cluster.d}
    assert sum(spent) == run.status.copied_bytes > 0


async def test_the_command_plans_then_moves_then_finds_nothing(cluster):
    """W21."""
    ledgers = [await make_ledger(cluster, 9, quorums=(3, 2, 2)) for _ in range(8)]
    at = ("rebalance", "--uri", cluster.uri)
    assert "plan: move" in (await command(*at)).stdout
    planned = json.loads((await command(*at, "--json")).stdout)
    assert (len(planned["moves"]), cluster.d.ledgers) == (6, {})
    assert "moved 6 ledgers" in (await command(*at, "--apply")).stdout
    assert sum([cluster.d in await members(cluster, ledger) for ledger in ledgers]) == 6
    again = json.loads((await command(*at, "--apply", "--json", "--rate", "1.5 MiB/s")).stdout)
    assert (again["moved_ledgers"], again["balanced"], again["done"]) == (0, True, True)
    assert [each["stored_bytes"] for each in again["bookies"]] == [each["planned_bytes"] for each in planned["bookies"]]


@pytest.mark.parametrize(
    "words",
    [
        ("--rate", "fast"),
        ("--rate", "5"),
        ("--rate", "-1"),
        ("--tolerance", "0.1"),
        ("--tolerance", "nan"),
        ("--drain", ""),
    ],
)
async def test_bad_options_are_refused(words):
    assert words[0] in (await command("rebalance", "--uri", "memory://none", *words, code=2)).stderr


async def test_stored_racks_are_kept_without_any_setting(cluster):
    for bookie, rack in zip(cluster.bookies, ("/r1", "/r2", "/r1", "/r1"), strict=True):
        await assign(cluster.driver.tree, bookie.id, None, rack)
    ledgers = [await ledger_on(cluster, cluster.a, cluster.b) for _ in range(6)]
    assert "violate the placement policy" in (await command("rebalance", "--uri", cluster.uri, "--apply")).stdout
    assert all([cluster.b in await members(cluster, ledger) for ledger in ledgers])


async def test_a_drain_fences_no_writer_and_finishes_once_the_ledger_is_closed(cluster):
    drain = ("rebalance", "--uri", cluster.uri, "--apply", "--drain")
    await command(*drain, "nowhere:1", code=1)
    async with (await cluster.connect()).create_ledger(ensemble_size=2, write_quorum=2, ack_quorum=2) as writer:
        await writer.append(b"a")
        left, stayed = cluster.ensemble(writer.metadata.ensembles[0])
        left.on_request = refuse(Status.EREADONLY, AddRequest)
        await writer.append(b"b")
        await writer.append(b"c")
        assert "is writable" in (await command(*drain, left.id)).stderr
        assert "it is open" in (await command(*drain, stayed.id, code=1)).stdout
        left.on_request = None
        await writer.append(b"d")
        assert not any(ledger.fenced for bookie in cluster.bookies for ledger in bookie.ledgers.values())
    assert "no ledger uses" in (await command(*drain, f"{left.id},{stayed.id}")).stdout
    for bookie in (left, stayed):
        bookie.ledgers.clear()
    async with (await cluster.connect()).open_ledger(writer.id) as reader:
        assert [bytes(entry.data) async for entry in reader.entries()] == [b"a", b"b", b"c", b"d"]


async def test_the_old_replica_stays_named_and_the_lock_held_until_the_copy_is_complete(cluster):
    ledger, _, task = await held_move(cluster)
    assert cluster.d not in await members(cluster, ledger)
    with pytest.raises(LockHeld):
        await cluster.driver.underreplication.acquire(ledger.id)
    task.cancel()
    await asyncio.wait([task])
    assert not await cluster.driver.underreplication.is_locked(ledger.id)
    assert cluster.d not in await members(cluster, ledger)
    await (await new_run(cluster, cluster.a)).run()
    assert await members(cluster, ledger) == {cluster.b, cluster.c, cluster.d}


async def test_a_second_run_is_refused_and_progress_is_visible(cluster):
    _, _, task = await held_move(cluster)
    with pytest.raises(IllegalOpError, match="already being rebalanced"):
        await (await new_run(cluster)).run()
    assert "rebalancing" in await findings(cluster.uri)
    gauges, out = (
        ClusterGauges(cluster.runtime, TaskScope(cluster.runtime, "gauges")),
        Exposition(Windows(cluster.runtime.now, 60)),
    )
    await gauges._read(cluster.driver)
    gauges.export(out)
    assert "cluster_rebalance_running 1" in out.page()
    task.cancel()
    await asyncio.wait([task])
    assert "rebalance-interrupted" in await findings(cluster.uri)
    await (await new_run(cluster, cluster.a)).run()
    assert not {"rebalancing", "rebalance-interrupted"} & set(await findings(cluster.uri))


async def test_a_ledger_that_is_deleted_during_its_move_is_no_failure(cluster):
    ledger, run, task = await held_move(cluster)
    await cluster.driver.ledgers.remove(ledger.id)
    cluster.d.release()
    assert ((await task).moves, run.failed, run.status.moved_ledgers) == ({}, {}, 0)


async def test_a_concurrent_manual_recovery_does_not_put_the_target_in_twice(cluster):
    ledger, _, task = await held_move(cluster)
    stored = await cluster.driver.ledgers.read(ledger.id)
    changed = stored.value.with_ensemble(0, [cluster.a.id, cluster.d.id, cluster.c.id])
    await cluster.driver.ledgers.write(ledger.id, changed, stored.version)
    cluster.d.release()
    await task
    assert await members(cluster, ledger) == {cluster.b, cluster.c, cluster.d}


async def test_a_ledger_that_a_bookie_is_collecting_is_left_alone(cluster):
    ledger = await ledger_on(cluster, cluster.a)
    await cluster.driver.underreplication.acquire(ledger.id)
    assert [*(await (await new_run(cluster, cluster.a)).run()).moves] == [ledger.id]
    assert not any(bookie.count(AddRequest) for bookie in cluster.bookies)


async def test_a_copy_that_the_target_drops_is_not_recorded(cluster):
    ledger = await ledger_on(cluster, cluster.a, cluster.b, cluster.c)
    cluster.d.on_request = lambda request: cluster.d.ledgers.clear() if isinstance(request, ReadRequest) else None
    [blocked] = (await (await new_run(cluster, cluster.a)).run()).blocked
    assert "does not return its new copy" in blocked.reason
    assert cluster.d not in await members(cluster, ledger)


async def test_a_move_whose_outcome_is_unknown_is_checked_and_completed(cluster, monkeypatch):
    ledger, run = await ledger_on(cluster, cluster.a), await new_run(cluster, cluster.a)
    write = Lock.write_marked

    async def late_write(*arguments):
        monkeypatch.setattr(Lock, "write_marked", write)
        for bookie in cluster.bookies[1:]:
            bookie.ledgers.clear()
        await write(*arguments)
        raise ServiceUnavailable("no response")

    monkeypatch.setattr(Lock, "write_marked", late_write)
    await run.run()
    assert cluster.a not in await members(cluster, ledger)


async def test_an_unreadable_ledger_stays_and_others_move_instead(cluster):
    ledgers = [await ledger_on(cluster, cluster.a) for _ in range(4)]
    ledgers[-1].corrupt(cluster.a, 2)
    run = await new_run(cluster)
    assert (await run.run()).balanced
    assert ([*run.failed], run.status.moved_ledgers) == ([ledgers[-1].id], 3)
    assert (await cluster.driver.ledgers.read(ledgers[-1].id, fresh=True)).value.ensembles == {0: (cluster.a.id,)}


async def test_a_drain_tries_another_target_after_one_that_fails(cluster):
    for bookie in (cluster.b, cluster.c, cluster.d):
        bookie.on_request = refuse(Status.EIO, AddRequest)
    last = max(cluster.bookies[1:], key=lambda bookie: bookie.id)
    last.on_request = None
    ledger = await ledger_on(cluster, cluster.a)
    await (await new_run(cluster, cluster.a)).run()
    assert await members(cluster, ledger) == {last}


async def test_a_mark_takes_the_lock_away_and_pauses_until_it_is_repaired(cluster):
    store = cluster.driver.underreplication
    await cluster.driver.auditor.campaign(cluster.a.id)
    ledger, run, task = await held_move(cluster)
    await store.mark(ledger.id, [cluster.b.id])

    async def released():
        return run.status.paused and not await store.is_locked(ledger.id)

    await until(released)
    assert not task.done()
    await (await store.get()).mark_replicated()
    await task
    assert cluster.d in await members(cluster, ledger)


@pytest.mark.parametrize("auditor", [True, False])
async def test_a_mark_that_nothing_repairs_does_not_block_for_ever(cluster, monkeypatch, auditor):
    if auditor:
        monkeypatch.setattr(throttle, "STUCK_SECONDS", 0.05)
        await cluster.driver.auditor.campaign(cluster.a.id)
    marked, other = await ledger_on(cluster, cluster.a), await ledger_on(cluster, cluster.a)
    await cluster.driver.underreplication.mark(marked.id, [cluster.a.id])
    [blocked] = (await (await new_run(cluster, cluster.a)).run()).blocked
    assert (blocked.ledger_id, blocked.reason) == (marked.id, "it awaits repair")
    assert cluster.a not in await members(cluster, other)


async def test_a_disk_that_other_data_has_filled_gets_nothing(cluster):
    for bookie in cluster.bookies[1:]:
        bookie.space = (10**9, 10**8 - 1)
    await ledger_on(cluster, cluster.a)
    [blocked] = (await (await new_run(cluster, cluster.a)).plan()).blocked
    assert "free space" in blocked.reason


async def test_nothing_moves_after_a_restore_of_the_metadata(cluster):
    await ledger_on(cluster, cluster.a)
    await RestoreRecords(cluster.driver, await cluster.driver.admin.instance_id()).suspend_gc(Hold("restored", 1))
    with pytest.raises(IllegalOpError, match="restored"):
        await (await new_run(cluster, cluster.a)).run()
