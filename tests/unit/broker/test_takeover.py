"""The metadata traffic of a broker that takes over partitions (spec broker §6.3)."""

import asyncio
from collections import Counter
from contextlib import aclosing

from bookkeeper.broker.log import Log
from bookkeeper.client.store import Calls, StoreTree
from bookkeeper.streams.named_segments import NamedSegments

from .rig import CLIENT, simulated

PARTITIONS = 32
CALLS_PER_PARTITION = 43
"""About 40 are made, including the first retention pass. The rest allows for the reads that partitions share."""


@simulated()
async def test_a_takeover_makes_a_bounded_number_of_metadata_calls_per_partition(k, monkeypatch):
    calls, make, watch = Counter(), Calls.make, StoreTree.watch_children

    def counted_call(self, call, what):
        calls["".join(letter for letter in what if not letter.isdigit())] += 1
        return make(self, call, what)

    async def counted_watch(self, path):
        async with aclosing(watch(self, path)) as listings:
            async for listing in listings:
                calls["watching"] += 1
                yield listing

    async def send_to_all():
        offsets = [await k.send(b"a", partition=index) for index in range(PARTITIONS)]
        await asyncio.sleep(1)
        return offsets

    await k.create(partitions=PARTITIONS)
    await send_to_all()
    monkeypatch.setattr(Calls, "make", counted_call)
    monkeypatch.setattr(StoreTree, "watch_children", counted_watch)
    await k.restart()
    assert await send_to_all() == [1] * PARTITIONS
    assert PARTITIONS < calls.total() <= CALLS_PER_PARTITION * PARTITIONS, str(calls)


@simulated()
async def test_a_late_result_of_the_segment_watch_does_not_replace_a_newer_list(k, monkeypatch):
    results, watch = asyncio.Semaphore(0), NamedSegments.watch

    async def delayed(self, focus):
        async with aclosing(watch(self, focus)) as changes:
            async for segments in changes:
                await results.acquire()
                yield segments

    await k.create()
    await k.send(b"a")
    await k.restart()
    monkeypatch.setattr(NamedSegments, "watch", delayed)
    assert await k.send(b"b") == 1
    log = k.brokers.running["k1"].partitions.open["t", 0].log
    results.release()  # the list from before the recovery
    await asyncio.sleep(1)
    assert [each.completed for each in log.segments] == [True, False]


@simulated()
async def test_a_watch_result_from_before_an_append_is_not_taken_for_lost_records(k):
    await k.create()
    await k.send(b"a")
    log = k.brokers.running["k1"].partitions.open["t", 0].log
    async with log._refreshing:
        await log._update([])
    assert not log.lost_records
    assert await k.values() == [b"a"]


@simulated(tail_cache_bytes=0)
async def test_a_segment_may_be_completed_while_a_fetch_reads_the_codec(k, monkeypatch):
    reading, resume, load_codec = asyncio.Event(), asyncio.Event(), Log._load_codec

    async def paused(self, segments):
        reading.set()
        await resume.wait()
        await load_codec(self, segments)

    await k.create()
    for _ in range(5):
        await k.send(b"a")
    monkeypatch.setattr(Log, "_load_codec", paused)
    fetch = asyncio.create_task(k.brokers.client(CLIENT).fetch("t", 0, 4))
    await reading.wait()
    await k.ns.recover("t/0", lock_timeout=60)
    assert await k.send(b"b") == 5
    resume.set()
    assert (await fetch)["records"][4].value == b"a"
