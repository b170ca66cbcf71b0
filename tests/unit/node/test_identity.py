"""The proof of a node's identity, and the rules for new addresses."""

import asyncio
import itertools
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from bookkeeper.errors import BookKeeperError, ServiceUnavailable
from bookkeeper.node import checks, proof
from bookkeeper.node.addresses import Address, redirections
from bookkeeper.node.etcd.registry import Presence, View
from bookkeeper.node.etcd.relay import Relay
from bookkeeper.node.etcd.storage import MachineRecord
from bookkeeper.node.identity.calls import Callee, call
from bookkeeper.node.identity.verdict import Evidence, History, Peers, Reach, doubt
from bookkeeper.node.join_file import JoinFile
from bookkeeper.node.moving import move, with_moves
from bookkeeper.runtime.ports import HOST, free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.security.cluster_ca import ClusterCa

JOIN = JoinFile("id", "a", ("a", "b", "c"), 7, "key")


def test_a_twin_always_prevents_a_start_and_otherwise_a_call_always_allows_it():
    for facts in itertools.product(Reach, History, Peers):
        assert doubt(Evidence(*facts, is_called=True, has_twin=True))
        assert doubt(Evidence(*facts, is_suspect=True))
        assert doubt(Evidence(Reach.OTHER, *facts[1:]))
        assert not doubt(Evidence(*facts, is_called=True, is_suspect=True))


@pytest.mark.parametrize(
    ("reach", "history", "starts_with"),
    [
        (Reach.SELF, History.EMPTY, {*Peers}),
        (Reach.SELF, History.UNCHANGED, {*Peers}),
        (Reach.SELF, History.CHANGED, {Peers.ABSENT, Peers.SILENT}),
        (Reach.SELF, History.UNRECORDED, {Peers.ABSENT, Peers.SILENT}),
        (Reach.NOBODY, History.EMPTY, set()),
        (Reach.NOBODY, History.UNCHANGED, {Peers.ABSENT, Peers.SILENT}),
        (Reach.NOBODY, History.CHANGED, set()),
        (Reach.NOBODY, History.UNRECORDED, {Peers.ABSENT, Peers.SILENT}),
    ],
)
def test_only_these_nodes_start_without_a_call(reach, history, starts_with):
    assert {peers for peers in Peers if not doubt(Evidence(reach, history, peers))} == starts_with


@pytest.mark.parametrize("running", [HOST, "peer"])
@pytest.mark.parametrize(("seconds", "starts"), [(20, True), (100, False)])
async def test_a_lost_quorum_admits_no_node_that_was_long_refused(tmp_path, monkeypatch, running, seconds, starts):
    runtime, clock, stopping = RealRuntime(), [0], asyncio.Event()

    async def search(_):
        clock[0] += 10
        if clock[0] > 200:
            stopping.set()
        if clock[0] > seconds:
            raise ServiceUnavailable("no quorum")
        return View("peer", 1, [], {}, {running: Presence("", 0, 0, is_ready=True, instance="another")})

    monkeypatch.setattr(runtime, "now", lambda: clock[0])
    monkeypatch.setattr(proof, "PAUSE_SECONDS", 0)
    monkeypatch.setattr(checks, "check_address", AsyncMock())
    plan = SimpleNamespace(config=SimpleNamespace(bookiePort=free_port()), directory=SimpleNamespace(path=tmp_path))
    join, record = JoinFile("id", HOST, (), 7, ""), MachineRecord("id", HOST, surroundings="elsewhere")
    assert bool(await proof.Proof(runtime, plan, join, record, AsyncMock(search=search)).establish(stopping)) == starts


