"""A restore gets the newer segments back from the bookies (spec metadata §12.11)."""

import asyncio
from contextlib import suppress
from functools import wraps
from inspect import signature
from io import BytesIO
from itertools import count

import pytest

from bookkeeper import (
    CompactionPolicy,
    MergingPolicy,
    Position,
    PublishKey,
    Replication,
    RetentionMode,
    RetentionPolicy,
    StreamPolicy,
)
from bookkeeper.administration import Admin
from bookkeeper.administration.backup.export import write_backup
from bookkeeper.administration.backup.files import verify
from bookkeeper.administration.backup.restore import restore
from bookkeeper.broker import BrokerConfiguration
from bookkeeper.broker.access.authorizer import TOPIC, Access, Authorizer
from bookkeeper.client.reads.replicas import Replicas, Reply
from bookkeeper.client.wire.results import READ
from bookkeeper.errors import BookKeeperError, IllegalOpError, MetadataError, UnsafeOperationError
from bookkeeper.metadata.api import ANY
from bookkeeper.metadata.cluster_state.backup_file import Header
from bookkeeper.metadata.cluster_state.backup_status import BackupStatus, publish_status
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords, MachineRecord
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.protocol.availability import decode_availability, encode_availability
from bookkeeper.restoring.ledgers import HeldLedgers
from bookkeeper.streams.catalog import receipts
from bookkeeper.streams.catalog.namespaces import bind
from bookkeeper.streams.catalog.offloads import Offloaded
from bookkeeper.streams.formats.binding import Binding, encode_binding
from bookkeeper.streams.formats.keyed import Codec
from bookkeeper.streams.publishing import publisher
from bookkeeper.streams.rows.ddl import parse_columns
from bookkeeper.streams.segments.named import NamedSegments
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.acls import Operation
from bookkeeper.topics.catalog import Topics
from tests.simulator.workloads.streams.base import namespace_of
from tests.support.archives import files_in, offload

from .scenario import play

URI = "memory://test"
GC_SECONDS = 25


class Site:
    """A client of a simulated cluster, which also acts as its operator."""

    def __init__(self, s):
        self.s, self.cluster, self.runtime = s, s.cluster, s.cluster.client_runtime("w")

    async def connect(self):
        self.bk = await self.cluster.client(self.runtime).__aenter__()
        self.ns, self.admin = namespace_of(self.s, self.bk, path="/ns"), Admin(self.bk)

    async def back_up(self, namespaces=("/ns",)):
        driver, self.backup = self.cluster.driver("w"), BytesIO()
        header = Header(instance_id=await driver.admin.instance_id(), time_ms=self.runtime.wall_ms(), layout=None)
        await write_backup(driver, header, namespaces, self.backup)

    async def restore(self, kept=(), **options):
        """Lose the store, restore the backup, and give the bookies time to report."""
        store, checkers = self.cluster.store, self.cluster.store.on_change
        self.cluster.restore_metadata({table: [] for table in Table} | {Table.TREE: [*kept]})
        store.on_change = None
        await self.bk.close()
        await (driver := MemoryDriver(store, self.runtime, name="w")).open()
        await restore(self.runtime, driver, URI, self.backup, verify(self.backup), **options)
        await driver.close()
        self.s.metadata.restored(store)
        store.on_change = checkers
        await asyncio.sleep(15)
        await self.connect()

    async def recover(self):
        """Restore, and resume garbage collection without force. Return the report's streams by name."""
        await self.restore()
        await self.admin.resume_gc(plan := await self.admin.plan_resume_gc())
        await asyncio.sleep(GC_SECONDS)
        return {each.name: each for each in plan.report.streams}

    async def write(self, name, *segments, **options):
        for text in segments:
            async with self.ns.open_writer(name, create=True) as writer:
                for each in text:
                    await writer.append(each.encode(), **options)

    async def records(self, name, **options):
        async with self.ns.open_reader(name, tail=False, **options) as reader:
            return [(each.sequence_id, each.position, each.txid, each.value) async for each in reader]

    async def read(self, name, **options):
        return b"".join(each[-1] for each in await self.records(name, **options)).decode()

    async def publish(self, epoch, batch, **options):
        """Publish a segment for each character."""
        staging, drafts = await self.ns.stage("sink", epoch), {}
        for name, text in batch.items():
            await self.ns.create(name, exist_ok=True)
            for each in text:
                async with await staging.open_segment(name) as segment:
                    await segment.append_batch([each.encode()])
                    drafts.setdefault(name, []).append(await segment.finish())
        if options.pop("backs_up", False):
            await self.back_up()
        return await self.ns.publish_segments(drafts, PublishKey("sink", epoch), staging=staging, **options)


