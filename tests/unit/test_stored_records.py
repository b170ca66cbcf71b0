"""The exact bytes of every versioned JSON record (spec metadata §12.10). Released programs read these bytes."""

import asyncio
import json
import zlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from bookkeeper.administration.backup import rotation
from bookkeeper.bookie.host import disk_report, health, labels
from bookkeeper.bookie.host.directories import Directories
from bookkeeper.bookie.host.generations import Generations
from bookkeeper.bookie.repair.former_disks import record_replacement
from bookkeeper.bookie.storage.entry_log.removed import RemovedLogs
from bookkeeper.bookie.storage.gc.schedule import Schedule
from bookkeeper.bookie.storage.gc.store_mark import StoreMark, read_mark, write_mark
from bookkeeper.broker.cluster.producer_ids import ProducerIds
from bookkeeper.metadata.cluster_state import (
    access_copies,
    backup_status,
    ca_status,
    format_level,
    lost_entries,
    orphan_counts,
    rebalance_status,
)
from bookkeeper.metadata.cluster_state.bookie_records import (
    BookieRecords,
    DiskReport,
    MachineRecord,
    SlowReport,
    Witness,
    cluster_directory,
)
from bookkeeper.metadata.cluster_state.observations import Observation, Observations
from bookkeeper.metadata.cluster_state.restores import Hold, RestoreRecords
from bookkeeper.metadata.drivers import open_driver
from bookkeeper.metadata.ledger_metadata import LOST_ENTRIES, LedgerMetadata
from bookkeeper.restoring import access_copy
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.streams import producer_state
from bookkeeper.streams.catalog import staging
from bookkeeper.streams.catalog import truncation_mark as mark
from bookkeeper.streams.catalog.intents import Intent
from bookkeeper.streams.catalog.paths import LogPaths
from bookkeeper.streams.catalog.settings import NamespaceSettings, settings_path
from bookkeeper.streams.catalog.subscribers import SubscriberChange
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.format_check import FormatCheck
from bookkeeper.streams.formats import label
from bookkeeper.streams.formats import sink_marker as marker
from bookkeeper.streams.formats.segment import SegmentMetadata, encode_segment
from bookkeeper.streams.retention import offloaded
from bookkeeper.topics import access_lists, acls, credentials, lists, members, parts, tables, topic, topic_list
from bookkeeper.types import LedgerState
from tests.support.bookie import METADATA_URI, init_cluster
from tests.support.deleting import write_mark as write_mark_of_stream

B = "b:1"
DIRECTORIES = Directories(("d",), ("d",), ("d",))


@pytest.fixture
async def driver():
    await init_cluster(runtime := RealRuntime())
    driver = open_driver(METADATA_URI, runtime)
    await driver.open()
    yield driver
    await driver.close()


@pytest.fixture
def namespace(driver):
    runtime = SimpleNamespace(now=lambda: 0.0, wall_ms=lambda: 0, uuid=lambda: "u")
    store = SimpleNamespace(tree=driver.tree, cluster_directory=lambda: cluster_directory(driver))
    client = SimpleNamespace(context=SimpleNamespace(driver=store))
    decisions = SimpleNamespace(enabled=False, request_backup=lambda: asyncio.sleep(0))
    context = SimpleNamespace(tree=driver.tree, runtime=runtime, client=client, decisions=decisions)
    context.formats = FormatCheck(client, driver.tree, "/ns")
    return SimpleNamespace(path="/ns", context=context)


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "d" / "current").mkdir(parents=True)
    return RealRuntime().files


async def stored(driver, name):
    return (await driver.tree.get(name if name[0] == "/" else f"{await cluster_directory(driver)}/{name}")).data


async def test_clean_stop_and_refill(driver):
    await BookieRecords(driver).announce_refill(B)
    await BookieRecords(driver).announce_stop(B, 5)
    assert await stored(driver, "refill-b:1") == b""
    assert await stored(driver, "stopped-b:1") == b'{"v": 1, "time_ms": 5}'
    assert await BookieRecords(driver).stop_time(B) == 5


