"""Two segments are in progress and both have records: the list is out of date, or was restored from such a backup."""

from contextlib import asynccontextmanager, suppress
from unittest.mock import AsyncMock, patch

import pytest

from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import BKError, StreamError
from bookkeeper.spark.options import ReadOptions
from bookkeeper.spark.planning import snapshot_by_id
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.reading.cursor import SegmentCursor
from bookkeeper.streams.reading.scan import Scan
from bookkeeper.streams.reading.seek import RangePlanner, ScanOptions
from bookkeeper.streams.reading.starts import EARLIEST, LATEST, SequenceId
from bookkeeper.streams.segments import abandoned
from bookkeeper.streams.segments.named import NamedSegments
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.offsets import stream_offsets
from tests.mutations.registry import mutated
from tests.support.fake_bookie import FakeLedger


async def append(writer, payloads):
    for payload in payloads:
        await writer.append(payload.encode())
    await writer.flush()


async def roll_without_completing(writer):
    with patch.object(NamedSegments, "roll", lambda store, old: store.start(old.number + 1, old.last_txid)):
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


async def test_a_scan_does_not_pass_an_entry_that_it_could_not_number(ns, monkeypatch):
    async with two_open_segments(ns) as history:
        start = (await history.segments())[-1].first
        scan = Scan(history, ScanOptions(until=start._replace(entry=1)), start)
        monkeypatch.setattr(SegmentCursor, "records_before", AsyncMock(side_effect=BKError("unreadable")))
        with pytest.raises(BKError, match="unreadable"):
            await anext(scan.batches())
        assert not scan.reached_until


@pytest.fixture(params=["missing", "empty", "unreadable"])
async def first_is_lost(request, ns, bookies, monkeypatch):
    """The records `bc` are gone, and the writer died before `e` became visible."""
    monkeypatch.setattr(abandoned, "GRACE_SECONDS", 0)
    writer = await ns.open_writer("a", create=True)
    await append(writer, "a")
    await writer.roll()
    await append(writer, "bc")
    with patch.object(LedgerWriter, "close", autospec=True) as close:
        await roll_without_completing(writer)
        await append(writer, "de")
        await writer.abort()
    left_open = [call.args[0] for call in close.call_args_list]
    if request.param == "unreadable":
        await left_open[0].close()
    _, ledger_id, newest = (each.ledger_id for each in await (await Stream.load(ns.context, "a")).history.segments())
    control = max(entry for bookie in bookies.bookies for entry in bookie.ledger(newest).entries)
    # The ledgers left open would confirm the removed entries once they are idle.
    monkeypatch.setattr(FakeLedger, "explicit_lac", property(lambda _: None, lambda *_: None), raising=False)
    for bookie in bookies.bookies:
        bookie.ledgers.pop(ledger_id, None)
        bookie.ledger(newest).entries.pop(control, None)
    if request.param == "missing":
        await ns.client.delete_ledger(ledger_id, ignore_stream=True)
    yield
    for ledger in left_open:
        with suppress(BKError):
            await ledger.close()


async def read(ns, **options):
    async with ns.open_reader("a", tail=False, **options) as reader:
        return [each.payload async for each in reader]


@pytest.mark.parametrize("recovers", [True, False])
@pytest.mark.parametrize("start", [EARLIEST, DLSN(2, 1, 0), DLSN(3, 0, 0), SequenceId(3)])
async def test_a_reader_does_not_take_a_lost_first_segment_for_the_end(ns, first_is_lost, start, recovers):
    for _ in range(2):  # the first reader may have closed the ledger
        with pytest.raises(StreamError, match=r"ledger 1 of .*segment 2 .*--skip-lost"):
            await read(ns, start=start, recover_abandoned=recovers)


async def test_a_reader_reports_a_last_segment_that_only_the_bookies_lack(ns, bookies):
    with patch.object(NamedSegments, "complete", AsyncMock()):
        async with ns.open_writer("a", create=True) as writer:
            await append(writer, "a")
    for bookie in bookies.bookies:
        bookie.ledgers.clear()
    with pytest.raises(StreamError, match=r"segment 1 .*--skip-lost"):
        await read(ns)


async def test_offsets_and_recovery_report_a_lost_first_segment(ns, first_is_lost):
    with pytest.raises(StreamError, match="records are lost"):
        await stream_offsets(ns, "a")
    with pytest.raises((StreamError, BKError), match="ledger 1"):
        await ns.recover("a", drop_missing=True)


@pytest.mark.parametrize("tail", [True, False])
async def test_the_second_is_saved_by_skipping_a_lost_first(ns, first_is_lost, tail):
    for _ in range(2):
        async with ns.open_reader("a", tail=tail, skip_lost=True) as reader:
            records = [await anext(aiter(reader)) for _ in range(3)] if tail else [each async for each in reader]
            assert [(each.payload, each.sequence_id < 0) for each in records] == [
                (b"a", False),
                (b"d", True),
                (b"e", True),
            ]
            assert [(each.start, each.sequence_ids) for each in reader.skipped] == [(DLSN(2, 0, 0), None)]
    assert await read(ns, start=DLSN(3, 0, 0), skip_lost=True) == [b"d", b"e"]
    await ns.delete("a")
    async with ns.open_writer("a", create=True) as writer:
        await append(writer, "ade")
    assert (await ns.last("a")).sequence_id == 2


@pytest.mark.parametrize("down", range(3))
async def test_a_closed_ledger_is_not_lost_while_its_last_copy_is_down(ns, bookies, down):
    async with two_open_segments(ns) as history:
        segments = await history.segments()
        await bookies.bookies[down].stop()
        for bookie in set(bookies.bookies) - {bookies.bookies[down]}:
            del bookie.ledgers[segments[1].ledger_id]
        with pytest.raises(BKError):
            await history.numbered(segments, segments[2])


async def test_the_list_alone_gives_the_second_wrong_sequence_ids(ns):
    async with two_open_segments(ns):
        assert (await ns.last("a")).sequence_id == 4
        with mutated("restored_rolls_are_not_numbered"):
            assert (await ns.last("a")).sequence_id != 4
