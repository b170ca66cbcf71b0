"""A restore repeats deletions, truncations, settings and revocations from their receipts (spec streams §5.8)."""

import asyncio
from contextlib import contextmanager, suppress
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from bookkeeper import Position, Replication, RetentionMode, RetentionPolicy, StreamPolicy
from bookkeeper.client.reads.replicas import Replicas
from bookkeeper.errors import BookKeeperError, LockError, UnsafeOperationError
from bookkeeper.metadata.api import ANY
from bookkeeper.metadata.cluster_state.backup_status import request_path
from bookkeeper.metadata.cluster_state.format_level import raise_format_level
from bookkeeper.streams.catalog.deletion import LockedDeletion
from bookkeeper.streams.catalog.receipts import RECEIPT_KEY, Receipt
from bookkeeper.streams.formats.label import Label
from bookkeeper.streams.retention.policies import encode_policy
from bookkeeper.streams.settings import StreamSettings
from bookkeeper.topics.acls import Acl, Acls, Operation, Permission, ResourceType
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.credentials import Credentials
from tests.support.formats import set_format_level

from .test_roll_forward import GC_SECONDS, Died, simulated

SHORT = StreamPolicy(RetentionPolicy(RetentionMode.AUTO, 5.0))


def acl(user, permission=Permission.ALLOW):
    return Acl(f"User:{user}", Operation.READ, ResourceType.TOPIC, "t", permission_type=permission)


async def contents(site):
    return {name: await site.read(name) async for name in site.ns.list(recursive=True)}


def ledgers(site, *, receipts=False):
    stored = map(site.s.metadata.current, site.s.metadata.ledger_ids())
    return {each.ledger_id for each in stored if (RECEIPT_KEY in each.custom_metadata) == receipts}


async def upgrade(site):
    driver = site.bk.context.driver
    await raise_format_level(driver.tree, await driver.cluster_directory())


@contextmanager
def dying_before_the_outcome(monkeypatch):
    async def add(receipt, label, real=Receipt.add):
        if label.decision.committed:
            raise Died
        await real(receipt, label)

    with monkeypatch.context() as patch, pytest.raises(Died):  # noqa: PT012
        patch.setattr(Receipt, "add", add)
        yield


@pytest.mark.parametrize("collected", [False, True])
@simulated
async def test_a_deletion_concerns_one_life_and_its_ledgers_stay_until_the_operator_resumes(site, collected):
    for name in ("gone", "emptied", "again", "moved", "swapped"):
        await site.write(name, name[0])
    await site.back_up()
    saved = ledgers(site)
    await site.write("brief", "b")
    await site.ns.rename("moved", "away")
    for name in ("gone", "emptied", "again", "brief", "away"):
        await site.ns.delete(name)
    await site.ns.create("emptied")
    await site.write("again", "2")
    await site.ns.rename("swapped", "gone", reuse_name=True)
    before = await contents(site), ledgers(site)
    await asyncio.sleep(GC_SECONDS * collected)
    await site.restore()
    report = await site.admin.roll_forward()
    await site.ns.maintain()
    await asyncio.sleep(170)  # a hold without changes would end by itself
    assert (await contents(site), report.doubts) == ({"again": "2", "emptied": "", "gone": "s"}, ())
    assert saved <= ledgers(site)
    assert "repeated: deleted stream away in /ns" in str(report)
    await site.admin.resume_gc(await site.admin.plan_resume_gc())
    assert (await contents(site), ledgers(site)) == before


@simulated
async def test_decisions_survive_a_second_restore_of_the_same_backup(site):
    await site.write("a", "x")
    await site.write("b", "1", "2")
    await Acls(site.ns).add([acl("left")])
    await site.back_up()
    await site.ns.delete("a")
    await site.ns.truncate("b", Position(2, 0, 0))
    await Acls(site.ns).discard([acl("left")])
    await site.recover()
    await site.write("a", "y")
    await site.recover()
    assert (await contents(site), await Acls(site.ns).read()) == ({"a": "y", "b": "2"}, set())


@simulated
async def test_a_refused_or_interrupted_deletion_keeps_the_stream(site, monkeypatch):
    async def die(*_, **__):
        raise Died

    for name in ("refused", "interrupted"):
        await site.write(name, "x")
    async with site.ns.open_reader("refused", subscriber="s"):
        with pytest.raises(LockError):
            await site.ns.delete("refused")
    with monkeypatch.context() as patch, suppress(Died):
        patch.setattr(LockedDeletion, "run", die)
        await site.ns.delete("interrupted")
    await site.restore()
    [doubt] = (await site.admin.roll_forward()).doubts
    assert "a deletion of stream interrupted in /ns was interrupted, so it is kept" in doubt
    assert await contents(site) == {"interrupted": "x", "refused": "x"}


