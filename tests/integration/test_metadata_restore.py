"""Backups, restores, and stores that go back in time under a real bookie (MF-9)."""

import asyncio
import io
import itertools
import sqlite3
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

import pytest
from typer.testing import CliRunner

import bookkeeper
from bookkeeper.administration.admin import connect_admin
from bookkeeper.administration.backup.files import verify
from bookkeeper.administration.backup.namespaces import read_namespace
from bookkeeper.administration.backup.restore import restore
from bookkeeper.bookie.storage.gc import ledgers as collection
from bookkeeper.cli.app import app
from bookkeeper.cli.session import driver_of
from bookkeeper.errors import BookKeeperError, InvalidCookieError, LedgerFencedError
from bookkeeper.metadata.cluster_state.backup_file import BackupError
from bookkeeper.metadata.formats.cookie import encode_cookie, encode_directories, parse_cookie
from bookkeeper.metadata.stores.identity import ClusterMismatch
from bookkeeper.metadata.stores.memory import StoreFaults
from bookkeeper.metadata.tree import Create, Delete
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.streams.catalog.paths import LogPaths
from bookkeeper.streams.formats.binding import Binding, decode_binding, encode_binding
from bookkeeper.streams.ledgers import Replication
from bookkeeper.types import LedgerState
from tests.support.bookie import running_bookie
from tests.support.metadata_stores import ledger
from tests.support.waiting import until

ONE = {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1}
REOPENED = {"state": LedgerState.OPEN, "last_entry_id": -1, "length": 0}
STREAM = LogPaths("/ns", "a/b")


async def command(*words, code=0):
    result = await asyncio.to_thread(CliRunner().invoke, app, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


async def write(uri, *entries):
    async with bookkeeper.connect(uri) as client, client.create_ledger(**ONE) as writer:
        for entry in entries:
            await writer.append(entry)
    return writer.id


async def read(uri, ledger_id):
    async with bookkeeper.connect(uri) as client, client.open_ledger(ledger_id, recover=True) as reader:
        return [bytes(entry.data) async for entry in reader.entries(0, reader.last_add_confirmed)]


async def collect(bookie):
    await bookie.storage._ledger_collector.collect()
    return sorted(bookie.storage.ledgers())


def copy_database(source, target):
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)


def remove_files(directory, pattern):
    for path in sorted(directory.glob(pattern)):
        path.unlink(missing_ok=True)


@pytest.fixture
async def uri(tmp_path, monkeypatch):
    monkeypatch.setattr(collection, "SESSION_TIMEOUTS", 0)
    address = f"sqlite://{tmp_path}/meta.db"
    async with driver_of(address, RealRuntime(), create=True) as driver:
        await driver.admin.init_new_cluster()
    return address


# --- the store's own tools ---


async def test_a_restore_suspends_garbage_collection_until_the_operator_resumes_it(tmp_path, uri):
    async with running_bookie(tmp_path, metadataServiceUri=uri):
        copy_database(tmp_path / "meta.db", tmp_path / "copy.db")
        lost = await write(uri, b"old", b"old")
    copy_database(tmp_path / "copy.db", tmp_path / "meta.db")
    remove_files(tmp_path, "meta.db.ids-*")
    async with running_bookie(tmp_path, metadataServiceUri=uri):
        new = await write(uri, b"new")
        assert new > lost
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie:
        assert await collect(bookie) == [lost, new]
        report = await command("doctor", "-u", uri, code=1)
        assert f"without metadata: ids {lost}" in report
        assert "resume-gc --force" in report
        await command("metadata", "resume-gc", "-u", uri, code=1)
        assert await collect(bookie) == [lost, new]
        await command("metadata", "resume-gc", "-u", uri, "--force")
        assert await collect(bookie) == [new]


async def test_no_id_is_reissued_before_a_running_bookie_notices(tmp_path, uri):
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie:
        copy_database(tmp_path / "meta.db", tmp_path / "copy.db")
        lost = await write(uri, b"old", b"old")
        copy_database(tmp_path / "copy.db", tmp_path / "meta.db")
        new = await write(uri, b"new")
        assert await collect(bookie) == [lost, new]


