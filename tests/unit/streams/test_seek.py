"""Searches and plans on a stream that changes meanwhile."""

from unittest.mock import AsyncMock

import pytest

from bookkeeper.errors import NoSuchLedgerError, StreamMetadataError
from bookkeeper.streams.reading import seek
from bookkeeper.streams.reading.times import TimeSearch, find_offset_at_latest_time
from bookkeeper.streams.stream import Stream

from .test_stale_positions import write


@pytest.mark.parametrize("delete", [False, True])
async def test_a_search_by_time_skips_records_truncated_since_the_listing(ns, delete):
    positions = await write(ns, "ab", "cd")
    history = (await Stream.load(ns.context, "a")).history
    segments = await history.segments()
    await ns.truncate("a", positions[3], delete=delete)
    assert (await TimeSearch(history, 0).first(segments)).position == positions[3]


async def test_a_search_in_a_partition_fails_if_the_open_ledger_is_missing(ns, monkeypatch):
    async with ns.open_writer("a", create=True) as writer:
        await writer.append(b"a")
        history = (await Stream.load(ns.context, "a")).history
        monkeypatch.setattr(history.store, "open", AsyncMock(side_effect=NoSuchLedgerError("deleted")))
        assert await TimeSearch(history, 0).first(await history.segments()) is None
        with pytest.raises(NoSuchLedgerError):
            await find_offset_at_latest_time(history, await history.segments(), 0)


async def test_planning_continues_while_the_stream_is_being_renamed(ns):
    await write(ns, "a")
    history = (await Stream.load(ns.context, "a")).history
    history.store.check_identity = AsyncMock(side_effect=StreamMetadataError("renamed"))
    planner = seek.RangePlanner(history, None, None, None, "auto")
    await planner.load(seek.END)
    assert len(planner.layout.segments) == 1
