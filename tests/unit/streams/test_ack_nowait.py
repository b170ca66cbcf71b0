"""`ack_nowait` stores what `ack` would, later, and hides no failure."""

import asyncio
import random
import time
from contextlib import suppress

import pytest

from bookkeeper import EARLIEST, IncorrectParameterError, LockError, StreamClosedError, TxId, WrongTypeError
from bookkeeper.errors import MetadataStoreError
from bookkeeper.streams.reading import deferred_acks
from bookkeeper.streams.reading.locks import ReaderLocks
from tests.support.waiting import until

from .test_subscribers import bk as bk
from .test_subscribers import namespace as namespace
from .test_subscribers import write


class Writes:
    """Counts the writes of subscribers' positions, and holds or fails them on request."""

    def __init__(self, monkeypatch):
        self.begun = self.ended = self.failures_left = 0
        self.may_proceed = asyncio.Event()
        self.may_proceed.set()
        commit = ReaderLocks.commit

        async def controlled(*arguments, **keywords):
            self.begun += 1
            try:
                await self.may_proceed.wait()
                if self.failures_left:
                    self.failures_left -= 1
                    raise MetadataStoreError("the store is down")
                await commit(*arguments, **keywords)
            finally:
                self.ended += 1

        monkeypatch.setattr(ReaderLocks, "commit", controlled)


@pytest.fixture
async def subscribed(namespace, monkeypatch):
    """A subscriber's reader, the six records that it has returned, and its writes."""
    monkeypatch.setattr(deferred_acks, "INTERVAL_SECONDS", 0.001)
    await write(namespace, 6)
    async with namespace.open_reader("a", subscriber="s", tail=False) as reader:
        yield reader, [record async for record in reader], Writes(monkeypatch)


async def test_records_acknowledged_during_a_write_share_the_next_one(namespace, subscribed):
    reader, records, writes = subscribed
    writes.may_proceed.clear()
    reader.ack_nowait(records[0])
    await until(lambda: writes.begun)
    for index in 1, 4, 2:
        reader.ack_nowait(records[index])
    writes.may_proceed.set()
    await until(lambda: writes.ended == 2)
    assert await namespace.subscriptions("a").get("s") == records[4].position.next()
    await reader.close()
    assert writes.begun == 2


@pytest.mark.parametrize("seed", range(4))
async def test_any_sequence_of_calls_ends_as_with_ack(namespace, seed, monkeypatch):
    monkeypatch.setattr(deferred_acks, "INTERVAL_SECONDS", 0.001 if seed % 2 else 60)
    await write(namespace, 6)

    async def run(subscriber):
        rng, records, outcomes = random.Random(seed), [], []
        async with namespace.open_reader("a", subscriber=subscriber, tail=False) as reader:
            for step in rng.choices(["read", "record", "seek", "ack"], [4, 6, 1, 1], k=40):
                if step == "read" or not records:
                    records += await reader.read(rng.choice([1, 3]))
                elif step == "seek":
                    reader.position = rng.choice(records).position
                elif step == "ack":
                    await reader.ack(rng.choice([None, EARLIEST]))
                    outcomes.append(await namespace.subscriptions("a").get(subscriber))
                else:
                    record = rng.choice(records)
                    with suppress(IncorrectParameterError):
                        reader.ack_nowait(record) if subscriber == "deferred" else await reader.ack(record)
                        outcomes.append("accepted")
        return outcomes, await namespace.subscriptions("a").get(subscriber)

    assert await run("deferred") == await run("waiting")


async def test_a_failed_write_is_raised_once_and_its_record_is_stored_later(namespace, subscribed):
    reader, records, writes = subscribed
    writes.failures_left = 1
    reader.ack_nowait(records[3])
    await until(lambda: writes.ended)
    with pytest.raises(MetadataStoreError):
        reader.ack_nowait(records[4])
    reader.ack_nowait(records[0])
    await until(lambda: writes.ended == 2)
    assert await namespace.subscriptions("a").get("s") == records[3].position.next()


async def test_close_raises_a_failed_write_and_releases_the_subscriber(namespace, subscribed):
    reader, records, writes = subscribed
    writes.failures_left = 1
    reader.ack_nowait(records[3])
    with pytest.raises(MetadataStoreError):
        await reader.close()
    await reader.close()
    with pytest.raises(LockError, match="reader or writer is closed"):
        reader.ack_nowait(records[4])
    async with namespace.open_reader("a", subscriber="s", lock_timeout=0) as successor:
        assert await successor.read(1) == records[:1]


@pytest.mark.parametrize("fails", [False, True])
async def test_a_cancelled_subscriber_stores_its_last_record_and_stays_cancelled(namespace, subscribed, fails):
    reader, records, writes = subscribed
    writes.may_proceed.clear()

    async def consume():
        async with reader:
            reader.ack_nowait(records[3])
            await asyncio.Future()

    task = asyncio.ensure_future(consume())
    await until(lambda: writes.begun)
    task.cancel()
    await until(lambda: writes.begun == 2)
    with pytest.raises(StreamClosedError):
        reader.ack_nowait(records[4])
    writes.failures_left = int(fails)
    writes.may_proceed.set()
    await asyncio.wait([task])
    assert task.cancelled()
    assert await namespace.lag("a", "s") == (6 if fails else 2)


async def test_only_a_reached_record_of_a_subscribers_own_reader_is_accepted(namespace, subscribed):
    reader, records, writes = subscribed
    with pytest.raises(WrongTypeError, match="ack also takes a position"):
        reader.ack_nowait(records[0].position)
    with pytest.raises(IncorrectParameterError, match="did not return"):
        reader.ack_nowait(await namespace.first("a"))
    reader.position = TxId(0)
    with pytest.raises(IncorrectParameterError, match="during a seek"):
        reader.ack_nowait(records[0])
    async with namespace.open_reader("a", exclusive=True) as other:
        with pytest.raises(IncorrectParameterError, match="no subscriber"):
            other.ack_nowait((await other.read(1))[0])
    await reader.close()
    assert not writes.begun


async def singly(reader):
    while records := await reader.read(1):
        yield records[0]


async def by_batches(reader):
    async for batch in reader.batches():
        for record in batch.records():
            yield record


@pytest.mark.parametrize("iterate", [aiter, singly, by_batches])
async def test_a_handler_that_never_awaits_does_not_hold_up_the_writes(namespace, monkeypatch, iterate):
    monkeypatch.setattr(deferred_acks, "INTERVAL_SECONDS", 0.001)
    async with namespace.open_writer("a", create=True) as writer:
        for _ in range(300):
            await writer.append(b"an entry of its own")
    async with namespace.open_reader("a", subscriber="s", tail=False) as reader:
        writes = Writes(monkeypatch)
        while reader._cursor.buffered < 300:  # from then on, no read waits
            await reader._wait_for(300, 0, None)
        async for record in iterate(reader):
            time.sleep(0.002)  # noqa: ASYNC251
            reader.ack_nowait(record)
            if writes.ended or record.sequence_id == 290:
                break
        assert writes.ended
