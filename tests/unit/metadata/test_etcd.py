"""What is particular to etcd, on real servers. `tests/conformance` covers the rest."""

import asyncio
import json
import signal
import socket
import subprocess
import sys
import tracemalloc
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.errors import (
    ConfigurationError,
    LedgerExists,
    NoSuchRecord,
    RecordChanged,
    RecordExists,
    RecordNotEmpty,
    RecordTooLarge,
    ServiceUnavailable,
    SessionLost,
    VersionConflict,
)
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.api import SessionEvent
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from bookkeeper.metadata.members import Members
from bookkeeper.metadata.stores.etcd.commit import cover
from bookkeeper.metadata.stores.etcd.keys import single
from bookkeeper.metadata.stores.etcd.messages import TXN
from bookkeeper.metadata.stores.records import underreplication
from bookkeeper.metadata.tree import Check, Create, Delete
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.streams.formats.sink_marker import PublishKey
from bookkeeper.streams.namespaces.address import parse_namespace
from tests.support.certificates import Pki
from tests.support.etcd import QUICK_ELECTION, Etcd, EtcdUnderTest, connection_of
from tests.support.fake_bookie import fake_cluster
from tests.support.metadata_stores import LONG_MS, ledger
from tests.support.waiting import LONG_SECONDS, until


@pytest.fixture
async def store(tmp_path, etcd_server):
    store = EtcdUnderTest(tmp_path, etcd_server)
    await store.setup()
    yield store
    await store.teardown()


@asynccontextmanager
async def opened(uri, **settings):
    driver = open_driver(uri, RealRuntime(), {"zkTimeout": LONG_MS, **settings})
    await driver.open()
    try:
        yield driver
    finally:
        await driver.close()


def intercept(driver, action, when=lambda request: "compare" in request):
    """Await `action(request)` before the driver's next commit, or other matching request, is sent."""
    connection = connection_of(driver)

    async def call(method, request, **options):
        if when(request):
            del connection.call
            await action(request)
        return await type(connection).call(connection, method, request, **options)

    connection.call = call


def scope_of(store):
    return store.uri[store.uri.rindex("/") :]


async def compact(server, *options):
    written = json.loads(await server.ctl("put", "unrelated", "x", "-w", "json"))
    await server.ctl("compact", written["header"]["revision"], *options)


async def listed(driver):
    return [each async for found in driver.ledgers.ranges() for each in found.ids]


# --- layout and ids ---


async def test_keys_follow_javas_layout(store):
    driver, scope = await store.open(), scope_of(store)
    await driver.ledgers.create(0x0123456789ABCDEF, ledger(0x0123456789ABCDEF))
    await driver.cookies.create("a:1", b"cookie")
    keys = (await store.server.ctl("get", "--keys-only", scope, f"{scope}0")).split()
    assert [key.removeprefix(scope) for key in keys] == [
        *("", "/bookies", "/bookies/readonly", "/bookies/writable", "/buckets", "/cookies", "/cookies/a:1"),
        *("/instanceid", "/layout", "/ledgers", "/ledgers/00000000-0000-0000-0123-456789abcdef", "/underreplication"),
    ]


@pytest.mark.parametrize("suffix", ["-other", "/ledgers"])
async def test_a_neighbouring_scope_is_neither_listed_nor_removed(store, suffix):
    driver = await store.open()
    async with opened(store.uri + suffix) as other:
        assert await other.admin.init_new_cluster()
        await other.ledgers.create(1, ledger(1))
        assert await listed(driver) == []
        assert await driver.admin.nuke()
        assert await listed(other) == [1]


async def test_a_client_that_sees_the_counter_go_back_repeats_no_id(store):
    driver = await store.open()
    issued = await asyncio.gather(*(driver.ids.allocate() for _ in range(300)))
    assert issued == list(range(2**32, 2**32 + 300))
    await store.server.ctl("del", "--prefix", f"{scope_of(store)}/idgen/")
    assert await driver.ids.allocate() > max(issued)
    assert await RestoreRecords(driver, await driver.admin.instance_id()).hold() is not None