async def test_machine_and_lost_bookies(driver):
    await (records := BookieRecords(driver)).publish_machine(B, "m")
    await records.declare_lost({B, "a:1"})
    assert await stored(driver, "machine-b:1") == b'{"v": 1, "machine": "m"}'
    assert await stored(driver, "lost") == b'{"v": 1, "bookies": ["a:1", "b:1"]}'
    assert (await records.machines([B, "a:1"]), await records.lost()) == ({B: MachineRecord("m")}, {B, "a:1"})
    await records.announce_leaving(B)
    assert await stored(driver, "machine-b:1") == b'{"v": 1, "machine": "m", "leaving": true}'


async def test_slow_bookie(driver):
    await (records := BookieRecords(driver)).report_slow(B, SlowReport(5, "app"))
    assert await stored(driver, "slow-b:1") == b'{"v": 1, "time_ms": 5, "host": "app"}'
    assert (await records.slow([B, "a:1"], 6), await records.slow([B], 60_005)) == ({B: SlowReport(5, "app")}, {})
    await records.report_slow(B, None)
    assert await records.slow([B], 6) == {}


async def test_observations(driver):
    await (own := Observations(driver)).publish(Observation("m1", ["m3"], "m3"))
    (name,) = (await driver.tree.children(directory := f"{await cluster_directory(driver)}/observations")).names
    data = (await driver.tree.get(f"{directory}/{name}")).data
    assert data == b'{"v": 1, "observer": "m1", "slow": ["m3"], "demoted": "m3"}'
    await own.publish(Observation("m1", ["m2"]))
    assert await own.read() == [Observation("m1", ["m2"])]
    await own.withdraw()
    assert await own.read() == []


async def test_generation(driver, files):
    counter = Generations(RealRuntime(), driver, B, DIRECTORIES, "Db")
    await counter.rolled_back()
    await counter.advance()
    assert await stored(driver, "generation-b:1") == b'{"v": 1, "generation": 1, "latest": 1, "paths": ["d"]}'
    await counter.rolled_back()
    assert counter.ran_last
    await BookieRecords(driver).free_id(B)
    assert await stored(driver, "generation-b:1") == b'{"v": 1, "generation": 0, "latest": 1, "paths": []}'

    of_release_0_2_0 = b'{"v": 1, "generation": 7, "paths": ["d"]}'
    await driver.tree.write(f"{await cluster_directory(driver)}/generation-b:1", of_release_0_2_0)
    assert (await counter.rolled_back(), counter.settled, counter.ran_last) == (["d"], 7, False)
    await counter.close()


async def test_disk_reports(driver, files, monkeypatch):
    await BookieRecords(driver).publish_waiting(B, {"d": "why"}, 5)
    assert await stored(driver, "disks-b:1") == b'{"v": 1, "time_ms": 5, "disks": [], "waiting": {"d": "why"}}'
    assert await BookieRecords(driver).waiting([B], 5) == {B: {"d": "why"}}

    report, runtime = DiskReport(9, 1, True, ["ledger"], ["d"]), RealRuntime()
    monkeypatch.setattr(disk_report, "_filling_disks", lambda _: [report])
    monkeypatch.setattr(runtime, "wall_ms", lambda: 6)
    monitor = SimpleNamespace(add_listener=lambda listener: listener(None))
    task = asyncio.create_task(disk_report.publish_reports(runtime, driver, B, monitor))
    async with asyncio.timeout(30):
        while not await BookieRecords(driver).disks([B], 6):
            await asyncio.sleep(0.01)
    task.cancel()
    await asyncio.wait([task])
    assert await stored(driver, "disks-b:1") == (
        b'{"v": 1, "time_ms": 6, "disks": [{"total": 9, "free": 1, "full": true, "kinds": ["ledger"], "paths": ["d"], '
        b'"contents": {"other files": 8}}]}'
    )
    assert await BookieRecords(driver).disks([B], 6) == {B: [report]}
    assert await BookieRecords(driver).waiting([B], 6) == {}


