"""A stream is deleted in one order of steps: its records first, and then its ledgers (spec streams §10.4)."""

from contextlib import AsyncExitStack, suppress
from dataclasses import replace

import pytest

from bookkeeper import Namespace, WritePolicy
from bookkeeper.errors import LockError, NotOwnerError, ServiceUnavailable, StreamNotFoundError
from bookkeeper.metadata.tree import TransactionLimits
from bookkeeper.streams.catalog import deletion, paging
from bookkeeper.streams.ledgers import MARK, StreamLedgers
from bookkeeper.streams.stream import Stream
from tests.support.dying_tree import DyingTree, Killed, lives
from tests.support.interleaving import before
from tests.support.long_streams import data_ledgers

RELEASED = "/ns/.receipts/0"


async def fill(ns, count):
    """Give the stream `a` one record per segment, and leave the last segment open."""
    writer = await ns.open_writer("a", create=True, policy=WritePolicy(roll_records=1))
    for number in range(count):
        await writer.append(b"%d" % number)
    await writer.abort()


async def released(ns):
    listing = await ns.context.tree.children(RELEASED)
    return [] if listing is None else [*listing.names]


async def remove_creator_ids(ns):
    """Make the stream's ledgers look like Java's."""
    store = ns.client.context.driver.ledgers
    for ledger_id in await data_ledgers(ns.client):
        found = await store.read(ledger_id, fresh=True)
        custom_metadata = {key: value for key, value in found.value.custom_metadata.items() if key != MARK}
        await store.write(ledger_id, replace(found.value, custom_metadata=custom_metadata), found.version)


@pytest.mark.parametrize("step_size", [2, 500])
@pytest.mark.parametrize("writer", ["Python", "Java"])
async def test_a_crash_at_any_step_leaves_no_segment_without_its_ledger_and_leaks_none(
    ns, monkeypatch, writer, step_size
):
    monkeypatch.setattr(deletion, "MAX_SEGMENTS", step_size)
    ns.context.decisions.enabled = False
    crashes = 0
    for life in lives():
        await fill(ns, 4)
        if writer == "Java":
            await remove_creator_ids(ns)
        dying = Namespace(ns.client, DyingTree(ns.context.tree, life), ns.path, None, "x", AsyncExitStack())
        dying.context.decisions.enabled = False
        with suppress(Killed):
            await dying.delete("a")
            break
        crashes += 1
        if await ns.exists("a"):
            segments = (await ns.info("a")).segments
            assert segments[-1].number >= 4, "the oldest segments go first"
            assert {each.ledger_id for each in segments} <= set(await data_ledgers(ns.client))
        await ns.delete("a", missing_ok=True)
        await ns.maintain(orphan_grace=0)
        assert (await data_ledgers(ns.client), await released(ns)) == ([], [])
    assert crashes >= 4
    assert (await data_ledgers(ns.client), await released(ns)) == ([], [])


async def test_repeating_a_deletion_deletes_the_ledgers_that_it_has_left(ns):
    async def fail():
        raise ServiceUnavailable("the store is down")

    await fill(ns, 2)
    with before(StreamLedgers, "delete_released", fail), pytest.raises(ServiceUnavailable):
        await ns.delete("a")
    assert await data_ledgers(ns.client)
    with pytest.raises(StreamNotFoundError):
        await ns.delete("a")
    assert (await data_ledgers(ns.client), await released(ns)) == ([], [])


async def test_a_late_deletion_keeps_a_ledger_that_has_taken_the_id_of_one_of_javas(ns, monkeypatch):
    async def die_instead(_tree, paths):
        if paths:
            raise Killed

    await fill(ns, 1)
    await remove_creator_ids(ns)
    ledger_id = (await ns.info("a")).segments[0].ledger_id
    monkeypatch.setattr(deletion, "delete_paths", die_instead)
    with pytest.raises(Killed):
        await ns.delete("a")
    assert str(ledger_id) in await released(ns)
    async with ns.client.create_ledger_adv(ledger_id=ledger_id) as application:
        await application.write(0, b"data")
    await ns.maintain()
    assert (await data_ledgers(ns.client), await released(ns)) == ([ledger_id], [])


async def test_a_reader_that_arrives_just_before_the_commit_keeps_the_whole_stream(ns):
    await fill(ns, 3)
    async with AsyncExitStack() as stack:

        async def subscribe():
            await stack.enter_async_context(ns.open_reader("a", subscriber="late"))

        with before(deletion, "_delete_records", subscribe), pytest.raises(LockError, match="in use"):
            await ns.delete("a")
    await ns.recover("a")
    assert await ns.count("a") == 3


async def test_a_writer_that_has_lost_its_lock_is_fenced(ns):
    writer = await ns.open_writer("a", create=True)
    await writer.append(b"stored")
    [member] = (await ns.context.tree.children("/ns/a/<default>/lock")).names
    stream = await Stream.load(ns.context, "a")
    await ns.context.tree.delete(f"/ns/a/<default>/lock/{member}")
    await stream.delete(await stream.lock(0))
    with pytest.raises(NotOwnerError):
        await writer.append(b"not acknowledged")
    await writer.abort()


async def test_a_page_that_no_transaction_can_release_is_deleted_in_parts(ns, monkeypatch):
    monkeypatch.setattr(paging, "PAGE_SEGMENTS", 30)
    monkeypatch.setattr(paging, "UNPAGED", 1)
    await fill(ns, 32)
    tree, paths = ns.context.tree, ns.context.logs.paths("a")
    await paging.page_oldest(tree, paths, (await tree.children(paths.segments)).names, 0)
    assert len((await tree.children(paths.segments)).names) < 5
    tree.limits = TransactionLimits(operations=24)
    await ns.delete("a")
    assert not await ns.exists("a")
    assert (await data_ledgers(ns.client), await released(ns)) == ([], [])
