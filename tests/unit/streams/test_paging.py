"""Long streams keep a short segment list (spec streams §4.5)."""

import pytest

from bookkeeper import WritePolicy
from bookkeeper.errors import StreamMetadataError, StreamStateError
from bookkeeper.metadata.tree import Create, Delete, TransactionLimits
from bookkeeper.streams.catalog import deletion, paging
from bookkeeper.streams.catalog.pages import is_page
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.errors import SegmentFormatError, TruncatedError
from bookkeeper.streams.formats.segment import decode_segment
from bookkeeper.streams.ledgers import StreamLedgers
from bookkeeper.streams.retention.truncation import Truncation
from bookkeeper.streams.segments import listing as segments
from bookkeeper.streams.stream import Stream
from tests.support.deleting import write_mark
from tests.support.dying_tree import DyingTree, Killed, lives
from tests.support.interleaving import before
from tests.support.long_streams import add_segments, data_ledgers, publish_batch

LIST = "/ns/a/<default>/ledgers"


@pytest.fixture(autouse=True)
async def small_pages(ns, monkeypatch):
    monkeypatch.setattr(segments, "ZOOKEEPER_SEGMENTS", 10)
    monkeypatch.setattr(segments, "LISTED_BYTES", 2**40)
    monkeypatch.setattr(paging, "PAGE_SEGMENTS", 4)
    monkeypatch.setattr(paging, "UNPAGED", 2)
    await ns.create("a")


async def publish(ns, first, last):
    for number in range(first, last + 1):
        await publish_batch(ns, "a", number)


async def names(ns):
    return (await ns.context.tree.children(LIST)).names


async def read(ns, name="a", **options):
    async with ns.open_reader(name, tail=False, **options) as reader:
        return [int(record.payload) async for record in reader]


async def ledgers(ns):
    return len(await data_ledgers(ns.client))


async def test_paging_starts_beyond_the_threshold_and_changes_no_segment(ns):
    await publish(ns, 1, 10)
    stored = (await ns.info("a")).segments
    assert len(await names(ns)) == 10
    async with ns.open_reader("a", subscriber="slow") as reader:
        await reader.read(1)
        await reader.ack()
        await publish(ns, 11, 23)
        assert [int((await reader.read(1))[0].payload) for _ in range(22)] == list(range(2, 24))
    assert len(await names(ns)) == 5 + 3
    assert (await ns.info("a")).segments[:10] == stored
    assert await read(ns, subscriber="slow") == list(range(2, 24))
    assert await read(ns, start=DLSN(6, 0, 0)) == list(range(6, 24))


async def test_a_writer_pages_within_the_stores_transaction_limit(ns, monkeypatch):
    monkeypatch.setattr(paging, "PAGE_SEGMENTS", 8)
    ns.context.tree.limits = TransactionLimits(operations=6)
    async with ns.open_writer("a", policy=WritePolicy(roll_records=1)) as writer:
        for number in range(14):
            await writer.append(b"%d" % number)
    assert sum(map(is_page, await names(ns))) == 2
    assert await read(ns) == list(range(14))


async def test_a_client_without_pages_fails_on_one(ns):
    await publish(ns, 1, 11)
    with pytest.raises(SegmentFormatError, match="needs a newer client"):
        decode_segment((await ns.context.tree.get(f"{LIST}/{(await names(ns))[0]}")).data)


@pytest.mark.parametrize("first", [3, 5, 10])
async def test_truncation_deletes_exactly_the_truncated_ledgers(ns, first):
    await publish(ns, 1, 11)
    done = await ns.truncate("a", DLSN(first, 0, 0), delete=True)
    assert [segment.number for segment in done.deleted] == list(range(1, first))
    assert await read(ns) == list(range(first, 12))
    assert await ledgers(ns) == 12 - first
    assert any(map(is_page, await names(ns))) == (first < 9)
    with pytest.raises(TruncatedError):
        await read(ns, start=DLSN(1, 0, 0))


async def test_a_paged_stream_is_overwritten_renamed_and_deleted(ns):
    await publish(ns, 1, 10)
    await publish_batch(ns, "a", 11, supersede=True)
    await ns.rename("a", "b")
    assert await read(ns, "b") == [11]
    assert await read(ns, "b", ignore_truncation=True) == list(range(1, 12))
    await ns.delete("b")
    assert await ledgers(ns) == 0