async def test_a_lost_chosen_id_takes_no_new_entries_and_can_be_salvaged(tmp_path, uri):
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie, bookkeeper.connect(uri) as client:
        copy_database(tmp_path / "meta.db", tmp_path / "copy.db")
        async with client.create_ledger_adv(ledger_id=2**62, **ONE) as writer:
            await writer.write(0, b"old")
        assert await bookie.parts.store_guard.allows_deletion()
        copy_database(tmp_path / "copy.db", tmp_path / "meta.db")
        assert await collect(bookie) == [2**62]
        writer = await client.create_ledger_adv(ledger_id=2**62, **ONE)
        with pytest.raises(LedgerFencedError):
            await writer.write(0, b"new")
        await client.delete_ledger(2**62)
        writer = await client.create_ledger_adv(ledger_id=2**62, **ONE)
        assert await read(uri, 2**62) == [b"old"]


async def test_a_deleted_ledger_with_a_chosen_id_is_no_sign_of_a_restore(tmp_path, uri):
    async with bookkeeper.connect(uri) as client:
        async with running_bookie(tmp_path, metadataServiceUri=uri):
            writer = await client.create_ledger_adv(ledger_id=5, **ONE)
            await writer.write(0, b"x")
            await writer.close()
        async with running_bookie(tmp_path, metadataServiceUri=uri):
            await client.delete_ledger(5)
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie:
        assert await collect(bookie) == []


# --- backup and restore ---


async def test_a_ledger_whose_ensemble_changed_after_the_backup_is_not_recovered(tmp_path, uri):
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie:
        ledger_id = await write(uri, b"on the replacement")
        record = await bookie.metadata.ledgers.read(ledger_id)
        earlier = replace(ledger(ledger_id), password=b"", ensembles={0: ("old-1", "old-2", "old-3")})
        await bookie.metadata.ledgers.write(ledger_id, earlier, record.version)
        await command("metadata", "backup", tmp_path / "backup", "-u", uri)
    uri = f"sqlite://{tmp_path}/new.db"
    await command("metadata", "restore", tmp_path / "backup", "-u", uri)
    async with running_bookie(tmp_path, metadataServiceUri=uri):
        with pytest.raises(BookKeeperError, match="could drop acknowledged entries"):
            await read(uri, ledger_id)


async def back_up_and_move(tmp_path, uri):
    """Restore a backup of `uri` to a new store, and return its address."""
    new = f"sqlite://{tmp_path}/new.db"
    await command("metadata", "backup", tmp_path / "backup", "-u", uri)
    await command("metadata", "restore", tmp_path / "backup", "-u", new)
    return new


async def rewrite(driver, ledger_id, **changes):
    record = await driver.ledgers.read(ledger_id)
    await driver.ledgers.write(ledger_id, replace(record.value, **changes), record.version)


async def test_a_ledger_whose_writer_returned_to_an_earlier_bookie_is_not_recovered(tmp_path, uri):
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie:
        returned, left = await write(uri, b"0", b"1", b"2"), await write(uri, b"0", b"1")
        for ledger_id in (returned, left):
            ensembles = {0: (bookie.bookie_id,), 2: ("other",)}
            await rewrite(bookie.metadata, ledger_id, **REOPENED, ensembles=ensembles)
        uri = await back_up_and_move(tmp_path, uri)
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie:
        with pytest.raises(BookKeeperError, match="could drop acknowledged entries"):
            await read(uri, returned)
        await rewrite(bookie.metadata, left, state=LedgerState.IN_RECOVERY)
        assert f"does not list it: ids {returned} " in await command("metadata", "resume-gc", "-u", uri, code=1)
        await command("metadata", "resume-gc", "-u", uri, "--force")
        await rewrite(bookie.metadata, returned, state=LedgerState.IN_RECOVERY)