@simulated
async def test_an_early_reader_of_a_deleted_stream_does_not_hold_the_restore_up(site):
    await site.write("a", "x")
    await site.back_up()
    await site.ns.delete("a")
    await site.restore()
    reader = await site.ns.open_reader("a", subscriber="s")
    await site.admin.roll_forward()
    assert await contents(site) == {}
    await reader.close()


@pytest.mark.parametrize("collected", [False, True])
@simulated
async def test_truncations_keep_one_receipt_and_the_offsets(site, collected):
    await site.write("a", "ab", "cd", "ef")
    await site.write("all", "x")
    await site.back_up()
    await site.write("all", "y", "z")
    for _, position, *_ in (await site.records("a"))[1:4]:
        await site.ns.truncate("a", position, delete=True)
    await site.ns.truncate("all", Position(9, 0, 0), delete=True, force=True)
    before = ledgers(site)
    assert len(ledgers(site, receipts=True)) == 2
    await asyncio.sleep(GC_SECONDS * collected)
    assert not any(each.gaps for each in (await site.recover()).values())
    assert (await contents(site), ledgers(site)) == ({"a": "def", "all": ""}, before)
    await site.write("all", "n")
    assert (await site.records("all"))[0][0] == 3


@simulated
async def test_records_that_a_passing_retention_has_deleted_stay_deleted(site):
    await site.write("a", "x")
    await site.back_up()
    await site.ns.set_policy(SHORT, "a")
    for _ in range(2):
        await asyncio.sleep(170)
        await site.ns.purge("a")
    await site.ns.set_policy(StreamPolicy(), "a", replace=True)
    await site.write("a", "y")
    assert (await site.recover())["a"].gaps == ()
    assert (await site.read("a"), await site.ns.policy("a")) == ("y", StreamPolicy())


@pytest.mark.parametrize("fate", ["collected", "bookies gone", "disks emptied"])
@simulated
async def test_an_idle_streams_start_without_a_receipt_is_skipped_only_if_it_was_collected(site, monkeypatch, fate):
    async def listed(self, bookie, real=Replicas.listed, **options):
        return await real(self, bookie, **options) if options or bookie not in members else None

    await site.write("a", "x", "y")
    await site.back_up()
    members = (await site.bk.get_ledger_metadata(0)).ensemble_at(0)[:2]
    await site.bk.delete_ledger(0, ignore_stream=True)
    await asyncio.sleep(GC_SECONDS)
    for each in members if fate == "bookies gone" else ():
        await site.cluster.stop_bookie(each.partition(":")[0])
    await site.restore()
    for each in members if fate == "bookies gone" else ():
        await site.cluster.driver("w").cookies.remove(each, ANY)
    if fate == "disks emptied":
        monkeypatch.setattr(Replicas, "listed", listed)
    assert (await site.admin.roll_forward()).streams[0].gaps == ((0, 0),)
    if fate == "collected":
        assert await site.read("a") == "y"
    else:
        assert [(each.number, int(each.truncation)) for each in (await site.ns.info("a")).segments] == [(1, 0), (2, 0)]


@pytest.mark.parametrize("name", ["a", None])
@pytest.mark.parametrize("backs_up_last", [False, True])
@simulated
async def test_lifted_retention_stays_lifted_although_a_writer_labels_the_old_one(site, name, backs_up_last):
    await site.ns.create("a")
    await site.ns.set_policy(SHORT, name)
    await site.back_up()
    async with site.ns.open_writer("a") as writer:
        site.ns.context.decisions.enabled = not backs_up_last
        await site.ns.set_policy(StreamPolicy(), name, replace=True)
        if backs_up_last:
            await site.back_up()
        await writer.append(b"x")
    await site.recover()
    assert await site.ns.policy(name) == StreamPolicy()


@pytest.mark.parametrize("change", ["none", "interrupted", "by an older release"])
@simulated
async def test_resuming_names_what_expires_and_refuses_if_the_settings_are_in_doubt(site, monkeypatch, change):
    async def describe(self, records, real=StreamSettings.describe):
        return replace(await real(self, records), stamp=None)

    await site.write("a", "xy")
    await site.ns.set_policy(SHORT, "a")
    await site.back_up()
    if change == "interrupted":
        with dying_before_the_outcome(monkeypatch):
            await site.ns.set_policy(StreamPolicy(), "a", replace=True)
    elif change != "none":
        await site.ns.context.settings("a").update(lambda own: encode_policy(StreamPolicy(), own))
        with monkeypatch.context() as patch:
            patch.setattr(StreamSettings, "describe", describe)
            await site.write("a", "z")
    await site.restore()
    plan = await site.admin.plan_resume_gc()
    assert [*map(str, plan.expiring)] == ["retention deletes 2 records of a in /ns"]
    if change != "none":
        assert "check: the settings of a in /ns may have changed" in str(plan.report)
        with pytest.raises(UnsafeOperationError, match="a in /ns loses records"):
            await site.admin.resume_gc(plan)
        await site.ns.set_policy(StreamPolicy(), "a", replace=True)
    await site.admin.resume_gc(await site.admin.plan_resume_gc())


