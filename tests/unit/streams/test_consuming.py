"""Starts, positions, acknowledgements, keys and offloaded segments, through the public API (spec streams §9, §18)."""

import sys
from contextlib import aclosing
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from bookkeeper import LATEST, KeyedRecord, Position, RetentionMode, RetentionPolicy, TruncatedError, TxId, WritePolicy
from bookkeeper.errors import IncorrectParameterError
from bookkeeper.streams.archive import ArchiveError
from bookkeeper.streams.catalog.offloads import Offloaded
from bookkeeper.streams.reading.reader import SequenceId
from tests.support.segments import release_offloaded


async def fill(ns, count=12):
    """Two records per entry, a control record between entries, four records per segment."""
    positions = []
    async with ns.open_writer("a", create=True, policy=WritePolicy(roll_records=4)) as writer:
        for n in range(0, count, 2):
            positions += await writer.append_batch([b"%d" % n, b"%d" % (n + 1)], txids=[n, n + 1])
            await writer.flush()
    return positions


async def read(ns, start=None, **options):
    async with ns.open_reader("a", start, tail=False, **options) as reader:
        return [int(record.value) async for record in reader]


async def test_every_form_of_a_position_is_accepted(ns):
    at = (await fill(ns, 4))[1]
    for form in (str(at), repr(at), "1/0/1", f"{at}\n", list(at)):
        assert (await read(ns, form), await read(ns, until=form), await ns.count("a", form)) == ([1, 2, 3], [0], 3)
    with pytest.raises(TypeError, match="SequenceId"):
        await ns.open_reader("a", 2.0)


async def test_latest_is_resolved_on_opening(ns):
    await fill(ns, 2)
    async with ns.open_reader("a", LATEST, tail=False) as reader:
        async with ns.open_writer("a") as writer:
            await writer.append(b"reply")
        assert [record.payload async for record in reader] == [b"reply"]


async def test_all_ways_of_reading_share_one_position(ns):
    positions = await fill(ns)
    async with ns.open_reader("a", until=positions[7], subscriber="s") as reader:
        assert (await reader.read(1))[0].txid == 0
        async with aclosing(aiter(reader)) as records:
            assert [(await anext(records)).txid for _ in range(2)] == [1, 2]
            assert [batch.payloads() async for batch in reader.batches()] == [[b"3"], [b"4", b"5"], [b"6"]]
            assert await anext(records, None) is None
        assert reader.position == positions[7]
        await reader.ack()
    assert await read(ns, subscriber="s") == [7, 8, 9, 10, 11]


async def test_a_roll_during_a_read_without_tail_skips_nothing(ns):
    async with ns.open_writer("a", create=True) as writer, ns.open_reader("a", tail=False) as reader:
        await writer.append(b"0")
        await writer.flush()
        found = await reader.read()
        await writer.append(b"1")
        await writer.roll()
        await writer.append(b"2")
        await writer.flush()
        for _ in range(2):
            found += [record async for record in reader]
    assert [record.payload for record in found] == [b"0", b"1", b"2"]


async def test_iteration_without_tail_ends_at_the_seal(ns):
    await fill(ns, 2)
    await ns.seal("a")
    assert await read(ns) == [0, 1]


@pytest.mark.parametrize("delete", [False, True])
async def test_resuming_raises_exactly_if_records_were_missed(ns, delete):
    positions = await fill(ns)
    for cut in (2, 4, 5, 8):
        await ns.truncate("a", positions[cut], delete=delete)
        kept = list(range(cut, 12))
        for start in (None, positions[cut], positions[cut - 1].next(), SequenceId(cut), TxId(0)):
            assert await read(ns, start) == kept
        for start in (positions[0], positions[cut - 1], SequenceId(cut - 1)):
            with pytest.raises(TruncatedError) as caught:
                await ns.open_reader("a", start)
            assert await read(ns, caught.value.first_available) == await read(ns, start, skip_truncated=True) == kept


async def test_start_by_sequence_id(ns):
    await fill(ns, 6)
    async with ns.open_writer("a") as writer:
        for end in (6, 8):
            assert [await read(ns, SequenceId(n)) for n in range(end + 1)] == [[*range(n, end)] for n in range(end + 1)]
            with pytest.raises(IncorrectParameterError, match=f"next one is {end}"):
                await read(ns, SequenceId(end + 1))
            await writer.append_batch([b"6", b"7"], as_sets=True)
            await writer.flush()


async def test_ack_of_a_position_and_lag(ns):
    await fill(ns)
    async with ns.open_reader("a", subscriber="s", tail=False) as reader:
        records = [record async for record in reader]
        assert await ns.lag("a", "s") == 12
        for acknowledged, lag in [(records[4], 7), (records[1], 7), (records[6].position.next(), 5), (None, 0)]:
            await reader.ack(acknowledged)
            assert await ns.lag("a", "s") == lag
        with pytest.raises(IncorrectParameterError, match="only at"):
            await reader.ack(Position(9, 0, 0))
    with pytest.raises(IncorrectParameterError, match="no subscriber"):
        await ns.lag("a", "typo")


async def test_a_new_subscriber_starts_at_the_end_and_then_resumes(ns):
    await fill(ns, 2)
    assert await read(ns, subscriber="s", default_start=LATEST) == []
    async with ns.open_writer("a") as writer:
        await writer.append(b"2")
    assert await read(ns, subscriber="s", default_start=LATEST) == [2]


