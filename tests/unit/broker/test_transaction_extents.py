"""Commits and aborts find their records without reading a partition again (spec broker §10.3)."""

import asyncio
import random

import pytest

from bookkeeper.broker.errors import Code
from bookkeeper.broker.partitions import appender
from bookkeeper.client.reader import LedgerReader
from bookkeeper.streams.formats import extents
from bookkeeper.streams.formats.transactions import TransactionKey
from bookkeeper.streams.reading import decisions
from tests.simulator.workloads.broker.client import KafkaRecord

from .rig import simulated
from .test_transactions import end, producer, read, send

pytestmark = pytest.mark.slow

RECORD_BYTES = 2000


@pytest.fixture(autouse=True)
def short_lists(monkeypatch):
    monkeypatch.setattr(appender, "SNAPSHOT_ENTRIES", 6)
    monkeypatch.setattr(extents, "FULL_BYTES", 200)
    monkeypatch.setattr(decisions, "READ_ENTRIES", 3)


def count_records_read(monkeypatch):
    found = []

    def counting(real):
        async def method(*arguments, **options):
            result = await real(*arguments, **options)
            found.extend(e for e in (result if isinstance(result, list) else [result]) if len(e.data) > RECORD_BYTES)
            return result

        return method

    for name in ("read", "read_entry", "batch_read_unconfirmed"):
        monkeypatch.setattr(LedgerReader, name, counting(getattr(LedgerReader, name)))
    return found


@pytest.mark.parametrize(("leader", "most"), [("same", 0), ("new", 36), ("without writer", 20), ("after 0.5.0", 136)])
@simulated()
async def test_decisions_read_only_the_end_of_a_former_writers_segment(k, leader, most, monkeypatch):
    if leader == "after 0.5.0":  # without lists, all decisions share one pass
        monkeypatch.setattr(extents.WrittenExtents, "encode", lambda *_, **__: b"")
    await k.create()
    producers = [await producer(k, name) for name in "xayb"]
    for p in producers:
        await send(p, p.name)
    for p in producers * 30:
        assert await p.produce("t", 0, [KafkaRecord(p.name.encode(), bytes(RECORD_BYTES))]) is Code.NONE
    records = count_records_read(monkeypatch)
    if leader == "without writer":
        await k.ns.recover("t/0")
    elif leader != "same":
        await k.restart()
    for p in producers:
        await end(p, p.name < "x")
        await asyncio.sleep(2)
    k.client.read_committed = True
    assert await k.offset(-1) == 124
    assert len(records) <= most + (leader in ("new", "after 0.5.0"))  # a recovery reads the last entry
    assert await read(k) == "ab" * 31


@pytest.mark.parametrize("seed", range(3))
@simulated()
async def test_interleaved_transactions_keep_their_records_across_segments_and_leaders(k, seed):
    await k.create(segment_ms=2000)
    rng, producers = random.Random(seed), [await producer(k, name, 500_000) for name in "abcd"]
    sent, unfinished, aborted = "", {}, set()
    for number in range(120):
        values = chr(0x100 + number) * rng.randint(1, 2)
        await send(p := rng.choice(producers), values)
        sent, unfinished[p] = sent + values, unfinished.get(p, "") + values
        if rng.random() < 0.15 and p is not producers[0]:
            await end(p, commit := rng.random() < 0.5)
            aborted.update("" if commit else unfinished[p])
            del unfinished[p]
        if number % 50 == 49:
            await k.restart()
    for p in [*unfinished]:
        await end(p, False)
        aborted.update(unfinished.pop(p))
        stable = min((sent.index(each[0]) for each in unfinished.values()), default=len(sent))
        assert await read(k) == "".join(each for each in sent[:stable] if each not in aborted)


def test_a_list_has_the_undecided_runs_since_the_last_full_one():
    key, decided = TransactionKey(7, 2), TransactionKey(8, 1)
    written = extents.WrittenExtents(lambda each, _: each == decided)
    written.start_segment(100)
    written.add(key, 1, 0, 1)
    written.encode(3, is_full=True)
    for at, each in enumerate([key, key, decided, key], 1):
        written.add(each, at + 3, at, at + 1)
    assert written.encode(9) == bytes.fromhex(
        "4b4501 0000000000000003 0000000000000007 0000000000000002 0000000000000004 00000004"
        "00000001 00000003 00000004 00000005"
    )
    written.start_segment(105)
    assert [at for run in written.stamps(key) for at in run] == [100, 101, 102, 104]
    assert not [*written.stamps(decided)]
