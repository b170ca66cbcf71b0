"""Detecting a lost end of the journal (spec bookie-storage §4.4, safety BI-9)."""

import asyncio

import pytest

from bookkeeper.bookie.journal import last_synced
from bookkeeper.bookie.journal.replay import Damage
from tests.support.disk import put
from tests.support.journals import DIRECTORY, JournalMachine, append, started

from .test_replay import java


def write(box, count=3, size=100, idle=0.0, crash_after=None):
    """Append one batch after another, and return the newest file's path."""

    async def program(journal):
        box.disk.faults.crash_after_calls = crash_after
        await started(journal)
        for entry_id in range(count):
            append(journal, entry_id, (done := asyncio.Event()).set, size)
            await done.wait()
        await asyncio.sleep(idle)
        await journal.close()

    box.run(program)
    return f"{DIRECTORY}/{max(box.journals(), default='')}"


def restart_reports_loss(box):
    async def program(journal):
        await journal.replay(lambda _: None, Damage(False, lambda: losses.append(1)))
        journal.start()

    losses = []
    box.machine.kill()
    box.run(program)
    return bool(losses)


@pytest.mark.parametrize("size", [100, 600_000], ids=["first file", "after a roll"])
@pytest.mark.parametrize("kept", [None, 0, 512, 600])
def test_a_deleted_or_truncated_file_is_reported_once_without_the_timer(size, kept, monkeypatch):
    monkeypatch.setattr(last_synced, "DELAY_SECONDS", 3600)
    with JournalMachine() as box:
        path = write(box, size=size)
        box.machine.power_off()
        if kept is None:
            box.files.unlink(path)
        else:
            put(box.disk, path, box.files.read_bytes(path)[:kept])
        assert restart_reports_loss(box)
        assert not restart_reports_loss(box)


def test_a_zeroed_last_batch_is_reported():
    with JournalMachine() as box:
        path = write(box, idle=1)
        box.disk.names[path].seen[1536:2048] = bytes(512)
        assert restart_reports_loss(box)
        assert not restart_reports_loss(box)


def test_losing_only_preallocated_space_is_no_loss():
    with JournalMachine() as box:
        del box.disk.names[write(box, idle=1)].seen[4096:]
        assert not restart_reports_loss(box)


def test_java_may_delete_the_recorded_file():
    with JournalMachine() as box:
        box.files.unlink(write(box, idle=1))
        put(box.disk, f"{DIRECTORY}/{1 << 50:x}.txn", java([7]))
        assert not restart_reports_loss(box)


def test_a_power_loss_at_any_point_is_no_loss(monkeypatch):
    monkeypatch.setattr(last_synced, "DELAY_SECONDS", 0.0001)
    for calls in range(1, 200):
        with JournalMachine(calls, journalMaxSizeMB=2) as box:
            write(box, count=5, size=600_000, crash_after=calls)
            if box.disk.faults.crash_after_calls is not None:
                break
            box.machine.power_off()
            assert not restart_reports_loss(box), calls
    assert 30 < calls < 199
