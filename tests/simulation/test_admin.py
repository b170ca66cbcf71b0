"""`Admin` on a simulated cluster: long operations, cancellation, plans, and the documented errors."""

import asyncio
from dataclasses import FrozenInstanceError, replace
from functools import partial

import pytest

from bookkeeper.administration import Admin, Assignment, BookieState
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import (
    BookieNotFoundError,
    ClientClosedError,
    IllegalOpError,
    InvalidArgumentError,
    MetadataUnavailableError,
    NotFoundError,
    StalePlanError,
    UnsafeOperationError,
)
from bookkeeper.metadata.cluster_state.lost_entries import lost_entries
from bookkeeper.metadata.cluster_state.rebalance_status import read_status

from .healing import bad_copies, closed_ledgers, healers, names_in
from .scenario import play


def administered(test, bookies=4, **client_settings):
    """Run `test(s, admin, run)`, where `run` awaits an operation on the operator's machine."""

    async def scenario(s):
        admin = Admin(await s.connect("o", **client_settings), config=ServerConfiguration(flushInterval=1000))
        await test(s, admin, lambda operation: s.on("o", operation))

    play(scenario, bookies=bookies)


async def cancelled_when(condition, operation):
    task = asyncio.ensure_future(operation)
    while not condition():
        assert not task.done(), task.result()
        await asyncio.sleep(0.001)
    assert task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def assert_moved_off(s, admin, ledgers, name):
    for ledger in ledgers:
        assert name not in names_in(s, ledger)
        assert await bad_copies(s, admin.client, ledger.id) == []


def test_a_cancelled_drain_is_completed_by_the_next():
    async def test(s, admin, run):
        ledgers, reports = await closed_ledgers(s, 8, entries=30), []
        used = [each for each in ledgers if "b1" in names_in(s, each)]
        plan = await run(admin.rebalancing.plan(drain=["b1:3181"]))
        assert sorted(plan.moves) == [each.id for each in used]
        drain = admin.bookies.drain("b1:3181", rate=1000, progress=reports.append)
        await run(cancelled_when(lambda: any(each.done for each in reports), drain))
        assert any("b1" in names_in(s, each) for each in used)
        result = await run(admin.bookies.drain("b1:3181"))
        assert (result.done, result.failed, result.remaining.moves) == (True, {}, {})
        await assert_moved_off(s, admin, ledgers, "b1")

    administered(test)


def test_a_cancelled_recovery_is_completed_by_the_next():
    async def test(s, admin, run):
        ledgers, seen, reports = await closed_ledgers(s, 8), [], []
        used = [each.id for each in ledgers if "b1" in names_in(s, each)]
        await s.cluster.stop_bookie("b1")
        planned = await run(admin.repair.recover(["b1:3181"], dry_run=True))
        assert [each.ledger_id for each in planned] == used
        assert [each.ledger_id for each in await run(admin.repair.affected_ledgers(["b1:3181"]))] == used
        await run(cancelled_when(lambda: seen, admin.repair.recover(["b1:3181"], rate=200, on_ledger=seen.append)))
        rest = await run(admin.repair.recover(["b1:3181"], delete_cookies=True, progress=reports.append))
        assert 0 < len(rest) < len(used)
        assert not any(each.error for each in rest)
        assert (reports[-1].done, reports[-1].total) == (len(rest), len(rest))
        await assert_moved_off(s, admin, ledgers, "b1")
        assert "b1:3181" not in await run(admin.bookies.ids())
        with pytest.raises(FrozenInstanceError):
            rest[0].error = "changed"

    administered(test)