async def test_a_restore_advances_javas_buckets(store):
    await (await store.open()).restores.skip_ids(20, [5 << 56 | 40, 2**63 - 1])
    found = json.loads(await store.server.ctl("get", "--prefix", f"{scope_of(store)}/buckets/", "-w", "json"))
    first, fifth = (kv["version"] for kv in found["kvs"])
    assert first >= 20
    assert fifth >= 40


# --- transactions ---


async def test_each_call_in_a_batch_gets_its_own_outcome(store):
    ledgers = (await store.open()).ledgers
    old = await ledgers.create(1, ledger(1))
    calls = [ledgers.create(each, ledger(each)) for each in (1, 2, 2)]
    calls += [ledgers.write(1, old.value.close(last, 0), old.version) for last in (7, 8)]
    exists, created, repeated, written, conflict = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(each) for each in (exists, repeated, conflict)] == [LedgerExists, LedgerExists, VersionConflict]
    assert (await ledgers.read(1), await ledgers.read(2)) == (written, created)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda other: other.tree.delete("/old/77"), NoSuchRecord),
        (lambda other: other.tree.write("/old/77", b"x"), RecordChanged),
        (lambda other: other.tree.create("/old/77/child"), RecordNotEmpty),
        (lambda other: other.tree.create("/new/77"), RecordExists),
        (lambda other: other.tree.delete("/new"), NoSuchRecord),
        (lambda other: other.close(), NoSuchRecord),
    ],
)
async def test_a_transaction_beyond_128_operations_notices_every_concurrent_change(store, change, error):
    driver, other = await store.open(), await store.open()
    await driver.tree.commit([Create("/old"), Create("/new"), Create("/locks")])
    old = await driver.tree.commit([Create(f"/old/{n}") for n in range(140)])
    lock = await other.tree.create_ephemeral("/locks", lambda _: "lock")
    intercept(driver, lambda _: change(other))
    moves = [Create(f"/new/{n}") for n in range(140)] + [Delete(path, version) for path, version in old.items()]
    with pytest.raises(error):
        await driver.tree.commit([Check(lock.path), *moves])
    assert [bool(node) for node in await driver.tree.get_many(["/old/0", "/new/0"])] == [True, False]


async def test_a_publish_of_200_segments_is_one_revision(store):
    tree = (await store.open()).tree
    await tree.make("/streams")
    async with fake_cluster(3) as cluster:
        namespace = Namespace(await cluster.connect(), tree, "/streams", None, "sink", AsyncExitStack())
        await namespace.create("a")
        staging = await namespace.stage("sink", 1)

        async def draft():
            async with await staging.open_segment("a") as segment:
                await segment.append_batch([b"row"])
                return await segment.finish()

        drafts = await asyncio.gather(*(draft() for _ in range(200)))
        await namespace.publish_segments({"a": drafts}, PublishKey("sink", 1), staging=staging)
    directory = "/streams/a/<default>/ledgers"
    segments = await tree.get_many([f"{directory}/{name}" for name in (await tree.children(directory)).names])
    assert [segment.write_id for segment in segments] == [segments[0].write_id] * 200


@pytest.mark.long
async def test_forty_clients_create_children_of_one_record(store):
    drivers = [await store.open() for _ in range(40)]

    async def create(driver):
        for _ in range(3):
            await driver.tree.create(f"/{await driver.ids.allocate()}")

    await asyncio.gather(*map(create, drivers))
    listing = await drivers[0].tree.children("/")
    assert len(listing.names) == listing.changes == 120


@given(st.lists(st.text("ab/", min_size=1, max_size=6).map(str.encode)), st.integers(1, 5))
def test_merged_conditions_cover_every_key(keys, count):
    spans = cover(map(single, keys), count)
    assert len(spans) <= count
    assert all(any(start <= key < end for start, end in spans) for key in keys)


async def test_a_delayed_commit_cannot_resurrect_a_ledger(store):
    driver, delayed = await store.open(), []

    async def delay(request):
        delayed.append(request)
        raise ServiceUnavailable("no response", maybe_applied=True)

    intercept(driver, delay)
    await driver.ledgers.create(1, ledger(1))
    await driver.ledgers.remove(1)
    await connection_of(driver).call(TXN, delayed[0])
    assert await listed(driver) == []


