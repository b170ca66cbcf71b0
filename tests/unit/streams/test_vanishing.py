"""Open readers while another client renames or deletes their stream in steps (spec streams §9.2, §10.4, §10.5)."""

from contextlib import AsyncExitStack

import pytest

from bookkeeper import Namespace, TruncatedError
from bookkeeper.errors import StreamMetadataError, StreamNotFoundError
from bookkeeper.metadata.tree import Create, Delete, TransactionLimits
from bookkeeper.streams.catalog import deletion
from bookkeeper.streams.catalog.paths import completed_name, inprogress_name
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.reading.seek import check_retained
from bookkeeper.streams.segments import windows
from bookkeeper.streams.stream import Stream
from tests.support.dying_tree import Killed

COUNT = 24


class Interrupted:
    """A tree with small transactions, whose client dies instead of deleting the record `stop`."""

    limits = TransactionLimits(operations=32)

    def __init__(self, tree, stop):
        self._tree, self._stop = tree, stop

    def __getattr__(self, name):
        return getattr(self._tree, name)

    async def commit(self, operations):
        if any(isinstance(each, Delete) and each.path == self._stop for each in operations):
            raise Killed
        return await self._tree.commit(operations)


async def interrupt(ns, stop, method, *names):
    other = Namespace(ns.client, Interrupted(ns.context.tree, stop), ns.path, None, "x", AsyncExitStack())
    with pytest.raises(Killed):
        await getattr(other, method)(*names)


async def fill(ns, count, *, completed=True):
    """One record per segment. Returns the stream's paths."""
    writer = await ns.open_writer("a", create=True)
    for number in range(count):
        if number:
            await writer.roll()
        await writer.append(b"record")
    await writer.flush()
    await (writer.close() if completed else writer.abort())
    return ns.context.logs.paths("a")


async def numbers(reader):
    return [record.position.segment async for record in reader]


@pytest.mark.parametrize("short", [4, 32], ids=["window", "whole"])
@pytest.mark.parametrize("options", [{"tail": False}, {"tail": False, "skip_truncated": True}, {"tail": True}], ids=str)
@pytest.mark.parametrize("moved", ["some", "all"])
async def test_an_open_reader_reports_a_rename(ns, monkeypatch, moved, options, short):
    monkeypatch.setattr(windows, "SHORT", short)
    paths = await fill(ns, COUNT)
    async with ns.open_reader("a", DLSN(2, 0, 0), idle_timeout=5, **options) as reader:
        stop = paths.root if moved == "all" else paths.segment(completed_name(COUNT))
        await interrupt(ns, stop, "rename", "a", "b")
        with pytest.raises(StreamMetadataError, match="stream rename a b"):
            await numbers(reader)
        await ns.rename("a", "b")
        with pytest.raises(StreamNotFoundError):
            await numbers(reader)


async def test_a_rename_after_the_listing_is_not_taken_for_a_truncation(ns):
    paths = await fill(ns, COUNT)
    await ns.truncate("a", DLSN(2, 0, 0), delete=True)
    history, position = (await Stream.load(ns.context, "a")).history, DLSN(1, 99, 0)
    segments = await history.near(position)
    await check_retained(history, segments, position, ignore_truncation=False)
    await interrupt(ns, paths.root, "rename", "a", "b")
    with pytest.raises(StreamMetadataError, match="being renamed"):
        await check_retained(history, segments, position, ignore_truncation=False)


@pytest.mark.parametrize("skip", [False, True])
@pytest.mark.parametrize("left", ["nothing", "open segment"])
async def test_an_open_reader_reports_a_deletion_that_has_left_no_completed_segment(ns, left, skip, monkeypatch):
    monkeypatch.setattr(deletion, "MAX_SEGMENTS", 1)
    paths = await fill(ns, 3, completed=False)
    async with ns.open_reader("a", DLSN(3, 0, 0), tail=False, skip_truncated=skip, recover_abandoned=False) as reader:
        await interrupt(ns, paths.root, "delete", "a")
        if left == "nothing":  # as Java and release 0.7.0 leave it
            await ns.context.tree.delete(paths.segment(inprogress_name(3)))
        for _ in range(2):
            with pytest.raises(StreamNotFoundError, match="being deleted"):
                await numbers(reader)


async def test_a_partial_deletion_does_not_move_the_end_of_the_stream(ns, monkeypatch):
    monkeypatch.setattr(deletion, "MAX_SEGMENTS", 1)
    paths = await fill(ns, 4, completed=False)
    options = {"tail": False, "recover_abandoned": False}
    async with ns.open_reader("a", DLSN(3, 0, 0), **options) as ahead, ns.open_reader("a", DLSN(1, 0, 0)) as behind:
        await interrupt(ns, paths.segment(completed_name(2)), "delete", "a")
        assert await numbers(ahead) == [3, 4]
        with pytest.raises(TruncatedError):
            await numbers(behind)


@pytest.mark.parametrize("begun", [False, True])
async def test_a_restore_to_before_the_first_completion_is_not_taken_for_a_deletion(ns, begun):
    await ns.create("a")
    paths, writer = ns.context.logs.paths("a"), await ns.open_writer("a")
    first = paths.segment(inprogress_name(1))
    await writer.append(b"record")
    saved = (await ns.context.tree.get(first)).data
    await writer.close()
    history = (await Stream.load(ns.context, "a")).history
    await history.segments()
    await ns.context.tree.delete(paths.segment(completed_name(1)))
    await ns.context.tree.write(paths.segments, b"%d" % begun)
    if begun:
        await ns.context.tree.commit([Create(first, saved)])
    assert len(await history.segments()) == begun