def test_decommissioning_refuses_until_it_is_safe_and_explains_a_stall():
    async def test(s, admin, run):
        ledgers, reports = await closed_ledgers(s, 3), []
        with pytest.raises(UnsafeOperationError, match="stop it first"):
            await run(admin.bookies.decommission("b1:3181"))
        await s.cluster.stop_bookie("b1")
        with pytest.raises(IllegalOpError, match="No auditor"):
            await run(admin.bookies.decommission("b1:3181"))
        await healers(s, "h")
        await asyncio.sleep(1)
        stalled = admin.bookies.decommission("b1:3181", progress=reports.append)
        await run(cancelled_when(lambda: any("no spare bookie" in each.warning for each in reports), stalled))
        assert (reports[0].done, reports[0].total) == (0, 3)
        assert await run(admin.bookies.ids(BookieState.DOWN)) == ["b1:3181"]
        assert (await run(admin.repair.status())).under_replicated == 3
        assert (await run(admin.repair.mark_of(ledgers[0].id))).missing == ("b1:3181",)
        assert await s.cluster.start_bookie("b4")
        assert await run(admin.bookies.decommission("b1:3181"))
        await assert_moved_off(s, admin, ledgers, "b1")
        assert [each.bookie for each in await run(admin.bookies.list())] == ["b2:3181", "b3:3181", "b4:3181"]
        assert not await run(admin.bookies.decommission("b1:3181", missing_ok=True))

    async def without_spare(s, admin, run):
        await s.cluster.stop_bookie("b4")
        await run(admin.low_level.delete_cookie("b4:3181"))
        s.cluster.format_bookie("b4")
        await test(s, admin, run)

    administered(without_spare)


def test_paused_repair_moves_nothing_until_it_is_resumed():
    async def test(s, admin, run):
        (ledger,) = await closed_ledgers(s, 1)
        lost = min(names_in(s, ledger))
        await healers(s, "h")
        assert [await run(admin.repair.pause()) for _ in range(2)] == [True, False]
        await s.cluster.stop_bookie(lost)
        await asyncio.sleep(30)
        status = await run(admin.repair.status())
        assert (status.paused, status.auditor, lost in names_in(s, ledger)) == (True, "h:0", True)
        assert [await run(admin.repair.resume()) for _ in range(2)] == [True, False]
        await s.until(lambda: lost not in names_in(s, ledger))

    administered(test)


def test_a_loss_that_has_grown_since_its_plan_is_not_accepted():
    async def test(s, admin, run):
        (ledger,) = await closed_ledgers(s, 1, entries=9, ensemble=3, write=2, ack=2)
        *gone, survivor = s.stored(ledger).ensembles[0]
        for bookie in gone:
            await s.cluster.stop_bookie(bookie.partition(":")[0])
        plan = await run(admin.losses.plan(gone=gone))
        assert [(each.ledger_id, [*each.entries], each.obstacles) for each in plan.losses] == [
            (ledger.id, [0, 3, 6], ())
        ]
        smaller = replace(plan, losses=(replace(plan.losses[0], entries=[0, 3]),))
        (skipped,) = await run(admin.losses.accept(smaller))
        assert ("more than was planned" in skipped.obstacles[0], lost_entries(s.stored(ledger))) == (True, None)
        (accepted,) = await run(admin.losses.accept(plan))
        s.ledger(ledger).given_up = frozenset((0, 3, 6))
        assert (accepted.obstacles, [*lost_entries(s.stored(ledger))]) == ((), [0, 3, 6])
        assert await run(admin.losses.accept(plan)) == []
        assert not (await run(admin.ledgers.why(ledger.id, 3))).verdict.readable
        assert survivor in (await run(admin.ledgers.why(ledger.id, 4))).verdict.summary

    administered(test)


def test_groups_and_racks_are_assigned_and_removed():
    async def test(_, admin, run):
        assert await run(admin.bookies.assign("b1:3181", groups=["b", "a"], rack="/r1")) == Assignment(
            ("a", "b"), "/r1"
        )
        assert await run(admin.bookies.assign("b1:3181", rack="/r2")) == Assignment(("a", "b"), "/r2")
        assert await run(admin.bookies.assign("b1:3181", groups=[])) == Assignment()
        assert await run(admin.bookies.assignments()) == {}

    administered(test)


def refusals(error, operations, match=None):
    """Check that each operation raises `error`, and leaves the metadata store as it was."""

    async def test(s, admin, run):
        await closed_ledgers(s, 1)
        await healers(s, "h")
        await run(admin.repair.set_delay(7))
        await asyncio.sleep(1)

        async def state():
            ledgers = [each async for each in admin.ledgers.scan(metadata=True)]
            bookies = await admin.bookies.ids(), await admin.bookies.assignments()
            return (
                ledgers,
                bookies,
                await admin.repair.status(),
                await read_status(admin.client.context.driver.unwrapped),
            )

        before = await run(state())
        for operation in operations:
            with pytest.raises(error, match=match):
                await run(operation(admin))
        assert await run(state()) == before

    administered(test)