async def test_health(driver):
    report = health.Health(1, ["s"], {"a": "b"}, {"a": ["o"]}, ["j"], ["i"], {"c": 2}, 3, [4], 5, [6], {"k": "x"}, "op")
    assert report.encode() == (
        b'{"v": 1, "registrations": 1, "stalled": ["s"], "substitutes": {"a": "b"}, "old_files": {"a": ["o"]}, '
        b'"failed_journals": ["j"], "without_inodes": ["i"], "certificates": {"c": 2}, "unrestored_count": 3, '
        b'"unrestored": [4], "damaged_count": 5, "damaged": [6], "changed_settings": {"k": "x"}, "read_only_by": "op"}'
    )
    assert b', "ignored_security": ["k"]' in health.Health(ignored_security=["k"]).encode()
    await driver.tree.make(directory := f"{await cluster_directory(driver)}/sessions")
    await driver.tree.create(f"{directory}/new+1", report.encode())
    await driver.tree.create(f"{directory}/old+2", b'{"v": 1, "stalled": ["s"]}')
    assert await health.read_health(driver, ["new", "old"]) == {"new": report, "old": health.Health(stalled=["s"])}


async def test_hold_and_witness(driver):
    records = RestoreRecords(driver, await driver.admin.instance_id())
    await records.suspend_gc(hold := Hold("why", 5, [7]))
    await records.bookies.write_witness(B, witness := Witness(1, 5, 2, [3], 4, [6], [6]), None)
    assert await stored(driver, "hold") == b'{"v": 1, "reason": "why", "time_ms": 5, "suspect_from": [7]}'
    assert await stored(driver, "bookie-b:1") == (
        b'{"v": 1, "sequence": 1, "hold_ms": 5, "orphan_count": 2, "orphans": [3], "unlisted_count": 4, '
        b'"unlisted": [6], "diverged": [6]}'
    )
    status = await records.status()
    assert (status.hold.value, status.reports) == (hold, {B: witness})

    of_release_0_2_0 = b'{"v": 1, "reason": "why", "time_ms": 5}'
    await driver.tree.write(f"{await cluster_directory(driver)}/hold", of_release_0_2_0)
    assert (await records.hold()).value == Hold("why", 5)


async def test_orphan_counts_and_rebalance_status(driver):
    await orphan_counts.publish_counts(
        driver.tree, await cluster_directory(driver), "/n", orphan_counts.OrphanCounts(2, 1)
    )
    assert await stored(driver, "orphans/%2Fn") == b'{"v": 1, "waiting": 2, "kept": 1}'
    assert await orphan_counts.read_counts(driver) == {"/n": (2, 1)}

    status = rebalance_status.RebalanceStatus("h", 1, 2, 3, 4, 5, True, False, [B])
    without_drain = (
        b'{"v": 1, "host": "h", "time_ms": 1, "copied_bytes": 2, "remaining_bytes": 3, "moved_ledgers": 4, '
        b'"failed_ledgers": 5, "paused": true, "finished": false'
    )
    assert status.encode() == without_drain + b', "drain": ["b:1"]}'
    await driver.tree.create(await rebalance_status.status_path(driver), without_drain + b"}")
    assert await rebalance_status.read_status(driver) == (replace(status, drain=[]), False)


def test_lost_entries():
    ledger = LedgerMetadata(
        ledger_id=7, ensemble_size=1, write_quorum=1, ack_quorum=1, ensembles={0: (B,)}, state=LedgerState.CLOSED
    )
    changed = lost_entries.with_lost_entries(ledger, [3])
    assert changed.custom_metadata[LOST_ENTRIES] == b'{"v": 1, "ledger": 7, "entries": "%s"}' % (
        b"AAAAAAAAAAEAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAD"
        b"AAAAAAAAAAMAAAABAAAAAA=="
    )
    assert 3 in lost_entries.lost_entries(changed)