@pytest.mark.parametrize("writes", [False, True])
@simulated
async def test_a_default_that_was_lifted_without_a_receipt_waits_for_the_operator(site, writes):
    site.ns.context.decisions.enabled = False
    await site.write("a", "x")
    await site.ns.set_policy(SHORT)
    await site.back_up()
    await site.ns.set_policy(StreamPolicy(), replace=True)
    await site.write("a", *"y" * writes)
    await site.restore()
    await site.admin.roll_forward()
    await asyncio.sleep(170)
    plan = await site.admin.plan_resume_gc()
    assert ([each.name for each in plan.expiring], len(plan.risks)) == (["a"], writes)


@simulated
async def test_a_newer_segment_that_is_gone_with_its_bookies_is_not_skipped(site):
    await site.ns.set_policy(StreamPolicy(replication=Replication(2, 2, 2)))
    await site.write("a", "x")
    members = (await site.bk.get_ledger_metadata(*ledgers(site))).ensemble_at(0)
    for each in members:
        await site.cluster.stop_bookie(each.partition(":")[0])
    await site.write("a", "y")
    await site.restore()
    for each in members:
        await site.cluster.driver("w").cookies.remove(each, ANY)
    assert (await site.admin.roll_forward()).streams[0].gaps == ((0, 0),)
    with pytest.raises(BookKeeperError):
        await site.read("a")
    assert await site.read("a", skip_lost=True) == "y"


@simulated
async def test_topics_come_back_as_they_were_even_without_records(site):
    async def state():
        topics = dict(await Topics(site.ns).stored())
        policies = {name: await site.ns.policy(name) for each in topics.values() for name in each.streams}
        return topics, policies, await contents(site)

    topics = Topics(site.ns)
    await upgrade(site)
    for name in ("lifted", "emptied", "gone", "grown"):
        await topics.create(name, 3, {"retention.ms": "5000"})
        await site.write(f"{name}/1", "o")
    for name in ("adopted", "deleted"):
        await site.write(name, "a")
    await site.back_up()
    await topics.configure("lifted", lambda _: {"retention.ms": "-1"})
    await site.ns.set_policy(SHORT, "lifted/1")
    for name in ("lifted", "adopted"):
        await topics.configure(name, lambda _: {"retention.ms": "-1"})
    await topics.add_partitions("grown", 5)
    await topics.create("brief", 2)
    for name in ("emptied", "gone", "brief", "deleted"):
        await topics.delete(name)
    for name in ("emptied", "new"):
        await topics.create(name, 2, {"cleanup.policy": "compact"})
    await site.ns.set_policy(SHORT, "lifted/2")
    before = await state()
    await site.restore()
    await site.ns.context.gate.enter()
    report = await site.admin.roll_forward()
    assert await state() == before
    assert not any([report.uncertain, report.doubts, report.may_lack_decisions, site.ns.context.gate.new_topics])


@simulated
async def test_whoever_finishes_a_topics_deletion_stores_its_receipt(site, monkeypatch):
    await Topics(site.ns).create("t", 2)
    await site.write("t/0", "x")
    await site.back_up()
    with dying_before_the_outcome(monkeypatch):
        await Topics(site.ns).delete("t")
    await Topics(site.ns).finish("t")
    await site.recover()
    assert (await contents(site), await Topics(site.ns).stored()) == ({}, {})