async def test_a_read_after_a_cancelled_write_shows_its_final_outcome(store):
    driver, seen = await store.open(), []

    async def give_up(_):
        creating.cancel()
        await asyncio.wait([creating])
        seen.append(await driver.tree.get("/cancelled"))

    intercept(driver, give_up)
    creating = asyncio.create_task(driver.tree.create("/cancelled"))
    await until(lambda: seen)
    await driver.tree.create("/next")
    assert seen == [await driver.tree.get("/cancelled")]


async def test_a_read_after_a_member_of_a_group_gave_up_shows_its_final_outcome(store):
    ledgers, seen = (driver := await store.open()).ledgers, []

    async def give_up(_):
        cancelled.cancel()
        await asyncio.wait([cancelled])
        seen.append(await listed(driver))

    intercept(driver, give_up)
    cancelled, kept = (ledgers.start_create(n, ledger(n)) for n in (1, 2))
    await kept
    assert (seen, await listed(driver)) == ([[]], [2])


async def test_an_expired_lease_fails_only_the_call_that_needs_it(store):
    driver = await store.open()
    await driver.tree.make("/locks")
    intercept(driver, lambda _: store.expire(driver))
    entering = asyncio.create_task(driver.tree.create_ephemeral("/locks", lambda _: "lock"))
    await asyncio.sleep(0)
    await asyncio.create_task(driver.ledgers.create(1, ledger(1)))
    with pytest.raises(SessionLost):
        await entering
    assert await listed(driver) == [1]


@pytest.mark.parametrize("size", [1_600_000, 2_200_000])
async def test_an_oversized_record_fails_alone(store, size):
    driver = await store.open()
    records = [ledger(1), ledger(2, custom_metadata={"k": bytes(size)}), ledger(3)]
    calls = (driver.ledgers.create(each.ledger_id, each) for each in records)
    assert isinstance((await asyncio.gather(*calls, return_exceptions=True))[1], RecordTooLarge)
    assert await listed(driver) == [1, 3]


# --- listings and watches ---


@pytest.mark.parametrize("count", [9, 10, 11, 20])
async def test_page_boundaries(store, count):
    driver = await store.open()
    driver._link.store.page_size = 10
    await asyncio.gather(*(driver.ledgers.create(n, ledger(n)) for n in range(count)))
    await asyncio.gather(*(driver.tree.create(f"/{n:02d}") for n in range(count)))
    assert await listed(driver) == list(range(count))
    listing = await driver.tree.children("/")
    assert (list(map(int, listing.names)), listing.changes) == (list(range(count)), count)


async def test_a_listing_restarts_when_its_revision_is_compacted(store):
    driver, other = await store.open(), await store.open()
    driver._link.store.page_size = 2
    await other.tree.commit([Create(f"/{name}") for name in "bcde"])

    async def change(_):
        await other.tree.commit([Delete("/e"), Create("/a")])
        await compact(store.server)

    intercept(driver, change, lambda request: "success" in request and request["success"][0]["range"]["revision"])
    assert (await driver.tree.children("/")).names == tuple("abcd")


async def test_a_watch_reports_a_deletion_that_was_compacted_away(store):
    driver, other = await store.open(), await store.open()
    await other.ledgers.create(1, ledger(1))
    async with aclosing(driver.ledgers.watch(1)) as watch:
        await anext(watch)
        change = asyncio.ensure_future(anext(watch))
        await driver.ledgers.read(1)
        store.cut(driver)
        await other.ledgers.remove(1)
        await compact(store.server)
        store.heal(driver)
        assert await asyncio.wait_for(change, 60) is None


async def test_polls_reach_marks_behind_ones_that_cannot_be_repaired(store, monkeypatch):
    monkeypatch.setattr(underreplication, "POLL_WINDOW", 1)
    marks, polled = (await store.open()).underreplication, []
    await asyncio.gather(*(marks.mark(n, ["a:1"]) for n in range(3)))
    for _ in range(4):
        lock = await marks.poll()
        polled.append(lock.ledger_id)
        await lock.release()
    assert polled == [0, 1, 2, 0]


