"""A truncation is refused exactly if it hides a record that a subscriber has yet to read."""

import pytest

from bookkeeper import MergingPolicy, StreamPolicy
from bookkeeper.errors import ReadError, UnsafeOperationError
from bookkeeper.streams.reading.original import OriginalSegment
from bookkeeper.streams.stream import Stream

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