@pytest.mark.parametrize("way_out", ["start", "forget", "force"])
async def test_no_ledger_is_recovered_until_every_bookie_has_reported(tmp_path, uri, way_out):
    other = partial(running_bookie, tmp_path / "other", bookieId="other")
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie:
        ledger_id = await write(uri, b"entry")
        await rewrite(bookie.metadata, ledger_id, **REOPENED)
    async with other(metadataServiceUri=uri):
        uri = await back_up_and_move(tmp_path, uri)
    async with running_bookie(tmp_path, metadataServiceUri=uri):
        with pytest.raises(BookKeeperError, match=r"not reported \(other\).*resume-gc --force"):
            await read(uri, ledger_id)
        assert "no ledger can be recovered" in await command("doctor", "-u", uri, code=1)
        if way_out == "start":
            async with other(metadataServiceUri=uri):
                pass
        elif way_out == "forget":
            await command("shell", "cookie_delete", "other", "-u", uri)
        else:
            await command("metadata", "resume-gc", "-u", uri, "--force")
        assert await read(uri, ledger_id) == [b"entry"]


async def test_the_only_copy_of_a_ledger_that_moved_after_the_backup_is_kept(tmp_path, uri):
    old = partial(running_bookie, tmp_path / "old", bookieId="old")
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie:
        moved, surplus = await write(uri, b"moved"), await write(uri, b"surplus")
        await command("shell", "ledgermetadata", "-l", moved, "-dumptofile", tmp_path / "dump", "-u", uri)
        for ledger_id in (moved, surplus):
            await rewrite(bookie.metadata, ledger_id, ensembles={0: ("old",)})
        uri = await back_up_and_move(tmp_path, uri)
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie, old(metadataServiceUri=uri):
        marks = bookie.metadata.underreplication
        both = {"old", bookie.bookie_id}
        assert {each.ledger_id: {*each.replicas} async for each in marks.list()} == {moved: both, surplus: both}
        await (await marks.acquire(surplus, with_mark=True)).mark_replicated()
        await marks.disable()  # or the bookies may repair `moved` before the collection
        await command("metadata", "resume-gc", "-u", uri, "--force")
        await bookie.storage._ledger_collector._collect_overreplicated()
        assert [await bookie.storage.has_entries(each) for each in (moved, surplus)] == [True, False]
        await command(
            "shell", "ledgermetadata", "-l", moved, "-restorefromfile", tmp_path / "dump", "-update", "-u", uri
        )
        assert await read(uri, moved) == [b"moved"]


@pytest.mark.parametrize("before", [["a"], ["a", "b", "c"]], ids=["expanded", "removed"])
async def test_a_cookie_older_than_the_directories_is_refused_with_a_command_that_works(tmp_path, uri, before):
    def start(names):
        return running_bookie(tmp_path, metadataServiceUri=uri, ledgerDirectories=[str(tmp_path / n) for n in names])

    async with start("ab") as bookie:
        ledger_id = await write(uri, b"entry")
        cookies = bookie.metadata.cookies
        stored = await cookies.read(bookie.bookie_id)
        directories = encode_directories([str(tmp_path / name) for name in before])
        old = replace(parse_cookie(stored.value), ledger_dirs=directories)
        await cookies.write(bookie.bookie_id, encode_cookie(old), stored.version)
    uri = await back_up_and_move(tmp_path, uri)
    with pytest.raises(InvalidCookieError) as misconfigured:
        async with start("ba"):
            pass
    assert "restored" not in str(misconfigured.value)
    with pytest.raises(InvalidCookieError, match=r"restored.*repair-cookie"):
        async with start("ab"):
            pass
    conf = tmp_path / "bk.conf"
    conf.write_text(
        f"metadataServiceUri={uri}\nbookieId={bookie.bookie_id}\nadvertisedAddress=127.0.0.1\nallowLoopback=true\n"
        f"journalDirectories={tmp_path}/journal\nledgerDirectories={tmp_path}/a,{tmp_path}/b\n"
    )
    await command("shell", "repair-cookie", "--conf", conf)
    async with start("ab"):
        assert await read(uri, ledger_id) == [b"entry"]


