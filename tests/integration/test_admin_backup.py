"""A backup moves a cluster into each kind of store through `Admin`, even if the restore is cancelled."""

import asyncio

import pytest

import bookkeeper
from tests.support.bookie import running_bookie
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
