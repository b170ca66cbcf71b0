"""A writer lists its stream once, and relies on the lock and on versions afterwards (spec streams §8.1)."""

import pytest

from bookkeeper import WritePolicy, open_namespace
from bookkeeper.errors import LockError, NotOwnerError
from bookkeeper.metadata.tree import Listing
from bookkeeper.streams.catalog import locks as lock
from bookkeeper.streams.catalog.pages import page_name
from bookkeeper.streams.catalog.paths import completed_name, inprogress_name
from bookkeeper.streams.segments import listing as segments
from bookkeeper.streams.segments.windows import NEWEST, extends
from bookkeeper.streams.stream import Stream


async def abandon(ns):
    writer = await ns.open_writer("a", create=True)
    await writer.append(b"old")
    await writer.abort()


async def test_the_list_after_recovery_equals_the_stored_one_without_a_listing(ns, monkeypatch):
    await abandon(ns)
    listed, children = [], ns.context.tree.children
    monkeypatch.setattr(ns.context.tree, "children", lambda path, **more: listed.append(path) or children(path, **more))
    stream = await Stream.load(ns.context, "a")
    stored = stream.segments.watch(NEWEST)
    async with ns.open_writer("a") as writer:
        recovered, current = await writer.core.sender.store.recovered(), await anext(stored)
        assert (recovered, recovered.listing) == (current, current.listing)
        assert (await writer.append(b"new")).segment == 2
        assert listed.count(stream.paths.segments) == 1
    await stored.aclose()


async def test_a_writer_that_has_not_noticed_the_loss_of_its_lock_does_not_fail_its_successor(ns, bookies, monkeypatch):
    monkeypatch.setattr(lock, "GUARD_ATTEMPTS", 1)
    former = await ns.open_writer("a", create=True)
    await ns.context.tree.delete(former.core.sender.store._lock.member.path)
    async with open_namespace("/ns", client=await bookies.connect()) as other, other.open_writer("a") as successor:
        with pytest.raises((LockError, NotOwnerError)):
            await former.append(b"late")
        await successor.append(b"new")
    assert [each async for each in ns.client.list_ledgers()] == [(await ns.info("a")).segments[0].ledger_id]


async def test_a_full_stream_may_be_truncated_after_its_writer_has_opened(ns, monkeypatch):
    monkeypatch.setattr(segments, "MAX_SEGMENTS", 3)
    async with ns.open_writer("a", create=True, policy=WritePolicy(roll_records=1)) as writer:
        for _ in range(3):
            await writer.append(b"old")
    async with ns.open_writer("a") as writer:
        await ns.truncate("a", "3/0/0", delete=True)
        assert (await writer.append(b"new")).segment == 4


ONE, TWO, THREE = map(completed_name, (1, 2, 3))


@pytest.mark.parametrize(
    ("names", "changes", "parent_id", "expected"),
    [
        pytest.param((inprogress_name(3), ONE, TWO), 0, 7, True, id="unchanged"),
        pytest.param((inprogress_name(4), ONE, TWO, THREE), 3, 7, True, id="rolled"),
        pytest.param((ONE, TWO), 1, 7, True, id="an empty segment removed"),
        pytest.param((inprogress_name(3), ONE, TWO), 2, 7, False, id="a record replaced"),
        pytest.param((TWO, THREE), 3, 7, False, id="purged"),
        pytest.param((inprogress_name(3), page_name(1, 2)), 3, 7, False, id="paged"),
        pytest.param((inprogress_name(3), ONE, TWO), 0, 8, False, id="recreated"),
        pytest.param((inprogress_name(2), ONE), -3, 7, False, id="rolled back"),
    ],
)
def test_a_listing_extends_another_only_if_no_completed_segment_has_changed(names, changes, parent_id, expected):
    old = Listing((inprogress_name(3), ONE, TWO), 10, 7)
    assert extends(Listing(names, old.changes + changes, parent_id), old) is expected
