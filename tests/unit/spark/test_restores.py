"""A query's checkpoint after a metadata restore has undone records that it read (spec streams §17.4)."""

import json

import pytest

from bookkeeper import open_namespace
from bookkeeper.spark.errors import StreamLossError
from bookkeeper.spark.streaming.offsets import Offset
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from tests.unit.streams.test_stale_positions import backup, restore

from .test_following import OPTIONS


@pytest.fixture
async def ns(cluster):
    async with open_namespace("/ns", client=await cluster.connect(), create=True, ledgers=cluster.uri) as namespace:
        yield namespace


async def add_segment(ns):
    """Write a segment with one entry of three records, and return the position of the first."""
    async with ns.open_writer("a", create=True) as writer:
        return min(await writer.append_batch([b"x"] * 3))


def driver(ns, **options):
    return StreamPlanner(ns, StreamOptions.parse(OPTIONS | options, streaming=True))


async def checkpoint(ns, records, start=None, **options):
    """Plan a batch of so many records in a new driver, and return its end as a checkpoint gives it back."""
    planner = driver(ns, maxRecordsPerTrigger=str(records), **options)
    end = await planner.latest_offset(start or await planner.initial_offset(), limited=True)
    return Offset.from_json(end.to_json())


@pytest.fixture
async def undone(ns, cluster):
    """An offset within the first entry of a segment that a restore and a later write have replaced."""
    await add_segment(ns)
    saved = backup(cluster)
    await add_segment(ns)
    stopped = await checkpoint(ns, 5)
    assert stopped.positions == {"a": (2, 0, 2)}
    await restore(cluster, saved)
    await add_segment(ns)
    return stopped


async def test_the_loss_is_reported_on_restart_on_replay_and_as_a_starting_offset(ns, undone):
    with pytest.raises(StreamLossError, match="restored"):
        await checkpoint(ns, 1, undone)
    with pytest.raises(StreamLossError, match="restored"):
        await driver(ns).partitions(await driver(ns).initial_offset(), undone)
    with pytest.raises(StreamLossError, match="restored"):
        await driver(ns, startingOffsets=json.dumps(undone.to_json())).initial_offset()


async def test_an_accepted_loss_continues_at_the_first_new_record(ns, undone):
    end = await checkpoint(ns, 2, undone, failOnDataLoss="false")
    assert end.positions == undone.positions
    assert end.to_json()["s"] != undone.to_json()["s"], "Spark runs a batch only if the offset differs"
    assert (await checkpoint(ns, 1, end)).positions == {"a": (3, 0, 0)}


async def test_an_undone_offset_does_not_move_the_subscriber_past_new_records(ns, undone):
    await driver(ns, sourceId="q").commit(await checkpoint(ns, 4))
    await driver(ns, sourceId="q").commit(undone)
    assert await ns.subscriptions("a").get("q") == (2, 0, 1)


async def test_a_restore_is_detected_at_the_start_of_the_oldest_segment(ns, cluster):
    await add_segment(ns)
    saved = backup(cluster)
    await add_segment(ns)
    await ns.truncate("a", await add_segment(ns), delete=True)
    start = Offset.from_json((await driver(ns).initial_offset()).to_json())
    assert (await checkpoint(ns, 1, start)).positions == {"a": (3, 0, 1)}
    await restore(cluster, saved)
    await add_segment(ns)
    await add_segment(ns)
    with pytest.raises(StreamLossError, match="restored"):
        await checkpoint(ns, 1, start)


async def test_an_offset_is_valid_with_and_without_its_own_ledger(ns):
    await add_segment(ns)
    await add_segment(ns)
    previous, own = (segment.ledger_id for segment in (await ns.info("a")).segments)
    released = {"a": previous, "e": 0, "l": 2, "o": 1}
    assert (await checkpoint(ns, 4)).to_json()["s"] == {"a": released | {"c": own}}
    for position in (released, released | {"c": own}):
        stored = {"s": {"a": position}, "v": 1}
        assert json.dumps(Offset.from_json(stored).to_json()) == json.dumps(stored, sort_keys=True)
        assert (await checkpoint(ns, 1, Offset.from_json(stored))).positions == {"a": (2, 0, 2)}
        assert (await checkpoint(ns, 1, startingOffsets=json.dumps(stored))).positions == {"a": (2, 0, 2)}
