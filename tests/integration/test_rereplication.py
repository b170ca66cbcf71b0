"""Autorecovery and the repair commands, with real bookie processes."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager, suppress

import pytest

import bookkeeper
from bookkeeper.autorecovery.manual import dependent_ledgers
from bookkeeper.metadata import open_driver
from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.real import RealRuntime
from tests.support.commands import run_command
from tests.support.scale import scaled
from tests.support.scrub import bad_copies
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SMALL_CACHES = {"dbStorage_writeCacheMaxSizeMb": 16, "dbStorage_readAheadCacheMaxSizeMb": 8}
ENTRIES = [bytes([number]) * 4096 for number in range(10)]


@asynccontextmanager
async def running(directory, uri, bookies, **settings):
    runtime = RealRuntime()
    async with LocalCluster(runtime, directory, bookies, uri=uri, settings=SMALL_CACHES | settings) as cluster:
        driver = open_driver(cluster.uri, runtime)
        async with bookkeeper.connect(runtime=runtime, driver=driver) as client:
            yield cluster, driver, client


@pytest.fixture
def uri(zookeeper_server):
    return str(zookeeper_server.uri(zookeeper_server.new_root(), scheme="zk+hierarchical"))


async def write(client, copies, entries=ENTRIES, *, close=True):
    writer = await client.create_ledger(ensemble_size=copies, write_quorum=copies, ack_quorum=copies)
    if entries:
        await writer.append_many(entries)
    if close:
        await writer.close()
    return writer


async def read(client, ledger_id):
    async with client.open_ledger(ledger_id) as reader:
        return [entry.data async for entry in reader.entries()]


async def shell(cluster, words, code=0):
    ended = await run_command(["shell", *words.split()], {**os.environ, "BOOKKEEPER_URI": cluster.uri}, together=True)
    assert ended.code == code, ended.out
    return ended.out.decode()


async def test_permanent_loss_of_one_of_five_bookies(tmp_path, uri):
    """RT-21, with bounds on disk space (FX-67) and memory (FX-75)."""
    count = scaled(200, 10_000)
    async with running(tmp_path, uri, 5, autoRecoveryDaemonEnabled="true") as (cluster, driver, client):
        for _ in range(count // 50):
            await asyncio.gather(*(write(client, 3) for _ in range(50)))
        lost, *survivors = cluster.bookies
        assert await dependent_ledgers(driver, lost.id)
        limits = [cluster.resident_bytes(bookie) + (100 << 20) for bookie in survivors]
        await cluster.kill(lost)

        async def repaired():
            assert all(cluster.resident_bytes(bookie) < limit for bookie, limit in zip(survivors, limits, strict=True))
            if await dependent_ledgers(driver, lost.id):
                return False
            return not [mark async for mark in driver.underreplication.list()]

        while not await repaired():
            await asyncio.sleep(count / 1000)
        assert await bad_copies(client) == []
    stored = sum(path.stat().st_size for bookie in survivors for path in (bookie.directory / "ledgers").rglob("*.log"))
    assert 1 <= stored / (3 * count * sum(map(len, ENTRIES))) < 1.1


async def test_decommission_with_open_empty_and_unrepairable_ledgers(tmp_path, uri):
    """RT-22, FX-73, FX-74."""
    settings = {"autoRecoveryDaemonEnabled": "true", "openLedgerRereplicationGracePeriod": 1000}
    async with running(tmp_path, uri, 1, **settings) as (cluster, driver, client):
        (old,) = cluster.bookies
        only_copy = await write(client, 1)
        await cluster.add()
        ledgers = {
            await write(client, 2, entries, close=close): entries
            for entries in (ENTRIES, [])
            for close in (True, False)
        }
        await cluster.add()
        await cluster.terminate(old)
        await until(driver.auditor.current, "an auditor")
        words = ["-m", "bookkeeper", "shell", "decommissionbookie", "-bookieid", old.id, "--uri", cluster.uri]
        command = await asyncio.create_subprocess_exec(sys.executable, *words, stderr=asyncio.subprocess.PIPE)
        try:
            await command.stderr.readuntil(b"ledger %d is blocked: some entries have no copy" % only_copy.id)
            assert old.id in (await driver.discovery.list_all()).value
            await client.delete_ledger(only_copy.id)
            await command.communicate()
            assert command.returncode == 0
        finally:
            with suppress(ProcessLookupError):
                command.kill()
            await command.wait()
        assert old.id not in (await driver.discovery.list_all()).value
        for writer, entries in ledgers.items():
            assert await read(client, writer.id) == entries
            await writer.close()
        assert await bad_copies(client) == []


async def test_tools_for_wrongly_closed_and_unrecoverable_ledgers(tmp_path):
    """FX-80, FX-84."""
    async with running(tmp_path, f"sqlite://{tmp_path}/meta.db", 1) as (cluster, driver, client):
        (lost,) = cluster.bookies
        stuck, hopeless = await write(client, 1, [], close=False), await write(client, 1)
        await cluster.add()
        good = await write(client, 2, close=False)
        await shell(cluster, f"ledgermetadata -l {good.id} -dumptofile {tmp_path}/saved")
        record = await driver.ledgers.read(good.id)
        await driver.ledgers.write(good.id, record.value.close(0, len(ENTRIES[0])), record.version)
        assert await read(client, good.id) == ENTRIES[:1]
        await shell(cluster, f"ledgermetadata -l {good.id} -restorefromfile {tmp_path}/saved -update")
        async with client.open_ledger(good.id, recover=True):
            assert await read(client, good.id) == ENTRIES

        await cluster.add()
        await cluster.terminate(lost)
        assert "was kept" in await shell(cluster, f"recover {lost.id} -l {good.id} -d -f", 1)
        await shell(cluster, f"recover {lost.id} -f", 1)
        await shell(cluster, f"recover {lost.id} -sku -d -f")
        assert lost.id in (await driver.discovery.list_all()).value
        low_level = bookkeeper.Admin(client).low_level
        assert await low_level.close_unrecoverable(stuck.id, [lost.id], dry_run=True) == -1
        assert await dependent_ledgers(driver, lost.id) == [stuck.id, hopeless.id]
        await low_level.close_unrecoverable(stuck.id, [lost.id])
        await shell(cluster, f"recover {lost.id} -l {stuck.id} -f")
        assert await dependent_ledgers(driver, lost.id) == [hopeless.id]
        assert await read(client, good.id) == ENTRIES
        for writer in (stuck, good):
            await writer.close()
