"""Framing, flow control and limits of connections (spec broker §7)."""

import asyncio
import random
import struct

import cramjam
import pytest
from kafka.net.sasl.scram import ScramClient

from bookkeeper.broker.encoding.batches import Decompressor
from bookkeeper.broker.encoding.codec import ELEMENTS_AT_ONCE
from bookkeeper.broker.errors import Code
from bookkeeper.broker.network import pacing
from bookkeeper.broker.network.messages import KEYS, VERSIONS, find_api
from bookkeeper.broker.network.received import SMALL_REQUEST
from tests.simulator.workloads.broker.client import (
    Connection,
    KafkaRecord,
    encode_batch,
    encode_request,
    produce_request,
    produce_result,
)
from tests.support.scale import scaled

from .rig import batch_of, simulated
from .test_codec import random_message

K1 = "k1", 9092


class Raw(Connection):
    """Keeps the bytes that it receives."""

    received = b""

    def data_received(self, data):
        self.received += data


async def raw(k, data):
    transport, connection = await k.ns.context.runtime.network.connect(*K1, Raw, timeout=1)
    transport.write(data)
    return connection


def pools(k):
    service = k.brokers.running["k1"].service
    return service.receiving.used, service.producing.used, service.sending.used


@simulated(socket_request_max_bytes=100_000)
async def test_a_malformed_request_closes_only_its_connection_after_the_earlier_responses(k):
    await k.create()
    good = encode_request(find_api(KEYS["Produce"], 9), produce_request("t", 0, batch_of(b"a")))
    header = struct.Struct(">ihhih").pack
    malformed = [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00" + bytes(20),
        header(100_001, 0, 9, 0, 0),
        header(-1, 0, 9, 0, 0),
        header(3, 0, 9, 0, 0),
        header(10, 999, 0, 0, 0),
        header(10, KEYS["Fetch"], 99, 0, 0),
        header(10, KEYS["Metadata"], 1, 0, 500),
        header(14, KEYS["Metadata"], 1, 0, 0) + b"\x7f\xff\xff\xff",
        header(17, KEYS["FindCoordinator"], 0, 0, 0) + b"\0\5\xff\xfe\xfd\xfc\xfb",
    ]
    for offset, data in enumerate(malformed):
        connection = await raw(k, good + data + good)
        await connection.closed.wait()
        assert len(connection.received) == 4 + int.from_bytes(connection.received[:4])
        assert await k.offset() == offset + 1
    assert pools(k) == (0, 0, 0)


@simulated()
async def test_a_client_that_is_too_new_learns_the_versions(k):
    connection = await raw(k, struct.pack(">ihhih", 13, KEYS["ApiVersions"], 99, 7, -1) + b"new")
    await k.sim.until(lambda: connection.received)
    assert struct.unpack_from(">iihi", connection.received)[1:] == (7, Code.UNSUPPORTED_VERSION, len(VERSIONS))


@simulated(seconds=100_000)
async def test_no_well_formed_request_crashes_a_handler(k):
    """Any unexpected exception is logged, which fails the test."""
    rng, responses = random.Random(1), 0
    for name, (lowest, highest) in list(VERSIONS.items()) * scaled(8, 300):
        if name == "Produce":
            await k.create(partitions=2)
            await k.send(b"a"), await k.commit(1)
        api = find_api(KEYS[name], rng.randint(lowest, highest))
        connection = await k.client.new_connection(K1)
        body = random_message(
            rng, api.request, numbers=(-2, -1, 0, 0, 0, 1, 1, 2, 100), words=("t", "t", "g", "", "\0")
        )
        try:
            await connection.send(name, api.version, **body)
            responses += 1
        except ConnectionError:
            assert name == "Produce"
        connection.transport.abort()
    assert responses > 200


@simulated(queued_max_request_bytes=300_000)
async def test_pipelined_requests_keep_their_order_within_the_memory_limit(k):
    await k.create(partitions=2)
    connections = [await k.client.new_connection(K1) for _ in range(2)]
    sent = [
        [each.send("Produce", **produce_request("t", n, batch_of(bytes(size)))) for size in (100_000, 10, 9000) * 8]
        for n, each in enumerate(connections)
    ]
    done, peak = asyncio.gather(*sent[0], *sent[1]), 0
    while not done.done():
        peak = max(peak, *pools(k))
        await asyncio.sleep(0.001)
    assert [produce_result(response)["base_offset"] for response in await done] == [*range(24)] * 2
    assert 200_000 < peak < 410_000
    assert pools(k) == (0, 0, 0)