async def test_keys_headers_and_timestamps(ns):
    encoded = KeyedRecord(b"v", b"k", [("h", b"1")], 5).encode()
    async with ns.open_writer("a", create=True, keyed=True) as writer:
        writer.append_nowait(b"v", key=b"k", headers={"h": b"1"}, timestamp=5)
        writer.append_nowait(encoded)
        writer.append_nowait(b"plain")
        writer.append_nowait(None, key=b"k", timestamp=datetime.fromtimestamp(2, UTC))
        for wrong in ({"key": "k"}, {"headers": {"h": "text"}}, {"headers": "ab"}, {"timestamp": 1.5}):
            with pytest.raises(TypeError):
                writer.append_nowait(b"v", **wrong)
    records = [record async for record in await ns.open_reader("a", tail=False)]
    full = (b"k", b"v", (("h", b"1"),), 5)
    fields = [(record.key, record.value, record.headers, record.timestamp) for record in records]
    assert fields == [full, full, (None, b"plain", (), None), (b"k", None, (), 2000)]
    assert (records[0].payload, (await ns.last("a")).key) == (encoded, b"k")
    async with ns.open_writer("raw", create=True) as writer:
        await writer.append(encoded)
        with pytest.raises(IncorrectParameterError, match="keyed=True"):
            await writer.append(b"v", key=b"k")
    assert (await ns.first("raw")).value == encoded
    with pytest.raises(IncorrectParameterError, match="--codec kv1"):
        await ns.open_writer("raw", keyed=True)


async def test_start_at_a_time_with_application_transaction_ids(ns):
    now = datetime.now(UTC)
    async with ns.open_writer("a", create=True, keyed=True) as writer:
        for n in range(4):
            await writer.append(b"%d" % n, txid=n, timestamp=now - timedelta(hours=3 - n))
    assert await read(ns, now - timedelta(hours=1)) == [2, 3]
    await ns.delete("a")
    await fill(ns, 2)
    with pytest.raises(IncorrectParameterError, match="not times"):
        await read(ns, now - timedelta(hours=1))


async def test_min_segments_and_subscribers_keep_the_newest_segment(ns, monkeypatch):
    positions = await fill(ns)
    await ns.purge("a", RetentionPolicy(RetentionMode.AUTO, max_age=3600))  # fake bookies confirm no clock
    later = ns.context.runtime.wall_ms() + 10_000
    monkeypatch.setattr(ns.context.runtime, "wall_ms", lambda: later)
    await ns.purge("a", RetentionPolicy(RetentionMode.AUTO, max_age=1, min_segments=1))
    for position, left in [(positions[-1], 4), (positions[-1].next(), 0)]:
        await ns.subscriptions("a").commit("s", position)
        await ns.purge("a", RetentionPolicy(RetentionMode.AUTO, max_age=1))
        assert await ns.count("a") == left
    assert await read(ns, subscriber="s") == []


async def offload(ns, folder, count):
    """Copy the first segments to Parquet and delete their ledgers, as the Spark job does."""
    records = [record async for record in await ns.open_reader("a", tail=False)]
    segments = (await ns.info("a")).segments[:count]
    await ns.add_archive(str(folder))
    for segment in segments:
        empty = dict.fromkeys(["key", "headers", "event_time"])
        rows = [each._asdict() | empty | {"entry_id": each.entry} for each in records if each.segment == segment.number]
        path = str(folder / f"{segment.number}.parquet")
        pq.write_table(pa.Table.from_pylist(rows, metadata={"bookkeeper.sums": "sums"}), path)
        copy = Offloaded(segment, segment.sequence_id, segment.last_entry + 2, 100, len(rows), path, 1, "sums")
        await ns.context.offloads("a").add(copy)
    assert len(await release_offloaded(ns, "a", segments)) == count
    return records


async def test_offloaded_segments_are_part_of_the_stream(ns, tmp_path, monkeypatch):
    positions = await fill(ns)
    records = await offload(ns, tmp_path, 2)
    assert [record async for record in await ns.open_reader("a", tail=False)] == records
    assert [copy.segment.number for copy in (await ns.info("a")).offloaded] == [1, 2]
    for start in (positions[3], TxId(3), SequenceId(3)):
        assert await read(ns, start) == list(range(3, 12))
    await ns.truncate("a", positions[5])
    assert (await read(ns), await ns.count("a"), await ns.first("a")) == (list(range(5, 12)), 7, records[5])
    with pytest.raises(TruncatedError):
        await ns.open_reader("a", positions[4])
    monkeypatch.setitem(sys.modules, "bookkeeper.streams.archive.parquet", None)
    with pytest.raises(ArchiveError, match="arrow extra"):
        await read(ns)


async def test_a_read_in_progress_falls_back_to_the_archive(ns, bookies, tmp_path):
    async with ns.open_writer("a", create=True, policy=WritePolicy(buffer_bytes=0)) as writer:
        await writer.append_batch([b"%d" % n for n in range(1500)])  # more than the client reads ahead
        await writer.roll()
        await writer.append(b"1500")
    first = (await ns.info("a")).segments[0]
    async with ns.open_reader("a", tail=False) as reader:
        found = await reader.read()
        records = await offload(ns, tmp_path, 1)
        for bookie in bookies.bookies:
            del bookie.ledgers[first.ledger_id]
        assert found + [record async for record in reader] == records