def simulated(test):
    """Run a coroutine as a test on four bookies. It gets a `Site` that has a backup of an empty namespace."""

    async def prepared(site, arguments):
        await site.connect()
        await bind(site.bk.context.driver.tree, "/ns", encode_binding(Binding.to(URI)))
        await site.back_up()
        await test(site, **arguments)

    @wraps(test)
    def run(**arguments):
        settings = {"gcWaitTime": 10_000, "flushInterval": 10_000}
        play(lambda s: s.on("w", prepared(Site(s), arguments)), bookies=4, settings=settings)

    run.__signature__ = signature(test).replace(parameters=[*signature(test).parameters.values()][1:])
    return run


@simulated
async def test_the_first_writer_gets_later_segments_and_new_streams_back(site):
    await site.write("old", "ab")
    await site.back_up()
    await site.write("old", "c", "de")
    await site.ns.create("typed")
    schema = await site.ns.context.settings("typed").evolve_schema(parse_columns("id bigint"))
    await site.publish(0, {"typed": "x"})
    before = await site.records("old")
    await site.restore()
    await site.write("old", "f")
    *restored, added = await site.records("old")
    assert (restored, added[0]) == (before, 5)
    assert await site.ns.context.settings("typed").schema() == schema
    assert "stream old in /ns: restored 3 records in 2 segments" in str(await site.admin.roll_forward())


@simulated
async def test_healthy_bookies_cause_neither_a_timeout_nor_a_repair(site):
    await site.write("a", "xy")
    await site.restore()
    began = site.runtime.now()
    assert (await site.admin.roll_forward()).streams[0].records == 2
    assert site.runtime.now() - began < site.bk.context.bookies.read_timeout
    assert not [each async for each in site.cluster.driver("w").underreplication.list()]


@simulated
async def test_a_ledger_that_was_claimed_after_the_backup_gets_no_second_writer(site):
    ledger_id = await site.bk.reserve_ledger()
    await site.back_up()
    async with site.bk.claim_ledger(ledger_id) as writer:
        await writer.append(b"acknowledged")
    await site.restore()
    with pytest.raises(IllegalOpError, match="not reserved"):
        await site.bk.claim_ledger(ledger_id)


@simulated
async def test_the_option_turns_it_off(site):
    await site.write("a", "x")
    await site.restore(roll_forward=False)
    await site.write("a", "y")
    assert (await site.read("a"), await site.admin.roll_forward()) == ("y", None)


@pytest.mark.parametrize("quorums", [(3, 3, 2), (3, 2, 2)])
@pytest.mark.parametrize("in_backup", [False, True])
@simulated
async def test_a_changed_ensemble_is_found_although_a_bookie_is_gone(site, quorums, in_backup):
    await site.ns.set_policy(StreamPolicy(replication=Replication(*quorums)))
    writer = await site.ns.open_writer("a", create=True)
    await writer.append(b"a")
    if in_backup:
        await site.back_up()
    ledger = writer.core.open_segment.ledger
    await site.cluster.stop_bookie((gone := ledger.metadata.ensembles[0][0]).partition(":")[0])
    for each in "bcdefg":
        await writer.append(each.encode())
        await asyncio.sleep(0.5)
    assert len(ledger.metadata.ensembles) > 1
    await writer.abort()
    await site.restore()
    with pytest.raises(MetadataError, match="have not reported"):
        await site.write("a", "x")
    await site.cluster.driver("w").cookies.remove(gone, ANY)
    await site.write("a", "h")
    assert await site.read("a") == "abcdefgh"
    assert (await site.admin.plan_resume_gc()).risks == ()