@pytest.mark.zookeeper
async def test_a_cluster_moves_to_zookeeper_and_back_with_its_streams(tmp_path, uri, zookeeper_server):
    root = zookeeper_server.new_root()
    path, file = f"{root}-ns", tmp_path / "backup"
    stores = {
        uri: f"distributedlog-{uri}?namespace={path}",
        zookeeper_server.uri(f"{root}/ledgers"): f"distributedlog://{zookeeper_server.server.address}{path}",
        f"sqlite://{tmp_path}/new.db": f"distributedlog-sqlite://{tmp_path}/new.db?namespace={path}",
    }
    for count, (store, address) in enumerate(stores.items(), 1):
        if store != uri:
            await command("metadata", "restore", file, "-u", store)
            assert "has not reported" in await command("metadata", "resume-gc", "-u", store, code=1)
        async with (
            running_bookie(tmp_path, metadataServiceUri=store),
            bookkeeper.open_namespace(address, create=store == uri, replication=Replication(1, 1, 1)) as namespace,
        ):
            await command("metadata", "resume-gc", "-u", store)
            async with namespace.open_writer("s", create=True) as writer:
                await writer.append(store.encode())
                # The server is shared: searching it would walk the data of every other test.
                await command("metadata", "backup", file, "-u", store, "--namespace", path)
            async with namespace.open_reader("s", tail=False) as reader:
                assert [bytes(record.payload).decode() async for record in reader] == list(stores)[:count]


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("zookeeper", marks=pytest.mark.zookeeper)])
async def test_a_running_bookie_survives_a_wiped_store_and_resumes_after_the_restore(tmp_path, uri, kind, request):
    if kind == "zookeeper":
        server = request.getfixturevalue("zookeeper_server")
        uri = server.uri(server.new_root())
        await command("shell", "initnewcluster", "-u", uri)
    async with running_bookie(tmp_path, metadataServiceUri=uri) as bookie:
        kept = await write(uri, b"kept")
        await command("metadata", "backup", tmp_path / "backup", "-u", uri, "--no-streams")
        assert "never overwrites" in await command("metadata", "restore", tmp_path / "backup", "-u", uri, code=1)
        if kind == "zookeeper":
            zk = bookie.metadata.zk
            await asyncio.to_thread(zk._kazoo.delete, zk.root, recursive=True)
        else:
            remove_files(tmp_path, "meta.db*")
        await command("shell", "initnewcluster", "-u", uri)
        with pytest.raises(ClusterMismatch):
            await collect(bookie)
        assert "not a backup of" in await command("metadata", "backup", tmp_path / "backup", "-u", uri, code=1)
        await command("metadata", "restore", tmp_path / "backup", "-u", uri)
        await until(lambda: bookie.metadata.registration.is_registered(bookie.bookie_id))
        assert await read(uri, kept) == [b"kept"]
        assert await write(uri, b"new") > kept


@pytest.fixture
def runtime():
    return RealRuntime()


@pytest.fixture
async def source(tmp_path, runtime):
    """A small cluster in memory, backed up to `tmp_path / "backup"`."""
    async with driver_of("memory://source", runtime) as driver:
        tree = driver.tree
        await driver.admin.init_new_cluster()
        await driver.ledgers.create(7, ledger(7))
        await driver.restores.import_ledger(8, b"\xffcorrupt")
        await driver.cookies.create("b:1", b"cookie")
        await driver.underreplication.mark(7, ["b:1"])
        await driver.underreplication.disable()
        await tree.create("/ns", encode_binding(Binding.to("memory://source")))
        await tree.create("/other", encode_binding(Binding.to("memory://other")))
        await tree.commit([Create(*record) for record in STREAM.records().items()])
        await tree.create_ephemeral(STREAM.lock, str)
        await tree.make(STREAM.offload((await tree.get(STREAM.root)).write_id) + "/1")
        async with connect_admin("memory://source", runtime=runtime, metadata_only=True) as admin:
            backup = await admin.backup(tmp_path / "backup")
        assert (backup.namespaces, backup.skipped_namespaces) == (("/ns",), ("/other",))
        yield driver


class Interruption(StoreFaults):
    def __init__(self, requests):
        self.left = requests

    async def before(self, client, operation):
        self.left -= 1
        if self.left == -1:
            raise InterruptedError


