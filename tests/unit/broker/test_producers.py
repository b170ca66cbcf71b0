"""Idempotent producers (spec broker §4)."""

import asyncio

import pytest

from bookkeeper.broker.apis import retries
from bookkeeper.broker.errors import Code, KafkaError
from bookkeeper.broker.partitions.producers import ProducerTable
from bookkeeper.errors import StreamStateError
from bookkeeper.streams import producer_state
from bookkeeper.streams.formats import producers
from bookkeeper.streams.formats.producers import BatchMarker
from bookkeeper.streams.writing.segment_writer import SegmentWriter
from tests.simulator.workloads.broker.client import produce_request, produce_result

from .rig import batch_of, simulated
from .test_partitions import delete_records


def outcome(table, *batch):
    try:
        return table.stored_records(*batch)
    except KafkaError as error:
        return error.error_code.name


def test_the_table_distinguishes_new_duplicate_and_out_of_order_batches():
    table = ProducerTable(-1)
    assert outcome(table, 7, 0, 2, 2) == "OUT_OF_ORDER_SEQUENCE_NUMBER"
    for number in range(7):
        assert outcome(table, 7, 1, 2 * number, 2) == (0, -1)
        table.add(BatchMarker(7, 1, 2 * number, 2, 0), 2, 100 + 2 * number, 0)
    for each in (table, ProducerTable.decode(table.encode())):
        assert [outcome(each, 7, 1, sequence, 2) for sequence in (4, 12, 14)] == [(2, 104), (2, 112), (0, -1)]
        assert outcome(each, 7, 1, 0, 2) == "DUPLICATE_SEQUENCE_NUMBER"
        assert outcome(each, 7, 1, 12, 3) == outcome(each, 7, 1, 16, 1) == "OUT_OF_ORDER_SEQUENCE_NUMBER"
        assert outcome(each, 7, 0, 14, 1) == "INVALID_PRODUCER_EPOCH"
        assert (outcome(each, 7, 2, 0, 1), outcome(each, 7, 2, 14, 1)) == ((0, -1), "OUT_OF_ORDER_SEQUENCE_NUMBER")


def test_sequence_numbers_wrap():
    table, last = ProducerTable(7), 2**31 - 1
    table.add(BatchMarker(7, 0, last, 3, 0), 3, 0, 0)
    assert (outcome(table, 7, 0, 2, 1), outcome(table, 7, 0, last, 3)) == ((0, -1), (3, 0))


def test_a_batch_that_was_never_stored_is_not_called_a_duplicate():
    table = ProducerTable(forgotten=7)
    assert outcome(table, 7, 0, 5, 1, True) == (0, -1)
    table.add(BatchMarker(7, 0, 5, 1, 0), 1, 0, 0)
    assert outcome(table, 7, 0, 0, 5) == "OUT_OF_ORDER_SEQUENCE_NUMBER"


def test_expired_and_evicted_producers_may_continue_but_newer_ones_start_at_zero():
    table = ProducerTable(-1)
    for number in range(producers.MAX_PRODUCERS + 1):
        for sequence in range(5):
            table.add(BatchMarker(number, 0, sequence, 1, 0), 1, 0, now_ms=number)
    assert len(table) == producers.MAX_PRODUCERS
    assert len(table.encode()) < 1_000_000
    table.expire(10)
    assert [outcome(table, number, 0, 9, 1, True) for number in (0, 9)] == [(0, -1)] * 2
    assert [outcome(table, number, 0, 9, 1) for number in (10, 10**6)] == ["OUT_OF_ORDER_SEQUENCE_NUMBER"] * 2


@pytest.mark.parametrize("interloper", [False, True])
@simulated(brokers=2)
async def test_a_torn_batch_is_completed_by_the_next_leader(k, interloper, monkeypatch):
    await k.create(store_producer_batches=False)
    me, leader = await k.producer_id(), await k.leader()
    await k.send(b"first", producer=(me, 0, 0))
    values = [bytes([number]) * 100_000 for number in range(6)]
    batch = batch_of(*values, producer=(me, 0, 1))
    send = SegmentWriter.send
    with monkeypatch.context() as patch:
        patch.setattr(SegmentWriter, "send", lambda self, entries: send(self, entries[:-2]))
        connection = await k.client.connect(k.brokers.address(leader))
        connection.send("Produce", **produce_request("t", 0, batch))
        await asyncio.sleep(1)
        k.brokers.kill(leader, power_off=True)
    stored = await k.offset() - 1
    assert stored == 2
    between = [b"other"] * interloper
    if interloper:
        await k.send(*between)
    assert await k.send(b"last", producer=(me, 0, 7)) == "OUT_OF_ORDER_SEQUENCE_NUMBER"
    for _ in range(2):
        assert await k.produce(batch) == (-1 if interloper else 1)
        await k.restart()
    assert await k.values() == [b"first", *values[:stored], *between, *values[stored:]]


