"""An abandoned group loses its metrics, and with them its alerts, long before its offsets."""

import asyncio

from bookkeeper.broker.metrics import broker_metrics
from bookkeeper.http_api.metrics.exposition import Exposition, Windows
from tests.simulator.workloads.broker.requests import join_group

from .rig import simulated


async def series(k):
    """Return the first broker's samples, by name and labels."""
    broker = k.brokers.running["k1"]
    await k.sim.on("k1", broker_metrics(broker, out := Exposition(Windows(broker.runtime.now, 60))))
    return dict(line.rsplit(" ", 1) for line in out.page().splitlines() if not line.startswith("#"))


async def exported(k):
    found = await series(k)
    return sum('group="g"' in each for each in found), float(found["broker_abandoned_groups"])


@simulated(group_metrics_retention_minutes=0.5)
async def test_a_group_without_members_has_series_until_it_stops_committing(k):
    await k.create()
    for _ in range(2):
        await k.commit(1)
        await asyncio.sleep(20)
        assert await exported(k) == (2, 0)
        await asyncio.sleep(30)
        assert await exported(k) == (0, 1)
    await k.restart()
    assert await k.committed() == 1
    assert await exported(k) == (0, 1)


@simulated(group_metrics_retention_minutes=0.5)
async def test_a_stalled_group_keeps_its_series_while_it_has_a_member_and_for_a_while_after(k):
    await k.create()
    await k.commit(1)
    member, generation, _ = await join_group(k.client, "")
    for _ in range(50):
        await k.client.to_group("Heartbeat", "g", member_id=member, generation_id=generation)
        await asyncio.sleep(1)
    for expected in (2, 0), (2, 0), (0, 1):
        assert await exported(k) == expected
        await asyncio.sleep(25)


@simulated()
async def test_series_are_bounded_and_groups_with_members_go_first(k, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.groups.metrics.MAX_IDLE_SERIES", 5)
    await k.create()
    await k.commit(1)
    await join_group(k.client, "")
    for number in range(6):
        await asyncio.sleep(0.1)
        await k.commit(1, f"idle{number}")
    found = await series(k)
    assert [each.split('"')[1] for each in found if each.startswith("broker_group_members")] == ["g", "idle5", "idle4"]
    assert found["broker_unreported_groups"] == "4"
