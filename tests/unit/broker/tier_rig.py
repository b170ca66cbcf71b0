"""Stands in for the uploader and for bookies without their bucket, so that a test chooses each ledger's state."""

import asyncio
from dataclasses import replace

from bookkeeper.bookie.server.reads import ReadPath
from bookkeeper.metadata.cluster_state.tier_config import TierConfig, TierState, Tuning
from bookkeeper.metadata.cluster_state.tier_record import TierRecord, local_retention, with_tier_record
from bookkeeper.protocol.messages import Status
from bookkeeper.topics.bucket_state import stored_tier_config
from bookkeeper.topics.local_retention import stored_segments

TOKEN = f"{1:08x}-{1:012x}-{1:016x}"
SEGMENT = b"x" * 2000
"""A record that fills a segment of `segment.bytes=1024`."""


async def set_bucket(k, state=TierState.ENABLED, **tuning):
    """Store a configuration that is unclaimed, so that no server uploads or evicts."""
    stored = await stored_tier_config(k.ns.client)
    old = await stored.read_versioned()
    new = (
        TierConfig("memory://bucket", state, tuning=Tuning(**tuning))
        if old is None
        else replace(old.value, state=state)
    )
    assert await stored.swap(old, new)
    await until(lambda: all(each._tiering._bucket.config == new for each in k.brokers.running.values()))


async def until(condition):
    """Wait for a function, which may be async, to return true. The simulation's time limit bounds this."""
    while not (await result if asyncio.iscoroutine(result := condition()) else result):
        await asyncio.sleep(0.2)


async def segments(k, stream="t/0"):
    """The completed segments by their current ledger."""
    return stored_segments((await k.ns.info(stream)).segments)


async def write_segments(k, count, topic="t", partition=0):
    """Write one segment for each record, and return the ledgers of all completed ones."""
    stream = f"{topic}/{partition}"
    wanted = len(await segments(k, stream)) + count
    for _ in range(count):
        await k.send(SEGMENT, topic=topic, partition=partition)

    async def are_completed():
        return len(await segments(k, stream)) == wanted

    await until(are_completed)
    return list(await segments(k, stream))


async def upload(k, *ledger_ids):
    ledgers = k.ns.client.context.driver.ledgers
    for ledger_id in ledger_ids:
        stored = await ledgers.read(ledger_id, fresh=True)
        record = TierRecord(ledger_id, TOKEN, size=1, time_ms=k.now_ms())
        await ledgers.write(ledger_id, with_tier_record(stored.value, record), stored.version)


async def retentions(k, stream="t/0"):
    return [local_retention(await k.ns.context.ledgers.fresh_metadata(each)) for each in await segments(k, stream)]


def cut_off(monkeypatch, ledger_ids, seconds):
    """Make bookies refuse reads of these ledgers as busy, after so many seconds, until the returned set is cleared."""
    cold = set(ledger_ids)
    submit = ReadPath._submit

    def refusing(self, connection, call, read, op):
        if getattr(call.request, "ledger_id", -1) in cold:
            self._runtime.call_later(seconds, connection.send, call.status_response(Status.ETOOMANYREQUESTS))
        else:
            submit(self, connection, call, read, op)

    monkeypatch.setattr(ReadPath, "_submit", refusing)
    return cold
