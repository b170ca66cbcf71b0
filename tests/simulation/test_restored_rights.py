"""A restore keeps subscribers (spec streams §11), and undoes no successful revocation (spec metadata §12.13)."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from bookkeeper import Position, RetentionMode, RetentionPolicy, StreamPolicy, TruncatedError
from bookkeeper.administration.backup.access import AccessKeeper, read_access_copy
from bookkeeper.errors import NotFoundError, ServiceUnavailable
from bookkeeper.metadata.cluster_state.backup_file import BackupError
from bookkeeper.metadata.cluster_state.backup_status import BackupStatus, publish_status
from bookkeeper.metadata.cluster_state.profile_list import Issued, ProfileList, StoredProfiles
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.restoring.roll_forward import _Attempt
from bookkeeper.streams.formats.label import Action, Decision
from bookkeeper.topics.acls import Permission

from .test_restored_decisions import SHORT, acl, ledgers, upgrade
from .test_roll_forward import GC_SECONDS, simulated

# --- subscribers ---


async def unread(site, name, subscriber):
    async with site.ns.open_reader(name, subscriber=subscriber, tail=False) as reader:
        return b"".join([each.value async for each in reader]).decode()


async def expire(site):
    await asyncio.sleep(60)
    await site.ns.maintain()


@pytest.mark.parametrize("how", ["reader", "reader with a start", "commit", "before the stream"])
@pytest.mark.parametrize("renamed", [False, True])
@simulated
async def test_a_subscriber_that_is_newer_than_the_backup_keeps_its_records(site, how, renamed):
    await site.ns.set_policy(SHORT)
    if how == "before the stream":
        await site.back_up()
        await site.ns.subscriptions("a").commit("job", Position(1, 0, 0))
    await site.write("a", "x", "y")
    if how != "before the stream":
        await site.back_up()
    if how == "commit":
        await site.ns.subscriptions("a").commit("job", Position(1, 0, 0))
    elif how != "before the stream":
        start = {"start": Position(2, 0, 0)} if how == "reader with a start" else {}
        await (await site.ns.open_reader("a", subscriber="job", **start)).close()
    if renamed:
        await site.ns.rename("a", "b")
    await site.restore()
    plan = await site.admin.plan_resume_gc()
    assert "added subscriber job in /ns" in plan.report.repeated
    assert not any("settings" in each for each in plan.report.repeated)
    await site.admin.resume_gc(plan)
    await expire(site)
    assert await unread(site, "b" if renamed else "a", "job") == "xy"


@pytest.mark.parametrize("restores", [1, 2])
@simulated
async def test_rewinds_and_deletions_of_subscribers_are_repeated(site, restores):
    await site.write("a", "x", "y", "z")
    subscriptions = site.ns.subscriptions("a")
    for name in ("rewound", "deleted", "again", "advanced", "earlier"):
        await subscriptions.commit(name, Position(2, 0, 0))
    await subscriptions.commit("earlier", Position(1, 0, 0))
    await subscriptions.commit("earlier", Position(3, 0, 0))
    await site.back_up()
    await subscriptions.commit("rewound", Position(1, 0, 0))
    await subscriptions.commit("brief", Position(1, 0, 0))
    for name in ("deleted", "again", "brief"):
        await subscriptions.delete(name)
    await subscriptions.commit("again", Position(3, 0, 0))
    receipts = ledgers(site, receipts=True)
    await subscriptions.commit("advanced", Position(3, 0, 0))
    assert ledgers(site, receipts=True) == receipts
    for _ in range(restores):
        await site.recover()
    found = {name: position.segment for name, position in (await site.ns.subscriptions("a").list()).items()}
    assert found == {"rewound": 1, "again": 3, "advanced": 2, "earlier": 3}


@simulated
async def test_the_subscribers_of_a_deleted_stream_do_not_pass_to_its_successor(site):
    await site.ns.subscriptions("a").commit("early", Position(1, 0, 0))
    await site.write("a", "x")
    await site.ns.subscriptions("a").commit("late", Position(1, 0, 0))
    await site.ns.delete("a")
    await site.ns.subscriptions("a").commit("stale", Position(2, 0, 0))
    await site.ns.maintain()
    await site.write("a", "y")
    await site.recover()
    assert await site.ns.subscriptions("a").list() == {}


@simulated
async def test_new_partitions_get_their_inherited_subscribers_back(site):
    topic = await site.ns.topics.create("t", 1)
    await site.ns.subscriptions(topic.stream(0)).commit("job", Position(1, 0, 0))
    await site.back_up()
    await site.ns.topics.alter("t", partitions=3)
    await site.recover()
    assert [[*await site.ns.subscriptions(f"t/{number}").list()] for number in range(3)] == [["job"]] * 3


@simulated
async def test_only_a_subscriber_that_has_missed_truncated_records_is_told_so(site):
    await site.write("a", "x", "y", "z")
    for name in ("current", "behind"):
        await site.ns.subscriptions("a").commit(name, Position(1, 0, 0))
    await site.back_up()
    await site.ns.subscriptions("a").commit("current", Position(3, 0, 0))
    retention = RetentionPolicy(RetentionMode.AUTO, 5.0, protect_subscriptions=False)
    await asyncio.sleep(60)
    await site.write("a", "!")
    await site.ns.subscriptions("a").commit("current", Position(4, 0, 0))
    await site.ns.set_policy(StreamPolicy(retention), "a")
    await site.ns.maintain()
    await site.restore()
    await site.admin.roll_forward()
    assert await unread(site, "a", "current") == "!"
    with pytest.raises(TruncatedError):
        await unread(site, "a", "behind")


# --- revocations ---


@asynccontextmanager
async def keeping(site, machine="k1"):
    """Run a machine's keeper of the copy, and yield a function that reads the copy."""
    runtime = site.cluster.client_runtime(machine)
    instance_id = await site.bk.context.driver.instance_id()
    keeper = AccessKeeper(runtime, "/backups", lambda: MemoryDriver(site.cluster.store, runtime, name=machine))
    task = site.s.begin(machine, keeper.run())
    await asyncio.sleep(1)
    try:
        yield lambda: read_access_copy(runtime.files, ["/backups"], instance_id)
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def add_writer_profile(site):
    driver = site.bk.context.driver
    profiles = StoredProfiles(driver.tree, await driver.cluster_directory())
    await profiles.merge(ProfileList((Issued("app", 1, "write", "ca"),)))


