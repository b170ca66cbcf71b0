"""Two segments are in progress and both have records: the list is out of date, or was restored from such a backup."""

from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, patch

import pytest

from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import BKError
from bookkeeper.spark.options import ReadOptions
from bookkeeper.spark.planning import snapshot_by_id
from bookkeeper.streams import abandoned
from bookkeeper.streams.named_segments import NamedSegments
from bookkeeper.streams.reading.scan import Scan
from bookkeeper.streams.reading.seek import RangePlanner, ScanOptions
from bookkeeper.streams.reading.starts import LATEST, SequenceId
from bookkeeper.streams.stream import Stream
from bookkeeper.streams.topics.offsets import stream_offsets


async def append(writer, payloads):
    for payload in payloads:
        await writer.append(payload.encode())
    await writer.flush()


async def roll_without_completing(writer):
    with patch.object(NamedSegments, "complete", AsyncMock()):
        await writer.roll()


@asynccontextmanager
async def two_open_segments(ns, closed=True):
    """Write `a | bc | de`. The writer keeps its lock, so that no reader recovers the stream."""
    writer = await ns.open_writer("a", create=True)
    await append(writer, "a")
    await writer.roll()
    await append(writer, "bc")
    with patch.object(
        LedgerWriter, "close", autospec=True, side_effect=LedgerWriter.close if closed else None
    ) as close:
        await roll_without_completing(writer)
    await append(writer, "de")
    history = (await Stream.load(ns.context, "a")).history
    assert [each.completed for each in await history.segments()] == [True, False, False]
    try:
        yield history
    finally:
        await writer.abort()
        await close.call_args.args[0].close()


@pytest.mark.parametrize("first", range(5))
async def test_a_reader_numbers_the_records_of_both(ns, first):
    async with two_open_segments(ns), ns.open_reader("a", start=SequenceId(first), tail=False) as reader:
        assert [(each.sequence_id, each.payload.decode()) async for each in reader] == [*enumerate("abcde")][first:]


@pytest.mark.parametrize("closed", [True, False])
async def test_the_end_includes_the_second(ns, closed):
    async with two_open_segments(ns, closed):
        assert ((await ns.last("a")).sequence_id, (await stream_offsets(ns, "a")).end) == (4, 5)
        async with ns.open_reader("a", start=LATEST, tail=False) as reader:
            assert (reader.position.segment, [each async for each in reader]) == (3, [])


async def test_both_are_recovered_once_the_lock_is_free(ns, monkeypatch):
    monkeypatch.setattr(abandoned, "GRACE_SECONDS", 0)
    async with two_open_segments(ns) as history:
        assert not await ns.recover_abandoned("a")
    assert await ns.recover_abandoned("a")
    assert [(each.sequence_id, each.records) for each in await history.segments()] == [(0, 1), (1, 2), (3, 2)]


async def test_spark_plans_with_the_sequence_ids_of_both(ns):
    options = ReadOptions.parse({"uri": "zk://localhost/ledgers", "ledgers": "0"})
    async with two_open_segments(ns) as history:
        planner = RangePlanner(
            history, None, lambda segment: snapshot_by_id(ns.client, segment.ledger_id, options), None, "auto"
        )
        await planner.load()
    assert [each.sequence_id for each in planner.layout.segments] == [0, 1, 3]


async def test_an_old_list_gives_the_sequence_id_after_the_first_was_deleted(ns):
    async with two_open_segments(ns) as history:
        listed = await history.segments()
    await ns.recover("a")
    await ns.truncate("a", listed[-1].first, delete=True)
    assert len(await history.segments()) == 1
    assert (await history.numbered(listed, listed[-1])).sequence_id == 3


async def test_a_scan_does_not_pass_an_entry_that_it_could_not_number(ns):
    async with two_open_segments(ns) as history:
        start = (await history.segments())[-1].first
        scan = Scan(history, ScanOptions(until=start._replace(entry=1)), start)
        history.records_before = AsyncMock(side_effect=BKError("unreadable"))
        with pytest.raises(BKError, match="unreadable"):
            await anext(scan.batches())
        assert not scan.reached_until