@pytest.mark.long
async def test_listing_memory_does_not_grow_with_the_ledger_count(store):
    driver, peaks = await store.open(), []
    for first, count in ((0, 10_000), (10_000, 100_000)):
        for start in range(first, count, 1000):
            await asyncio.gather(*(driver.restores.import_ledger(n, b"") for n in range(start, start + 1000)))
        tracemalloc.start()
        assert sum([len(found.ids) async for found in driver.ledgers.ranges()]) == count
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    print(f"peak bytes: {peaks}")
    assert peaks[1] < 1.2 * peaks[0]


# --- servers ---


async def test_a_full_database_is_reported_and_stays_readable(tmp_path):
    async with Etcd(tmp_path, *QUICK_ELECTION, "--quota-backend-bytes=1000000") as server, opened(server.uri) as driver:
        await driver.ledgers.create(1, ledger(1))
        await driver.tree.create("/filler")

        async def fill():
            for _ in range(5000):
                await driver.tree.write("/filler", bytes(50_000))

        with pytest.raises(ServiceUnavailable, match=r"space exceeded.*alarm disarm") as raised:
            await fill()
        assert raised.value.maybe_applied
        assert await listed(driver) == [1]
        await server.ctl("compact", "--physical", (await driver.tree.get("/filler")).version)
        await server.ctl("defrag")
        await server.ctl("alarm", "disarm")
        await driver.ledgers.create(2, ledger(2))
        assert await listed(driver) == [1, 2]


async def test_passwords(tmp_path):
    (tmp_path / "password").write_text("s3cret\n")
    login = {"etcdUser": "bk", "etcdPasswordPath": str(tmp_path / "password")}
    async with Etcd(tmp_path, *QUICK_ELECTION, "--bcrypt-cost=4") as server, opened(server.uri, **login) as driver:
        for command in (
            *("user add root:root", "user add bk:s3cret", "role add bk", "user grant-role bk bk"),
            *("role grant-permission bk --prefix readwrite /ledgers", "auth enable"),
        ):
            await server.ctl(*command.split())
        assert await driver.admin.init_new_cluster()
        for path in ("/after-enabling", "/after-the-token-was-revoked"):
            async with aclosing(driver.tree.watch(path)) as watch:
                assert await anext(watch) is None
                await driver.tree.create(path, b"x")
                assert (await asyncio.wait_for(anext(watch), 60)).data == b"x"
            for command in ("user delete bk", "user add bk:s3cret", "user grant-role bk bk"):
                await server.ctl("--user=root:root", *command.split())
        (tmp_path / "password").write_text("rotated\n")
        for command in ("user delete bk", "user add bk:rotated", "user grant-role bk bk"):
            await server.ctl("--user=root:root", *command.split())
        assert await driver.is_available()  # a stale token is no outage
        await driver.tree.create("/after-rotation", b"x")
        assert await driver.check_members() == Members(voters=1)
        assert [(each.size > 0, each.quota_known) for each in await driver.check_space()] == [(True, True)]
        assert (await driver.estimate_usage()).complete
        for uri, settings, message in (
            (server.uri, {}, "user name is empty"),
            (server.uri, {"etcdUser": "bk", "etcdPassword": "wrong"}, "authentication failed"),
            (server.uri, {"etcdUser": "bk"}, "together with"),
            (server.new_uri(), login, "permission denied"),
        ):
            with pytest.raises(ConfigurationError, match=message):
                await open_driver(uri, RealRuntime(), settings).open()