async def grant(site):
    await site.ns.acls.add(map(acl, ("stays", "left")))
    for name in ("stays", "left", "rotated"):
        await site.ns.users.set_password(name, b"first")


def revocations(site):
    return [
        lambda: site.ns.acls.remove([acl("left")]),
        lambda: site.ns.acls.add([acl("barred", Permission.DENY)]),
        lambda: site.ns.users.delete("left"),
        lambda: site.ns.users.set_password("rotated", b"second"),
    ]


async def revoke(site):
    for revocation in revocations(site):
        await revocation()


async def assert_revoked(site):
    assert set(await site.ns.acls.list()) == {acl("stays"), acl("barred", Permission.DENY)}
    assert {each.user for each in await site.ns.users.list()} == {"stays"}


async def delete_receipts(site):
    for ledger_id in ledgers(site, receipts=True):
        await site.bk.context.driver.ledgers.remove(ledger_id, -1)
    await asyncio.sleep(3 * GC_SECONDS)


def stop_bookies(site):
    for name in site.cluster.names:
        site.cluster.machine(name).power_off()


@pytest.mark.parametrize("attack", ["deleted", "forged", "never stored"])
@pytest.mark.parametrize("has_copy", [True, False])
@simulated
async def test_a_revocation_survives_whatever_becomes_of_its_receipt(site, monkeypatch, attack, has_copy):
    async def may_have_writers(_):
        return True

    monkeypatch.setattr(_Attempt, "_may_have_writers", may_have_writers)
    await add_writer_profile(site)
    await grant(site)
    await site.back_up()
    async with keeping(site) as copy:
        if attack == "never stored":
            stop_bookies(site)
        await revoke(site)
        if attack == "never stored":
            await site.s.start(*site.cluster.names)
        elif attack == "deleted":
            await delete_receipts(site)
        else:
            await site.ns.context.decisions.store(Decision(Action.ACLS, rows=[([*acl("left")], True)], stamp=1 << 40))
        await site.restore(access=copy() if has_copy else None)
    report = await site.admin.roll_forward()
    if has_copy:
        await assert_revoked(site)
        assert "deleted user left in /ns" in report.repeated
        assert "user rotated in /ns was changed after the backup" in str(report)
    else:
        assert acl("left") in await site.ns.acls.list(), "the attack has no effect"