@pytest.mark.parametrize("has_receipts", [False, True])
@simulated
async def test_streams_that_shared_a_name_stay_apart_through_interruptions(site, has_receipts):
    site.ns.context.decisions.enabled = has_receipts
    for name in ("a", "b", "recreated", "deleted"):
        await site.write(name, name[0])
    await site.ns.delete("deleted")
    await site.back_up()
    for old, new in ("ac", "ba", "cb"):
        await site.ns.rename(old, new, reuse_name=True)
    await site.ns.delete("recreated")
    for name in ("a", "b", "recreated"):
        await site.write(name, "1", "2")
    await site.restore()
    checkers, changes = site.cluster.store.on_change, []

    def interrupt(table, key, record):
        checkers(table, key, record)
        if "roll-forward" not in key and "/lock/" not in key and key not in changes:
            changes.append(key)
            attempt.cancel()

    site.cluster.store.on_change = interrupt
    for attempts in count():  # noqa: B007
        await asyncio.wait([attempt := asyncio.ensure_future(site.admin.roll_forward())])
        if not attempt.cancelled():
            break
    assert attempts > 5
    aside = {each.name: "r" for each in attempt.result().streams if each.former_name == "recreated"}
    assert len(aside) == (not has_receipts)
    found = {name: await site.read(name) async for name in site.ns.list()}
    assert found == {"a": "b12", "b": "a12", "recreated": "12"} | aside


@pytest.mark.parametrize("may_lack_receipts", [False, True])
@simulated
async def test_new_grown_and_recreated_topics_come_back_and_new_ones_stay_closed_if_acls_may_be_missing(
    site, monkeypatch, may_lack_receipts
):
    if may_lack_receipts:
        monkeypatch.setattr(receipts, "certain_ms", lambda: 0)
    topics = Topics(site.ns)
    for name in ("grown", "again"):
        await topics.create(name, 2)
        await site.write(f"{name}/1", "o")
    await site.back_up()
    await topics.add_partitions("grown", 4)
    await topics.delete("again")
    for name in ("again", "new"):
        await topics.create(name, 3, {"retention.ms": "86400000"})
    for name in ("grown", "again", "new"):
        await site.write(f"{name}/2", "n")
    before = dict(await topics.stored())
    await site.restore()
    await site.ns.context.gate.enter()
    assert dict(await Topics(site.ns).stored()) == before
    assert [await site.read(f"again/{index}") for index in range(3)] == ["", "", "n"]
    assert "topic new in /ns, newer than the backup: restored 1 record" in str(await site.admin.roll_forward())
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": True,
    }
    await (authorizer := Authorizer(site.ns, BrokerConfiguration.from_mapping(settings))).start()
    access = Access(authorizer, "app", "127.0.0.1")
    readable = [name for name in before if access.allows(Operation.READ, TOPIC, name)]
    assert readable == (["grown"] if may_lack_receipts else [*before])
    await site.admin.resume_gc(await site.admin.plan_resume_gc())
    await site.ns.context.gate.follow()
    assert all(access.allows(Operation.READ, TOPIC, name) for name in before)


@simulated
async def test_a_namespace_that_the_backup_lacks_is_created(site):
    await site.back_up([])
    await site.write("a", "xy")
    assert (await site.recover())["a"].new
    assert await site.read("a") == "xy"


