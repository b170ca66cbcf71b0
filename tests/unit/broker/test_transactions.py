"""Kafka's transactions through real brokers in the simulator, judged by Fetch and by direct readers."""

import asyncio

import pytest

from bookkeeper import LATEST, MergingPolicy, Position, StreamPolicy
from bookkeeper.broker.errors import Code
from bookkeeper.broker.partitions.waiting import BLOCKED_SECONDS
from bookkeeper.broker.partitions.writer_manager import WriterManager
from bookkeeper.client import cluster_clock
from bookkeeper.errors import IncorrectParameterError, Unsupported
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.streams.segments.named import NamedSegments
from bookkeeper.streams.transactions import index
from bookkeeper.streams.transactions.notices import Notices
from bookkeeper.topics.transactions import coordinator, rules
from tests.simulator.workloads.broker.client import KafkaRecord
from tests.simulator.workloads.broker.transactional import TransactionalProducer

from .rig import CLIENT, simulated
from .test_acls import ON, grant_only, populate
from .test_full_disks import fill
from .test_partitions import delete_records

pytestmark = pytest.mark.slow


async def producer(k, name="p", timeout_ms=60_000):
    made = TransactionalProducer(k.brokers.client(CLIENT), name)
    assert await made.initialise(timeout_ms) is Code.NONE
    return made


async def send(p, values, partition=0, key=None):
    """Each character is a record."""
    assert await p.add("t", partition) is Code.NONE
    records = [KafkaRecord(each.encode(), (key or each).encode()) for each in values]
    assert await p.produce("t", partition, records) is Code.NONE


async def end(p, commit):
    assert await p.end(commit) is Code.NONE
    await asyncio.sleep(0.5)


async def direct(k, partition=0):
    async with k.ns.open_reader(name := f"t/{partition}", tail=False) as reader:
        values = b"".join([each.value async for each in reader]).decode()
    assert await k.ns.count(name) == len(values)
    assert not values or (await k.ns.last(name)).value.decode() == values[-1]
    return values


async def fetched(k, partition=0, committed=True):
    k.client.read_committed = committed
    offset, stop, values = await k.offset(-2, "t", partition), await k.offset(-1, "t", partition), b""
    while offset < stop:
        result = await k.fetch(offset, "t", partition)
        assert offset < result["next_offset"] <= stop
        offset, values = result["next_offset"], values + b"".join(each.value for each in result["records"].values())
    return values.decode()


async def read(k, partition=0):
    await asyncio.sleep(0.2)
    values = await fetched(k, partition)
    assert values == await direct(k, partition)
    return values


def stored_bytes(k, part):
    return sum(
        len(key) + len(each.data) for key, each in k.sim.cluster.store.records(Table.TREE).items() if part in key[:-1]
    )


@simulated(queued_max_request_bytes=1_000_000)
async def test_a_batch_that_takes_the_place_of_a_refused_one_gets_its_own_read_of_the_transaction(k, monkeypatch):
    await k.create()
    first, large, small = [await producer(k, name) for name in ("first", "large", "small")]
    await send(first, "a")
    assert [await each.add("t", 0) for each in (large, small)] == [Code.NONE] * 2
    read_notices, judge = Notices.read, WriterManager._transaction_serial
    was_read = []

    async def slow_once(self, producer_ids):
        monkeypatch.setattr(Notices, "read", read_notices)
        found = await read_notices(self, producer_ids)
        await asyncio.sleep(1.6 * BLOCKED_SECONDS)
        return found

    def noting(self, batch, transactions):
        was_read.append(batch.producer_id in transactions)
        return judge(self, batch, transactions)

    monkeypatch.setattr(Notices, "read", slow_once)
    monkeypatch.setattr(WriterManager, "_transaction_serial", noting)
    too_large_to_wait = asyncio.ensure_future(large.produce("t", 0, [KafkaRecord(bytes(600_000), b"")]))
    await asyncio.sleep(1.3 * BLOCKED_SECONDS)
    assert await small.produce("t", 0, [KafkaRecord(b"b", b"")]) is Code.NONE
    assert await too_large_to_wait is Code.NONE  # at a later attempt
    assert set(was_read) == {True}