def test_a_missing_bookie_is_reported_with_a_remedy():
    operations = [
        lambda admin: admin.bookies.decommission("typo:1"),
        lambda admin: admin.bookies.drain("typo:1"),
        lambda admin: admin.bookies.assign("typo:1", rack="/a"),
        lambda admin: admin.bookies.set_read_only("typo:1"),
        lambda admin: admin.bookies.change_settings({"logLevel": "INFO"}, ["typo:1"]),
        lambda admin: admin.bookies.test("typo:1"),
        lambda admin: admin.bookies.endpoints("typo:1"),
        lambda admin: admin.bookies.address("typo:1"),
        lambda admin: admin.losses.plan(gone=["typo:1:/disk"]),
        lambda admin: admin.repair.recover(["b1:3181", "typo:1"]),
        lambda admin: admin.rebalancing.plan(drain=["typo:1"]),
    ]
    refusals(BookieNotFoundError, operations, "typo:1.*bookkeeper bookies list")


def test_a_missing_ledger_is_reported():
    operations = [
        lambda admin: admin.ledgers.metadata(99),
        lambda admin: admin.ledgers.why(99),
        lambda admin: admin.ledgers.plan_delete([0, 99]),
    ]
    refusals(NotFoundError, operations, "99")


def test_wrong_arguments_are_refused():
    operations = [
        lambda admin: admin.bookies.decommission("not an id"),
        lambda admin: admin.bookies.decommission(1),
        lambda admin: admin.bookies.decommission("typo:1", missing_ok="no"),
        lambda admin: admin.bookies.set_read_only("b1:3181", "false"),
        lambda admin: admin.bookies.drain("b1:3181", rate=-5),
        lambda admin: admin.bookies.assign("b1:3181"),
        lambda admin: admin.bookies.assign("b1:3181", groups="fast"),
        lambda admin: admin.bookies.assign("b1:3181", rack=1),
        lambda admin: admin.bookies.ids("asleep"),
        lambda admin: admin.bookies.wait_writable("3"),
        lambda admin: admin.repair.recover("b1:3181"),
        lambda admin: admin.repair.recover([]),
        lambda admin: admin.repair.recover(["b1:3181"], progress=True),
        lambda admin: admin.repair.set_delay(-1),
        lambda admin: admin.repair.set_delay(1.5),
        lambda admin: admin.rebalancing.run(tolerance=10),
        lambda admin: admin.losses.plan(gone="b1:3181"),
        lambda admin: admin.losses.accept([0]),
        lambda admin: admin.ledgers.delete([0]),
        lambda admin: admin.ledgers.why(0, -1),
        lambda admin: admin.low_level.format("yes"),
        lambda admin: admin.low_level.rename_bookie("b1:3181", "b1:3181"),
        lambda admin: admin.low_level.write_cookie("b1:3181", b"nonsense", replace=True),
    ]
    refusals(InvalidArgumentError, operations)


def test_destroying_another_cluster_than_the_expected_one_is_refused():
    async def with_stale_identity(admin, name):
        await getattr(admin.low_level, name)(replace(await admin.cluster.identity(), instance_id="earlier"))

    refusals(StalePlanError, [partial(with_stale_identity, name=name) for name in ("format", "remove_cluster")])


def test_an_unresponsive_store_fails_operations_but_a_slow_operation_does_not(monkeypatch):
    async def hang(*_, **__):
        await asyncio.Event().wait()

    async def test(s, admin, run):
        with pytest.raises(TimeoutError) as ended:
            await run(asyncio.wait_for(admin.bookies.wait_writable(5), 60))
        assert not isinstance(ended.value, MetadataUnavailableError)
        driver = s.cluster.driver("o")
        with monkeypatch.context() as patch:
            patch.setattr(driver, "is_available", hang)
            patch.setattr(driver.underreplication, "disable", hang)
            with pytest.raises(MetadataUnavailableError, match="check that it is running"):
                await run(admin.repair.pause())
            assert not await run(admin.cluster.is_available())
        assert not await run(admin.repair.is_paused())
        await run(admin.client.close())
        with pytest.raises(ClientClosedError):
            await run(admin.repair.is_paused())

    administered(test, metadataTimeoutSec=2)
