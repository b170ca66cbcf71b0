"""The event loop is shared by client, and quotas throttle (spec broker §7.3, §7.4)."""

import asyncio
from collections import Counter

import cramjam
import pytest
from kafka.net.sasl.scram import ScramClient

from bookkeeper.broker.access.sasl import Users
from bookkeeper.broker.clients import accounts
from bookkeeper.broker.clients.scheduler import SLICE_SECONDS
from bookkeeper.broker.errors import Code
from bookkeeper.broker.metrics import broker_metrics
from bookkeeper.broker.network.pacing import ELEMENTS_PER_CHECK, gather_paced, paced
from bookkeeper.broker.partitions.appender import Appender
from bookkeeper.broker.partitions.backlog import BatchCollector
from bookkeeper.http_api.metrics.exposition import Exposition, Windows
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.streams.formats.kafka_header import HEADER_SIZE, ZSTD
from bookkeeper.streams.formats.transcode import Validator
from bookkeeper.topics.credentials import Credential
from bookkeeper.topics.partition_writer import PartitionWriter
from tests.simulator.workloads.broker.client import (
    KafkaRecord,
    decode_batches,
    encode_batch,
    produce_request,
    produce_result,
)
from tests.simulator.workloads.broker.greedy import GREEDY, slow_down

from .rig import batch_of, simulated
from .test_connections import K1, pools

STEP = 0.02
"""The virtual time that one step of a greedy client keeps the broker busy."""


def broker(k):
    return k.brokers.running["k1"]


def machine(k):
    return k.sim.cluster.machine("k1")


def now():
    return asyncio.get_running_loop().time()


async def connect(k, client_id):
    connection = await k.client.new_connection(K1)
    connection.client_id = client_id
    await connection.send("ApiVersions")
    return connection


def produce(connection, *values, **options):
    return connection.send("Produce", **produce_request("t", 0, batch_of(*values), **options))


def fetch(connection, offset=0, topic="t"):
    wanted = [{"topic": topic, "partitions": [{"fetch_offset": offset, "partition_max_bytes": 1 << 20}]}]
    return connection.send("Fetch", topics=wanted, min_bytes=1, max_wait_ms=500)


async def keep_busy(k, client_id, connections, request, served):
    """Start loops of requests, which count their responses in `served`. Return their tasks."""

    async def repeat(connection):
        while True:
            await request(connection)
            served[client_id] += 1

    opened = [await connect(k, client_id) for _ in range(connections)]
    return [asyncio.create_task(repeat(each)) for each in opened]


def cancel(tasks):
    for task in tasks:
        task.cancel()


def slow_handler(k, api, spend):
    """Let the handler of an API await `spend(request)` first."""
    service, handler = broker(k).service, broker(k).service.handlers[api]

    async def slow(request):
        await spend(request)
        return await handler(request)

    service.handlers = {**service.handlers, api: slow}


def slow_requests(k, monkeypatch):
    slow_down(broker(k), machine(k), STEP)
    return lambda connection: connection.send("DescribeCluster")


def slow_batches(k, monkeypatch):
    slow_down(broker(k), machine(k), STEP)
    return lambda connection: connection.send("Produce", **produce_request("old", 0, batch_of(b"g")))


def slow_conversions(k, monkeypatch):
    add = BatchCollector.add
    monkeypatch.setattr(BatchCollector, "add", lambda *arguments: machine(k).work(STEP) or add(*arguments))
    return lambda connection: fetch(connection, topic="old")


def slow_loops(k, monkeypatch):
    async def loop(_):
        await paced(lambda _: machine(k).work(STEP / ELEMENTS_PER_CHECK), range(40))

    slow_handler(k, "DescribeCluster", lambda _: gather_paced(loop, range(2), 2))
    return lambda connection: connection.send("DescribeCluster")


