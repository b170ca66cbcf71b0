"""What each role, and a revoked or expired profile, can do on every port of a real node."""

import asyncio
import contextlib
import hashlib
import json
import shutil
from itertools import product

import pytest

import bookkeeper
from bookkeeper import BookKeeperError
from bookkeeper.metadata.stores.etcd import messages
from bookkeeper.metadata.stores.records.store import RoleRefused
from bookkeeper.node.join_file import JoinFile
from bookkeeper.runtime.ports import free_port
from bookkeeper.web.routes import METHODS, PROBES
from tests.chaos.process import until
from tests.support import requests
from tests.support.joined import joined_cluster
from tests.support.ports import Visitor

from .advice.operator import follows
from .test_secure_cluster import open_ports, profile, refused

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]

ALONE = "--bookies", 3, "--set", "allowTooFewMachines=true"
ONE_COPY = {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1}


def visitor_of(cluster, name):
    return Visitor(*[cluster.root / f"{name}.profile"] * 2)


async def allowed(named, check, *where):
    return {name for name, request in named.items() if await check(*where, request)}


async def hold_connections(cluster, machine, visitor, opened):
    """Keep busy connections to a bookie and to the gateway, and return when the servers have closed both."""

    async def watch(stream):
        await stream.send_message(messages.WATCH.request(create={"key": b"/probe"}))
        assert (await stream.recv_message()).created
        opened.set()
        await stream.recv_message()

    async with requests.bookie_connection(visitor, machine.host, machine.bookie_port) as (reader, _, response):
        assert not response.status
        connection = visitor.connection(machine.host, cluster.etcd_port + 2)
        with pytest.raises(BookKeeperError):
            await connection.stream(messages.WATCH, watch)
        await connection.close()
        with contextlib.suppress(OSError):
            assert await reader.read() == b""
    assert opened.is_set()


@follows("profile-expiry")
async def test_every_port_enforces_roles_revocation_and_expiry(tmp_path):
    options = "--broker", "--console", "--console-address", f"127.0.0.1:{(console := free_port())}"
    async with joined_cluster(tmp_path, 1, *options) as cluster:
        (machine,), gateway = cluster.machines, cluster.etcd_port + 2
        async with asyncio.TaskGroup() as tasks:
            for name, *more in ("expired", "full", "--expires", "15s"), ("revoked", "full"), ("revoked-reader", "read"):
                await profile(cluster, "create", name, "--role", *more)
                tasks.create_task(
                    hold_connections(cluster, machine, visitor_of(cluster, name), opened := asyncio.Event())
                )
                await opened.wait()
            for name in "revoked", "revoked-reader":
                assert "warning" not in (await profile(cluster, "revoke", name)).stdout
            for role in "full", "write", "read", "metrics":
                await profile(cluster, "create", role, "--role", role)
        later = (ca := JoinFile.read(machine.join).authority()).issue_profile("later", "unknown", 1)
        (tmp_path / "later.profile").write_bytes(later.key + later.chain + ca.pem)
        async with bookkeeper.open_namespace("/streams", profile=tmp_path / "full.profile") as namespace:
            await check_watch_hides_values(visitor_of(cluster, "read").connection(machine.host, gateway), namespace)
            await profile(cluster, "create", "shop", "--kafka", "--read", "orders")
            async with (
                namespace.client.create_ledger(**ONE_COPY, password=b"known") as ledger,
                namespace.client.create_ledger(**ONE_COPY, password=b"known") as second,
            ):
                await asyncio.gather(ledger.append(b"entry"), second.append(b"entry"))

        reads, writes = requests.bookie_requests(ledger.id, hashlib.sha1(b"ledgerknown").digest())
        gets, others = requests.etcd_requests()
        pages = {*product(METHODS, requests.http_paths())} - {*product(["GET"], PROBES)}
        assert len(pages) > 80
        scraped = {"gateway", "status", "autorecovery", "api"}
        for name, (ports, at_bookie, at_gateway) in {
            **dict.fromkeys(["revoked", "revoked-reader", "expired", "later"], (set(), {}, {})),
            "metrics": (scraped, {}, {}),
            "read": (scraped | {"bookie"}, reads, gets),
            "full": (
                scraped | {"bookie", "console"},
                reads | writes,
                gets | others,
            ),  # its adds prove that none has fenced
            "write": (scraped | {"bookie"}, reads | writes, gets),
        }.items():
            visitor, host, status = visitor_of(cluster, name), machine.host, machine.status_port
            assert await open_ports(machine, cluster, visitor, ledger.id, console) == ports, name
            if name == "write":  # the full profile has fenced the first ledger
                reads, writes = requests.bookie_requests(second.id, hashlib.sha1(b"ledgerknown").digest())
            found = await allowed(reads | writes, requests.bookie_allows, visitor, host, machine.bookie_port)
            assert found == {*at_bookie}, name
            assert await requests.may_cut(visitor, host, machine.bookie_port) == (name == "full"), name
            for port, expected in (gateway, at_gateway), (gateway - 1, {}), (gateway - 2, {}):
                connection = visitor.connection(host, port)
                assert await allowed(gets | others, requests.etcd_allows, connection) == {*expected}, name
                await connection.close()
            for port in () if name == "full" else (gateway, status, status + 1, status + 3, console):
                expected = {("GET", "/metrics")} if name in ("metrics", "read", "write") and port != console else set()
                assert await asyncio.to_thread(requests.http_allowed, visitor, host, port, pages) == expected, name

        await check_writer_requests(cluster, machine.host, gateway)
        for name, why in {
            "revoked": "was revoked",
            "expired": "expired at 2",
            "metrics": "has the role metrics",
        }.items():
            await refused(cluster.run("bookies", "list", "--conf", f"{name}.profile", check=False), f"{name} {why}")
        async with requests.bookie_connection(visitor_of(cluster, "revoked"), host, machine.bookie_port) as (*_, reply):
            assert b"was revoked" in reply.payload
        doctor = "doctor", "--json", "--conf", "full.profile"
        assert "the profile expired has expired" in (await cluster.run(*doctor, check=False)).stdout
        await profile(cluster, "create", "expired", "--replace", "--expires", "90d")
        assert "profile-expiry" not in (await cluster.run(*doctor, check=False)).stdout


