"""Thousands of groups neither stop the broker's loop nor keep other users from creating theirs."""

import asyncio
import json
import random
from copy import deepcopy
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from bookkeeper.broker.errors import Code, KafkaError
from bookkeeper.broker.groups import coordinator as coordinators
from bookkeeper.runtime.steps import SMALL_STEP
from bookkeeper.topics import groups
from bookkeeper.topics.groups import CommittedOffset, commit_change, removal_change, replay

from .rig import simulated

LOG = "__consumer_offsets/0"


async def loaded(k):
    await k.create()
    await k.commit(0)
    return k.brokers.running["k1"].coordinators.open[0]


def commit(coordinator, name, offset, partitions=1):
    topic_id = coordinator.stored["g"].offsets["t", 0].topic_id
    committed = CommittedOffset(offset, topic_id, 0, "a\ttab and a\nline", coordinator.now_ms())
    return coordinator.append(commit_change(name, {("t", index): committed for index in range(partitions)}))


@pytest.mark.parametrize("seed", range(3))
@simulated()
async def test_a_snapshot_has_the_changes_made_while_it_was_encoded(k, monkeypatch, seed):
    monkeypatch.setattr(coordinators, "STEP", 30)
    monkeypatch.setattr(groups, "RECORD_BYTES", 700)
    coordinator, dice, encoding = await loaded(k), random.Random(seed), asyncio.Event()
    monkeypatch.setattr(coordinators, "SnapshotEncoder", lambda: encoding.set() or groups.SnapshotEncoder())

    async def snapshot_during_changes():
        await asyncio.gather(*(commit(coordinator, f"job{n}", n, partitions=3) for n in range(60)))
        encoding.clear()
        snapshot = asyncio.ensure_future(coordinator._snapshot(coordinator._writer))
        changes = 0
        await encoding.wait()
        while coordinator._changed is not None:
            name = f"job{dice.randrange(70)}"
            if (chance := dice.random()) < 0.6:
                commit(coordinator, name, 100 + changes)
            elif name in coordinator.stored:
                coordinator.append(removal_change(name, [("t", 1)] if chance < 0.8 else None))
            changes += 1
            await asyncio.sleep(0)
        await snapshot
        assert changes > 20
        return deepcopy(coordinator.stored)

    expected = await k.sim.on("k1", snapshot_during_changes())
    await asyncio.sleep(1)
    assert (await replay(k.ns, LOG)).groups == expected


def test_a_snapshot_is_one_json_object_whose_first_line_has_all_groups():
    """That is how release 0.7.0 reads it."""
    encoder = groups.SnapshotEncoder()
    encoder.add([{"g": "a"}, {"g": "b"}])
    encoder.add([{"g": "c"}])
    (record,) = encoder.finish({"hidden": [1]}, [b"[1]", b"[2]"])
    data = b'{"snapshot":[\t{"g":"a"},{"g":"b"}\t,{"g":"c"}\t],"hidden":[1],"transactions":[\n[1],\n[2]\n]}'
    assert record == b"\2\3" + data
    assert json.loads(data.split(b"\n")[0] + b"]}")["snapshot"] == [{"g": "a"}, {"g": "b"}, {"g": "c"}]


async def test_other_work_runs_while_a_log_of_small_changes_is_read():
    async def buffered_records():
        payload = bytes([groups.FORMAT, groups.FIRST | groups.LAST]) + b"{}"
        for number in range(3 * SMALL_STEP):
            yield SimpleNamespace(payload=payload, segment=1, sequence_id=number)

    def apply(_change):
        events.append("change")
        asyncio.get_running_loop().call_soon(events.append, "other")

    events = []
    reader = MagicMock(skipped=[], __aiter__=lambda _: buffered_records())
    await groups.read_changes(reader, "log", apply)
    assert events.index("other") <= SMALL_STEP


async def test_a_step_has_a_bounded_number_of_offsets():
    stored = {str(n): groups.StoredGroup(offsets=dict.fromkeys(range(50))) for n in range(100)}
    iterations, seen = [0], []

    async def count():
        while True:
            iterations[0] += 1
            await asyncio.sleep(0)

    counting = asyncio.ensure_future(count())
    async for name, _ in coordinators.groups_in_steps(stored):
        seen.append(iterations[0])
        stored.pop(str(int(name) + 90), None)
    counting.cancel()
    assert len(seen) == 90
    assert max(map(seen.count, seen)) * 50 <= coordinators.STEP


@simulated(group_max_count=100)
async def test_a_user_who_has_filled_the_limit_leaves_room_for_others_also_after_a_restart(k):
    coordinator = await loaded(k)
    assert {await k.commit(1, f"job{n}") for n in range(99)} == {Code.NONE}
    await k.sim.on("k1", coordinator._snapshot(coordinator._writer))
    await k.restart()
    assert await k.commit(1, "one more") is Code.POLICY_VIOLATION
    assert await k.commit(2, "job0") is Code.NONE

    coordinator = k.brokers.running["k1"].coordinators.open[0]
    coordinator.group("own", creator="User:other")
    with pytest.raises(KafkaError):
        coordinator.group("second", creator="User:other")
    for number in range(9):
        coordinator.group(f"own{number}", creator=f"User:{number}")
    with pytest.raises(KafkaError):
        coordinator.group("beyond the reserve", creator="User:last")