@simulated()
async def test_a_duplicate_is_not_acknowledged_before_its_original(k):
    await k.create()
    me = await k.producer_id()
    await k.send(b"a", producer=(me, 0, 0))
    for bookie in k.sim.cluster.names:
        k.sim.cut("k1", bookie)
    request = produce_request("t", 0, batch_of(b"b", producer=(me, 0, 1)))
    connections = [await k.client.new_connection(k.brokers.address("k1")) for _ in range(2)]
    results = await asyncio.gather(*(connection.send("Produce", **request) for connection in connections))
    assert [(each["error_code"], each["base_offset"]) for each in map(produce_result, results)] == [(7, -1)] * 2
    k.sim.world.heal()
    assert await k.send(b"b", producer=(me, 0, 1)) == 1
    assert await k.values() == [b"a", b"b"]


async def attempt(k, producer_id, sequence, broker="k1"):
    """Send a batch once, and return the name of its error code."""
    request = produce_request("t", 0, batch_of(b"%d" % sequence, producer=(producer_id, 0, sequence)))
    response = await k.client.call(k.brokers.address(broker), "Produce", **request)
    return Code(produce_result(response)["error_code"]).name


@simulated()
async def test_batches_behind_one_that_timed_out_get_its_error_until_it_is_stored(k):
    await k.create()
    me, other = await k.producer_id(), await k.producer_id()
    assert await attempt(k, me, 0) == "NONE"
    for bookie in k.sim.cluster.names:
        k.sim.cut("k1", bookie)
    assert await attempt(k, me, 1) == "REQUEST_TIMED_OUT"
    k.sim.world.heal()
    await k.send(b"opens a writer")
    assert await attempt(k, me, 3) == "REQUEST_TIMED_OUT"
    assert await attempt(k, other, 3) == "OUT_OF_ORDER_SEQUENCE_NUMBER"
    assert [await attempt(k, me, sequence) for sequence in (1, 3)] == ["NONE", "OUT_OF_ORDER_SEQUENCE_NUMBER"]


@simulated()
async def test_a_batch_behind_one_for_an_unknown_topic_is_no_gap(k):
    me = await k.producer_id()
    assert await attempt(k, me, 0) == "UNKNOWN_TOPIC_OR_PARTITION"
    await k.create(), await k.send(b"opens a writer")
    assert [await attempt(k, me, each) for each in (1, 0, 1)] == ["UNKNOWN_TOPIC_OR_PARTITION", "NONE", "NONE"]


@simulated(brokers=2)
async def test_a_new_leader_reports_a_gap_only_for_a_retry(k):
    await k.create()
    me, leader = await k.producer_id(), await k.leader()
    [other] = set(k.brokers.running) - {leader}
    assert await attempt(k, me, 0, other) == "NOT_LEADER_OR_FOLLOWER"
    await k.brokers.stop(leader)
    await k.send(b"reaches the new leader")
    codes = [await attempt(k, me, sequence, other) for sequence in (1, 2, 3, 4, 1)]
    assert codes == ["NOT_LEADER_OR_FOLLOWER"] * 4 + ["OUT_OF_ORDER_SEQUENCE_NUMBER"]


@pytest.mark.parametrize(
    ("arrivals", "oldest"),
    [
        ("a5 a6 a5 a6", "a5"),
        ("a5 a6 a7 a6", "a6"),  # it has given up on one
        ("a5 a6 n5 n6", "n5"),
        ("a5 b5 a6 b6", ""),
        ("a5 a6 a5 x0 a6", "a5"),
        (f"a{2**31 - 1} a0 a{2**31 - 1}", f"a{2**31 - 1}"),
    ],
)
def test_only_the_start_of_a_retry_counts_as_the_oldest_batch(arrivals, oldest, monkeypatch):
    """Connections a and b are old, n is new, and x is another producer's, which evicts the state."""
    monkeypatch.setattr(retries, "MAX_FAILURES", 1)
    expected, found = retries.ExpectedRetries(lambda: 1.5), []
    for each in arrivals.split():
        sent = expected.arrived(("t", 0, int(each[0] == "x"), 0), int(each[1:]), "abnx".index(each[0]))
        expected.failed(sent, KafkaError(Code.NOT_ENOUGH_REPLICAS))
        found += [each] * sent.is_oldest
    assert found == oldest.split()