async def test_a_restore_interrupted_at_any_request_is_invisible_and_can_be_completed(tmp_path, source):
    file, uri = io.BytesIO((tmp_path / "backup").read_bytes()), "memory://target"
    for requests in itertools.count():
        runtime = RealRuntime()
        async with driver_of(uri, runtime) as driver:
            driver.store.faults = Interruption(requests)
            with suppress(InterruptedError):
                await restore(runtime, driver, uri, file, verify(file))
                driver.store.faults = StoreFaults()
                break
        async with driver_of(uri, runtime) as driver:
            if await driver.admin.exists():
                with pytest.raises(ClusterMismatch, match="incomplete"):
                    await driver.ledgers.read(7)
            await restore(runtime, driver, uri, file, verify(file))
            tree = driver.tree
            assert await driver.admin.instance_id() == await source.admin.instance_id()
            original = (await source.ledgers.read(7)).value
            assert (await driver.ledgers.read(7)).value == replace(original, store_ctime=True)
            assert (await driver.restores.export_ledger(8))[0] == b"\xffcorrupt"
            assert (await driver.cookies.read("b:1")).value == b"cookie"
            assert (await driver.underreplication.info(7)).replicas == ("b:1",)
            assert not await driver.underreplication.is_enabled()
            assert decode_binding((await tree.get("/ns")).data).service_uri == uri
            assert (await tree.children(STREAM.lock)).names == ()
            assert (await tree.children(STREAM.offload((await tree.get(STREAM.root)).write_id))).names == ("1",)
    assert requests > 20


async def test_a_kept_namespace_is_reported_with_the_way_to_replace_it(tmp_path, uri, source):
    async with driver_of(uri, RealRuntime()) as driver:  # as `nukeexistingcluster` leaves it on ZooKeeper
        await driver.tree.create("/ns", encode_binding(Binding.to(uri)))
    output = await command("metadata", "restore", tmp_path / "backup", "-u", uri)
    assert "may lack streams" in output
    assert "deleteall /ns`" in output
    await command("shell", "nukeexistingcluster", "--force", "-u", uri)
    assert "kept namespace" not in await command("metadata", "restore", tmp_path / "backup", "-u", uri)
    async with driver_of(uri, RealRuntime()) as driver:
        assert await driver.tree.get(STREAM.root) is not None


async def test_a_segment_completed_during_the_backup_is_in_it(source, monkeypatch):
    tree, old, new = source.tree, STREAM.segment("inprogress_1"), STREAM.segment("logrecs_1")
    await tree.create(old)
    get_many = tree.get_many

    async def complete_first(paths):
        if old in paths:
            await tree.commit([Delete(old), Create(new)])
        return await get_many(paths)

    monkeypatch.setattr(tree, "get_many", complete_first)
    assert new in [node.path for node in await read_namespace(tree, "/ns")]


async def test_an_interrupted_backup_leaves_the_previous_one(tmp_path, source, runtime):
    previous = (tmp_path / "backup").read_bytes()
    async with connect_admin("memory://source", runtime=runtime, metadata_only=True) as admin:
        source.store.faults = Interruption(10)
        with pytest.raises(InterruptedError):
            await admin.backup(tmp_path / "backup", namespaces=["/ns"])
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [previous]


@pytest.mark.usefixtures("source")
async def test_damaged_files_are_refused_before_the_store_is_touched(tmp_path):
    good = (tmp_path / "backup").read_bytes()
    assert verify(io.BytesIO(b"\xef\xbb\xbf" + good.replace(b"\n", b"\r\n"))) == verify(io.BytesIO(good))
    for offset in range(0, len(good) - 1, 7):
        for bad in (good[:offset], good[:offset] + bytes([good[offset] ^ 1]) + good[offset + 1 :]):
            with pytest.raises(BackupError):
                verify(io.BytesIO(bad))
    for bad, cause in (
        (b"", "empty"),
        (good + good, "follows the end"),
        (good.replace(b'"version":1', b'"version":2'), "format version 2"),
        (good.replace(b'"id":7', b'"id":6'), "checksum"),
        (good.decode().encode("utf-16"), "in UTF-8"),
        (b"SQLite format 3\0", "not a header"),
    ):
        (tmp_path / "bad").write_bytes(bad)
        assert cause in await command("metadata", "restore", tmp_path / "bad", "-u", f"sqlite://{tmp_path}/db", code=1)
    assert not (tmp_path / "db").exists()