@pytest.mark.parametrize("restart", [False, True])
@simulated(brokers=2)
async def test_readers_wait_for_the_oldest_transaction_and_skip_aborted_records(k, restart):
    await k.create(partitions=2)
    await k.send(b"0")
    first, second = await producer(k, "first"), await producer(k, "second")
    for p, values, partition in (
        (first, "xy", 0),
        (second, "ab", 0),
        (first, "z", 0),
        (first, "w", 1),
        (second, "c", 0),
    ):
        await send(p, values, partition)
    await end(second, True)
    await k.send(b"1")
    if restart:
        await k.restart()
    assert (await read(k), await fetched(k, committed=False)) == ("0", "0xyabzc1")
    async with k.ns.open_reader("t/0", LATEST) as tailing:
        assert await tailing.read(timeout=1) == []
        await end(first, False)
        assert (await tailing.read(1))[0].value == b"a"
    for _ in range(2):
        assert (await read(k), await read(k, 1), await fetched(k, committed=False)) == ("0abc1", "", "0xyabzc1")
        await k.restart()
    assert [each.version for each in (await k.ns.info("t/0")).segments] == [7, 8]


@simulated()
async def test_a_new_producer_fences_the_old_one_and_aborts_its_transaction(k):
    await k.create()
    await send(old := await producer(k), "x")
    await send(new := await producer(k), "a")
    assert await old.produce("t", 0, [KafkaRecord(b"y")]) is Code.INVALID_PRODUCER_EPOCH
    assert {await old.end(True), await old.add("t", 0), await old.initialise()} == {Code.PRODUCER_FENCED}
    await end(new, True)
    assert (await new.end(True), await new.end(False)) == (Code.NONE, Code.INVALID_TXN_STATE)
    assert await new.produce("t", 0, [KafkaRecord(b"z")]) is Code.INVALID_TXN_STATE
    assert await read(k) == "a"


@simulated()
async def test_exhausted_epochs_give_a_new_producer_id(k, monkeypatch):
    monkeypatch.setattr(rules, "LAST_EPOCH", 0)
    await k.create()
    await send(old := await producer(k), "x")
    await send(new := await producer(k), "a")
    await end(new, True)
    assert (new.producer_id > old.producer_id, new.epoch, await read(k)) == (True, 0, "a")


