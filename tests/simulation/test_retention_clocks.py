"""Retention with wrong clocks (spec streams §10.3)."""

import asyncio

import pytest

from bookkeeper import RetentionMode, RetentionPolicy
from bookkeeper.streams.catalog.intents import RecordedLedgers
from bookkeeper.streams.formats.segment import SegmentMetadata
from bookkeeper.streams.retention.ages import RESOLUTION, with_safe_times, with_sighting
from tests.simulation.scenario import play
from tests.simulator.workloads.streams.base import namespace_on

YEAR_MS = 365 * 86_400_000
POLICY = RetentionPolicy(RetentionMode.AUTO, max_age=30)


async def append(namespace):
    async with namespace.open_writer("a", create=True) as writer:
        await writer.append(b"x")


@pytest.mark.parametrize("years", [-1, 1])
@pytest.mark.parametrize("machine", ["first", "second", "m", "b1", "b3"])
def test_one_wrong_clock_neither_expires_nor_keeps_records(machine, years):
    async def scenario(s):
        s.cluster.machine(machine).wall_offset_ms = years * YEAR_MS
        for writer in ("first", "second"):
            await s.on(writer, append(await namespace_on(s, writer)))
        maintainer, counts = await namespace_on(s, "m"), []
        for _ in range(3):
            await s.on("m", maintainer.purge("a", POLICY))
            counts.append(await s.on("m", maintainer.count("a")))
            await asyncio.sleep(20)
        return counts

    assert play(scenario) == [2, 2, 0]


@pytest.mark.parametrize("years", [-1, 1])
@pytest.mark.parametrize("machine", ["w", "m1", "m2", "b1"])
def test_one_wrong_clock_does_not_change_the_grace_period_of_an_orphan(machine, years):
    async def scenario(s):
        s.cluster.machine(machine).wall_offset_ms = years * YEAR_MS
        writer, deleted = await namespace_on(s, "w"), []
        await s.on(
            "w", RecordedLedgers(writer.context.tree, writer.context.logs.paths("a"), writer.context.ledgers).create()
        )
        maintainers = {name: await namespace_on(s, name) for name in ("m1", "m2")}
        for name in ("m1", "m2", "m1"):
            deleted.append(len((await s.on(name, maintainers[name].maintain(orphan_grace=30))).orphans.deleted))
            await asyncio.sleep(20)
        return deleted

    assert play(scenario) == [0, 0, 1]


def test_confirmed_segments_expire_in_the_first_run_unless_no_bookie_responds():
    async def scenario(s):
        await s.on("w", append(await namespace_on(s, "w")))
        await asyncio.sleep(40)
        maintainer = await namespace_on(s, "m")
        for cut, count in ((True, 1), (False, 0)):
            for bookie in s.cluster.names:
                s.cut("m", bookie, cut)
            await asyncio.sleep(10)
            await s.on("m", maintainer.purge("a", POLICY))
            assert await s.on("m", maintainer.count("a")) == count

    play(scenario)


def test_sightings_stay_bounded_and_are_never_too_early():
    seen, segments = (), []
    for number in range(1, 1000):
        segments.append(SegmentMetadata(ledger_id=number, first_txid=0, number=number, completed=True))
        seen = with_sighting(seen, segments, number * 1000 + 1, max_age=300)
        assert len(seen) <= RESOLUTION + 2
    for segment in with_safe_times(segments, seen, 1_000_000)[-300:]:
        assert 0 <= segment.completed_ms - segment.number * 1000 <= 3000