def before_first_call(monkeypatch, owner, method, action):
    real = getattr(owner, method)

    async def interrupted(*arguments):
        monkeypatch.setattr(owner, method, real)
        await action()
        return await real(*arguments)

    monkeypatch.setattr(owner, method, interrupted)


@pytest.mark.parametrize("decided_earlier", [False, True])
async def test_paging_does_not_undo_a_concurrent_truncation(ns, monkeypatch, decided_earlier):
    await publish(ns, 1, 10)
    if decided_earlier:
        mark = await paging.load_mark(ns.context.tree, ns.context.logs.paths("a"))
        await write_mark(ns.context.tree, mark.advanced(DLSN(3, 0, 0)))
    truncation = (await Stream.load(ns.context, "a")).truncation()
    before_first_call(monkeypatch, paging, "_commit_page", lambda: truncation.truncate(DLSN(3, 0, 0), discard=False))
    await publish(ns, 11, 12)
    assert is_page((await names(ns))[0])
    assert await read(ns) == list(range(3, 13))


async def test_paging_during_a_deletion_leaves_no_gap(ns, monkeypatch):
    await publish(ns, 1, 10)
    before_first_call(monkeypatch, StreamLedgers, "delete", lambda: publish(ns, 11, 11))
    await ns.truncate("a", DLSN(10, 0, 0), delete=True)
    assert [segment.number for segment in (await ns.info("a")).segments] == [10, 11]


@pytest.mark.parametrize("step_size", [3, 500])
async def test_deleting_a_stream_misses_no_page_that_retention_renames(ns, monkeypatch, step_size):
    monkeypatch.setattr(deletion, "MAX_SEGMENTS", step_size)
    await publish(ns, 1, 11)
    with before(deletion, "_read_segments", lambda: ns.truncate("a", DLSN(3, 0, 0), delete=True)):
        await ns.delete("a")
    assert await ledgers(ns) == 0


async def test_a_crash_at_any_step_loses_no_segment(ns):
    for life in lives():
        await ns.delete("a")
        await ns.create("a")
        await add_segments(ns, "a", 10)
        stored = (await ns.info("a")).segments
        tree, paths = DyingTree(ns.context.tree, life), ns.context.logs.paths("a")
        try:
            await paging.page_oldest(tree, paths, await names(ns), 0)
            truncation = Truncation(tree, paths, ns.context.ledgers)
            await truncation.truncate(DLSN(7, 0, 0))
            await truncation.delete_truncated()
        except Killed:
            await ns.truncate("a", DLSN(7, 0, 0), delete=True)
            assert (await ns.info("a")).segments == stored[6:]
        else:
            break
    assert (await ns.info("a")).segments == stored[6:]


@pytest.mark.parametrize(
    "damage", [lambda lines: lines[:-1], lambda lines: [b"v2", *lines[1:]], lambda lines: [*lines[:-1], lines[1]]]
)
async def test_a_damaged_page_is_an_error(ns, damage):
    await publish(ns, 1, 11)
    path = f"{LIST}/{(await names(ns))[0]}"
    data = b"\n".join(damage((await ns.context.tree.get(path)).data.split(b"\n")))
    await ns.context.tree.commit([Delete(path), Create(path, data)])
    with pytest.raises((StreamMetadataError, StreamStateError), match="page"):
        await read(ns)


async def test_a_sink_reads_only_the_newest_segment(ns, monkeypatch):
    await publish(ns, 1, 11)
    read_records, seen = segments.SegmentList._read, set()
    monkeypatch.setattr(
        segments.SegmentList, "_read", lambda self, names: seen.update(names) or read_records(self, names)
    )
    await publish(ns, 12, 12)
    assert seen == {f"logrecs_{11:018d}"}


@pytest.mark.long
@pytest.mark.timeout(3600)
async def test_a_sink_publishes_50000_batches(ns, monkeypatch):
    """Pages have their real size. Paging starts early, because each batch lists all unpaged segments."""
    monkeypatch.undo()
    monkeypatch.setattr(segments, "ZOOKEEPER_SEGMENTS", 500)
    await publish(ns, 1, 10)
    async with ns.open_reader("a", subscriber="slow") as reader:
        await reader.read(1)
        await reader.ack()
    for first in range(11, 50_000, 10):
        await publish(ns, first, first + 9)
        assert len(await names(ns)) <= 650
    assert await read(ns, subscriber="slow") == list(range(2, 50_001))
