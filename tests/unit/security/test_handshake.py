"""The bookie's handshake, frame by frame."""

import asyncio
import gc
import random
import ssl
import sys
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest

from bookkeeper.bookie.server.call import EMPTY_RESPONSES
from bookkeeper.bookie.server.handshake import Handshake
from bookkeeper.protocol import messages as m
from bookkeeper.protocol import v2, v3
from bookkeeper.protocol.frames import frame
from bookkeeper.protocol.messages import V2, V3, Status
from bookkeeper.security.handshake import MAX_ROUNDS
from tests.support.bookie import KEY, RawClient, add, fence, read
from tests.support.secured import ROLES, SASL_BOOKIE, round_trip, sasl_client
from tests.support.token_provider import TOKEN, TOKEN_BOOKIE
from tests.support.waiting import loop_turns, until
from tests.support.wire import damaged_bodies

START_TLS = v3.encode_request(m.StartTlsRequest(txn_id=1))
OPTIONAL_TLS = {"tlsRequired": False}

REQUESTS = {
    v2: [
        add(1, 0, version=V2),
        add(1, 0, flags=m.Flags.RECOVERY_ADD, version=V2),
        read(1, 0, version=V2),
        fence(1, version=V2),
        m.BatchReadRequest(1, 0, 1, 10, 1000, version=V2),
    ],
    v3: [
        add(1, 0, version=V3),
        add(1, 0, flags=m.Flags.RECOVERY_ADD, version=V3),
        read(1, 0, version=V3),
        read(1, -1, previous_lac=0, timeout_ms=1, version=V3),
        fence(1, version=V3),
        m.WriteLacRequest(1, 0, KEY, b"lac"),
        m.ReadLacRequest(1),
        m.ForceLedgerRequest(1),
        m.GetBookieInfoRequest(3),
        m.GetListOfEntriesRequest(1),
        m.CutRequest(1, 0),
        m.AuthRequest("AuthDisabledPlugin", b"", version=V3),
    ],
}


def auth(token, plugin="token"):
    return m.AuthRequest(plugin, token, version=V3)


def one_way_tls(pki):
    return pki.bookie_settings() | {"tlsClientAuthentication": False}


async def upgrade(client, pki, pipelined=b"", late=b"", identity=None, before=b""):
    client.send(before + START_TLS + pipelined)
    assert v3.decode_response(await client.body()).status == Status.EOK
    client.send(late)
    context = ssl.create_default_context(cafile=pki.ca)
    if identity:
        context.load_cert_chain(identity.combined)
    await client.writer.start_tls(context, server_hostname="localhost")


def test_the_requests_cover_every_operation():
    covered = {type(request) for requests in REQUESTS.values() for request in requests}
    assert set(EMPTY_RESPONSES) - covered == {m.StartTlsRequest, m.UnsupportedRequest}


@pytest.mark.parametrize("stage", ["tls required", "sasl", "sasl begun", "sasl over tls", "wrong role"])
async def test_every_request_is_refused_alone_and_in_bulk(start, pki, tmp_path, stage):
    """SEC-15."""
    provider = {"tls required": {"tlsRequired": True}, "wrong role": ROLES}.get(stage, SASL_BOOKIE | OPTIONAL_TLS)
    bookie = await start(pki.bookie_settings() | sasl_client(tmp_path) | provider)
    guest = pki.issue("guest", role="guest")
    for codec, requests in REQUESTS.items():
        for request in requests:
            async with RawClient.to(bookie) as client:
                if stage in ("sasl over tls", "wrong role"):
                    await upgrade(client, pki, identity=guest)
                if stage == "sasl begun":
                    assert b"nonce" in (await client.v3(auth(b"", "sasl"))).payload
                for count in (40, 1):
                    client.send(codec.encode_request(request) * count)
                    assert {codec.decode_response(await client.body()).status for _ in range(count)} == {Status.EUA}
                assert not bookie.connections()
                client.writer.transport.abort()
    assert bookie.stats.WRITE_BYTES == 0


async def test_requests_before_the_token_are_refused_and_those_after_it_served(start):
    async with RawClient.to(await start(TOKEN_BOOKIE)) as client:
        requests = [add(1, 0, version=V3), auth(TOKEN), add(1, 1, version=V3)]
        client.send(b"".join(map(v3.encode_request, requests)))
        assert [v3.decode_response(await client.body()).status for _ in range(2)] == [Status.EUA, Status.EOK]
        assert (await client.v3(read(1, 0, version=V3))).status == Status.ENOENTRY


@pytest.mark.parametrize("when", ["pipelined", "late"])
async def test_plaintext_during_the_upgrade_is_never_trusted(start, pki, when):
    """SEC-18."""
    bookie = await start(one_way_tls(pki) | TOKEN_BOOKIE)
    opening = v3.encode_request(auth(b""))
    injected = v3.encode_request(add(1, 0, version=V3))
    for data in (injected, opening + injected, opening * 2, START_TLS):
        async with RawClient.to(bookie) as client:
            with pytest.raises(OSError):
                await upgrade(client, pki, **{when: data})
    for token, status in ((b"", Status.EOK), (TOKEN, Status.EUA)):
        async with RawClient.to(bookie) as client:
            await upgrade(client, pki, **{when: v3.encode_request(auth(token))})
            assert v3.decode_response(await client.body()).status == status
            assert not bookie.connections()
            with suppress(AttributeError):  # asyncio raises this if the bookie has closed first
                client.writer.transport.abort()
    assert bookie.stats.WRITE_BYTES == 0