async def check_writer_requests(cluster, host, port):
    permitted, forbidden = requests.writer_requests()
    await profile(cluster, "create", "rival", "--role", "write")
    full, writer, rival = (visitor_of(cluster, name).connection(host, port) for name in ("full", "write", "rival"))
    assert await allowed(permitted | forbidden, requests.etcd_allows, writer) == {*permitted}
    assert await allowed(permitted | forbidden, requests.etcd_allows, full) == {*permitted, *forbidden}
    for owner in full, rival, writer:
        lease = (await owner.call(messages.GRANT, {"ttl": 60, "id": 7 * (owner is writer)})).id
        assert lease != 7
        assert bool((await writer.call(messages.KEEP_ALIVE, {"id": lease})).ttl) == (owner is writer)
        put = {"success": [{"put": {"key": b"/ledgers/fences/probe", "lease": lease}}]}
        for call in (messages.TXN, put), (messages.REVOKE, {"id": lease}):
            assert await requests.etcd_allows(writer, call) == (owner is writer)
    await check_refused_watch(writer)
    await asyncio.gather(full.close(), writer.close(), rival.close())


async def check_refused_watch(writer):
    async def watch(stream):
        await stream.send_message(messages.WATCH.request(create={"key": b"/ledgers/fences/probe"}))
        assert (await stream.recv_message()).created
        await stream.send_message(messages.WATCH.request(create={"key": b"/nodes/cluster"}))
        assert await stream.recv_message() is None
        await stream.end()
        await stream.recv_trailing_metadata()

    with pytest.raises(RoleRefused, match="cannot administer the cluster"):
        await writer.stream(messages.WATCH, watch, timeout=30)


async def check_watch_hides_values(connection, namespace):
    async def watch(stream):
        request = messages.WATCH.request(create={"key": b"\0", "range_end": b"\0"})
        request.create.MergeFromString(b"\x30\x01")  # asks for the previous values too
        await stream.send_message(request)
        await stream.recv_message()
        for password in b"first", b"second":
            await namespace.users.set_password("user", password)
        await namespace.create("last")
        seen = b""
        while b"/streams/last" not in seen:
            response = await stream.recv_message()
            assert not any(each.kv.value for each in response.events)
            seen += response.SerializeToString()
        await stream.cancel()
        return seen

    seen = await connection.stream(messages.WATCH, watch)
    await connection.close()
    assert b"parts/credentials/" in seen
    assert b'"parts"' not in seen


