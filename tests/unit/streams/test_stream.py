"""A loaded `Stream` shares its segment cache, and never acts on a later stream of its name (spec streams §10.6)."""

import weakref
from contextlib import AsyncExitStack
from functools import partial

import pytest

from bookkeeper import Namespace, Position, RetentionMode, RetentionPolicy, WritePolicy
from bookkeeper.errors import StreamNotFoundError, Unsupported
from bookkeeper.streams.catalog.paths import completed_name
from bookkeeper.streams.segments.listing import SegmentList
from bookkeeper.streams.stream import Stream
from tests.support.long_streams import add_segments
from tests.support.segments import segment_store


async def append(ns, payload):
    async with ns.open_writer("a", create=True, lock_timeout=0) as writer:
        await writer.append(payload)


async def open_writer(stream, lock):
    return await stream.open_writer(lock, lambda _: WritePolicy())


async def test_a_writer_reads_only_the_newest_segment_again(ns, monkeypatch):
    await ns.create("a")
    await add_segments(ns, "a", 20)
    stream = await Stream.load(ns.context, "a")
    await stream.history.segments()
    names, read = [], SegmentList._read
    monkeypatch.setattr(SegmentList, "_read", lambda self, wanted: names.extend(wanted) or read(self, wanted))
    async with await open_writer(stream, await stream.lock(0)):
        assert len(await stream.history.segments()) == 20
    assert names == [completed_name(20)]


async def test_a_writer_continues_after_changes_made_since_loading(ns):
    await append(ns, b"first")
    stream = await Stream.load(ns.context, "a")
    await stream.history.segments()
    await append(ns, b"second")
    async with await open_writer(stream, await stream.lock(0)) as writer:
        positions = await writer.append_batch([b"third"])
    assert (positions.first.segment, positions.sequence_ids) == (3, range(2, 3))


async def test_a_recreated_stream_is_left_alone(ns):
    await append(ns, b"old")
    old = await Stream.load(ns.context, "a")
    await ns.delete("a")
    await append(ns, b"new")
    new = await Stream.load(ns.context, "a")
    for call in (
        old.history.segments,
        partial(old.lock, 0),
        partial(old.truncate, Position(9, 0, 0), delete=True),
        partial(old.retain, RetentionPolicy(RetentionMode.AUTO, max_bytes=0, keep_bytes=0)),
        partial(Stream.load, ns.context, "a", old.records.incarnation),
    ):
        with pytest.raises(StreamNotFoundError, match="created again"):
            await call()
    for locked in (old.delete, partial(open_writer, old)):  # as if it was recreated just before the lock was acquired
        with pytest.raises(StreamNotFoundError, match="created again"):
            await locked(await new.lock(0))
        assert await new.owner() is None
    assert (await ns.first("a")).payload == b"new"


async def test_a_stream_that_is_recreated_during_its_deletion_counts_as_missing(ns, monkeypatch):
    async def recreate_then_lock(self, seconds):
        monkeypatch.undo()
        await ns.delete("a")
        await append(ns, b"new")
        return await (await Stream.load(ns.context, "a")).lock(seconds)

    await ns.create("a")
    monkeypatch.setattr(Stream, "lock", recreate_then_lock)
    await ns.delete("a", missing_ok=True)
    assert (await ns.first("a")).payload == b"new"


async def test_the_segment_cache_is_freed_with_its_handle(ns):
    await append(ns, b"first")
    stream = await Stream.load(ns.context, "a")
    await stream.history.segments()
    cache = weakref.ref(stream.segments)
    del stream
    assert cache() is None


async def test_a_segment_store_reads_its_counters_at_the_first_load(ns):
    await ns.create("a")
    store = await segment_store(ns, "a")
    await append(ns, b"first")
    assert (await store.load()).max_segment == 1


async def test_a_federated_namespace_refuses_changes_before_it_looks_for_the_stream(ns):
    staging = await ns.stage("sink", 0)
    async with await staging.open_segment("a") as segment:
        await segment.append_batch([b"first"])
        draft = await segment.finish()
    federated = Namespace(ns.client, ns.context.tree, ns.path, None, None, AsyncExitStack(), federated=True)
    with pytest.raises(Unsupported):
        await federated.publish_segments({"a": [draft]}, staging=staging)
    with pytest.raises(Unsupported):
        await federated.add_columns("a", "id int")