@simulated(queued_max_response_bytes=1_000_000, tail_cache_bytes=0)
async def test_stalled_consumers_hold_bounded_memory_and_are_disconnected(k):
    await k.create()
    for _ in range(6):
        await k.send(bytes(250_000))
    stalled = [await k.client.new_connection(K1) for _ in range(10)]
    wanted = [{"topic": "t", "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 30}]}]
    for connection in stalled:
        connection.transport.pause_reading()
        for _ in range(20):
            connection.send("Fetch", topics=wanted, min_bytes=1, max_wait_ms=5000)
    reading, peak = asyncio.ensure_future(k.values()), 0
    for _ in range(500):
        peak = max(peak, pools(k)[2])
        await asyncio.sleep(0.01)
    assert 900_000 < peak < 1_000_000 + 2 * 260_000
    assert len(await reading) == 6
    service = k.brokers.running["k1"].service
    await k.sim.until(lambda: service.rejected.get("stalled") == 10, 120)
    assert pools(k) == (0, 0, 0)


@simulated(queued_max_request_bytes=1_000_000)
async def test_a_request_that_never_arrives_does_not_keep_others_out(k):
    await k.create()
    silent = [await raw(k, struct.pack(">ihhih", size, 0, 9, 0, 0)) for size in (50_000_000, 50_000_000, 500)]
    await asyncio.sleep(0.1)
    assert (pools(k), await k.send(bytes(200_000))) == ((0, 0, 0), 0)
    assert not any(each.closed.is_set() for each in silent)
    await k.sim.until(lambda: all(each.closed.is_set() for each in silent), 60)


@simulated(queued_max_request_bytes=100_000)
async def test_partly_received_requests_cannot_block_each_other(k):
    await k.create()
    request = encode_request(find_api(KEYS["Produce"], 9), produce_request("t", 0, batch_of(bytes(500_000))))
    stalled = await raw(k, request[:200_000])
    await asyncio.sleep(1)
    others = [await raw(k, request[:200_000]) for _ in range(3)]
    await asyncio.sleep(1)
    for each in others:
        each.transport.write(request[200_000:])
    await k.sim.until(lambda: all(each.received for each in others))
    assert (stalled.closed.is_set(), await k.offset(), pools(k)) == (True, 3, (0, 0, 0))


@simulated()
async def test_a_pause_by_the_broker_does_not_count_as_the_clients_stall(k):
    await k.create()
    poll = encode_request(find_api(KEYS["Fetch"], 12), {"max_wait_ms": 40_000, "min_bytes": 1})
    request = encode_request(find_api(KEYS["Produce"], 9), produce_request("t", 0, batch_of(bytes(500_000))))
    first_part = 4 + SMALL_REQUEST  # the broker reads this much during the poll, and then pauses
    client = await raw(k, poll + request[:first_part])
    await k.sim.until(lambda: client.received, 60)
    await asyncio.sleep(5)
    assert not client.closed.is_set()
    client.received = b""
    client.transport.write(request[first_part:])
    await k.sim.until(lambda: client.received)
    assert await k.offset() == 1


@pytest.mark.parametrize("cut", [0, 5, 30])
@simulated()
async def test_complete_requests_are_served_after_their_sender_has_gone(k, cut):
    await k.create(), await k.commit(0)
    values, api = [b"%d" % number for number in range(200)], find_api(KEYS["Produce"], 9)
    requests = [encode_request(api, produce_request("t", 0, batch_of(value), acks=0)) for value in values]
    poll = encode_request(find_api(KEYS["Fetch"], 12), {"max_wait_ms": 300_000, "min_bytes": 1})
    topics = [{"name": "t", "partitions": [{"committed_offset": 7}]}]
    commit = encode_request(find_api(KEYS["OffsetCommit"], 1), {"group_id": "g", "topics": topics})
    async with k.ns.open_writer("t/0"):  # no batch completes before the connection ends
        (await raw(k, b"".join([poll, *requests, poll, commit, requests[0][:cut]]))).transport.close()
        await asyncio.sleep(1)
    await k.sim.until(lambda: len(k.brokers.running["k1"].service.connections) == 1, 30)
    assert (await k.values(), await k.committed(), pools(k)) == (values, 7, (0, 0, 0))


@simulated(decompressed_max_bytes=4 << 20, socket_request_max_bytes=20 << 20)
async def test_a_request_decompresses_a_bounded_amount_and_lets_others_run(k, monkeypatch):
    events, decompress = [], Decompressor.decompress

    def traced(*arguments):
        events.append("batch")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return decompress(*arguments)

    monkeypatch.setattr(Decompressor, "decompress", traced)
    await k.create()
    bomb = encode_batch([KafkaRecord(b"")], flags=4, body=bytes(cramjam.zstd.compress(bytes(5 << 20))))
    data = [{"name": "t", "partition_data": [{"records": [bomb]}] * 100}]
    [topic] = (await k.call("Produce", acks=1, topic_data=data))["responses"]
    assert {each["error_code"] for each in topic["partition_responses"]} == {Code.MESSAGE_TOO_LARGE}
    assert (events, pools(k)) == (["batch", "other"] * 5, (0, 0, 0))


@simulated(max_connections=2, connections_max_idle_ms=5000)
async def test_surplus_and_idle_connections_are_closed(k):
    busy, idle, surplus = [await k.client.new_connection(K1) for _ in range(3)]
    await surplus.closed.wait()
    while not idle.closed.is_set():
        await busy.send("ApiVersions")
        await asyncio.sleep(1)
    assert not (await k.call("ApiVersions"))["error_code"]
    assert not busy.closed.is_set()


@pytest.mark.parametrize("password", ["right", "wrong"])
@simulated(brokers=0)
async def test_bare_tokens_follow_version_0_of_the_sasl_handshake(k, tmp_path, password):
    async def exchange(data):
        connection.received = b""
        connection.transport.write(data)
        await k.sim.until(lambda: connection.received or connection.closed.is_set())
        await asyncio.sleep(0.1)
        return connection.received[4:]

    (tmp_path / "users").write_text("app=right")
    k.brokers.settings |= {"listeners": "SASL_PLAINTEXT://k1:9092", "sasl.users.file": str(tmp_path / "users")}
    await k.brokers.start("k1")
    connection, scram = await raw(k, b""), ScramClient("app", password, "SCRAM-SHA-256")
    await exchange(encode_request(find_api(KEYS["SaslHandshake"], 0), {"mechanism": "SCRAM-SHA-256"}))
    scram.process_server_first_message(await exchange(len(first := scram.first_message()).to_bytes(4) + first))
    verifier = await exchange(len(final := scram.final_message()).to_bytes(4) + final)
    served = await exchange(encode_request(find_api(KEYS["Metadata"], 1), {}))
    assert bool(served) == verifier.startswith(b"v=") == (password == "right")


@simulated()
async def test_messages_with_many_elements_are_decoded_and_encoded_incrementally_and_keep_their_order(k, monkeypatch):
    runs = []
    for module in ("connection", "messages"):
        monkeypatch.setattr(
            f"bookkeeper.broker.network.{module}.run_paced", lambda steps: runs.append(steps) or pacing.run_paced(steps)
        )
    await k.create()
    wanted = [{"topic": "t", "partitions": [{"partition": index} for index in range(ELEMENTS_AT_ONCE)]}]
    connection, produce = await k.client.new_connection(K1), produce_request("t", 0, batch_of(b"a"))
    first, fetched, last = await asyncio.gather(
        connection.send("Produce", **produce),
        connection.send("Fetch", topics=wanted),
        connection.send("Produce", **produce),
    )
    assert [each["partition_index"] for each in fetched["responses"][0]["partitions"]] == [*range(ELEMENTS_AT_ONCE)]
    assert ([produce_result(each)["base_offset"] for each in (first, last)], len(runs)) == ([0, 1], 2)

    fetch = encode_request(find_api(KEYS["Fetch"], 12), {"topics": wanted})
    await (await raw(k, (999).to_bytes(4) + fetch[4:1003])).closed.wait()
    (await raw(k, fetch + encode_request(find_api(KEYS["Produce"], 9), produce))).transport.close()
    await asyncio.sleep(2)
    assert (await k.offset(), pools(k)) == (3, (0, 0, 0))


@simulated()
async def test_a_response_has_a_limited_number_of_cached_batches(k, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.apis.fetch_collector.MAX_CACHED_BATCHES", 2)
    await k.create()
    for _ in range(3):
        await k.send(b"a")
    assert [list((await k.fetch(offset))["records"]) for offset in (0, 2)] == [[0, 1], [2]]
