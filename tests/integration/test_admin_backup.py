"""A backup moves a cluster into each kind of store through `Admin`, even if the restore is cancelled. Each kind
also comes back from its rotating backups."""

import asyncio
from contextlib import aclosing

import pytest

import bookkeeper
from bookkeeper.administration.backup.keeper import BackupKeeper
from bookkeeper.cli.session import driver_of
from bookkeeper.config import ServerConfiguration
from bookkeeper.metadata.api import BookieServiceInfo, Mode
from bookkeeper.metadata.cluster_state.backup_status import read_backup_summary
from bookkeeper.runtime.real import RealRuntime
from tests.support.bookie import running_bookie
from tests.support.waiting import until
from tests.unit.doctor.test_admin import cancel_in

from .test_metadata_restore import command, read, write


@pytest.fixture(params=["sqlite", "etcd", pytest.param("zookeeper", marks=pytest.mark.zookeeper)])
def target(request, tmp_path):
    if request.param == "etcd":
        return request.getfixturevalue("etcd_server").new_uri()
    if request.param == "zookeeper":
        server = request.getfixturevalue("zookeeper_server")
        return server.uri(server.new_root())
    return f"sqlite://{tmp_path}/new.db"


async def test_a_cancelled_restore_is_completed_from_a_new_connection(tmp_path, target):
    source, file = f"sqlite://{tmp_path}/old.db", tmp_path / "backup"
    await command("metadata", "init", "-u", source)
    async with running_bookie(tmp_path, metadataServiceUri=source), bookkeeper.connect_admin(source) as admin:
        ledger_id = await write(source, b"kept")
        await admin.backup(file)
    async with bookkeeper.connect_admin(target, metadata_only=True) as admin:
        assert not (await admin.diagnose()).initialised
        plan = await admin.plan_restore(file)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.ensure_future(admin.restore(plan, progress=cancel_in("restoring ledgers")))
    with pytest.raises(bookkeeper.BookKeeperError, match="restore is incomplete"):
        await read(target, ledger_id)
    async with bookkeeper.connect_admin(target, metadata_only=True) as admin:
        await admin.restore(plan)
    async with running_bookie(tmp_path, metadataServiceUri=target):
        assert await read(target, ledger_id) == [b"kept"]


async def test_a_store_comes_back_from_its_rotating_backups(tmp_path, target):
    directory, settings = tmp_path / "backups", ServerConfiguration.from_mapping({})

    async def back_up(keeper, pattern):
        async def written():
            await keeper.poll()
            return [*directory.glob(pattern)]

        await until(written, pause=0.1)

    await command("metadata", "init", "-u", target)
    async with aclosing(BackupKeeper(RealRuntime(), settings, target, str(directory), 0)) as keeper:
        async with driver_of(target, RealRuntime()) as driver:
            await driver.cookies.create("b1:3181", b"cookie")
            await back_up(keeper, "*-0000002-*Z.backup")
            assert (await read_backup_summary(driver, RealRuntime().wall_ms())).newest.directory == str(directory)
        await command("shell", "nukeexistingcluster", "--force", "-u", target)
        with pytest.raises(bookkeeper.NotInitialized):
            await keeper.poll()
        assert "-0000002-" in await command("metadata", "restore", directory, "-u", target)
        await back_up(keeper, "*-0000003-*.suspect.backup")
        assert "To undo that" in await command("metadata", "verify", directory, code=1)
        await command("metadata", "resume-gc", "--force", "-u", target)
        async with driver_of(target, RealRuntime()) as driver:
            await driver.registration.register("b1:3181", Mode.WRITABLE, BookieServiceInfo(()))
            await back_up(keeper, "*-0000004-*Z.backup")
    assert "-0000002-" in next(directory.glob("*.protected.backup")).name
