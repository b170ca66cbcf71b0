"""A deletion applies only to the object, and the version of it, about which it was decided."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from bookkeeper import RetentionMode, RetentionPolicy, StreamPolicy, WritePolicy
from bookkeeper.autorecovery import manual
from bookkeeper.client.cluster_clock import ClusterClock
from bookkeeper.errors import IllegalOpError, LockError, StreamConflictError, StreamNotFoundError
from bookkeeper.metadata.api import ANY
from bookkeeper.streams import settings
from bookkeeper.streams.catalog.deletion import LockedDeletion
from bookkeeper.streams.catalog.offloads import Offloaded
from bookkeeper.streams.catalog.renaming import Renaming
from bookkeeper.streams.ledgers import StreamLedgers
from bookkeeper.streams.retention.offloaded import OffloadIndex
from bookkeeper.streams.retention.truncation import Truncation
from bookkeeper.streams.stream import Stream
from tests.mutations.registry import mutated
from tests.simulator.workloads.simulation import Simulation
from tests.simulator.workloads.streams.base import namespace_on
from tests.support.interleaving import before

from .scenario import play

EXPIRING = RetentionPolicy(RetentionMode.AUTO, max_age=1)


def with_streams(work):
    """Run `work(namespace)` with the streams `events` and `audit`, each of six old records in three segments."""

    async def prepared(namespace):
        for name in ("events", "audit"):
            async with namespace.open_writer(name, create=True, policy=WritePolicy(roll_records=2)) as writer:
                for _ in range(6):
                    await writer.append(b"x")
        await asyncio.sleep(10)
        return await work(namespace)

    async def scenario(s):
        return await s.on("w", prepared(await namespace_on(s, "w")))

    return play(scenario)


async def reuse_name(namespace):
    await namespace.delete("events")
    await namespace.rename("audit", "events", reuse_name=True)


async def lift_policy(namespace):
    await namespace.set_policy(StreamPolicy(), "events", replace=True)


async def purge(namespace, change, policy=None):
    await namespace.set_policy(StreamPolicy(EXPIRING), "events")
    with before(ClusterClock, "read", partial(change, namespace)), suppress(StreamNotFoundError):
        await namespace.purge("events", policy)
    return await namespace.count("events")


@pytest.mark.parametrize(("change", "policy"), [(reuse_name, None), (reuse_name, EXPIRING), (lift_policy, None)])
def test_purge_applies_no_outdated_policy(change, policy):
    work = partial(purge, change=change, policy=policy)
    assert with_streams(work) == 6
    with mutated("purge_pins_the_stream_late"):
        assert with_streams(work) == 0


def test_a_position_is_not_applied_to_the_next_stream_of_its_name():
    async def work(namespace):
        position = (await namespace.last("events")).position
        with before(Truncation, "truncate", partial(reuse_name, namespace)), pytest.raises(StreamNotFoundError):
            await namespace.truncate("events", position, delete=True)
        return await namespace.count("events")

    assert with_streams(work) == 6


@pytest.mark.parametrize("slow", ["policy", "delete", "rename"])
def test_a_policy_is_not_left_for_the_next_stream_of_its_name(slow):
    async def work(namespace):
        store = partial(namespace.set_policy, StreamPolicy(EXPIRING), "events")
        delete, rename = partial(namespace.delete, "events"), partial(namespace.rename, "events", "old")
        if slow == "policy":
            with before(settings, "read_settings", delete), suppress(StreamConflictError):
                await store()
        else:
            with before(LockedDeletion if slow == "delete" else Renaming, "run", store), suppress(LockError):
                await (delete() if slow == "delete" else rename())
        await namespace.delete("events", missing_ok=True)
        await namespace.create("events")
        return await namespace.policy("events")

    assert with_streams(work) == StreamPolicy()


def test_a_paused_deletion_keeps_the_archive_of_the_next_stream():
    async def work(namespace):
        stream = await Stream.load(namespace.context, "events")
        lock = await stream.lock(0)

        async def replace_stream():
            await lock.release()
            await reuse_name(namespace)
            segment = (await namespace.info("events")).segments[0]
            await namespace.context.offloads("events").add(Offloaded(segment, 0, 2, 2, 2, "file:///1.parquet", 9, ""))

        with before(OffloadIndex, "clear", replace_stream), pytest.raises(LockError):
            await stream.delete(lock)
        found = await namespace.info("events")
        return len(found.offloaded), found.records

    assert with_streams(work) == (1, 6)


async def take_id(client, ledger_id, entries=20):
    async with client.create_ledger_adv(ledger_id=ledger_id) as writer:
        for entry_id in range(entries):
            await writer.write(entry_id, b"application")


def test_a_segment_record_that_outlived_its_ledger_does_not_delete_the_next_one():
    async def work(namespace):
        await namespace.purge("events", EXPIRING)
        (newest,) = (await namespace.info("events")).segments
        await take_id(namespace.client, newest.ledger_id)
        await namespace.purge("events", EXPIRING)
        await namespace.delete("events")
        assert await namespace.client.is_closed(newest.ledger_id)

    with_streams(work)


@pytest.mark.parametrize("crash", [False, True])
def test_a_run_does_not_collect_a_ledger_whose_id_an_application_chose(crash):
    async def work(namespace):
        staging, taken = await namespace.stage("sink", 0), await namespace.context.ledgers.reserve_id() + 1
        await take_id(namespace.client, taken)

        async def die():
            raise ConnectionError

        with before(StreamLedgers, "create_as", die if crash else partial(asyncio.sleep, 0)), suppress(ConnectionError):
            await staging.open_segment("events")
        await namespace.give_up_staging("sink", staging.path)
        assert [each async for each in namespace.client.list_ledgers() if each >= taken] == [taken]

    with_streams(work)


def test_an_outdated_allocation_does_not_delete_a_ledger_with_records():
    async def work(namespace):
        used = (await namespace.info("audit")).segments[0].ledger_id
        await namespace.context.tree.write(namespace.context.logs.paths("events").allocation, b"%d" % used)
        async with namespace.open_writer("events") as writer:
            await writer.append(b"x")
        assert await namespace.client.is_closed(used)

    with_streams(work)


def test_a_bookie_keeps_a_ledger_whose_id_is_reused_just_before_its_collection():
    s = Simulation(1)
    s.create_cluster(3, {"gcWaitTime": 500}, checked=False)

    async def work(client):
        await take_id(client, 10**6, 3)
        await client.delete_ledger(10**6)
        collector = s.cluster.bookies["b1"].storage._ledger_collector
        decided, reused = asyncio.Event(), asyncio.Event()

        async def stall():
            decided.set()
            await reused.wait()

        await asyncio.sleep(3)  # between the two reads
        with before(collector, "_may_delete", stall):
            await decided.wait()
        await asyncio.sleep(3)
        await take_id(client, 10**6, 30)
        reused.set()
        await asyncio.sleep(3)
        assert (await client.list_entries_of(10**6, s.cluster.bookie_id("b1"))).count >= 20

    async def scenario():
        await s.on("w", work(await s.connect("w")))

    s.execute(scenario)


def test_the_cookie_of_a_replacement_bookie_is_kept():
    async def work(driver):
        async def replace_bookie():
            await driver.cookies.remove("old:1", ANY)
            await driver.cookies.create("old:1", b"new")

        await driver.cookies.create("old:1", b"old")
        with before(manual, "dependent_ledgers", replace_bookie), pytest.raises(IllegalOpError, match="changed"):
            await manual.remove_cookie(driver, "old:1")

    play(lambda s: s.on("b1", work(s.cluster.driver("b1"))), bookies=1)
