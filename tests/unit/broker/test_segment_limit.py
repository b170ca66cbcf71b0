"""With a bucket, the bookies' disks bound the open segments (spec broker §6.7)."""

import pytest

from bookkeeper.broker import segment_limit
from bookkeeper.broker.segment_limit import disk_budget, size_limit
from bookkeeper.metadata.cluster_state.tier_config import TierState
from tests.simulator.world.disk import CAPACITY

from .rig import simulated
from .test_full_disks import fill
from .tier_rig import segments, set_bucket, until

MIB, GIB = 1 << 20, 1 << 30


@pytest.mark.parametrize(
    ("capacity", "usage", "sizes", "limit"),
    [
        (300 * MIB, 0.1, [], 8 * MIB),
        (300 * MIB, 0.1, [0] * 12, 4 * MIB),
        (300 * MIB, 0.85, [0] * 12, MIB),
        (300 * MIB, 0.99, [0] * 1000, MIB),
        (1000 * GIB, 0.5, [GIB] * 100, 32 * GIB),
        (1000 * GIB, 0.5, [GIB] * 1000, 128 * MIB),
        (1000 * GIB, 0.85, [MIB] * 1000 + [GIB] * 100, 256 * MIB),
    ],
)
def test_the_limit_divides_the_budget_among_the_large_segments(capacity, usage, sizes, limit):
    assert size_limit(disk_budget(capacity, int(capacity * (1 - usage))), sizes) == limit


@simulated()
async def test_pressure_rolls_the_large_segment_and_leaves_the_small_one(k, monkeypatch):
    scale = MIB / CAPACITY  # as if the disks had 1 MiB
    monkeypatch.setattr(segment_limit, "disk_budget", lambda *sizes: disk_budget(*sizes) * scale)
    monkeypatch.setattr(segment_limit, "LEAST_LIMIT", 1024)
    await k.create(partitions=2)
    await k.send(b"x" * 20_000)
    await k.send(b"small", partition=1)
    [broker] = k.brokers.running.values()
    bucket = broker._tiering._bucket
    await set_bucket(k)
    await until(lambda: bucket.segment_limit == 32 << 10)
    assert not await segments(k)

    await fill(k, 0.15)
    await until(lambda: segments(k))
    assert not await segments(k, "t/1")
    await set_bucket(k, TierState.DISABLING)
    await until(lambda: bucket.segment_limit is None)
    assert broker.partitions.open["t", 0].appender.writer._core.policy.roll_bytes == GIB
