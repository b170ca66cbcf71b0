"""A wrong clock on a broker's machine expires nothing early, and refuses no record (spec streams §10.3)."""

import asyncio

import pytest

from tests.simulator.workloads.broker.client import KafkaRecord

from .rig import simulated

MONTH_MS = 30 * 86_400_000
wrong_clocks = pytest.mark.parametrize(("at_write", "at_check"), [(-MONTH_MS, 0), (MONTH_MS, 0), (0, MONTH_MS)])


def skew(k, offset):
    for name in "k1", "b1":
        k.sim.cluster.machine(name).wall_offset_ms = offset


@wrong_clocks
@simulated(log_retention_check_interval_ms=1000, offsets_retention_minutes=1)
async def test_offsets_that_were_committed_during_an_outage_expire_on_time(k, at_write, at_check):
    await k.create()
    await k.sim.cluster.stop_bookie("b3")
    skew(k, at_write)
    await k.commit(2)
    await k.sim.cluster.start_bookie("b3")
    skew(k, at_check)
    await k.restart()
    for expected in 2, 2, -1:
        assert await k.committed() == expected
        await asyncio.sleep(40)


@wrong_clocks
@simulated()
async def test_a_retry_is_recognised_after_the_clock_has_changed(k, at_write, at_check):
    await k.create(segment_ms=1000, message_timestamp_type="LogAppendTime")
    producer = await k.producer_id(), 0, 0
    skew(k, at_write)
    assert await k.send(b"once", producer=producer) == 0
    skew(k, at_check)
    for _ in range(2):
        await asyncio.sleep(2)
        await k.send(b"starts a segment with a snapshot")
    assert await k.send(b"once", producer=producer) == 0


@pytest.mark.parametrize("offset", [-MONTH_MS, MONTH_MS])
@simulated()
async def test_a_timestamp_is_refused_only_if_most_machines_find_it_wrong(k, offset):
    await k.create(message_timestamp_before_max_ms=3_600_000)
    assert await k.send(KafkaRecord(b"before the jump", timestamp=k.now_ms())) == 0
    skew(k, offset)
    assert await k.send(KafkaRecord(b"after it", timestamp=k.now_ms())) == 1
    assert await k.send(KafkaRecord(b"wrong", timestamp=k.now_ms() - offset)) == "INVALID_TIMESTAMP"
