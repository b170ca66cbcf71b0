"""Concurrent operations share requests, and each keeps its own outcome."""

import asyncio
import tracemalloc

import pytest
from kazoo.exceptions import UnimplementedError

from bookkeeper.errors import LedgerExists, NoSuchLedger, RecordChanged, ServiceUnavailable, VersionConflict
from bookkeeper.metadata.stores.batching import Batcher
from bookkeeper.metadata.stores.identity import ClusterMismatch
from bookkeeper.metadata.stores.zookeeper.session.pipelining import WRITE_BYTES
from bookkeeper.metadata.tree import Create, Write
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.runtime.tasks import TaskScope
from tests.support.metadata_stores import ledger
from tests.support.waiting import until
from tests.support.zookeeper import LossyKazoo, expire_session

pytestmark = pytest.mark.zookeeper

IDS = range(1, 21)


@pytest.fixture
async def driver(cluster):
    driver = await cluster.init()
    await driver.ledgers.create(0, ledger(0))
    return driver


async def each(call, ids=IDS):
    return await asyncio.gather(*map(call, ids), return_exceptions=True)


def failures(results):
    return {n: type(result) for n, result in enumerate(results, 1) if isinstance(result, Exception)}


async def test_a_hundred_operations_take_a_few_requests(driver):
    await driver.ids.allocate()
    connection, ledgers = driver.zk._kazoo._connection, driver.ledgers
    for call in (
        lambda n: driver.ids.allocate(),
        lambda n: ledgers.create(n, ledger(n)),
        lambda n: ledgers.write(n, ledger(n).close(n, n), 0),
        lambda n: ledgers.read(n, fresh=True),
        ledgers.remove,
    ):
        before = connection._xid
        assert not failures(await each(call, range(1, 101)))
        assert connection._xid - before < 10


@pytest.mark.parametrize("applied", [True, False, None])
@pytest.mark.parametrize("conflict", [True, False])
async def test_concurrent_transactions_share_a_request_and_keep_their_own_outcomes(driver, applied, conflict):
    tree, root = driver.tree, f"{driver.zk.root}-tree"
    await tree.commit([Create(root), *(Create(f"{root}/{n}") for n in IDS)])
    for _ in range(2 * conflict):
        await tree.write(f"{root}/7", b"other")
    lossy = LossyKazoo(driver)
    if applied is not None:
        lossy.lose("batch", applied=applied)
    results = await each(lambda n: tree.commit([Create(f"{root}/{n}/child"), Write(f"{root}/{n}", b"own", 0)]))
    assert len(lossy.batches[0].operations) == 2 * len(IDS)
    assert failures(results) == ({7: RecordChanged} if conflict else {})
    for n, result in zip(IDS, results, strict=True):
        if conflict and n == 7:
            assert await tree.get(f"{root}/7/child") is None
        else:
            assert result == {f"{root}/{n}/child": 0, f"{root}/{n}": 1}


@pytest.mark.parametrize("applied", [True, False])
async def test_a_lost_batch_of_ephemeral_nodes_leaves_one_for_each_caller(driver, applied):
    tree, root = driver.tree, f"{driver.zk.root}-tree"
    await tree.commit([Create(root), *(Create(f"{root}/{n}") for n in IDS)])
    lossy = LossyKazoo(driver)
    lossy.lose("batch", applied=applied)
    nodes = await each(lambda n: tree.create_ephemeral(f"{root}/{n}", lambda _: "member_"))
    assert lossy.lost == 1

    async def only_own_are_left():
        listings = await each(lambda n: tree.children(f"{root}/{n}"))
        return [listing.names for listing in listings] == [(node.path.rpartition("/")[2],) for node in nodes]

    await until(only_own_are_left)


@pytest.mark.parametrize("applied", [True, False])
@pytest.mark.parametrize("conflict", [True, False])
async def test_each_member_of_a_lost_batch_gets_its_own_outcome(driver, applied, conflict):
    ledgers = driver.ledgers
    if conflict:
        await ledgers.create(7, ledger(7))
        for version in range(2):
            await ledgers.write(7, ledger(7), version)
    lossy = LossyKazoo(driver)
    for call, error, version in (
        (lambda n: ledgers.create(n, ledger(n)), LedgerExists, 0),
        (lambda n: ledgers.write(n, ledger(n).close(n, n), 0), VersionConflict, 1),
        (lambda n: ledgers.remove(n, 1), VersionConflict, None),
    ):
        lossy.lose("batch", applied=applied)
        assert failures(await each(call)) == ({7: error} if conflict else {})
        stored = [None if isinstance(found, NoSuchLedger) else found.version for found in await each(ledgers.read)]
        assert stored == [2 if conflict and n == 7 else version for n in IDS]
    assert lossy.lost == 3


async def test_without_retries_every_member_of_a_lost_batch_may_be_applied(cluster, driver):
    driver = await cluster.open(zkRetryBackoffMaxRetries=0)
    await driver.layout.open()
    LossyKazoo(driver).lose("batch", applied=True)
    assert all(error.maybe_applied for error in await each(lambda n: driver.ledgers.create(n, ledger(n))))


async def test_concurrent_creates_make_their_directory_once(driver):
    ids, before = [5, *range(10_000, 10_100)][::-1], driver.zk._kazoo._connection._xid
    assert not failures(await each(lambda n: driver.ledgers.create(n, ledger(n)), ids))
    assert driver.zk._kazoo._connection._xid - before < 10
    assert not failures(await each(driver.ledgers.read, ids))


async def test_one_of_several_writes_to_a_ledger_wins(driver):
    results = await each(lambda n: driver.ledgers.write(0, ledger(0).close(n, n), 0))
    [winner] = set(IDS) - set(failures(results))
    assert (await driver.ledgers.read(0)).value.last_entry_id == winner