def test_label(files):
    labels.write_labels(files, DIRECTORIES, "Db", 2, 1)
    assert files.read_bytes("d/current/LABEL") == (
        b'{"v": 1, "places": {"journal": 0, "ledger": 0, "index": 0}, "engine": "Db", "generation": 2, "settled": 1, '
        b'"paths": ["d"]}\nc4a68e4e\n'
    )
    assert labels.read_label(files, "d") == labels.Label(DIRECTORIES.places("d"), "Db", 2, 1, ["d"])


def test_store_mark(files):
    write_mark(files, ["d"], counters := StoreMark("i b", 1, 2, [3]))
    assert files.read_bytes("d/STORE_MARK") == (
        b'{"v": 1, "owner": "i b", "sequence": 1, "next_id": 2, "chosen_ids": [3]}\nd2b17c26\n'
    )
    assert read_mark(files, ["d"], "i b") == counters


def test_replaced_directory_and_removed_logs(files):
    record_replacement(files, "d", "old", 3)
    assert files.read_bytes("d/current/REPLACES") == b'{"v": 1, "path": "old", "generation": 3}'
    RemovedLogs(files, "d", [2, 4], 4).add([range(2), range(3, 4)])
    assert files.read_bytes("d/REMOVED_LOGS") == b'{"v": 1, "removed": [[0, 1], [3, 3]]}\n'
    assert RemovedLogs(files, "d", [2, 4], 4).unexplained == []


async def test_garbage_collection_schedule(files):
    runtime = SimpleNamespace(files=files, now=lambda: 10.0, wall_ms=lambda: 50_000)
    worker, major = RealRuntime().workers("schedule"), SimpleNamespace(last=0.0)
    await Schedule(runtime, "d", {"minor": SimpleNamespace(last=9.0), "major": SimpleNamespace(last=2.0)}).save(worker)
    assert files.read_bytes("d/GC_SCHEDULE") == b'{"v": 1, "minor": 49000, "major": 42000}\n'
    await Schedule(runtime, "d", {"major": major}).load(worker)
    assert major.last == 2.0
    await worker.close()


async def test_truncation_mark(driver):
    await driver.tree.make((paths := LogPaths("/ns", "s")).root)
    await driver.tree.make(path := paths.truncation((await driver.tree.get(paths.root)).write_id))
    plain = mark.Mark(path, DLSN(2, 1, 0), -1)
    full = mark.Mark(path, DLSN(4, 0, 0), -1, 3, DLSN(3, 0, 0), DLSN(2, 5, 1).tagged(0), ((4, 9),))
    assert mark._encode(plain) == b'{"before":"AQAAAAAAAAACAAAAAAAAAAEAAAAAAAAAAA==","v":1}'
    assert mark._encode(full) == (
        b'{"before":"AQAAAAAAAAAEAAAAAAAAAAAAAAAAAAAAAA==","deleted":"AQAAAAAAAAACAAAAAAAAAAUAAAAAAAAAAQ==",'
        b'"deleted_tag":0,"discarded":"AQAAAAAAAAADAAAAAAAAAAAAAAAAAAAAAA==","seen":[[4,9]],"superseded":3,"v":1}'
    )
    for written in (plain, full):
        await write_mark_of_stream(driver.tree, written)
        found = await mark.read_mark(driver.tree, paths)
        assert (replace(found, version=-1), found.deleted.tag) == (written, written.deleted.tag)


async def test_offload_index(driver):
    await driver.tree.make((paths := LogPaths("/ns", "s")).root)
    index, segment = offloaded.OffloadIndex(driver.tree, paths), SegmentMetadata(ledger_id=7, first_txid=1, number=1)
    await index.add(copy := offloaded.Offloaded(segment, 1, 2, 3, 4, "s3://é", 5, "x"))
    assert await stored(driver, f"{paths.offload(await index.incarnation())}/000000000000000001") == (
        b'{"bytes":3,"entries":2,"file_bytes":5,"rows":4,"segment":%s,"sequence_id":1,"sums":"x",'
        b'"uri":"s3://\\u00e9","v":1}' % json.dumps(encode_segment(segment).decode()).encode()
    )
    assert await index.get(1) == copy