async def produce(namespace):
    async with namespace.topics.open_producer("orders") as producer:
        await producer.send(b"order")


async def test_a_reader_reads_everything_and_changes_nothing(tmp_path, caplog):
    async with joined_cluster(tmp_path, 1, "--broker", *ALONE) as cluster:
        for more in (), ("--replace",):
            await refused(profile(cluster, "create", "app", *more, check=False), "needs a role")
        assert not (tmp_path / "app.profile").exists()
        await profile(cluster, "create", "app", "--role", "full")
        await profile(cluster, "create", "team", "--role", "read", "--expires", "90d")
        async with (
            bookkeeper.open_namespace("/streams", profile=tmp_path / "app.profile") as own,
            bookkeeper.open_namespace("/streams", profile=tmp_path / "team.profile") as team,
            own.open_writer("events", create=True) as writer,
            team.open_reader("events") as reader,
        ):
            records = aiter(reader)

            async def is_followed(payload):
                await writer.append(payload)
                assert (await asyncio.wait_for(anext(records), 120)).payload == payload
                await writer.roll()

            await is_followed(b"first")
            await own.users.set_password("user", b"secret")
            await own.topics.create("orders")
            await produce(own)
            assert [each.value async for each in team.topics.read("orders", "earliest")] == [b"order"]
            ledger = await own.client.create_ledger()
            for change in (
                lambda: team.create("other"),
                lambda: team.open_writer("events"),
                lambda: team.recover("events"),
                lambda: team.delete("events"),
                lambda: team.truncate("events", reader.position),
                lambda: team.open_reader("events", subscriber="team"),
                lambda: team.subscriptions("events").commit("team", reader.position),
                lambda: team.topics.create("more"),
                lambda: produce(team),
                lambda: team.topics.delete("orders"),
                lambda: team.users.set_password("mine", b"secret"),
                lambda: team.client.open_ledger(ledger.id, recover=True),
                lambda: team.client.delete_ledger(ledger.id),
                team.client.create_ledger,
                team.users.list,
            ):
                with pytest.raises(BookKeeperError, match="the profile team has the role read"):
                    await asyncio.wait_for(change(), 60)
            await ledger.append(b"not fenced")
            await ledger.close()
            as_team = "--conf", "team.profile"
            await refused(cluster.run("metadata", "backup", "b", *as_team, check=False), "credentials of users")
            for words in (
                ("topic", "consume", "orders"),
                ("topic", "list"),
                ("group", "list"),
                ("stream", "info", "events"),
            ):
                await cluster.run(*words, *as_team)

            shutil.copy(tmp_path / "team.profile", tmp_path / "old.profile")
            assert "old file stays valid" in (await profile(cluster, "create", "team", "--replace")).stdout
            _, *rows = json.loads((await profile(cluster, "list", "--json")).stdout)
            assert [(row["state"], row["access"], bool(row["expires"])) for row in rows] == [
                ("replaced", "read", True),
                ("valid", "read", True),
            ]
            await cluster.run("stream", "list", "--conf", "old.profile")
            await profile(cluster, "revoke", "team", "--earlier")
            await refused(cluster.run("stream", "list", "--conf", "old.profile", check=False), "was revoked")
            for payload in b"with the reloaded file", b"in a new segment":
                await is_followed(payload)

            caplog.clear()
            await profile(cluster, "revoke", "team")
            with pytest.raises(BookKeeperError, match="team was revoked"):
                await until(lambda: team.exists("missing"), "the refusal")
            await until(lambda: "team was revoked" in caplog.text, "the client to log the reason")
            assert "read-only" in (await profile(cluster, "create", "team", "--replace")).stdout

            async def is_admitted_again():
                with contextlib.suppress(BookKeeperError):
                    return (await team.first("events")).payload == b"first"

            await until(is_admitted_again, "the running client to use the new file")
