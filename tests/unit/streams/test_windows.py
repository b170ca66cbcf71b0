"""Opening a long stream reads a few segment records, and gives the same results as reading all (spec streams §9.2)."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from bookkeeper import EARLIEST, LATEST, SequenceId, TxId, WritePolicy
from bookkeeper.errors import BookKeeperError, NotOwnerError, StreamMetadataError, StreamStateError
from bookkeeper.metadata.tree import Create, Delete
from bookkeeper.streams.catalog import paging
from bookkeeper.streams.catalog.paths import completed_name
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.formats.segment import TAGGED, encode_segment
from bookkeeper.streams.segments import listing as segments
from bookkeeper.streams.segments import windows
from tests.support.long_streams import add_segments

LIST = "/ns/a/<default>/ledgers"
NOON = 1_700_000_000_000


@pytest.fixture
def records_read(monkeypatch):
    names, read = [], segments.SegmentList._read

    async def counted(self, wanted):
        names.extend(wanted)
        return await read(self, wanted)

    monkeypatch.setattr(segments.SegmentList, "_read", counted)
    return names


@pytest.mark.parametrize("count", [100, 1000])
async def test_opening_reads_a_few_records(ns, count, records_read):
    await ns.create("a")
    await add_segments(ns, "a", count // 2)
    async with ns.open_writer("a") as writer:
        middle = await writer.append(b"middle", txid=NOON)
    await add_segments(ns, "a", count // 2)
    for start in (middle, SequenceId(count // 2), TxId(NOON), datetime.fromtimestamp(NOON / 1000, UTC)):
        records_read.clear()
        async with ns.open_reader("a", start, subscriber="s") as reader:
            assert (await anext(aiter(reader))).payload == b"middle"
        assert len(records_read) < 20

    records_read.clear()
    async with ns.open_reader("a", LATEST) as reader, ns.open_writer("a") as writer:
        await writer.append(b"last")
        [record] = await reader.read(1)
        assert (record.payload, record.sequence_id) == (b"last", count + 1)
    async with ns.open_reader("a") as reader:
        assert await reader.locate() == (1, 0, 0)
    assert len(records_read) < 30


async def outcome(ns, start, **options):
    try:
        async with ns.open_reader("a", start, tail=False, recover_abandoned=False, **options) as reader:
            return str(await reader.locate()), [(str(each.position), each.sequence_id) for each in await reader.read(3)]
    except BookKeeperError as error:
        return type(error), str(error)


@pytest.mark.parametrize("shape", ["open", "truncated", "purged", "paged", "recreated"])
async def test_windows_give_the_results_of_the_whole_list(ns, monkeypatch, shape):
    monkeypatch.setattr(windows, "SHORT", 4)
    if shape == "paged":
        monkeypatch.setattr(segments, "ZOOKEEPER_SEGMENTS", 10)
        monkeypatch.setattr(segments, "LISTED_BYTES", 2**40)
        monkeypatch.setattr(paging, "PAGE_SEGMENTS", 2)
        monkeypatch.setattr(paging, "UNPAGED", 4)
    if shape == "recreated":
        await ns.create("a")
        await ns.delete("a")
    writer = await ns.open_writer("a", create=True, policy=WritePolicy(roll_records=2))
    positions = [await writer.append(b"record", txid=1 + number // 5) for number in range(41)]
    await writer.flush()
    await (writer.abort() if shape == "open" else writer.close())
    if shape in ("truncated", "purged"):
        await ns.truncate("a", positions[13], delete=shape == "purged")

    edges = [DLSN(number, 0, 0) for number in range(1, 24, 2)]
    stale = [DLSN.parse(f"{DLSN(number, 1, 0)}@99999") for number in (2, 12, 30)]
    starts = [
        EARLIEST,
        LATEST,
        *positions[::4],
        *edges,
        *stale,
        *map(SequenceId, range(0, 45, 3)),
        *map(TxId, range(11)),
    ]
    cases = [(start, {"skip_truncated": skip}) for start in starts for skip in (False, True)]
    found = [await outcome(ns, start, **options) for start, options in cases]
    async with ns.open_reader("a", tail=False) as reader:
        assert [record.position async for record in reader] == positions[13 * (shape in ("truncated", "purged")) :]
    monkeypatch.setattr(windows, "SHORT", 1000)
    assert found == [await outcome(ns, start, **options) for start, options in cases]


async def test_the_check_after_a_lost_session_covers_a_position_that_moves_meanwhile(ns, monkeypatch):
    await ns.create("a")
    await add_segments(ns, "a", 100)
    async with ns.open_reader("a") as reader:
        refresh = segments.SegmentList.refresh

        async def moving(self, **options):
            reader.position = DLSN(200, 1, 0)
            return await refresh(self, **options)

        monkeypatch.setattr(segments.SegmentList, "refresh", moving)
        with pytest.raises(NotOwnerError, match="restored"):
            await reader._check_history()


async def test_a_gap_outside_the_window_is_reported(ns):
    await ns.create("a")
    await add_segments(ns, "a", 100)
    await ns.context.tree.delete(f"{LIST}/{completed_name(50)}")
    for opening in (ns.open_reader, ns.open_writer):
        with pytest.raises(StreamStateError, match="segment 51 follows 49"):
            await opening("a")


@pytest.mark.parametrize("count", [1, 100])
async def test_a_reader_refuses_a_stream_that_is_being_renamed(ns, count):
    await ns.create("a")
    await add_segments(ns, "a", count)
    path = ns.context.logs.paths("a").version
    await ns.context.tree.write(path, b"renaming a b", (await ns.context.tree.get(path)).version)
    for start in (EARLIEST, LATEST, DLSN(1, 0, 0), TxId(0)):
        with pytest.raises(StreamMetadataError, match="renam"):
            await ns.open_reader("a", start)


async def test_a_sequence_id_is_found_before_segments_of_an_older_layout(ns):
    await ns.create("a")
    await add_segments(ns, "a", 60)
    for segment in (await ns.info("a")).segments[20:]:
        path = f"{LIST}/{completed_name(segment.number)}"
        await ns.context.tree.commit([Delete(path), Create(path, encode_segment(replace(segment, version=4)))])
    for wanted in (0, 5):
        async with ns.open_reader("a", SequenceId(wanted)) as reader:
            assert await reader.locate() == (wanted + 1, 0, 0)


@pytest.mark.parametrize("name", ["a", "renamed"])
async def test_a_writer_keeps_tagging_after_many_untagged_segments(ns, name):
    await ns.create("a")
    await add_segments(ns, "a", 100)
    first, path = (await ns.info("a")).segments[0], f"{LIST}/{completed_name(1)}"
    await ns.context.tree.commit([Delete(path), Create(path, encode_segment(replace(first, status=TAGGED)))])
    await ns.context.tree.make(ns.context.logs.paths("a").retired)
    if name != "a":
        await ns.rename("a", name)
    async with ns.open_writer(name) as writer:
        await writer.append(b"record")
    assert (await ns.info(name)).segments[-1].tag is not None


async def test_a_writer_keeps_an_old_segments_ledger_that_is_named_as_allocated(ns):
    async with ns.open_writer("a", create=True) as writer:
        await writer.append(b"first")
    await add_segments(ns, "a", 100)
    ledger_id, path = (await ns.info("a")).segments[0].ledger_id, ns.context.logs.paths("a").allocation
    await ns.context.tree.write(path, b"%d" % ledger_id, (await ns.context.tree.get(path)).version)
    async with ns.open_writer("a") as writer:
        await writer.append(b"last")
    assert (await ns.first("a")).payload == b"first"
