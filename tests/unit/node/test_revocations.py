"""Revocable profiles: their issuer, the merging of their list, and a machine's copy of it."""

import asyncio
import errno
import ssl
from contextlib import asynccontextmanager, nullcontext
from functools import reduce
from random import Random
from unittest.mock import Mock

import pytest

from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.cluster_state.bookie_records import cluster_directory
from bookkeeper.metadata.cluster_state.profile_list import FORMAT, Issued, ProfileList, StoredProfiles
from bookkeeper.metadata.members import HasNodes
from bookkeeper.node import profiles, revocations
from bookkeeper.node.gateway import server
from bookkeeper.node.revocations import Revocations
from bookkeeper.runtime.ports import HOST, free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.security import secret_files
from bookkeeper.security.access import NOT_READY, REVOKED, REVOKED_FILE, Admission, Holder, Revoked
from bookkeeper.security.cluster_ca import ClusterCa
from bookkeeper.security.profiles import native_profile
from tests.support.ports import Visitor
from tests.support.waiting import until

from .test_certificates import Machine

REVOCATION = ProfileList(revoked={"app": 10})


def write_profile(path, ca, role="full"):
    path.write_bytes(native_profile(path.name, "etcd://host1/ledgers", ca, ca.issue_profile(path.name, role, 1), role))
    return {"profileFile": str(path)}


def refusal(path, issued_ms=10):
    return Admission(RealRuntime(), str(path)).refusal(Holder("app", "full", issued_ms, 1 << 45, "f0"))


@asynccontextmanager
async def running(work):
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


@pytest.fixture
async def store(tmp_path):
    driver = open_driver(f"sqlite://{tmp_path}/meta.db", RealRuntime())
    await driver.open(create=True)
    await driver.admin.init_new_cluster()
    yield driver, StoredProfiles(driver.tree, await cluster_directory(driver))
    await driver.close()


def test_an_issuer_is_trusted_as_long_as_its_ca(tmp_path):
    old = ClusterCa.create()
    machine, new = Machine(tmp_path / "certs", old), old.successor()
    profiles = [write_profile(tmp_path / name, ca) for name, ca in {"old": old, "new": new}.items()]
    assert [*map(machine.serves, profiles)] == [True, False]
    machine.carry(new)
    assert [*map(machine.serves, profiles)] == [True, True]
    (machine.path / "ca.crt").write_bytes(new.pem)
    assert [*map(machine.serves, profiles)] == [False, True]


def test_the_stored_formats_stay_the_same():
    known = ProfileList((Issued("app", 5, "read", "f0", 9),), {"app": 3})
    assert FORMAT.encode(known).splitlines()[0] == (
        b'{"v": 1, "certificates": [{"name": "app", "issued_ms": 5, "role": "read", "ca": "f0", "expires_ms": 9}], '
        b'"revoked": {"app": 3}}'
    )
    assert REVOKED.encode(Revoked(known.revoked)) == b'{"v": 1, "names": {"app": 3}}'


def test_copies_converge_in_any_order_and_despite_wrong_clocks():
    for rng in map(Random, range(200)):
        copies, revoked = [ProfileList()] * 4, []
        for _ in range(30):
            known, name = copies[index := rng.randrange(4)], rng.choice("ab")
            time = known.next_time(name, rng.randrange(100))
            issued = Issued(name, time, "read", "f0", rng.choice([0, time + 5]))
            assert not known.is_revoked(issued)
            change = rng.choice([ProfileList((issued,)), revocation := ProfileList(revoked={name: time}), *copies[:2]])
            revoked += [each for each in known.certificates if change is revocation and each.name == name]
            copies[index] = known.merged(change)
        one, other = (reduce(ProfileList.merged, rng.sample(copies, 4)) for _ in range(2))
        assert one.digest() == other.digest() == one.merged(copies[0]).digest()
        assert all(map(one.is_revoked, revoked))