async def test_an_auth_that_overtakes_start_tls_can_only_begin_the_exchange(start, pki):
    bookie = await start(one_way_tls(pki) | TOKEN_BOOKIE | OPTIONAL_TLS)
    opening = v3.encode_request(auth(b""))
    for token, status in ((b"", Status.EOK), (TOKEN, Status.EUA)):
        async with RawClient.to(bookie) as client:
            await upgrade(client, pki, before=v3.encode_request(auth(token)))
            assert v3.decode_response(await client.body()).status == status
            assert not bookie.connections()
            with suppress(AttributeError):
                client.writer.transport.abort()
    async with RawClient.to(bookie) as client:
        with pytest.raises(OSError):
            await upgrade(client, pki, before=opening, pipelined=opening)
    async with RawClient.to(bookie) as client:  # a client without TLS is still served
        assert (await client.v3(auth(b""))).status == Status.EOK


async def test_rounds_and_sizes_are_bounded(start):
    """SEC-17."""
    bookie = await start(TOKEN_BOOKIE)
    async with RawClient.to(bookie) as client:
        for _ in range(MAX_ROUNDS):
            assert (await client.v3(auth(b""))).status == Status.EOK
        assert await client.closed()
    async with RawClient.to(bookie) as client:
        assert (await client.v3(auth(bytes(70_000)))).status == Status.EUA
    for data in (b"\x7f\xff\xff\xff", frame(b""), v2.encode_request(m.AuthRequest("other", b"", version=V2))):
        async with RawClient.to(bookie) as client:
            client.send(data)
            assert await client.closed()


async def test_reasons_are_escaped_and_shortened(start):
    """SEC-46."""
    async with RawClient.to(await start(TOKEN_BOOKIE)) as client:
        reason = (await client.v3(auth(b"\x1b[2J\n" + b"x" * 5000))).payload
    assert reason.startswith(rb"wrong token \x1b[2J\nxx")
    assert len(reason) < 600


async def test_a_stalled_handshake_times_out(start, pki):
    async with RawClient.to(await start(one_way_tls(pki) | {"handshakeTimeoutMs": 50})) as client:
        client.send(START_TLS[:5])
        assert await client.closed()


async def test_stalled_handshakes_make_room_for_new_ones(start, pki):
    bookie = await start(pki.bookie_settings() | {"maxPendingHandshakes": 4})
    async with AsyncExitStack() as stack:
        stalled = [await stack.enter_async_context(RawClient.to(bookie)) for _ in range(10)]
        assert all([await client.closed() for client in stalled[:6]])
        assert bookie.service.handshakes.pending == 4
        await round_trip(bookie, pki.client_settings())


def broken_handshakes(pki, count):
    """Seeded byte strings that stop or go wrong at every stage."""
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context = ssl.create_default_context(cafile=pki.ca)
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    hello, opening = outgoing.read(), v3.encode_request(auth(b"", "sasl"))
    sequences = [
        START_TLS + hello,
        START_TLS + opening + hello,
        hello,
        opening + v3.encode_request(auth(b"a=b", "sasl")),
    ]
    rng = random.Random(51)
    for damaged in damaged_bodies(sequences, count, seed=51):
        whole = rng.choice(sequences)
        yield rng.choice([damaged, whole, whole[: rng.randrange(len(whole))], whole + rng.randbytes(40)])


@pytest.mark.parametrize("count", [200, pytest.param(10_000, marks=pytest.mark.long)])
async def test_broken_handshakes_leak_nothing_while_a_client_is_served(start, pki, tmp_path, count, caplog):
    good = pki.client_settings() | sasl_client(tmp_path)
    bookie = await start(good | SASL_BOOKIE)
    caplog.set_level("WARNING", "bookkeeper")

    async def send(data):
        with suppress(OSError):
            async with RawClient.to(bookie) as client:
                client.send(data)
                await asyncio.sleep(0.01)
                client.writer.write_eof()
                await client.reader.read()

    async def usage_after(count):
        inputs = list(broken_handshakes(pki, count))
        while inputs:
            await asyncio.gather(round_trip(bookie, good, [b"served"]), *(send(inputs.pop()) for _ in inputs[:100]))
        await until(lambda: not bookie.service.handshakes.pending and not bookie.connections())
        await loop_turns()
        gc.collect()
        return sum(path.is_socket() for path in Path("/dev/fd").iterdir()), sys.getallocatedblocks()

    sockets, blocks = await usage_after(100)
    sockets_after, blocks_after = await usage_after(count)
    assert bookie.stats.connections_refused > count / 2
    assert sockets_after <= sockets
    assert blocks_after - blocks < 9000  # less than one object per handshake of the long run
    assert sum(type(each) is Handshake and each._shared is bookie.service.handshakes for each in gc.get_objects()) < 50
