"""All searches by time equal a scan, whoever wrote the segments, and they skip what they may."""

import random
from datetime import UTC, datetime

import pytest

from bookkeeper import KeyedRecord, MergingPolicy, StreamPolicy
from bookkeeper.streams.formats.keyed import time_range
from bookkeeper.streams.formats.keyed_fields import time_of
from bookkeeper.streams.formats.segment import MAX_LEAD_MS, encode_segment
from bookkeeper.streams.reading import times
from bookkeeper.streams.stream import Stream
from bookkeeper.streams.writing import sender
from tests.support.monitored import monitored  # noqa: F401

from .test_topic_records import START
from .test_topic_records import namespace as namespace


async def write(namespace, number, leads):
    """Write a segment with a record per minute, and return their times."""
    txids = [START + 60_000 * (10 * number + index) for index in range(len(leads))]
    async with namespace.open_writer("t", create=True, keyed=True) as writer:
        for txid, lead in zip(txids, leads, strict=True):
            await writer.append(b"v", txid=txid, timestamp=None if lead is None else txid + lead)
    return [txid + (lead or 0) for txid, lead in zip(txids, leads, strict=True)]


@pytest.mark.parametrize("seed", range(6))
async def test_every_reader_finds_the_first_record_that_is_late_enough(namespace, monkeypatch, seed):
    rng, stamps = random.Random(seed), []
    if seed % 3 == 2:
        monkeypatch.setattr(sender, "with_lead", lambda segment, _: segment)  # as older releases write
    for number in range(5):
        leads = [None, 0, -(10**6), *[1, MAX_LEAD_MS] * (number > 0), *[MAX_LEAD_MS + 1, 10**6] * (number % 2)]
        stamps += await write(namespace, number, rng.choices(leads, k=4))
    if seed % 2:
        await namespace.set_policy(StreamPolicy(merging=MergingPolicy(min_segments=2)), "t")
        assert (await namespace.compact("t")).merged
    history = (await Stream.load(namespace.context, "t")).history  # kept, as by a broker
    for ms in rng.sample([*stamps, max(stamps) + 1], len(stamps) + 1):
        expected = range(next((at for at, each in enumerate(stamps) if each >= ms), len(stamps)), len(stamps))
        start = datetime.fromtimestamp(ms / 1000, UTC)
        async with namespace.open_reader("t", start, tail=False) as reader:
            assert [each.sequence_id async for each in reader] == [*expected]
        assert [each.offset async for each in namespace.topics.read("t", start)] == [*expected]
        found = await times.find_offset_at_time(history, await history.segments(), ms)
        assert found == next(((at, stamps[at]) for at in expected), None)


async def test_only_segments_without_a_bound_are_scanned_and_only_once(namespace, monkeypatch):
    def visible(history, segment, start, real=times._visible):
        scanned.append(segment.number)
        return real(history, segment, start)

    monkeypatch.setattr(times, "_visible", visible)
    for number, lead in enumerate([0, MAX_LEAD_MS + 1, MAX_LEAD_MS, 0]):
        *_, ms = await write(namespace, number, [lead, 0])
    history = (await Stream.load(namespace.context, "t")).history
    for expected in ([2, 4], [4]):
        scanned = []
        assert (await times.find_offset_at_time(history, await history.segments(), ms), scanned) == ((7, ms), expected)


@pytest.mark.parametrize(("lead", "flags", "start"), [(0, 0xA0, 7), (1, 0x20, 0), (MAX_LEAD_MS + 1, 0, 0)])
async def test_a_search_starts_at_its_record_if_no_timestamp_is_ahead(namespace, monkeypatch, lead, flags, start):
    def visible(history, segment, at, real=times._visible):
        starts.append(at.slot)
        return real(history, segment, at)

    starts, txids = [], range(START, START + 10)
    monkeypatch.setattr(times, "_visible", visible)
    async with namespace.open_writer("t", create=True, keyed=True) as writer:
        stamps = [*txids[:-1], txids[-1] + lead]
        await writer.append_batch([KeyedRecord(b"v", event_ms=each).encode() for each in stamps], txids=txids)
    history = (await Stream.load(namespace.context, "t")).history
    (segment,) = await history.segments()
    assert int(encode_segment(segment).partition(b";")[0]) >> 8 & 0xA0 == flags
    assert (await times.find_offset_at_time(history, [segment], START + 7), starts) == ((7, START + 7), [start])


async def test_a_merged_segment_does_not_trust_the_lead_of_its_first_member(namespace):
    stamps = [*await write(namespace, 0, [0]), *await write(namespace, 1, [MAX_LEAD_MS, 0])]
    for number in 2, 3:
        await write(namespace, number, [0])
    await namespace.set_policy(StreamPolicy(merging=MergingPolicy(min_segments=2)), "t")
    assert (await namespace.compact("t")).merged
    history = (await Stream.load(namespace.context, "t")).history
    segments = await history.segments()
    assert (segments[0].status & 0xA0, segments[0].last_number > 1) == (0xA0, True)
    assert await times.find_offset_at_time(history, segments, stamps[1]) == (1, stamps[1])


@pytest.mark.parametrize("seed", range(3))
def test_the_range_of_a_batch_covers_its_timestamps(seed):
    rng = random.Random(seed)
    records = [
        KeyedRecord(b"v", key, (), ms) for key in (None, b"k") for ms in (None, -7, -5, 0, START, START + 1, 2**62)
    ]
    for _ in range(2000):
        payloads = rng.choices([b"", b"KV", b"raw", *map(KeyedRecord.encode, records)], k=rng.randint(1, 3))
        stamps = [ms for each in payloads if (ms := time_of(each)) is not None]
        assert time_range(payloads) == ((min(stamps), max(stamps)) if stamps else None)