@simulated
async def test_a_sink_does_not_publish_twice_and_its_staged_ledgers_are_kept(site):
    await site.publish(0, {"a": "0", "b": "0"}, backs_up=True)
    await site.publish(1, {"b": "1"}, supersede=True)
    await site.recover()
    assert (await site.publish(1, {"b": "1"})).already
    await site.ns.collect_staged(lost_after=0)
    assert [await site.read(name) for name in "ab"] == ["0", "1"]


class Died(Exception):
    pass


@pytest.mark.parametrize("then", ["refused", "nothing", "retry", "append"])
@simulated
async def test_a_publish_without_a_full_receipt_counts_only_if_someone_saw_it(site, then):
    tree, batch = site.ns.context.tree, {"a": "0", "b": "0"}

    async def commit(operations):
        publishes = any("logrecs" in each.path for each in operations)
        written = None if publishes and then == "refused" else await type(tree).commit(tree, operations)
        if publishes:
            del tree.commit
            raise Died
        return written

    tree.commit = commit
    with pytest.raises(Died):
        await site.publish(0, batch)
    if then == "retry":
        await site.publish(0, batch)
    elif then != "nothing":
        await site.write("a", "x")
    await site.recover()
    assert await site.read("b") == ("0" if then in ("retry", "append") else "")
    await site.publish(0, batch)
    assert [(await site.read(name)).count("0") for name in "ab"] == [1, 1]


@simulated
async def test_an_interrupted_publish_in_parts_is_finished(site, monkeypatch):
    monkeypatch.setattr(publisher, "SEGMENTS_PER_TRANSACTION", 1)
    publish_part = publisher.Publisher._publish_part

    async def die_after_part(*arguments):
        await publish_part(*arguments)
        raise Died

    with monkeypatch.context() as patch, suppress(Died):
        patch.setattr(publisher.Publisher, "_publish_part", die_after_part)
        await site.publish(0, {"a": "01", "b": "2"})
    await site.recover()
    assert await site.read("a") == "0"
    await site.ns.maintain()
    assert [await site.read(name) for name in "ab"] == ["01", "2"]


@pytest.mark.parametrize("grace", [0, 3600])
@pytest.mark.parametrize("merges", [False, True])
@simulated
async def test_copies_are_used_once_their_sources_are_gone(site, grace, merges):
    await site.ns.create("a")
    if merges:
        await site.ns.enable_merging()
    rewriting = (
        {"merging": MergingPolicy(1 << 20, 2, grace)} if merges else {"compaction": CompactionPolicy(grace=grace)}
    )
    await site.ns.set_policy(StreamPolicy(codec=Codec.KV1, **rewriting), "a")
    await site.write("a", "ab", key=b"1")
    await site.back_up()
    await site.write("a", "cd", "ef", "gh", key=b"2")
    written = await site.records("a")
    await site.ns.compact("a", force=True)
    rewritten = await site.records("a")
    await asyncio.sleep(GC_SECONDS)
    await site.recover()
    assert await site.records("a") == (written if grace else rewritten)
    await site.write("a", "i", key=b"2")
    await site.ns.compact("a", force=True)
    assert await site.read("a") == ("abcdefghi" if merges else "bi")


@pytest.mark.parametrize("forgetful", [1, 3])
@simulated
async def test_a_source_that_bookies_have_partly_deleted_is_repaired_or_replaced(site, monkeypatch, forgetful):
    async def listed(self, bookie, real=Replicas.listed, **options):
        found = await real(self, bookie, **options)
        if found and self.metadata.ledger_id == source.ledger_id and bookie in source.ensemble_at(0)[:forgetful]:
            return decode_availability(encode_availability(range(source.last_entry_id)))
        return found

    await site.ns.enable_merging()
    await site.write("a", "a", "b", "c", "d")
    await site.ns.set_policy(StreamPolicy(merging=MergingPolicy(1 << 20, 2, 3600)), "a")
    first = (await site.ns.info("a")).segments[0]
    source = await site.bk.get_ledger_metadata(first.ledger_id)
    await site.back_up()
    await site.ns.compact("a", force=True)
    assert (await site.ns.info("a")).segments[0].merged
    await site.write("a", "e")
    monkeypatch.setattr(Replicas, "listed", listed)
    await site.restore()
    await site.admin.roll_forward()
    marked = [each.ledger_id async for each in site.cluster.driver("w").underreplication.list()]
    is_replaced = (await site.ns.info("a")).segments[0].merged is not None
    assert (marked, is_replaced) == (([], True) if forgetful == 3 else ([source.ledger_id], False))
    assert await site.read("a") == "abcde"