async def test_ids_are_unique_and_their_nodes_are_removed(cluster, driver):
    drivers = [driver, await cluster.open()]
    assert sorted(await each(lambda n: drivers[n % 2].ids.allocate(), range(300))) == list(range(300))

    async def removed():
        return not (await driver.zk.children(f"{cluster.root}/idgen"))[0]

    await until(removed)


async def test_batches_stay_below_the_packet_limit(cluster, driver):
    driver = await cluster.open(zkJuteMaxBuffer=4096)
    await driver.layout.open()
    sent = LossyKazoo(driver).batches
    assert not failures(await each(lambda n: driver.ledgers.create(n, ledger(n, password=bytes(100 * n)))))
    assert 2000 < max(len(batch.serialize()) for batch in sent) < 4096


async def test_a_batch_deletes_nothing_in_another_cluster_although_the_watch_is_late(cluster, driver):
    await each(lambda n: driver.ledgers.create(n, ledger(n)))
    driver.zk._forget_instance = lambda: None
    await (await cluster.open()).zk.set(f"{cluster.root}/INSTANCEID", b"another")
    assert failures(await each(driver.ledgers.remove)) == dict.fromkeys(IDS, ClusterMismatch)
    assert not failures(await each((await cluster.open()).ledgers.read))


@pytest.mark.parametrize("count", [1, len(IDS)])
async def test_a_cancelled_member_is_not_sent(driver, count):
    tasks = [asyncio.create_task(driver.ledgers.create(n, ledger(n))) for n in IDS]
    await asyncio.sleep(0)
    for task in tasks[:count]:
        task.cancel()
    await asyncio.wait(tasks)
    assert failures(await each(driver.ledgers.read)) == dict.fromkeys(IDS[:count], NoSuchLedger)


async def test_closing_fails_the_members_of_a_batch(driver):
    tasks = [asyncio.create_task(driver.ledgers.remove(n)) for n in IDS]
    await asyncio.sleep(0)
    await driver.zk.close()
    assert failures(await asyncio.gather(*tasks, return_exceptions=True)) == dict.fromkeys(IDS, ServiceUnavailable)


async def test_a_server_without_multi_read_is_asked_once(driver):
    asked = []
    LossyKazoo(driver)._call = lambda request, result: (
        asked.append(request),
        result.set_exception(UnimplementedError()),
    )
    for _ in range(2):
        assert not failures(await each(driver.ledgers.read, [0, 0]))
    assert len(asked) == 1


async def test_a_call_never_shares_a_read_that_has_started():
    value, started, respond = "old", asyncio.Event(), asyncio.Event()

    async def read(_):
        seen = value
        started.set()
        await respond.wait()
        return seen

    batcher = Batcher(TaskScope(RealRuntime(), "test"), read, RuntimeError)
    early = batcher.submit(None)
    await started.wait()
    value = "new"
    late = batcher.submit(None)
    respond.set()
    assert (await early, await late) == ("old", "new")


async def test_calls_share_the_batch_that_waits_for_its_turn():
    sizes, respond = [], asyncio.Event()

    async def read(batch):
        sizes.append(len(batch))
        await respond.wait()
        return len(sizes)

    batcher, calls = Batcher(TaskScope(RealRuntime(), "test"), read, RuntimeError, lock=asyncio.Lock()), []
    for _ in range(200):
        calls.append(batcher.submit(None))
        await asyncio.sleep(0)
    respond.set()
    assert await asyncio.gather(*calls) == [1] + [2] * 199
    assert sizes == [1, 199]


async def test_a_sync_that_was_lost_with_its_session_delays_no_later_call(driver):
    zk, lost = driver.zk, asyncio.Event()

    async def no_response(_):
        del zk._attempt
        lost.set()
        await asyncio.Event().wait()

    zk._attempt = no_response
    stuck = zk._shared_sync()
    await lost.wait()
    await expire_session(driver)
    assert await driver.ledgers.read(0, fresh=True)
    stuck.cancel()


async def test_members_of_different_directories_are_created_concurrently(cluster, driver):
    await driver.tree.commit([Create(f"{cluster.root}/{n}") for n in IDS])
    create, together = driver.zk.create_sequential, asyncio.Barrier(len(IDS))

    async def create_together(*arguments, **options):
        await together.wait()
        driver.zk.create_sequential = create
        return await create(*arguments, **options)

    driver.zk.create_sequential = create_together
    assert not failures(await each(lambda n: driver.tree.create_ephemeral(f"{cluster.root}/{n}", lambda _: "member-")))


async def test_requests_that_exceed_one_write_are_all_sent_in_order(cluster, driver):
    await each(lambda n: driver.tree.create(f"{cluster.root}/{n}", bytes([n]) * (WRITE_BYTES // 3)))
    absent, *nodes = await driver.tree.get_many([f"{cluster.root}/{n}" for n in (0, *IDS)])
    assert absent is None
    assert [node.data[-1] for node in sorted(nodes, key=lambda node: node.write_id)] == list(IDS)


@pytest.mark.long
async def test_listing_100000_ledgers_takes_the_memory_of_10000(cluster):
    driver, peaks = await cluster.init(), []
    for directories in (range(1), range(1, 10)):
        for number in directories:
            await driver.zk.ensure(path := f"{cluster.root}/00/{number:04d}")
            await driver.zk.transact([Create(f"{path}/L{n:04d}") for n in range(10_000)])
        tracemalloc.start()
        try:
            assert sum([len(found.ids) async for found in driver.ledgers.ranges()]) == directories.stop * 10_000
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    print(f"peak bytes: {peaks}")
    assert peaks[1] < 1.2 * peaks[0]