def test_intent():
    plain, full = Intent("s", "m", 1), Intent("s", "m", 1, 2, True)
    assert plain.encode() == b'{"v":1,"stream":"s","mark":"m","time":1,"seen":null,"has_entries":false}'
    assert full.encode() == b'{"v":1,"stream":"s","mark":"m","time":1,"seen":2,"has_entries":true}'
    assert [Intent.decode(each.encode(), "p") for each in (plain, full)] == [plain, full]


async def test_settings(driver):
    settings, values = NamespaceSettings(driver.tree, "/ns"), {"write": {"linger": 0.5, "a": None}, "codec": "kv1"}
    await settings.put(values)
    assert await stored(driver, settings_path("/ns", None)) == b'{"codec":"kv1","v":1,"write":{"a":null,"linger":0.5}}'
    assert (await settings.get()).value == values


async def test_staging_run(driver):
    for name, query, text in ("a", None, b"null"), ("b", "q", b'"q"'):
        path = staging.run_path("/sink", 3, name)
        await staging.begin_run(driver.tree, path, query, 5)
        assert await stored(driver, path) == b'{"query":%s,"state":"open","time":5,"v":1}' % text
        run = await staging.load_run(driver.tree, path)
        assert (run.epoch, run.name, run.query, run.time) == (3, name, query, 5)


def test_sink_marker():
    plain = marker.Marker(7, "r")
    full = marker.Marker(7, "r", "s", "f", "q", marker.State.PUBLISHING, {"b": (1, 2), "a": (3, 5)}, 2, 1, 9)
    assert marker.encode_marker(plain) == (
        b'{"epoch":7,"fingerprint":null,"next":0,"parts":0,"query":null,"run":"r","staged":null,"state":"done",'
        b'"streams":{},"time":0,"v":1}'
    )
    assert marker.encode_marker(full) == (
        b'{"epoch":7,"fingerprint":"f","next":1,"parts":2,"query":"q","run":"r","staged":"s","state":"publishing",'
        b'"streams":{"a":[3,5],"b":[1,2]},"time":9,"v":1}'
    )
    assert [marker.decode_marker(marker.encode_marker(each), "p") for each in (plain, full)] == [plain, full]


def test_topic_list():
    configs = {"retention.ms": None, "cleanup.policy": ""}
    topics = {
        "b": topic.Topic("b", "2", 0, (-1,), configs, topic.Origin.STREAM, topic.State.DELETING, True),
        "a": topic.Topic("a", "1", 2, (1, 2)),
    }
    assert topic.encode_topics(topics) == (
        b'{"topics":{"a":["1",2,[1,2],{},"created","ready"],"b":["2",0,[-1],{"cleanup.policy":"none",'
        b'"compaction.enabled":"true","retention.ms":null},"stream","deleting"]},"v":1}'
    )
    assert topic.decode_topics(topic.encode_topics(topics), "p") == topics


async def test_broker_registration(driver, namespace):
    node = members.Node(1, {"SSL": members.Endpoint("h", 9)}, "/ns/.kafka/brokers/new", 2, True)
    assert node.encode() == b'{"v": 1, "id": 1, "endpoints": {"SSL": ["h", 9]}, "level": 2, "acls": true}'
    await driver.tree.make("/ns/.kafka/brokers")
    await driver.tree.create(node.path, node.encode())
    await driver.tree.create("/ns/.kafka/brokers/old", b'{"v": 1, "id": 2, "endpoints": {"SSL": ["h", 9]}}')
    found = await members.read_brokers(namespace)
    assert found == {1: node, 2: members.Node(2, node.endpoints, "/ns/.kafka/brokers/old")}
    assert found[1].address == "h:9"