@pytest.mark.parametrize("first", [0, 7])
@pytest.mark.parametrize("refused_by", ["k1", "k2"])
@simulated(brokers=2)
async def test_no_batch_of_a_forgotten_producer_overtakes_a_failed_one(k, first, refused_by):
    await k.create(), await k.send(b"deleted")
    me = await k.producer_id()
    await k.topics.delete("t"), await asyncio.sleep(1)
    assert await attempt(k, me, first, refused_by) == "UNKNOWN_TOPIC_OR_PARTITION"
    await k.create(), await asyncio.sleep(1)
    leader, _ = await k.client.leader("t", 0)
    codes = [await attempt(k, me, first + each, leader) for each in (1, 0, 1)]
    assert codes == ["NOT_LEADER_OR_FOLLOWER", "NONE", "NONE"]
    assert await k.values() == [b"%d" % first, b"%d" % (first + 1)]


@simulated()
async def test_state_survives_snapshots_rolls_and_other_writers(k, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.partitions.appender.SNAPSHOT_ENTRIES", 20)
    await k.create(segment_bytes=8000)
    quiet, busy = await k.producer_id(), await k.producer_id()
    await k.send(b"quiet", producer=(quiet, 0, 0))
    for sequence in range(130):
        await k.send(b"busy", producer=(busy, 0, sequence))
    assert len((await k.ns.info("t/0")).segments) > 1
    for _ in range(3):
        async with k.ns.open_writer("t/0") as writer:
            await writer.append(b"native")
    await k.restart()
    assert await k.send(b"quiet", producer=(quiet, 0, 0)) == 0
    assert await k.send(b"busy", producer=(busy, 0, 126)) == 127
    assert await k.send(b"busy", producer=(busy, 0, 3)) == "DUPLICATE_SEQUENCE_NUMBER"
    assert await k.send(b"busy", producer=(busy, 0, 130)) == 134


@simulated(producer_id_expiration_ms=1000)
async def test_an_idle_producer_is_forgotten_and_can_continue(k):
    await k.create(segment_ms=1000)
    idle = await k.producer_id()
    await k.send(b"a", producer=(idle, 0, 0))
    await asyncio.sleep(2)
    await k.send(b"starts a segment")
    assert k.brokers.running["k1"].partitions.open["t", 0].appender.producers == 0
    assert await k.send(b"b", producer=(idle, 0, 1)) == 2


@simulated()
async def test_a_producer_continues_in_a_topic_that_was_created_again(k):
    await k.create()
    me = await k.producer_id()
    assert await k.send(b"overtakes", producer=(me, 0, 1)) == "OUT_OF_ORDER_SEQUENCE_NUMBER"
    await k.send(b"old", producer=(me, 0, 0))
    await k.call("DeleteTopics", topic_names=["t"])
    await k.create()
    assert await k.send(b"new", producer=(me, 0, 1)) == 0
    assert await k.values() == [b"new"]


@simulated(brokers=2)
async def test_producer_ids_stay_unique_through_lost_responses_and_a_restore(k):
    async def issue():
        calls = (
            k.client.call(k.brokers.address(name), "InitProducerId", transactional_id=None) for name in ("k1", "k2")
        )
        return [response["producer_id"] for response in await asyncio.gather(*calls)]

    snapshot = k.sim.cluster.snapshot_metadata()
    k.sim.cluster.faults.lose_responses_to["tree.commit"] = 4
    ids = await issue()
    k.sim.cluster.restore_metadata(snapshot)
    await asyncio.sleep(5)
    await k.restart()
    ids += await issue()
    assert len(set(ids)) == 4
    assert min(ids) > 0


@pytest.mark.parametrize("issuer", ["leader", "other"])
@simulated(brokers=2)
async def test_a_new_producer_starts_at_zero_in_a_topic_that_was_created_again(k, issuer):
    async def issue(name):
        return (await k.client.call(k.brokers.address(name), "InitProducerId", transactional_id=None))["producer_id"]

    await k.create()
    await k.send(b"deleted")
    await k.call("DeleteTopics", topic_names=["t"])
    await k.create()
    first, second = (broker.cluster for broker in k.brokers.running.values())
    await k.sim.until(lambda: first.topics == second.topics, 1)  # either broker may be asked for the leader
    leader = await k.leader()
    name = leader if issuer == "leader" else next(each for each in k.brokers.running if each != leader)
    old = await issue(name)
    assert await k.send(b"old", producer=(old, 0, 7)) == 0
    if issuer == "other":
        await asyncio.sleep(1)
    new = await issue(name)
    assert await k.send(b"second", producer=(new, 0, 1)) == "OUT_OF_ORDER_SEQUENCE_NUMBER"
    assert [await k.send(b"new", producer=(new, 0, sequence)) for sequence in (0, 1)] == [1, 2]


async def append_natively(k):
    async with k.ns.open_writer("t/0") as writer:
        return await writer.append(b"native")


@pytest.mark.parametrize("native", [0, 3])
@pytest.mark.parametrize("by_broker", [False, True])
@simulated(log_retention_check_interval_ms=1000)
async def test_a_retry_is_recognised_after_retention_has_deleted_every_ledger(k, by_broker, native):
    await k.create(retention_ms=2000)
    me = await k.producer_id()
    assert [await k.send(b"a", producer=(me, 0, each)) for each in (0, 1)] == [0, 1]
    if not by_broker:
        await k.brokers.stop("k1")
    for step in range(native + 1):
        if step:
            await append_natively(k)
        await asyncio.sleep(10)
        if not by_broker:
            await k.ns.purge("t/0")
    assert {await k.ns.context.ledgers.size_of(each) for each in (await k.ns.info("t/0")).segments} == {0}
    await k.restart()
    assert [await k.send(b"a", producer=(me, 0, each)) for each in (0, 1, 2)] == [0, 1, 2 + native]


@pytest.mark.parametrize("native", [0, 1, 2])
@simulated()
async def test_a_copy_that_an_earlier_release_did_not_update_is_ignored(k, native, monkeypatch):
    await k.create()
    await k.send(b"a", producer=(me := await k.producer_id(), 0, 0)), await delete_records(k, -1)
    await k.send(b"b", producer=(me, 0, 1))
    for _ in range(native):
        await append_natively(k)
    with monkeypatch.context() as patch:
        patch.setattr(producer_state.StoredProducers, "preserve", lambda *_: asyncio.sleep(0, []))
        await delete_records(k, 2)
    await delete_records(k, -1), await k.restart()
    assert await k.send(b"c", producer=(me, 0, 2)) == 2 + native


@simulated()
async def test_the_copy_is_bounded_and_keeps_the_most_recent_producers(k, monkeypatch):
    monkeypatch.setattr(producer_state, "SAVED_PRODUCERS", 2)
    monkeypatch.setattr(producer_state, "DETAILED_PRODUCERS", 1)
    await k.create()
    for me in (1, 2, 3):
        await k.send(b"a", producer=(me, 0, 0)), await k.send(b"b", producer=(me, 0, 1))
    await delete_records(k, -1), await k.restart()
    results = [await k.send(b"a", producer=each) for each in [(3, 0, 0), (2, 0, 0), (2, 0, 1), (1, 0, 2)]]
    assert results == [4, "DUPLICATE_SEQUENCE_NUMBER", 3, 6]


@simulated(bookies=7)
async def test_an_unreadable_state_delays_the_deletion_only_while_clients_may_retry(k, monkeypatch):
    monkeypatch.setattr(producer_state, "RETRY_MS", 60_000)
    await k.create(), await k.send(b"a", producer=(1, 0, 0))
    position, first = await append_natively(k), (await k.ns.info("t/0")).segments[0]
    for bookie in (await k.ns.context.ledgers.metadata(first.ledger_id)).last_ensemble[1]:
        await k.sim.cluster.stop_bookie(bookie.partition(":")[0])
    with pytest.raises(StreamStateError, match="not deleted yet"):
        await k.ns.truncate("t/0", position, delete=True)
    await asyncio.sleep(70)
    assert (await k.ns.truncate("t/0", position, delete=True)).deleted