@simulated
async def test_offloaded_segments_keep_their_files(site):
    await site.write("a", "a")
    await site.ns.add_archive("/archive")
    await site.back_up()
    await site.write("a", "b", "c")
    stream = await Stream.load(site.ns.context, "a")
    for each in (segments := (await stream.segments.load()).segments[:2]):
        await stream.offloads.add(Offloaded(each, each.sequence_id, 2, 1, 1, f"file:///{each.number}", 1, ""))
    await stream.release_offloaded(segments)
    before = await stream.offloads.load()
    await asyncio.sleep(GC_SECONDS)
    assert (await site.recover())["a"].gaps == ()
    assert await site.ns.context.offloads("a").load() == before
    assert await site.ns.archives() == ["/archive"]


@simulated
async def test_files_that_retention_relied_on_are_listed_again_and_deleted_ones_stay_hidden(site, tmp_path):
    await site.write("a", "a")
    await site.ns.add_archive(str(tmp_path))
    await site.back_up()
    await site.write("a", "b", "c", "d")
    await offload(site.ns, "a", tmp_path, [1, 2, 3], release=False)
    await site.ns.purge("a", RetentionPolicy(RetentionMode.AUTO, max_bytes=0))
    await site.ns.update_policy("a", offloaded_files="delete")
    await site.ns.truncate("a", Position(2, 0, 0), delete=True)
    before = await site.records("a")
    await asyncio.sleep(GC_SECONDS)
    await site.recover()
    assert (await site.records("a"), len(before), files_in(tmp_path)) == (before, 3, [2, 3])


@simulated
async def test_segments_of_older_writers_leave_a_reported_gap_that_keeps_its_offsets(site, monkeypatch):
    await site.write("a", "a")
    with monkeypatch.context() as patch:
        patch.setattr(NamedSegments, "label", lambda *_: b"")
        await site.write("a", "bc", "d")
    await site.write("a", "e")
    await site.restore()
    plan = await site.admin.plan_resume_gc()
    assert (plan.report.streams[0].gaps, plan.report.left_over) == (((1, 3),), (1, 2))
    with pytest.raises(UnsafeOperationError):
        await site.admin.resume_gc(plan)
    await site.write("a", "f")
    with pytest.raises(BookKeeperError):
        await site.read("a")
    assert [each[0] for each in await site.records("a", skip_lost=True)] == [0, 4, 5]


@simulated
async def test_a_start_that_was_deleted_without_a_receipt_stops_no_reader(site):
    site.ns.context.decisions.enabled = False
    await site.write("a", "a")
    await site.back_up()
    await site.write("a", "b", "c", "d")
    await site.ns.truncate("a", Position(4, 0, 0), delete=True)
    await asyncio.sleep(GC_SECONDS)
    assert (await site.recover())["a"].gaps == ((0, 2),)
    assert [each[0] for each in await site.records("a")] == [3]


@pytest.mark.parametrize("later", [2, 25])
@simulated
async def test_a_first_segment_that_was_open_in_the_backup_and_is_gone_stops_no_reader(site, later):
    async with site.ns.open_writer("a", create=True) as writer:
        await writer.append(b"x")
        await site.back_up()
    await site.write("a", "y", "z", *["k"] * later)
    await site.ns.truncate("a", Position(4, 0, 0), delete=True)
    await asyncio.sleep(GC_SECONDS)
    await site.restore()
    await site.write("a", "e")
    assert await site.read("a") == "k" * later + "e"