async def test_table_and_producer_id_counter(driver, namespace):
    table = tables.Table(driver.tree, "/table")
    await table.update(lambda _: asyncio.sleep(0, {"b": 1, "a": 2}))
    assert await stored(driver, "/table") == b'{"v": 1, "rows": {"b": 1, "a": 2}}'
    assert list((await table.read()).items()) == [("b", 1), ("a", 2)]

    await ProducerIds(namespace).next()
    assert await stored(driver, "/ns/.kafka/producer-ids") == b'{"v": 1, "next": 1000, "token": "u"}'
    assert await ProducerIds(namespace).highest() == 999


async def test_backup_status(driver):
    status = backup_status.BackupStatus("h", "/d", 7, None, 5, 1500, "full")
    await backup_status.publish_status(driver, "0123abcd", status)
    assert await stored(driver, f"{await cluster_directory(driver)}/backups/0123abcd") == (
        b'{"v": 1, "host": "h", "directory": "/d", "number": 7, "backup_ms": null, "report_ms": 5, '
        b'"max_age_seconds": 1500, "error": "full"}'
    )
    assert await backup_status.read_statuses(driver) == {"0123abcd": status}


async def test_requests_for_access_copies(driver):
    records = access_copies.AccessCopyRecords(driver.tree, await cluster_directory(driver))
    for path in "/b", "/a":
        await records.request(path)
    assert await stored(driver, "access-copies") == b'{"v":1,"namespaces":["/a","/b"]}'
    published = await records.publish(access_copies.CopyStatus("h", {"/a/.kafka/acls": 7}))
    assert await stored(driver, published.path) == b'{"v":1,"host":"h","write_ids":{"/a/.kafka/acls":7}}'


def test_access_copy():
    copied = access_copy.CopiedList.of(namespace="/a", next_id=3, write_id=7, data=b"head", parts={"2f-0": b"part"})
    copy = access_copy.AccessCopy({"/a/.kafka/acls": copied})
    text = (
        b'{"v": 1, "lists": {"/a/.kafka/acls": {"namespace": "/a", "next_id": 3, "write_id": 7, "data": "aGVhZA==", '
        b'"parts": {"2f-0": "cGFydA=="}}}}'
    )
    assert access_copy.ACCESS_COPY_FORMAT.encode(copy) == (data := b"%s\n%08x\n" % (text, zlib.crc32(text)))
    assert access_copy.ACCESS_COPY_FORMAT.decode(data, "file") == copy
    assert rotation.access_copy_name("id") == "access-bf396750"


def test_unsaved_revocations_and_the_rows_of_subscribers():
    unsaved = access_lists._Unsaved([["alice", "SCRAM-SHA-256"]])
    assert access_lists._UNSAVED.encode(unsaved) == b'{"v":1,"keys":[["alice","SCRAM-SHA-256"]]}'
    assert SubscriberChange("job", DLSN(2, 3, 4)).row("s") == (["s", "job", str(DLSN(2, 3, 4))], True)
    assert SubscriberChange("job", None, exists=False).row("s") == (["s", "job", ""], False)


async def test_lists_in_parts(driver, namespace):
    await format_level.mark_new_cluster(driver)
    assert await stored(driver, f"{await cluster_directory(driver)}/formats") == b'{"v": 1, "level": 3}'
    assert parts.encode_head({"2f-0": b""}) == b'{"v":3,"parts":{"2f-0":"47DEQpj8"}}'
    await topic_list.TopicList(namespace).update(lambda _: asyncio.sleep(0, {"t": topic.Topic("t", "i", 2, (1, 3))}))
    await lists.LargeTable(namespace, "node-ids").update(lambda _: asyncio.sleep(0, {"t": 7}))
    for name, data in {
        "topics/0c-0": b'{"topics":{"t":["i",2,[-1,-1],{},"created","ready"]},"v":1}',
        "topics/0c-1": b'{"v":1,"leaders":[[1,3]]}',
        "node-ids/0c-0": b'{"rows":{"t":[1,7]},"v":1}',
    }.items():
        assert zlib.decompress(await stored(driver, f"/ns/.kafka/parts/{name}")) == data