@pytest.mark.parametrize("is_upgraded", [False, True])
@simulated
async def test_revocations_are_repeated_and_uncertain_grants_are_not(site, monkeypatch, is_upgraded):
    acls, labels, encode = Acls(site.ns), [], Label.encode
    monkeypatch.setattr(Label, "encode", lambda label: labels.append(repr(label)) or encode(label))
    await acls.add(map(acl, ("stays", "left", "back", "unsure")))
    for name in ("stays", "left", "rotated"):
        await site.ns.users.set_password(name, b"first")
    if not is_upgraded:
        await set_format_level(site.bk, 1)
    await site.back_up()
    await acls.discard([acl("left"), acl("back")])
    await acls.add([acl("back"), acl("new")])
    await site.ns.users.delete("left")
    await site.ns.users.set_password("rotated", b"second")
    for change in (acls.discard([acl("unsure")]), acls.add([acl("maybe"), acl("barred", Permission.DENY)])):
        with dying_before_the_outcome(monkeypatch):
            await change
    secrets = [repr(part) for each in (await Credentials(site.ns).read()).values() for part in each[1:]]
    assert not any(each in label for each in secrets for label in labels)
    await site.restore()
    report = await site.admin.roll_forward()
    assert await Acls(site.ns).read() == {
        acl("stays"),
        acl("back"),
        acl("barred", Permission.DENY),
        *[acl("new")] * is_upgraded,
    }
    assert ("check: the ACLs of User:new in /ns were given Read on Topic t" in str(report)) != is_upgraded
    assert {each.user for each in await site.ns.users.list()} == {"stays"}
    assert "check: user rotated in /ns was changed after the backup" in str(report)


@simulated
async def test_no_grant_is_repeated_where_the_role_write_could_have_forged_its_receipt(site, monkeypatch):
    await upgrade(site)
    await (acls := Acls(site.ns)).add([acl("left")])
    await site.back_up()
    await acls.discard([acl("left")])
    await acls.add([acl("new")])
    await site.restore()
    nodes = {"is_run_by_nodes": True, "running_nodes": {}, "exclude_older_nodes": None}
    for name, result in nodes.items():
        monkeypatch.setattr(type(site.cluster.driver("w")), name, AsyncMock(return_value=result), raising=False)
    assert "check: the ACLs of User:new in /ns were given Read on Topic t" in str(await site.admin.roll_forward())
    assert await Acls(site.ns).read() == set()


@simulated
async def test_decisions_work_without_bookies_and_ask_for_a_backup(site):
    await site.write("a", "x", "y")
    driver, topics = site.cluster.driver("w"), Topics(site.ns)
    seen = [await driver.tree.get(path := await request_path(driver))]
    for name in site.cluster.names:
        site.cluster.machine(name).power_off()
    for change in (
        site.ns.truncate("a", Position(2, 0, 0), delete=True),
        site.ns.set_policy(SHORT, "a"),
        site.ns.delete("a"),
        topics.create("t"),
        topics.delete("t"),
        Acls(site.ns).add([acl("a")]),
    ):
        await change
        seen.append(await driver.tree.get(path))
    assert len(set(seen)) == 7
    await site.s.start(*site.cluster.names)


@simulated
async def test_a_new_password_asks_for_a_backup(site):
    driver, users = site.cluster.driver("w"), site.ns.users
    seen = [await driver.tree.get(path := await request_path(driver))]
    for change in users.set_password("a", b"first"), users.set_password("a", b"second"), users.delete("a"):
        await change
        seen.append(await driver.tree.get(path))
    assert seen[0] != seen[1] != seen[2] == seen[3]
    assert not site.ns.context.decisions.missed


@simulated
async def test_a_segment_whose_replicas_have_all_moved_is_found(site):
    await site.ns.set_policy(StreamPolicy(replication=Replication(2, 2, 2)))
    await site.write("a", "xy")
    await site.back_up()
    [ledger_id] = ledgers(site)
    former = (await site.bk.get_ledger_metadata(ledger_id)).ensemble_at(0)
    await site.admin.repair.recover(former)
    await asyncio.sleep(GC_SECONDS)
    for each in former:
        await site.cluster.stop_bookie(each.partition(":")[0])
    await site.restore()
    with pytest.raises(BookKeeperError):
        await site.read("a")
    for each in former:
        await site.cluster.driver("w").cookies.remove(each, ANY)
    await site.admin.roll_forward()
    assert await site.read("a") == "xy"


@simulated
async def test_changes_of_quotas_after_the_backup_are_repeated(site):
    await upgrade(site)
    for user in ("stays", "changed", "deleted"):
        await site.ns.quotas.set(user=user, producer_byte_rate=1)
    await site.ns.quotas.set(user="stays", producer_byte_rate=2)
    await site.back_up()
    for rate in (3, 4):
        await site.ns.quotas.set(user="changed", producer_byte_rate=rate)
    await site.ns.quotas.delete(user="deleted")
    await site.ns.quotas.set(user="new", client_id="*", request_percentage=5)
    expected = await site.ns.quotas.list()
    assert [(each.user, each.limit) for each in expected] == [("changed", 4), ("new", 5), ("stays", 2)]
    await site.restore()
    assert "changed the quotas of /ns" in str(await site.admin.roll_forward())
    assert await site.ns.quotas.list() == expected
