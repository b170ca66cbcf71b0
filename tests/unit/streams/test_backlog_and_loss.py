"""Full batches, and reading past lost entries (spec streams §9.5, §15.6)."""

import asyncio
from datetime import UTC, datetime

import pytest

from bookkeeper import BKError, TruncatedError, WritePolicy
from bookkeeper.streams.reading import reader as reader_module

SINGLE = WritePolicy(buffer_bytes=0)


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(reader_module, "FILL_SECONDS", 600)


@pytest.mark.parametrize("tail", [False, True])
@pytest.mark.parametrize("end", ["open", "rolled", "closed"])
async def test_read_fills_its_batch_and_does_not_wait_for_more(ns, tail, end):
    async with ns.open_writer("a", create=True, policy=SINGLE) as writer:
        for segment in range(3):
            await writer.roll()
            await writer.append_batch([b"%d" % (segment * 70 + n) for n in range(70)])
        await {"open": writer.flush, "rolled": writer.roll, "closed": writer.close}[end]()
        async with ns.open_reader("a", tail=tail) as reader:
            batches = [await reader.read(100) for _ in range(3)]
    assert list(map(len, batches)) == [100, 100, 10]
    assert [int(record.payload) for batch in batches for record in batch] == list(range(210))


async def test_read_bounds_its_bytes(ns, monkeypatch):
    monkeypatch.setattr(reader_module, "FILL_BYTES", 1000)
    async with ns.open_writer("a", create=True, policy=SINGLE) as writer:
        await writer.append_batch([bytes(100)] * 500)
    async with ns.open_reader("a") as reader:
        assert 10 <= len(await reader.read(500)) < 100


async def test_a_read_that_is_cancelled_while_it_fills_loses_nothing(ns):
    async with ns.open_writer("a", create=True, policy=WritePolicy(buffer_bytes=0, roll_records=5)) as writer:
        for n in range(40):
            await writer.append(b"%d" % n)
    async with ns.open_reader("a", tail=False) as reader:
        reading = asyncio.ensure_future(reader.read())
        while not reader._cursor.has_records:
            await asyncio.sleep(0)
        reading.cancel()
        assert [record.sequence_id for record in await reader.read()] == list(range(40))


async def fill(ns):
    """Three segments of four entries with two records each."""
    for _ in range(3):
        async with ns.open_writer("a", create=True, policy=WritePolicy(buffer_bytes=30)) as writer:
            await writer.append_batch([b"x"] * 8)
    return [segment.ledger_id for segment in (await ns.info("a")).segments]


def lose(bookies, ledger_id, entries):
    for bookie in bookies:
        for entry in entries:
            del bookie.ledger(ledger_id).entries[entry]


@pytest.mark.parametrize(
    ("entries", "lost"), [([0], range(8, 10)), ([1, 2], range(10, 14)), ([3], range(14, 16)), (None, range(8, 16))]
)
async def test_a_subscriber_skips_exactly_what_is_lost_only_if_asked(ns, bookies, entries, lost):
    ledger_id = (await fill(ns))[1]
    if entries is None:
        await ns.client.delete_ledger(ledger_id, ignore_stream=True)
    else:
        lose(bookies.bookies, ledger_id, entries)
    async with ns.open_reader("a", subscriber="s", tail=False) as reader:
        assert [record.sequence_id for record in await reader.read()] == list(range(lost.start))
        await reader.ack()
        with pytest.raises((BKError, TruncatedError)):
            await reader.read()
    for subscriber in ("s", "from-the-start"):
        async with ns.open_reader("a", subscriber=subscriber, tail=False, skip_lost=True) as reader:
            seen = []
            async for record in reader:
                assert bool(reader.skipped) == (record.sequence_id >= lost.stop)
                seen.append(record.sequence_id)
        assert seen == [n for n in range(lost.start if subscriber == "s" else 0, 24) if n not in lost]
        assert [(each.sequence_ids, each.ledger_id) for each in reader.skipped] == [(lost, ledger_id)]


async def test_a_reader_that_ignores_truncation_skips_the_lost_entries_before_it(ns, bookies):
    lose(bookies.bookies, (await fill(ns))[0], [2, 3])
    await ns.truncate("a", (await ns.last("a")).position)
    async with ns.open_reader("a", tail=False, ignore_truncation=True, skip_lost=True) as reader:
        assert [record.sequence_id async for record in reader] == [*range(4), *range(8, 24)]
    assert [each.sequence_ids for each in reader.skipped] == [range(4, 8)]


async def test_an_entry_on_a_bookie_that_is_down_is_not_skipped(ns, bookies):
    lose(bookies.bookies[:2], (await fill(ns))[0], [0])
    await bookies.bookies[2].stop()
    async with ns.open_reader("a", tail=False, skip_lost=True) as reader:
        with pytest.raises(BKError):
            await reader.read()
        assert not reader.skipped
        await bookies.unregister(bookies.bookies[2])  # it has no cookie either: it has left the cluster
        assert len(await reader.read()) == 22
        assert [each.sequence_ids for each in reader.skipped] == [range(2)]


async def test_a_time_on_a_keyed_stream_is_the_time_that_records_show(ns):
    days = [datetime(2024, 6, day, tzinfo=UTC) for day in (1, 2, 3)]
    async with ns.open_writer("a", create=True, keyed=True) as writer:
        for day in days:
            await writer.append(b"%d" % day.day, timestamp=day)
        await writer.append(b"now", key=None)
    for start, expected in ((days[1], [b"2", b"3", b"now"]), (datetime(2025, 1, 1, tzinfo=UTC), [b"now"])):
        async with ns.open_reader("a", start, tail=False) as reader:
            assert [record.value async for record in reader] == expected
