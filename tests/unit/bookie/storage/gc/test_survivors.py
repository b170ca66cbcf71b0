"""Where compaction copies live entries, how fast, and how soon."""

import asyncio
from pathlib import Path

import pytest

from bookkeeper.bookie.storage.entry_log.format import log_of
from bookkeeper.bookie.storage.entry_log.rebuilding import log_records
from bookkeeper.bookie.storage.gc.policy import Pressure
from tests.support.storage import StorageMachine, add, check, configuration, entry

from .test_collector import collect, collector

ROOT = Path("/storage")


def run(program):
    with StorageMachine() as machine:
        return machine.run(program)


async def half_dead_log(storage):
    """Leave ledger 1 in a closed log beside a deleted ledger, and ledger 3 in the current log."""
    (directory,) = storage.directories
    await add(storage, 1, range(3000))
    await add(storage, 2, range(3000))
    await storage.flush()
    await directory.close_log()
    storage.delete_ledger(2)
    await add(storage, 3, [0])
    await storage.flush()
    return directory


@pytest.mark.parametrize(("limit", "apart"), [(1 << 20, True), (1 << 30, False)])
def test_survivors_get_a_sealed_log_of_their_own_unless_they_are_few(limit, apart):
    async def program(storage):
        directory = await half_dead_log(storage)
        await collect(storage, ROOT, logSizeLimit=limit)
        await add(storage, 3, [1])
        await storage.flush()
        await check(storage, 1, 3000)
        log_id = log_of(directory.locations.get(1, 0))
        return set(directory.log_sizes(log_id)), directory.is_sealed(log_id)

    assert run(program) == (({1}, True) if apart else ({1, 3}, False))


def test_a_rebuild_finds_the_newest_copy_although_two_logs_are_open():
    async def program(storage):
        directory, files = await half_dead_log(storage), storage._runtime.files

        def assert_last_copy_is_indexed():
            paths = {log_id: directory.log_path(log_id) for log_id in range(10)}
            logs = [
                log_records(files, p, i, synced=True, accept_loss=False) for i, p in paths.items() if files.exists(p)
            ]
            copies = [each.location for log in logs for each in log if (each.ledger_id, each.entry_id) == (1, 0)]
            assert copies[-1] == directory.locations.get(1, 0)

        for version in (1, 2):
            source = log_of(directory.locations.get(1, 0))
            await directory.rewrite(directory.mover(source).next_batch(), apart=True)
            assert_last_copy_is_indexed()
            storage.add_entry(1, 0, entry(1, 0, version=version))
            await storage.flush()
            assert_last_copy_is_indexed()
            await directory.close_log()
        return True

    assert run(program)


@pytest.mark.parametrize(
    ("pressure", "lifted", "new_rate", "limited"),
    [
        (Pressure.URGENT, True, 1000, False),
        (Pressure.FILLING, True, 1000, True),
        (Pressure.READ_ONLY, False, 1000, True),
        (Pressure.READ_ONLY, True, 2000, True),
    ],
)
def test_pressure_lifts_only_a_default_rate_limit(pressure, lifted, new_rate, limited):
    async def program(storage):
        settings = {"isThrottleByBytes": True, "compactionUnlimitedWhenUrgent": lifted}
        directory = await half_dead_log(storage)
        garbage, began = collector(storage, ROOT, compactionRateByBytes=1000, **settings), storage._runtime.now()
        garbage.reconfigure(configuration(ROOT, compactionRateByBytes=new_rate, **settings))
        garbage.set_pressure(pressure, headroom=1 << 30)
        garbage.force()
        await garbage.collect()
        await garbage.close()
        assert 0 not in await directory.closed_logs()
        return storage._runtime.now() - began

    assert (run(program) > 30) == limited


def test_a_disk_that_fills_quickly_does_not_wait_for_the_next_interval():
    async def program(storage):
        await half_dead_log(storage)
        garbage, freed = collector(storage, ROOT, compactionPunchHoles=True), []
        garbage.start()
        for headroom in (1000, 950, 700):
            garbage.set_pressure(Pressure.FILLING, headroom)
            await asyncio.sleep(10)
            freed.append(garbage.compacted_bytes > 0)
        await garbage.close()
        return freed

    assert run(program) == [False, False, True]