@simulated
async def test_a_segment_that_was_open_in_the_backup_and_is_gone_can_be_skipped(site):
    await site.write("a", "a")
    async with site.ns.open_writer("a") as writer:
        await writer.append(b"x")
        await site.back_up()
    await site.write("a", "b")
    await site.bk.delete_ledger((await site.ns.info("a")).segments[1].ledger_id, ignore_stream=True)
    await asyncio.sleep(GC_SECONDS)
    await site.restore()
    assert (await site.admin.roll_forward()).streams[0].gaps == ((1, 1),)
    assert await site.read("a", skip_lost=True) == "ab"


@simulated
async def test_nothing_expires_or_is_compacted_until_the_operator_resumes(site):
    expiring = StreamPolicy(RetentionPolicy(RetentionMode.AUTO, 5.0), codec=Codec.KV1)
    for name, policy in {"a": expiring, "b": StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy())}.items():
        await site.ns.create(name)
        await site.ns.set_policy(policy, name)
        await site.write(name, "xy", key=b"k")
    await site.restore()
    for pause in (170, 0):  # a hold without risks would end by itself meanwhile
        await site.ns.maintain()
        await asyncio.sleep(pause)
    assert [await site.read(name) for name in "ab"] == ["xy", "xy"]
    await site.admin.resume_gc(await site.admin.plan_resume_gc())
    await site.ns.maintain()
    assert [await site.read(name) for name in "ab"] == ["", "y"]


@simulated
async def test_an_unknown_password_waits_for_a_client_that_has_it(site):
    def use_password():
        site.ns.context.ledgers = site.ns.context.ledgers.like(Replication(password=b"secret"), {})

    use_password()
    await site.write("a", "x")
    await site.restore()
    with pytest.raises(BookKeeperError, match="open its namespace with that password"):
        await site.admin.roll_forward()
    use_password()
    await site.write("a", "y")
    assert await site.read("a") == "xy"


@simulated
async def test_the_same_backup_can_be_restored_again(site):
    await site.write("a", "a")
    await site.back_up()
    for each in "bc":
        await site.write("a", each)
        await site.recover()
    assert await site.read("a") == "abc"


@simulated
async def test_receipts_expire_except_the_latest_of_a_sink(site, monkeypatch):
    monkeypatch.setattr(receipts, "PERIOD_MS", 100)
    await site.publish(0, {"a": "0"})
    await site.publish(1, {"a": "1"})
    for ledgers in (4, 3, 3):
        await site.ns.maintain()
        assert len(site.s.metadata.ledger_ids()) == ledgers
        await asyncio.sleep(20)


@simulated
async def test_a_namespace_that_has_survived_only_gets_its_ledgers_back(site):
    await site.write("a", "o")
    await site.back_up()
    await site.ns.delete("a")
    await site.write("a", "x", "y")
    await site.restore([each for key, each in site.cluster.store.records(Table.TREE).items() if key[2:5] == "/ns"])
    await site.admin.roll_forward()
    assert await site.read("a") == "xy"
    assert [name async for name in site.ns.list()] == ["a"]


@simulated
async def test_a_restored_ledger_stays_fenced_after_a_power_loss(site):
    await site.write("a", "x")
    for each in site.cluster.bookies.values():
        each.parts.ledgers.fence_orphan(0)
    held = await HeldLedgers(site.bk, [*map(site.cluster.bookie_id, site.cluster.names)], [b""], ()).get(0)
    await held._password()
    site.cluster.machine(name := min(held.held).partition(":")[0]).power_off()
    await site.s.start(name)
    assert site.cluster.bookies[name].storage.is_fenced(0)


