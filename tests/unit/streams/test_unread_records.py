"""A truncation is refused exactly if it hides a record that a subscriber has yet to read."""

from itertools import pairwise

import pytest

from bookkeeper import MergingPolicy, StreamPolicy
from bookkeeper.errors import ReadError, UnsafeOperationError
from bookkeeper.streams.reading.original import OriginalSegment
from bookkeeper.streams.stream import Stream
from tests.support.archives import offload

from .test_compaction import EAGER, compact, read, write

SEGMENTS = ("abcab", "d", "efgeh", "ij", "k")


@pytest.mark.parametrize("is_merged", [False, True])
@pytest.mark.parametrize("compaction", [None, EAGER])
async def test_a_subscriber_is_overtaken_only_if_a_record_lies_between(ns, is_merged, compaction):
    await write(ns, *SEGMENTS)
    written = [each.position for each in await read(ns)]
    if is_merged:
        await ns.set_policy(StreamPolicy(merging=MergingPolicy(min_segments=2, grace=0)))
    await compact(ns, compaction)
    assert any(each.merged for each in (await ns.info("a")).segments) == is_merged

    positions = {*written, *(each.next() for each in written)}
    subscribers = {f"s{index:02}": at for index, at in enumerate(sorted(positions))}
    for name, at in subscribers.items():
        await ns.subscriptions("a").commit(name, at)
    stored = [each.position for each in await read(ns)]
    stream = await Stream.load(ns.context, "a")
    for before in positions:
        behind = [name for name, at in subscribers.items() if any(at <= each < before for each in stored)]
        assert await stream.overtaken(before) == behind


async def test_records_that_cannot_be_counted_are_taken_for_unread(ns, monkeypatch):
    async def fail(*_):
        raise ReadError

    await write(ns, *SEGMENTS)
    first, second, *_ = await read(ns)
    await ns.subscriptions("a").commit("billing", first.position.next())
    monkeypatch.setattr(OriginalSegment, "records_before", fail)
    with pytest.raises(UnsafeOperationError, match="have not read: billing"):
        await ns.truncate("a", second.position.next())
    await ns.truncate("a", second.position.next(), force=True)
    assert (await ns.first("a")).sequence_id == 2


async def test_unreadable_records_are_tried_once_for_all_subscribers(ns, monkeypatch):
    attempts = []

    async def fail(_segment, position):
        attempts.append(position)
        raise ReadError

    await write(ns, *SEGMENTS)
    *earlier, last = (await read(ns))[:5]
    for index, record in enumerate(earlier):
        await ns.subscriptions("a").commit(f"s{index}", record.position)
    monkeypatch.setattr(OriginalSegment, "records_before", fail)
    assert await (await Stream.load(ns.context, "a")).overtaken(last.position) == ["s0", "s1", "s2", "s3"]
    assert len(attempts) == 1


async def test_offloaded_records_are_counted_in_their_files(ns, tmp_path):
    await write(ns, *SEGMENTS)
    positions = [each.position for each in await read(ns)]
    await offload(ns, "a", tmp_path, range(1, 4))
    assert (await ns.info("a")).offloaded
    stream = await Stream.load(ns.context, "a")
    for done, following in pairwise(positions):
        await ns.subscriptions("a").commit("billing", done.next())
        assert await stream.overtaken(following) == []
        assert await stream.overtaken(following.next()) == ["billing"]