async def test_tls_and_client_certificates(tmp_path):
    pki, server = Pki(tmp_path / "pki"), Etcd(tmp_path, *QUICK_ELECTION)
    own, client = pki.issue("etcd"), pki.issue("client")
    server.flags += [f"--{name}-client-urls=https://{server.address}" for name in ("listen", "advertise")]
    server.flags += [f"--cert-file={own.certificate}", f"--key-file={own.key}", f"--trusted-ca-file={pki.ca}"]
    server.flags += ["--client-cert-auth"]
    good = {"etcdCaFile": pki.ca, "etcdCertFile": client.certificate, "etcdKeyFile": client.key}
    async with server, opened(server.uri, **good) as driver, aclosing(driver.tree.watch("/a")) as watch:
        assert await anext(watch) is None
        await driver.tree.create("/a", bytes(1_000_000))
        assert (await anext(watch)).data == bytes(1_000_000)
        found = await driver.check_members()
        assert found == Members(voters=1, plaintext_peers=found.plaintext_peers, expiries=found.expiries)
        assert (len(found.plaintext_peers), len(found.expiries)) == (1, 1)
        assert [(each.size > 0, each.quota_known) for each in await driver.check_space()] == [(True, True)]
        assert (await driver.estimate_usage()).complete
        for settings, message in (
            ({}, "requires TLS"),
            ({"etcdCaFile": pki.ca}, "etcdCertFile"),
            (good | {"etcdCaFile": Pki(tmp_path / "other").ca}, "certificate verify failed"),
        ):
            refused = open_driver(server.uri, RealRuntime(), {**settings, "zkTimeout": 120_000})
            refused._link.retry_seconds = 0
            with pytest.raises(ServiceUnavailable, match=message):
                await refused.open()


@pytest.mark.parametrize("how", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.long)])
async def test_the_session_and_watches_move_to_another_member(tmp_path, how):
    members = [Etcd(tmp_path / str(n), f"--name=m{n}") for n in range(3)]
    for member in members:
        member.flags.append("--initial-cluster=" + ",".join(f"m{n}={m.peer_url}" for n, m in enumerate(members)))
    try:
        await asyncio.gather(*(member.start() for member in members))
        uri, events = f"etcd://{';'.join(member.address for member in members)}/ledgers", []
        async with opened(uri) as driver, aclosing(driver.tree.watch("/a")) as watch:
            driver.add_session_listener(events.append)
            lock = await driver.underreplication.acquire(1)
            assert await anext(watch) is None
            members[connection_of(driver)._index].process.send_signal(how)
            await driver.tree.create("/a", b"x")
            assert (await anext(watch)).data == b"x"
            await until(lambda: SessionEvent.CONNECTED in events)
            assert SessionEvent.LOST not in events
            assert await driver.underreplication.is_locked(lock.ledger_id)
    finally:
        await asyncio.gather(*(member.kill() for member in members))


@contextmanager
def unreachable_address():
    """Yield an address whose connection attempts get no response, like those to a machine without power."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.create_connection(server.getsockname()):
        yield f"127.0.0.1:{server.getsockname()[1]}"  # the kernel drops further attempts, since the backlog is full


async def test_watches_leave_a_member_that_they_are_still_connecting_to(store):
    async with opened(store.uri, zkTimeout=4000) as driver, aclosing(driver.tree.watch("/a")) as watch:
        assert await anext(watch) is None
        connection, events = connection_of(driver), []
        driver.add_session_listener(events.append)
        with unreachable_address() as dead:
            connection._hosts = [*connection._hosts, dead]
            connection._fail_over(connection._channel, "the leader has changed")
            await until(lambda: SessionEvent.CONNECTED in events, "the return to the first member")
            async with opened(store.uri) as other:
                await other.tree.create("/a", b"x")
                assert (await anext(watch)).data == b"x"  # this one can come from the reread after a reconnect
                await other.tree.delete("/a")
                assert await asyncio.wait_for(anext(watch), LONG_SECONDS) is None


FORK = """
import os, sys, bookkeeper.sync
with bookkeeper.sync.connect(sys.argv[1]) as parent:
    if os.fork() == 0:
        with bookkeeper.sync.connect(sys.argv[1]) as child:
            print(list(child.list_ledgers()), flush=True)
        os._exit(0)
    os.wait()
    print(list(parent.list_ledgers()))
"""


async def test_a_forked_child_of_a_connected_process_can_connect(store):
    await (await store.open()).ledgers.create(7, ledger(7))
    command = [sys.executable, "-c", FORK, store.uri]
    assert await asyncio.to_thread(subprocess.check_output, command, timeout=120) == b"[7]\n[7]\n"


def test_a_store_address_in_place_of_a_namespace_gets_a_working_suggestion():
    with pytest.raises(ConfigurationError) as raised:
        parse_namespace("etcd://a:1;b:2/ledgers")
    suggested = parse_namespace(str(raised.value).split()[-1])
    assert (suggested.store, suggested.path) == ("etcd://a:1;b:2/ledgers", "/streams")