@pytest.mark.parametrize("greedy", [slow_requests, slow_batches, slow_conversions, slow_loops])
@simulated(tail_cache_bytes=0)
async def test_a_quiet_record_waits_for_few_steps_of_a_client_with_many_connections(k, monkeypatch, greedy):
    await k.create(), await k.create("old")
    await k.send(b"a"), await k.send(b"a", topic="old")
    quiet = await connect(k, "quiet")
    tasks = await keep_busy(k, GREEDY, 40, greedy(k, monkeypatch), Counter())
    await asyncio.sleep(1)
    began, delays = now(), []
    for _ in range(20):
        sent = now()
        assert not produce_result(await produce(quiet, b"q"))["error_code"]
        delays.append(now() - sent)
    assert STEP / 2 < sorted(delays)[-3] < 4 * STEP  # in virtual time; a simulated disk stalls now and then

    [account] = [each for each in await broker(k).service.accounts.heaviest() if each.client.client_id == GREEDY]
    assert account.request_seconds > 0.9 * (1 + now() - began)  # it has all the time that the other leaves
    cancel(tasks)


@simulated()
async def test_two_busy_clients_get_equal_time_whatever_their_connections(k):
    async def spend(_):
        machine(k).work(STEP)

    slow_handler(k, "DescribeCluster", spend)
    served, tasks = Counter(), []
    for client_id, connections in ("few", 3), ("many", 40):
        tasks += await keep_busy(k, client_id, connections, lambda each: each.send("DescribeCluster"), served)
    await asyncio.sleep(1)
    served.clear()
    await asyncio.sleep(4)
    assert served["few"] == pytest.approx(100, rel=0.1)
    assert served["many"] == pytest.approx(100, rel=0.1)
    cancel(tasks)


@simulated()
async def test_a_heartbeat_does_not_wait_behind_its_own_clients_requests(k, monkeypatch):
    await k.create(), await k.commit(0)
    member = await connect(k, GREEDY)
    tasks = await keep_busy(k, GREEDY, 40, slow_requests(k, monkeypatch), Counter())
    await asyncio.sleep(1)
    sent = now()
    assert (await member.send("Heartbeat", group_id="g", member_id="m"))["error_code"] == Code.UNKNOWN_MEMBER_ID
    assert now() - sent < 4 * STEP
    await member.send("ListGroups")
    assert now() - sent > 20 * STEP
    cancel(tasks)


@simulated()
async def test_a_fetch_that_waits_for_its_turn_ends_with_its_connection(k, monkeypatch):
    await k.create()
    await k.send(b"a")
    leaving = await connect(k, GREEDY)
    tasks = await keep_busy(k, GREEDY, 20, slow_requests(k, monkeypatch), Counter())
    for pause in range(0, 40, 3):
        fetch(leaving, 1)
        await asyncio.sleep(pause * STEP)
        leaving.transport.abort()
        leaving = await connect(k, GREEDY)
    cancel(tasks)
    assert (await k.values(), pools(k)) == ([b"a"], (0, 0, 0))


@pytest.mark.parametrize(("is_shared", "started"), [(False, 8), (True, 5)])
@simulated()
async def test_a_connection_has_few_bytes_in_flight_while_other_clients_are_active(k, is_shared, started):
    await k.create()
    async with k.ns.open_writer("t/0"):
        bulk, other = await connect(k, "bulk"), await connect(k, "other")
        await bulk.send("ApiVersions")
        await asyncio.sleep(3)
        if is_shared:
            await other.send("ApiVersions")
        responses = [produce(bulk, bytes(1_000_000)) for _ in range(8)]
        await asyncio.sleep(0.4)
        assert pools(k)[1] // 1_000_000 == started
    assert [produce_result(each)["base_offset"] for each in await asyncio.gather(*responses)] == [*range(8)]


@simulated()
async def test_occasional_requests_never_wait_for_a_turn(k):
    async def spend(_):
        machine(k).work(SLICE_SECONDS * 0.4)
        waits.append(broker(k).service.scheduler.must_yield())

    waits = []
    slow_handler(k, "DescribeCluster", spend)
    for connection in [await connect(k, "one"), await connect(k, "two")] * 10:
        await asyncio.sleep(0.1)
        await connection.send("DescribeCluster")
    assert waits == [False] * 20