@pytest.mark.parametrize(("seconds", "gaps"), [(10, ()), (100, ((1, 1),))])
@simulated
async def test_a_read_error_costs_a_segment_only_if_it_lasts_and_the_operator_forces(site, monkeypatch, seconds, gaps):
    await site.write("a", "x", "y", "z")
    await site.restore()
    read = Replicas.one

    async def fail(replicas, *arguments):
        return Reply(READ) if replicas.metadata.ledger_id == 1 else await read(replicas, *arguments)

    monkeypatch.setattr(Replicas, "one", fail)
    asyncio.get_running_loop().call_later(seconds, monkeypatch.undo)
    with pytest.raises(MetadataError, match="cannot read entry 0 of ledger 1"):
        await site.admin.roll_forward()
    assert (await site.admin.roll_forward(force=True)).streams[0].gaps == gaps


@pytest.mark.parametrize("is_newest", [False, True])
@simulated
async def test_commits_after_an_old_backup_come_back_or_are_reported(site, monkeypatch, is_newest):
    monkeypatch.setattr(receipts, "PERIOD_MS", 100)
    if is_newest:
        now_ms = site.runtime.wall_ms()
        await publish_status(site.cluster.driver("w"), "series", BackupStatus("w", "/", 1, now_ms, now_ms, 1))
    await site.publish(0, {"a": "0"})
    await site.publish(1, {"b": "1"})
    await asyncio.sleep(20)
    await site.ns.maintain()
    await asyncio.sleep(GC_SECONDS)
    await site.restore()
    plan = await site.admin.plan_resume_gc()
    assert (await site.publish(1, {"b": "1"})).already
    assert await site.read("b") == "1"
    if is_newest:
        assert (await site.read("a"), plan.risks) == ("0", ())
    else:
        assert "staged ledgers that Spark may have committed: 0" in str(plan.report)
        with pytest.raises(UnsafeOperationError, match="Spark may have committed"):
            await site.admin.resume_gc(plan)


@simulated
async def test_adopted_streams_are_listed_with_the_ids_that_commits_name(site):
    for name in ("idle", "parts/0", "parts/1", "former"):
        await site.write(name, "x")
    await site.back_up()
    await site.ns.rename("former", "renamed")
    async with site.ns.open_writer("busy", create=True) as writer:
        await Topics(site.ns).adopt(["idle", "parts", "busy", "renamed"])
        await writer.append(b"y")
    before = dict(await Topics(site.ns).stored())
    await site.recover()
    assert (len(before), dict(await Topics(site.ns).stored())) == (4, before)
    assert await site.read("renamed") == "x"


@simulated
async def test_an_emptied_segment_does_not_come_back_before_a_compacted_copy(site):
    await site.ns.create("a")
    await site.ns.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy()), "a")
    await site.write("a", "a", "bc", key=b"k")
    await site.ns.compact("a", force=True)
    await site.bk.delete_ledger(1, ignore_stream=True)  # bookies collect the replaced ledgers in any order
    await asyncio.sleep(GC_SECONDS)
    assert (await site.recover())["a"].gaps == ()
    assert await site.read("a") == "c"


@simulated
async def test_busy_bookies_do_not_end_an_attempt(site, monkeypatch):
    await site.write("a", *"abcdefgh")
    await site.restore()
    reads = count()
    monkeypatch.setattr(
        type(site.runtime), "buggify", lambda _, name, *__: name == "read refused" and next(reads) % 10 == 0
    )
    assert (await site.admin.roll_forward()).streams[0].records == 8
    assert next(reads) > 30


@simulated
async def test_the_machine_of_a_formatted_bookie_is_known_after_a_restore(site):
    await site.cluster.stop_bookie("b1")
    await BookieRecords(site.cluster.driver("w")).publish_machine(bookie := site.cluster.bookie_id("b1"), "m")
    cookies = site.cluster.driver("w").cookies
    await cookies.remove(bookie, (await cookies.read(bookie)).version)
    await site.back_up()
    await site.restore()
    assert await BookieRecords(site.cluster.driver("w")).machines([bookie]) == {bookie: MachineRecord("m")}