@pytest.mark.parametrize("remedy", ["bookies", "keeper"])
@pytest.mark.parametrize("number", range(4))
@simulated
async def test_a_revocation_that_a_restore_could_undo_applies_and_fails_until_it_is_saved(site, remedy, number):
    await grant(site)
    await site.back_up()
    others = revocations(site)
    revocation = others.pop(number)
    for each in others:
        await each()
    stop_bookies(site)
    for _ in range(2):
        with pytest.raises(ServiceUnavailable, match="in effect, but a restore of the metadata could undo it"):
            await revocation()
    assert set(await site.ns.acls.list()) == {acl("stays"), acl("barred", Permission.DENY)}
    assert {each.user for each in await site.ns.users.list()} == {"stays", "rotated"}
    await site.ns.users.set_password("granted", b"needs no receipt")
    access = None
    if remedy == "keeper":
        async with keeping(site) as copy:
            await revocation()
            access = copy()
    await site.s.start(*site.cluster.names)
    await asyncio.sleep(30)
    if remedy == "bookies":
        await revocation()
    with pytest.raises(NotFoundError):
        await site.ns.users.delete("left")
    await site.restore(access=access)
    await site.admin.roll_forward()
    await assert_revoked(site)


@simulated
async def test_a_receipt_is_not_enough_where_a_writer_could_delete_it(site):
    await grant(site)
    await add_writer_profile(site)
    with pytest.raises(ServiceUnavailable, match="the role write can delete its receipt"):
        await site.ns.users.delete("left")


@simulated
async def test_a_revocation_waits_for_each_running_machine_but_not_for_a_dead_one(site):
    await grant(site)
    await add_writer_profile(site)
    async with keeping(site) as first, keeping(site, "k2") as second:
        await site.ns.users.delete("left")
        assert first().lists
        assert first().lists["/ns/.kafka/credentials"].order == second().lists["/ns/.kafka/credentials"].order
        site.cluster.machine("k2").disk.faults.full = True
        before = first()
        await site.ns.users.delete("rotated")
        assert first() != before


@simulated
async def test_a_revocation_waits_for_a_keeper_that_is_restarting(site):
    await grant(site)
    await add_writer_profile(site)
    await publish_status(site.cluster.driver("w"), "series", BackupStatus("k1", "/backups", 1, 1, 1, 600))
    revoking = asyncio.ensure_future(site.ns.users.delete("left"))
    await asyncio.sleep(5)
    async with keeping(site):
        await revoking


@pytest.mark.parametrize("rolls_forward_first", [False, True])
@simulated
async def test_a_restored_store_does_not_displace_the_copy(site, rolls_forward_first):
    await grant(site)
    await site.back_up()
    async with keeping(site) as copy:
        await revoke(site)
        await delete_receipts(site)
        before = copy()
        await site.restore()  # elsewhere, without the copy
        if rolls_forward_first:
            await site.admin.roll_forward()
        await asyncio.sleep(70)
        assert copy() == before
        await site.restore(access=copy())
    await site.admin.roll_forward()
    await assert_revoked(site)


@simulated
async def test_a_revocation_after_one_restore_survives_another_of_the_same_backup(site):
    await grant(site)
    await site.back_up()
    async with keeping(site) as copy:
        await site.recover()
        await revoke(site)
        await delete_receipts(site)
        await site.restore(access=copy())
    await site.admin.roll_forward()
    await assert_revoked(site)


@pytest.mark.parametrize("backs_up_last", [False, True])
@simulated
async def test_an_older_copy_takes_no_later_grant_away(site, backs_up_last):
    await upgrade(site)
    await grant(site)
    await site.back_up()
    async with keeping(site) as copy:
        await site.ns.acls.remove([acl("left")])
    await site.ns.acls.add(map(acl, ("left", "new")))
    if backs_up_last:
        await site.back_up()
    await site.restore(access=copy())
    await site.admin.roll_forward()
    assert set(await site.ns.acls.list()) == set(map(acl, ("stays", "left", "new")))


@simulated
async def test_an_operator_revokes_before_any_server_runs_and_a_grant_waits_for_rolling_forward(site):
    await grant(site)
    await site.back_up()
    async with keeping(site) as copy:
        await site.ns.users.delete("rotated")
    stop_bookies(site)
    await site.restore(access=copy())
    await site.ns.users.delete("left")
    with pytest.raises(Exception, match="have not reported"):
        await site.ns.users.set_password("new", b"secret")
    await site.s.start(*site.cluster.names)
    await asyncio.sleep(30)
    await site.ns.users.set_password("new", b"secret")
    assert {each.user for each in await site.ns.users.list()} == {"stays", "new"}


@simulated
async def test_a_damaged_copy_stops_a_restore_and_is_replaced_by_its_keeper(site):
    await grant(site)
    async with keeping(site) as copy:
        await site.ns.users.delete("left")
        before = copy()
        disk = site.cluster.machine("k1").disk
        (path,) = (name for name in disk.names if "/access-" in name)
        disk.names[path].write(b"?", 40)
        with pytest.raises(BackupError, match="use another machine's backups, or delete it"):
            copy()
        await asyncio.sleep(70)
        assert copy().lists.keys() == before.lists.keys()