LARGE_VALUES = [b"%04d" % number * 250 for number in range(4000)]


def large_batch(trailer=b""):
    """Return a batch that decompresses to 4 MB, with `trailer` after its records."""
    records = [KafkaRecord(value) for value in LARGE_VALUES]
    body = encode_batch(records)[HEADER_SIZE:] + trailer
    return encode_batch(records, flags=ZSTD, body=bytes(cramjam.zstd.compress(body)))


def slow_steps(k, monkeypatch, owner, method):
    """Let each call of a method use up a slice. Return a list that gets "step" for it, and "other" for other work."""
    events, real = [], getattr(owner, method)

    def slow(*arguments):
        machine(k).work(STEP)
        events.append("step")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return real(*arguments)

    monkeypatch.setattr(owner, method, slow)
    return events


@pytest.mark.parametrize(("owner", "method"), [(Validator, "advance"), (PartitionWriter, "entry")])
@simulated()
async def test_a_large_batch_is_validated_and_converted_in_steps(k, monkeypatch, owner, method):
    await k.create()
    await k.send(b"first")
    events = slow_steps(k, monkeypatch, owner, method)
    bulk = await connect(k, "bulk")
    responses = [bulk.send("Produce", **produce_request("t", 0, large_batch())), produce(bulk, b"last")]
    assert [produce_result(each)["base_offset"] for each in await asyncio.gather(*responses)] == [1, 4001]
    assert events[:6] == ["step", "other"] * 3
    assert (await k.values(), pools(k)) == ([b"first", *LARGE_VALUES, b"last"], (0, 0, 0))


@simulated(queued_max_request_bytes=1 << 20)
async def test_a_large_batch_that_fills_the_memory_is_refused_in_its_last_step(k, monkeypatch):
    await k.create()
    slow_steps(k, monkeypatch, Validator, "advance")
    response = await k.call("Produce", **produce_request("t", 0, large_batch(trailer=b"\0")))
    assert produce_result(response)["error_code"] == Code.INVALID_RECORD
    assert (await k.offset(), pools(k)) == (0, (0, 0, 0))


@simulated(tail_cache_bytes=0)
async def test_a_large_batch_is_converted_again_after_a_roll(k, monkeypatch):
    positions, prepare = [], Appender.prepare

    async def prepare_and_roll(appender, append, position):
        await prepare(appender, append, position)
        if not positions:
            appender.writer._core.set_rolling(roll_age=0.001, roll_bytes=None)
            await asyncio.sleep(1)
            appender.writer._core.sender._advance_roll(appender.writer._core.sender.segment)
            await asyncio.sleep(1)  # for the next ledger
        positions.append(position)

    monkeypatch.setattr(Appender, "prepare", prepare_and_roll)
    await k.create()
    await k.send(b"first")
    response = await k.call("Produce", **produce_request("t", 0, large_batch()))
    assert produce_result(response)["base_offset"] == 1
    assert positions == [1, 0]
    assert await k.values() == [b"first", *LARGE_VALUES]


async def set_quota(k, **quota):
    await k.ns.quotas.set(**quota)
    await asyncio.sleep(1)


async def rate_over_a_minute(loops):
    """Run loops that add to the list that they get, and return the sum per second."""
    amounts = []
    tasks = [asyncio.create_task(loop(amounts)) for loop in loops]
    await asyncio.sleep(60)
    cancel(tasks)
    return sum(amounts) / 60