@pytest.mark.parametrize("lost", [FORMAT.encode(ProfileList()), b"damaged"])
async def test_a_machine_catches_up_first_and_writes_its_copy_back(tmp_path, store, lost):
    driver, stored = store
    (tmp_path / REVOKED_FILE).write_bytes(REVOKED.encode(Revoked({})))  # left by a node that was killed
    await stored.merge(REVOCATION)
    for _ in range(2):
        machine = Revocations(tmp_path, tmp_path)
        assert refusal(tmp_path) == refusal(tmp_path, 11) == NOT_READY
        async with running(machine.keep("host1", lambda: nullcontext(driver))):
            await until(lambda: refusal(tmp_path, 11) is None and (tmp_path / "profiles.json").exists())
            assert "was revoked" in refusal(tmp_path)
            assert await until(stored.read) == REVOCATION
        await driver.tree.write(stored.path, lost)


async def test_a_full_disk_shuts_profiles_out_only_if_a_revocation_is_unwritten(tmp_path, store, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    driver, stored = store
    monkeypatch.setattr(revocations, "RETRY_SECONDS", 0.01)
    async with running(Revocations(tmp_path, tmp_path).keep("host1", lambda: nullcontext(driver))):
        await until(lambda: refusal(tmp_path) is None)
        with monkeypatch.context() as patch:
            patch.setattr(secret_files, "write_secret", fail)
            await stored.merge(REVOCATION)
            await until(lambda: refusal(tmp_path) == NOT_READY)
            assert await stored.unconfirmed(["host1"], REVOCATION) == ["host1"]
        await until(lambda: "was revoked" in refusal(tmp_path))
    monkeypatch.setattr(secret_files, "write_secret", fail)
    async with running(Revocations(tmp_path, tmp_path).keep("host1", lambda: nullcontext(driver))):
        await until(lambda: refusal(tmp_path, 11) is None)


async def test_a_revocation_fails_until_each_running_machine_has_stored_it(store, monkeypatch):
    async def running_nodes():
        return {"host1": None, "host2": None}

    _, stored = store
    monkeypatch.setattr(profiles, "CONFIRM_SECONDS", 0)
    monkeypatch.setattr(profiles, "POLL_SECONDS", 0)
    driver = Mock(spec=HasNodes, running_nodes=running_nodes)
    cluster = Mock(driver=driver, runtime=RealRuntime(), machines=["host1", "host2", "stopped"])
    revoking = profiles.Profiles(cluster, Mock(path="/ns"))
    await stored.merge(REVOCATION)
    await stored.confirm("host1", REVOCATION)
    with pytest.raises(ServiceUnavailable, match="host2 did not confirm"):
        await revoking._spread(stored, REVOCATION)
    await stored.confirm("host2", REVOCATION)
    assert await revoking._spread(stored, REVOCATION) == ["stopped"]


async def test_the_gateway_relays_large_messages_and_evicts_the_greediest_profile(tmp_path, monkeypatch, caplog):
    async def echo(reader, writer):
        try:
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
        except OSError:
            pass
        finally:
            writer.transport.abort()

    async def connect(name):
        write_profile(tmp_path / name, ca)
        (context := Visitor(tmp_path / name, tmp_path / name).context()).set_alpn_protocols(["h2"])
        try:
            streams = await asyncio.open_connection(HOST, port + 2, ssl=context)
        except ConnectionRefusedError:
            return None
        await exchange(*streams, b"early")
        return streams

    async def exchange(reader, writer, data):
        writer.write(data)
        assert await reader.readexactly(len(data)) == data

    monkeypatch.setattr(server, "MAX_CONNECTIONS", 3)
    certs, port = Machine(tmp_path / "certs", ca := ClusterCa.create()).path, free_port(3)
    (certs / REVOKED_FILE).write_bytes(REVOKED.encode(Revoked({})))
    (tls := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(certs / "tls.key")
    other = await asyncio.start_server(echo, HOST, port + 2)
    gateway = server.Gateway(RealRuntime(), str(certs), HOST, port, None)
    async with await asyncio.start_server(echo, HOST, port, ssl=tls), running(gateway.run()):
        await until(lambda: f"until port {port + 2} is free" in caplog.text)
        other.close()
        modest = await until(lambda: connect("modest"), pause=0.2)
        greedy = [await connect("greedy") for _ in range(3)]
        assert await greedy[0][0].read() == b""
        await exchange(*modest, Random(1).randbytes(16 << 20))
        for _, writer in modest, *greedy:
            writer.transport.abort()
        await until(lambda: not gateway.clients)