@pytest.mark.parametrize("commit", [False, True])
@simulated(offsets_retention_minutes=0.1, offsets_retention_check_interval_ms=1000)
async def test_offsets_wait_for_their_transaction_through_expiry_and_restarts(k, commit, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.groups.coordinator.SNAPSHOT_BYTES", 1)
    await k.create()
    await k.commit(3)
    p = await producer(k)
    assert await p.send_offset("g", "t", 7) is Code.NONE
    await asyncio.sleep(20)
    k.brokers.settings["offsets.retention.minutes"] = 100
    await k.restart()
    assert await k.committed() == 3
    k.client.read_committed = True
    assert (await k.client.committed("g", "t", 0))["error_code"] == Code.UNSTABLE_OFFSET_COMMIT
    await end(p, commit)
    assert await k.committed() == (7 if commit else 3)


@simulated()
async def test_the_offset_that_was_sent_last_counts(k):
    await k.create()
    first, second = await producer(k, "first"), await producer(k, "second")
    await first.send_offset("g", "t", 1)
    await second.send_offset("g", "t", 2)
    await end(second, True)
    assert await k.committed() == 2
    await second.send_offset("g", "t", 3)
    await end(first, True)
    await k.commit(4)
    await end(second, True)
    assert await k.committed() == 4
    assert await first.send_offset("g", "t", 5, member_id="gone", generation_id=1) is Code.UNKNOWN_MEMBER_ID


@pytest.mark.parametrize("broker", [True, False])
@pytest.mark.parametrize("by_command", [True, False])
@simulated()
async def test_an_abandoned_transaction_ends(k, broker, by_command):
    await k.create()
    await send(p := await producer(k, timeout_ms=20_000), "x")
    await p.send_offset("g", "t", 1)
    await k.send(b"a")
    if not broker:
        k.brokers.kill("k1")
        k.sim.cluster.expire_session("k1")
    await k.ns.maintain()
    [listed] = await k.ns.transactions.list()
    assert (listed.transactional_id, listed.state, listed.partitions, listed.groups) == ("p", "open", ["t/0"], ["g"])
    if by_command:
        await k.ns.transactions.abort("p")
    else:
        await asyncio.sleep(25)
        await k.ns.maintain()
    assert (await k.ns.transactions.list(), await direct(k)) == ([], "a")
    with pytest.raises(IncorrectParameterError, match="no open transaction"):
        await k.ns.transactions.abort("p")
    await k.brokers.start()
    assert (await p.end(True), await read(k), await k.committed()) == (Code.PRODUCER_FENCED, "a", -1)
    assert await p.initialise() is Code.NONE


@simulated()
async def test_maintenance_ends_a_transaction_that_began_while_the_time_was_unknown(k, monkeypatch):
    await k.create()
    p = await producer(k, timeout_ms=20_000)
    with monkeypatch.context() as patch:
        patch.setattr(cluster_clock.ClusterClock, "cached", lambda _: cluster_clock.UNKNOWN)
        await send(p, "x")
        k.brokers.kill("k1")
    k.sim.cluster.expire_session("k1")
    for _ in range(2):
        await asyncio.sleep(25)
        await k.ns.maintain()
    assert await k.ns.transactions.list() == []


@simulated()
async def test_a_transaction_stays_undecided_while_its_segment_is_being_completed(k, monkeypatch):
    async def lagging(self, *arguments, real=NamedSegments.watch):
        async for segments in real(self, *arguments):
            yield segments
            await asyncio.sleep(20)

    async def slow(self, segment, real=NamedSegments.complete):
        await asyncio.sleep(3)
        await real(self, segment)

    monkeypatch.setattr(NamedSegments, "watch", lagging)
    monkeypatch.setattr(NamedSegments, "complete", slow)
    await k.create()
    await send(await producer(k), "x")
    await k.ns.recover("t/0")
    assert await read(k) == ""


@simulated()
async def test_a_writer_that_has_written_nothing_delays_no_abort(k):
    await k.create()
    await send(p := await producer(k), "x")
    async with k.ns.open_writer("t/0") as writer:
        await end(p, False)
        assert await k.ns.transactions.list() == []
        await writer.append(b"a")
    assert await read(k) == "a"


@simulated()
async def test_an_abort_needs_neither_the_partitions_lock_nor_a_deleted_topic(k):
    await k.create()
    await k.create("gone")
    await send(p := await producer(k), "x")
    await p.add("gone", 0)
    await k.ns.topics.delete("gone")
    async with k.ns.open_writer("t/0") as writer:
        await writer.append(b"a")
        assert await read(k) == ""
        await end(p, False)
        await writer.append(b"b")
        assert (await read(k), await k.ns.transactions.list()) == ("ab", [])


@simulated()
async def test_a_late_commit_does_not_decide_the_next_transaction(k):
    await k.create()
    await send(p := await producer(k), "a")
    abandoned = await k.client.new_connection(k.brokers.address("k1"))
    await end(p, True)
    await send(p, "x")
    with pytest.raises(ConnectionError):
        await abandoned.send("EndTxn", **p.identity, committed=True)
    await end(p, False)
    assert await read(k) == "a"


@simulated()
async def test_a_batch_is_refused_if_its_transaction_is_aborted_while_the_notice_is_being_read(k, monkeypatch):
    async def slow(self, ids, real=Notices.read):
        monkeypatch.undo()
        found = await real(self, ids)
        await asyncio.sleep(3)
        return found

    await k.create()
    await send(p := await producer(k), "x")
    monkeypatch.setattr(Notices, "read", slow)
    late = asyncio.ensure_future(p.produce("t", 0, [KafkaRecord(b"y")]))
    await asyncio.sleep(0.1)
    await producer(k)
    assert (await late, await read(k)) == (Code.INVALID_PRODUCER_EPOCH, "")


@simulated(log_cleaner_backoff_ms=1000)
async def test_compaction_waits_for_a_transaction_and_removes_it_if_aborted(k):
    await k.create(cleanup_policy="compact", segment_ms=500, min_cleanable_dirty_ratio=0, file_delete_delay_ms=0)
    await send(p := await producer(k), "za", key="key")
    await end(p, True)
    await asyncio.sleep(2)
    await send(p, "x", key="key")
    await asyncio.sleep(10)
    assert await fetched(k, committed=False) == "ax"
    await end(p, False)
    await asyncio.sleep(10)
    assert (await read(k), await fetched(k, committed=False)) == ("a", "a")


@simulated()
async def test_aborted_records_stay_hidden_in_a_merged_segment(k):
    await k.create(segment_ms=300)
    await k.ns.set_policy(StreamPolicy(merging=MergingPolicy(1 << 20, 2, 0)))
    await k.ns.enable_merging()
    p = await producer(k)
    for value in "axbycz":
        await send(p, value)
        await end(p, value < "x")
        await asyncio.sleep(1.5)  # for enough segments, because the newest completed one is not merged
    await k.ns.maintain()
    await k.restart()
    assert (await k.ns.info("t/0")).segments[0].merged
    assert await read(k) == "abc"


@simulated(log_retention_check_interval_ms=1000)
async def test_nothing_deletes_undecided_records(k):
    await k.create(retention_ms=1000)
    await send(p := await producer(k), "a")
    await asyncio.sleep(10)
    await k.ns.truncate("t/0", Position(9, 0, 0), delete=True, force=True)
    await k.call("DeleteRecords", topics=[{"name": "t", "partitions": [{"partition_index": 0, "offset": -1}]}])
    assert await fetched(k, committed=False) == "a"
    await end(p, True)
    await asyncio.sleep(10)
    assert await k.offset(-2) == 1


@pytest.mark.parametrize("done", range(4))
@simulated()
async def test_delete_records_stops_at_a_subscriber_among_aborted_records(k, done):
    await k.create()
    p = await producer(k)
    for values in ("ab", "XY", "c", "Z", "de"):
        await send(p, values)
        await end(p, values.islower())
    await k.restart()
    async with k.ns.open_reader("t/0", tail=False) as reader:
        records = [each async for each in reader]
    last_read, unread = records[done], records[done + 1 :]
    await k.ns.subscriptions("t/0").commit("billing", last_read.position.next())

    reached = last_read.sequence_id + 1
    assert await delete_records(k, reached + 1) == "POLICY_VIOLATION"  # even if that record is aborted
    assert await delete_records(k, reached) == reached
    async with k.ns.open_reader("t/0", subscriber="billing", tail=False) as reader:
        assert [each.value async for each in reader] == [each.value for each in unread]


@simulated(log_retention_check_interval_ms=1000, transactional_id_expiration_ms=30_000)
async def test_the_state_shrinks_again(k, monkeypatch):
    monkeypatch.setattr(index, "PAGE_RECORDS", 4)
    monkeypatch.setattr(coordinator, "NOTICE_SECONDS", 10)
    await k.create(segment_ms=3000)
    for number in range(20):
        await send(p := await producer(k, f"p{number}"), "xyz")
        await end(p, False)
        await k.send(b"a", b"b")
    assert await read(k) == "ab" * 20
    full = stored_bytes(k, "/aborted/")
    await k.configure(retention_ms=1000)
    await asyncio.sleep(130)
    assert stored_bytes(k, "/aborted/") < full / 3
    assert stored_bytes(k, "/transactions/producers/") == stored_bytes(k, "/transactions/aborts/") == 0
    assert (await k.call("ListTransactions"))["transaction_states"] == []
    assert await p.add("t", 0) is Code.INVALID_PRODUCER_ID_MAPPING
    await k.ns.topics.delete("t")
    assert stored_bytes(k, "/aborted") == 0


@simulated(log_cleaner_backoff_ms=1000)
async def test_compaction_frees_the_index_once_the_replaced_ledgers_are_gone(k, monkeypatch):
    monkeypatch.setattr(index, "PAGE_RECORDS", 4)
    await k.create(cleanup_policy="compact", segment_ms=3000, min_cleanable_dirty_ratio=0, file_delete_delay_ms=60_000)
    p = await producer(k)
    for _ in range(20):
        await send(p, "xyz")
        await end(p, False)
    await send(p, "a")
    await end(p, True)
    full = stored_bytes(k, "/aborted/")
    await asyncio.sleep(30)
    assert (await fetched(k, committed=False), stored_bytes(k, "/aborted/")) == ("a", full)
    await asyncio.sleep(60)
    assert (await read(k), stored_bytes(k, "/aborted/") < full / 5) == ("a", True)


@simulated()
async def test_transactions_and_producers_are_described(k):
    await k.create()
    await k.send(b"a")
    await send(p := await producer(k), "xy")
    await producer(k, "idle")
    for _ in range(2):
        [listed] = (await k.call("ListTransactions", state_filters=["Ongoing"]))["transaction_states"]
        found, missing = (await k.call("DescribeTransactions", transactional_ids=["p", "?"]))["transaction_states"]
        assert (listed["producer_id"], found["topics"]) == (p.producer_id, [{"topic": "t", "partitions": [0]}])
        assert missing["error_code"] == Code.TRANSACTIONAL_ID_NOT_FOUND
        response = await k.call("DescribeProducers", topics=[{"name": "t", "partition_indexes": [0]}])
        [active] = response["topics"][0]["partitions"][0]["active_producers"]
        assert (active["last_sequence"], active["current_txn_start_offset"]) == (1, 1)
        await k.restart()


@simulated()
async def test_a_stream_with_transactions_keeps_its_name(k):
    await k.ns.create("t")
    await k.metadata()
    await (p := await producer(k)).add("t", 0)
    await p.produce("t", 0, [KafkaRecord(b"x")])
    await end(p, False)
    assert await k.ns.count("t") == 0
    with pytest.raises(Unsupported, match="transactions"):
        await k.ns.rename("t", "u")


@simulated(**ON)
async def test_a_producer_needs_its_own_transactional_id(k):
    await populate(k, "t")
    await send(p := await producer(k), "a")
    await grant_only(k, "all topic", "all group *", "all transactional_id other")
    assert (
        await p.initialise()
        is await p.produce("t", 0, [KafkaRecord(b"x")])
        is Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    )
    p.name = "other"
    assert await p.produce("t", 0, [KafkaRecord(b"x")]) is Code.INVALID_PRODUCER_ID_MAPPING


@simulated()
async def test_transactions_end_on_full_disks(k):
    await k.create()
    await send(abandoned := await producer(k, "abandoned", 8000), "x")
    await abandoned.send_offset("g", "t", 1)
    await send(p := await producer(k), "a")
    await asyncio.sleep(1)
    await fill(k)
    await k.restart()
    await end(p, True)
    await asyncio.sleep(10)
    assert (await read(k), await k.committed()) == ("a", -1)