async def check_both_forms(driver, shared, value, data):
    """A list with one bucket stores the same bytes there as releases up to 0.4.0 did in its only record."""
    await shared.update(lambda _: asyncio.sleep(0, value))
    [part] = (await shared.load())[1].parts.values()
    assert zlib.decompress(part) == data
    await driver.tree.write(shared.path, data)
    assert await shared.read() == value


@pytest.mark.parametrize(
    ("host", "data"),
    [
        ("*", b'{"v":1,"acls":{"User:a":[[3,2,"t",3,3,"*"]]}}'),
        ("10.0.0.0/8", b'{"v":2,"acls":{},"ranges":{"User:a":[[3,2,"t",3,3,"10.0.0.0/8"]]}}'),
    ],
)
async def test_acls(driver, namespace, host, data):
    rules = frozenset([acls.Acl("User:a", acls.Operation.READ, acls.ResourceType.TOPIC, "t", host=host)])
    confirmed = frozenset() if host == "*" else rules
    await check_both_forms(driver, acls.AclList(namespace), acls.StoredAcls(rules, confirmed), data)


async def test_credentials(driver, namespace):
    users = {("a", "SCRAM-SHA-256"): credentials.Credential(4096, b"s", b"k", b"l")}
    data = b'{"v":1,"rows":[["a","SCRAM-SHA-256",4096,"cw==","aw==","bA=="]]}'
    await check_both_forms(driver, credentials.Credentials(namespace), users, data)


def test_the_copy_of_the_producer_state():
    stored = producer_state._FORMAT.encode(producer_state._Copy(7, "S1MB//////////8="))
    assert stored == b'{"v": 1, "segment": 7, "snapshot": "S1MB//////////8="}\n7c056ed0\n'


def test_segment_label():
    stream = label.StreamLabel("a", 3, {"codec": "kv1"}, {}).with_segments(
        None, SegmentMetadata(ledger_id=7, first_txid=9, number=1)
    )
    ledger = label.LedgerLabel.of(LedgerMetadata(7, 1, 1, 1, {0: (B,)}, password=b"secret"))
    payload = (own := label.Label(label.Kind.SEGMENT, "/ns", [stream], [ledger])).encode()
    assert payload[:3] == b"BL\x01"
    text = zlib.decompress(payload[3:]).replace(b'"defaults_stamp":null,', b"").replace(b'"stamp":null,', b"")  # 0.5.0
    assert text == (
        b'{"kind":"segment","ledgers":[{"ack_quorum":1,"custom":{},"digest":"CRC32C","ensemble":["b:1"],"id":7,'
        b'"write_quorum":1}],"namespace":"/ns","streams":[{"defaults":{},"life":3,"name":"a","offloads":[],'
        b'"previous":null,"segments":["5;7;9;1;0;0;-1"],"settings":{"codec":"kv1"},"topic_mark":null}],"v":1}'
    )
    extended = payload[:3] + zlib.compress(text.replace(b'"life"', b'"new":1,"life"').replace(b'"v"', b'"new":1,"v"'))
    assert label.decode_label(SimpleNamespace(flags=1, payload=extended), 7) == own


def test_decision_label():
    decision = label.Decision(label.Action.TRUNCATION, committed=True, cut=label.Cut("b", "d", 5, 1))
    assert zlib.decompress(label.Label(label.Kind.RECEIPT, "/ns", [], [], decision=decision).encode()[3:]) == (
        b'{"decision":{"action":"truncation","committed":true,"cut":["b","d",5,1],"defaults":null,"quotas":[],'
        b'"rows":[],"stamp":0,"streams":[],"topic":null},"kind":"receipt","ledgers":[],"namespace":"/ns","streams":[],"v":1}'
    )


async def test_ca_status(driver):
    await ca_status.publish_ca_status(driver, "host1", ca_status.CaStatus("f0", False))
    await ca_status.request_exclusive(driver, "f0")
    assert await stored(driver, "ca/host1") == b'{"v": 1, "ca": "f0", "exclusive": false}'
    assert await stored(driver, "ca-exclusive") == b"f0"
