"""A major compaction merges the punched logs that are mostly holes."""

import itertools

import pytest

from bookkeeper.bookie.storage.gc.policy import Pressure
from tests.support.storage import StorageMachine, add, check

from .test_collector import collector
from .test_punching import RECORD, ROOT, SIZE, delete, engine  # noqa: F401

QUIET, BUSY = 5, 95
LIMIT = (QUIET + BUSY) * RECORD + 1024


def sizes(machine):
    return {path: len(file.seen) for path, file in machine.disk.names.items() if path.endswith(".log")}


def punch(machine, turns):
    """Write a little of ledger 0 into each log, and punch out the rest without a major compaction."""

    async def write(storage):
        for turn in turns:
            await add(storage, 0, range(turn * QUIET, (turn + 1) * QUIET), SIZE)
            await add(storage, 1 + turn, range(BUSY), SIZE)
            await storage.flush()
            await storage.directories[0].close_log()
        await delete(storage, *(1 + turn for turn in turns), pressure=Pressure.FILLING)

    machine.run(write)


async def compact(storage, pressure=Pressure.NONE, headroom=0, major=True, **settings):
    garbage = collector(storage, ROOT, **{"compactionPunchHoles": True, "logSizeLimit": LIMIT, **settings})
    garbage.set_pressure(pressure, headroom)
    garbage.force(major=major)
    await garbage.collect()
    await garbage.close()
    return True


@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("pressure", [Pressure.NONE, Pressure.URGENT])
def test_the_number_and_sizes_of_logs_follow_the_live_data(pressure):
    with StorageMachine() as machine:
        for day in range(1, 4):
            punch(machine, range(8 * day - 8, 8 * day))
            assert len(sizes(machine)) >= 8
            machine.run(lambda storage: compact(storage, pressure, 1 << 30, majorCompactionThreshold=0.3))
            assert len(sizes(machine)) == day
            assert sum(sizes(machine).values()) < 2 * day * 8 * QUIET * RECORD
        machine.run(lambda storage: check(storage, 0, 24 * QUIET, SIZE))


@pytest.mark.parametrize(
    "case",
    [
        {"major": False},
        {"major": False, "pressure": Pressure.URGENT, "headroom": 1 << 30},
        {"pressure": Pressure.TIGHT, "headroom": RECORD},
        {"majorCompactionThreshold": 0.02, "minorCompactionThreshold": 0.01},
    ],
    ids=["minor", "urgent", "no room", "a lower threshold"],
)
def test_only_a_major_compaction_with_room_merges(case):
    with StorageMachine() as machine:
        punch(machine, range(3))
        before = sizes(machine)
        machine.run(lambda storage: compact(storage, **{"majorCompactionThreshold": 0.3} | case))
        assert sizes(machine) == before


def test_a_power_loss_during_a_merge_loses_no_entry():
    for calls in itertools.count(1, 2):
        with StorageMachine(calls) as machine:
            punch(machine, range(3))
            sparse = sizes(machine).keys()

            async def interrupted(storage, calls=calls, machine=machine):
                machine.disk.faults.crash_after_calls = calls
                return await compact(storage, majorCompactionThreshold=0.3)

            finished = machine.run(interrupted, close=False)
            machine.disk.faults.crash_after_calls = None
            machine.run(lambda storage: compact(storage, majorCompactionThreshold=0.3))
            machine.run(lambda storage: check(storage, 0, 3 * QUIET, SIZE))
            assert sparse.isdisjoint(sizes(machine))
            if finished:
                assert calls > 5
                return
