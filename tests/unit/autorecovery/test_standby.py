"""When a bookie without settings for them starts autorecovery and metadata backups."""

import asyncio

import pytest

from bookkeeper.administration.backup import standby as backups
from bookkeeper.autorecovery import standby
from bookkeeper.autorecovery.daemon import run_autorecovery
from bookkeeper.metadata.cluster_state.backup_status import BackupStatus, publish_status
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.runtime.tasks import first_completed
from tests.support.bookie import bookie_config, running_bookie
from tests.support.waiting import until


def count_calls(monkeypatch, module, name):
    """Return a list that grows with each call of a module's coroutine function."""
    calls, original = [], getattr(module, name)

    async def counted(*arguments):
        calls.append(arguments)
        return await original(*arguments)

    monkeypatch.setattr(module, name, counted)
    return calls


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(standby, "POLL_SECONDS", 0.001)


async def test_repair_is_left_to_another_implementation_until_its_auditor_is_gone(tmp_path, monkeypatch):
    polls = count_calls(monkeypatch, standby, "read_session_records")
    async with running_bookie(tmp_path) as bookie:
        leadership = await bookie.metadata.auditor.campaign("java:3181")
        waiting = asyncio.create_task(standby.wait_unless_java_repairs(bookie.metadata))
        await until(lambda: len(polls) > 3 * standby.VACANT_POLLS)
        assert not waiting.done()
        await leadership.resign()
        await until(waiting.done)


async def test_a_bookie_joins_the_autorecovery_of_this_package(tmp_path, monkeypatch):
    monkeypatch.setattr(standby, "VACANT_POLLS", 10**9)
    runtime = RealRuntime()
    async with running_bookie(tmp_path, runtime) as bookie, asyncio.timeout(60):
        other = run_autorecovery(runtime, bookie_config(tmp_path), "other:3181")
        await first_completed([other, standby.wait_unless_java_repairs(bookie.metadata)])
        assert bookie.serving


@pytest.mark.parametrize(
    ("hosts", "error", "begins"), [("a b", "", True), ("a b c", "", False), ("a b c", "full", True), ("own", "", False)]
)
async def test_three_machines_take_backups(tmp_path, monkeypatch, hosts, error, begins):
    polls = count_calls(monkeypatch, backups, "read_statuses")
    runtime, directory = RealRuntime(), tmp_path / backups.FOLDER
    async with running_bookie(tmp_path, runtime) as bookie:
        for host in hosts.replace("own", runtime.hostname()).split():
            status = BackupStatus(host, "/backups", 1, runtime.wall_ms(), runtime.wall_ms(), 3600, error)
            await publish_status(bookie.metadata, host, status)
        config = bookie_config(tmp_path, metadataBackupIntervalSec=0.01)
        work = backups.back_up_unless_others_do(runtime, config, bookie.metadata, str(tmp_path))
        await first_completed([work, until(lambda: directory.exists() or len(polls) > 3)])
    assert directory.exists() == begins