async def test_only_a_peers_call_with_the_token_counts(monkeypatch):
    runtime, port = RealRuntime(), free_port()
    monkeypatch.setattr(runtime.network, "is_local", lambda _: asyncio.sleep(0, False))  # as behind NAT
    with closing(Callee(runtime, HOST, port)) as callee:
        assert await callee.reach() is Reach.SELF
        assert await call(runtime, HOST, port, "another token", confirm=True) is Reach.OTHER
        assert not callee.called.is_set()
        assert await call(runtime, HOST, port, callee.token, confirm=True) is Reach.SELF
        await callee.called.wait()
    assert await call(runtime, HOST, port, callee.token, confirm=True) is Reach.NOBODY


async def test_a_node_without_a_join_file_refuses_another_machines_address(monkeypatch):
    runtime, port = RealRuntime(), free_port()
    connect = runtime.network.connect
    monkeypatch.setattr(runtime.network, "is_local", lambda _: asyncio.sleep(0, False))
    monkeypatch.setattr(runtime.network, "connect", lambda _, *rest, **how: connect("127.0.0.2", *rest, **how))
    plan = SimpleNamespace(config=SimpleNamespace(bookiePort=port), directory=SimpleNamespace(path="/data"))
    await checks.check_is_no_copy(runtime, plan, HOST)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.2", port):
        with pytest.raises(checks.StartError, match="leads to another machine"):
            await checks.check_is_no_copy(runtime, plan, HOST)


@pytest.mark.parametrize(
    ("moves", "refusal"),
    [
        ({"d": "x"}, "has no machine d"),
        ({"a": "b", "b": "a"}, "stands for the machine b"),
        ({"a": "x", "b": "x"}, "stands for the machine b"),
        ({"a": "z", "c": "y"}, "stands for the machine c"),
        ({"c": "x", "z": "y"}, "named twice"),
    ],
)
def test_an_address_belongs_to_one_machine(moves, refusal):
    published = {"c": Address("z", 1)}
    with pytest.raises(BookKeeperError, match=refusal):
        with_moves(JOIN.knowing(published), JOIN.hosts, published, moves, 5)


def test_a_mistaken_move_is_corrected_even_if_the_clock_went_back():
    mistaken = with_moves(JOIN, JOIN.hosts, None, {"a": "y", "b": "x", "c": "z"}, 100)
    right = with_moves(mistaken, JOIN.hosts, None, {"a": "x", "b": "y", "c": "c"}, 5).knowing(mistaken.addresses)
    assert right.uri == "etcd://x:7;y:7;c:7/ledgers"
    published = {"a": Address("w", 2).following(Address("v", 1))}
    assert redirections(JOIN.hosts, published, right.addresses) == {"a": "x", "v": "x", "w": "x", "b": "y"}


async def test_a_machine_moves_while_etcd_is_down(tmp_path):
    join = JoinFile("id", HOST, (HOST,), free_port(2), ClusterCa.create().encode())
    join.write(path := tmp_path / "node.join")
    await move(RealRuntime(), path, tmp_path, {HOST: "127.0.0.2"})
    assert JoinFile.read(path).address == "127.0.0.2"


async def test_the_relay_leads_only_to_peers_and_ends_outdated_tunnels():
    port, accepted = free_port(), asyncio.Queue()
    relay = Relay(RealRuntime(), port, lambda: {"old": HOST})
    proxy = int((await relay.variables([]))["HTTPS_PROXY"].rpartition(":")[2])
    async with await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), HOST, port):
        for target, status in (f"{HOST}:{port}", b"403"), (f"old:{proxy}", b"403"), (f"old:{port}", b"200"):
            reader, writer = await asyncio.open_connection(HOST, proxy)
            with closing(writer):
                writer.write(f"CONNECT {target} HTTP/1.1\r\n\r\n".encode())
                assert status in await reader.readuntil(b"\r\n\r\n")
                if status == b"200":
                    with closing(await accepted.get()) as peer:
                        relay.retain({"old"})
                        peer.write(b"raft")
                        assert await reader.readexactly(4) == b"raft"
                        relay.retain({HOST})
                        assert await reader.read() == b""
    await relay.close()