@pytest.mark.parametrize(("connections", "in_flight"), [(1, 1), (1, 5), (4, 2)])
@simulated()
async def test_producers_share_their_byte_rate_although_they_ignore_the_throttle(k, connections, in_flight):
    await k.create()
    await set_quota(k, client_id="bulk", producer_byte_rate=20_000)
    throttles = []

    def producer(connection):
        async def loop(amounts):
            while True:
                response = await produce(connection, bytes(10_000))
                assert not produce_result(response)["error_code"]
                throttles.append(response["throttle_time_ms"])
                amounts.append(10_000)

        return loop

    opened = [await connect(k, "bulk") for _ in range(connections)]
    assert await rate_over_a_minute(map(producer, opened * in_flight)) == pytest.approx(20_000, rel=0.1)
    assert sorted(throttles)[len(throttles) // 2] > 300
    assert (await produce(await connect(k, "other"), bytes(100_000)))["throttle_time_ms"] == 0


@pytest.mark.parametrize("connections", [1, 4])
@simulated()
async def test_consumers_share_their_byte_rate(k, connections):
    await k.create()
    for _ in range(100):
        await k.send(bytes(10_000))
    await set_quota(k, user="*", consumer_byte_rate=100_000)
    throttles = []

    def consumer(connection):
        async def loop(amounts):
            offset = 0
            while True:
                response = await fetch(connection, offset % 100)
                records = decode_batches(response["responses"][0]["partitions"][0]["records"])
                throttles.append(response["throttle_time_ms"])
                offset += len(records)
                amounts.append(10_000 * len(records))

        return loop

    opened = [await connect(k, "replay") for _ in range(connections)]
    assert await rate_over_a_minute(map(consumer, opened)) == pytest.approx(100_000, rel=0.1)
    assert 500 < max(throttles) < 2000
    assert (await produce(await connect(k, "replay"), b"a"))["throttle_time_ms"] == 0


@simulated()
async def test_request_time_is_limited_with_pauses_of_at_most_a_second(k):
    slow_down(broker(k), machine(k), STEP)
    await set_quota(k, client_id=GREEDY, request_percentage=10)
    connection = await connect(k, GREEDY)

    async def loop(amounts):
        while True:
            await connection.send("DescribeCluster")
            amounts.append(STEP)

    assert await rate_over_a_minute([loop]) == pytest.approx(0.1, rel=0.1)
    await set_quota(k, client_id=GREEDY, request_percentage=0.01)
    assert (await connection.send("DescribeCluster"))["throttle_time_ms"] == 1000


@simulated(connections_max_idle_ms=3000)
async def test_a_debt_outlasts_a_connection_and_ends_with_the_quota(k):
    await k.create()
    await set_quota(k, client_id="*", producer_byte_rate=1000)
    first = await connect(k, "bulk")
    assert (await produce(first, bytes(50_000)))["throttle_time_ms"] == pytest.approx(49_000, rel=0.05)
    await asyncio.sleep(10)
    assert not first.closed.is_set()  # muted is not idle
    first.transport.abort()
    await k.sim.until(lambda: not broker(k).service.connections, 1)

    assert (await produce(await connect(k, "bulk"), b"a"))["throttle_time_ms"] == pytest.approx(39_000, rel=0.05)
    assert (await produce(await connect(k, "other"), b"a"))["throttle_time_ms"] == 0
    await k.ns.quotas.delete(client_id="*")
    await asyncio.sleep(1)
    assert (await produce(await connect(k, "bulk"), bytes(50_000)))["throttle_time_ms"] == 0


@pytest.mark.parametrize("new_limit", [None, 1_000_000])
@simulated()
async def test_correcting_a_quota_ends_the_pauses_that_it_caused(k, new_limit):
    await k.create()
    await set_quota(k, client_id="bulk", producer_byte_rate=10)
    waiting = await connect(k, "bulk")
    gone = await connect(k, "bulk")
    for connection in (waiting, gone):
        assert (await produce(connection, bytes(50_000)))["throttle_time_ms"] > 3_600_000
    response = asyncio.ensure_future(produce(waiting, b"a"))
    produce(gone, b"b", acks=0)
    gone.transport.close()
    await set_quota(k, client_id="other", producer_byte_rate=10)
    await asyncio.sleep(3)
    assert not response.done()
    connections = len(broker(k).service.connections)

    if new_limit is None:
        await k.ns.quotas.delete(client_id="bulk")
    else:
        await k.ns.quotas.set(client_id="bulk", producer_byte_rate=new_limit)
    await asyncio.sleep(3)
    assert response.done()
    assert response.result()["throttle_time_ms"] == 0
    assert len(broker(k).service.connections) == connections - 1


@simulated()
async def test_a_users_quota_covers_all_its_client_ids_from_the_login_on(k, tmp_path):
    async def log_in(user, client_id):
        connection = await connect(k, client_id)
        scram = ScramClient(user, "secret", "SCRAM-SHA-256")
        await connection.send("SaslHandshake", mechanism="SCRAM-SHA-256")
        challenge = await connection.send("SaslAuthenticate", auth_bytes=scram.first_message())
        scram.process_server_first_message(challenge["auth_bytes"])
        assert not (await connection.send("SaslAuthenticate", auth_bytes=scram.final_message()))["error_code"]
        return connection

    await k.create()
    await set_quota(k, user="alice", producer_byte_rate=1000)
    (tmp_path / "users").write_text("alice=secret\nbob=secret")
    k.brokers.settings |= {"listeners": "SASL_PLAINTEXT://k1:9092", "sasl.users.file": str(tmp_path / "users")}
    await k.restart()
    await asyncio.sleep(1)
    throttles = []
    for user, client_id in ("alice", "one"), ("alice", "two"), ("bob", "one"):
        throttles.append((await produce(await log_in(user, client_id), bytes(20_000)))["throttle_time_ms"])
    assert throttles == [pytest.approx(19_000, rel=0.1), pytest.approx(39_000, rel=0.1), 0]


@simulated()
async def test_a_throttled_producer_without_acknowledgements_loses_nothing_when_it_leaves(k):
    await k.create()
    await set_quota(k, client_id="bulk", producer_byte_rate=2000)
    connection, values = await connect(k, "bulk"), [b"%d" % number * 1000 for number in range(10)]
    for value in values:
        produce(connection, value, acks=0)
    connection.transport.close()
    await asyncio.sleep(1)
    assert await k.offset() < 10
    await asyncio.sleep(10)
    assert await k.values() == values


@simulated()
async def test_metrics_show_the_heaviest_clients_and_idle_accounts_expire(k, monkeypatch):
    monkeypatch.setattr(accounts, "MAX_IDLE_ACCOUNTS", 50)
    await k.create()
    await produce(await connect(k, 'heavy "\n'), bytes(100_000))
    changing = await connect(k, "changing")
    for number in range(100):
        changing.client_id = f"light-{number}"
        await produce(changing, b"a")

    out = Exposition(Windows(now, 60))
    await k.sim.on("k1", broker_metrics(broker(k), out))
    series = [line for line in out.page().splitlines() if line.startswith("broker_client_produced_bytes_total")]
    assert accounts.HEAVIEST_CLIENTS <= len(series) <= 3 * accounts.HEAVIEST_CLIENTS
    assert "heavy" in series[0]
    assert 100_000 < float(series[0].split()[-1]) < 101_000
    assert len(broker(k).service.accounts) == 50 + 3
    await asyncio.sleep(accounts.IDLE_SECONDS + 2 * accounts.REVIEW_SECONDS)
    assert len(broker(k).service.accounts) == 3


def test_the_keys_of_a_files_user_are_derived_once_for_each_password(tmp_path, monkeypatch):
    derived, derive = [], Credential.from_password
    monkeypatch.setattr(Credential, "from_password", lambda *each: derived.append(each[1]) or derive(*each))
    (tmp_path / "users").write_text("app=first")
    users = Users(RealRuntime(), str(tmp_path / "users"))
    for name in (b"app", b"app", b"nobody", b"anybody"):
        users.derived_credential(name, "SCRAM-SHA-512")
    (tmp_path / "users").write_text("app=the second")
    users.derived_credential(b"app", "SCRAM-SHA-512")
    assert derived == [b"first", users.secret, b"the second"]
