"""Java and Python bookies exchange directories of the Sorted and Interleaved engines, also across conversions."""

import asyncio
import shutil
import subprocess
import sys

import pytest

from bookkeeper.bookie.storage.engines import DB, INTERLEAVED, SORTED, java_class
from bookkeeper.bookie.storage.entry_log import format as fmt
from tests.interop.support import peer
from tests.interop.support.clients import expected
from tests.interop.support.cluster import JAVA, OURS, SETTINGS
from tests.interop.support.report import verifies
from tests.support import cli
from tests.support.waiting import until

ENTRIES = 1100
"""More than one index page."""


@pytest.fixture(autouse=True)
def no_default_engine(monkeypatch):
    monkeypatch.delitem(SETTINGS, "ledgerStorageClass")


def engine(name):
    return {"ledgerStorageClass": java_class(name)}


class Workload:
    """Ledgers with one copy of each entry, striped over all bookies, so that no replica can hide a loss."""

    def __init__(self, running, writing, reading):
        self.running, self.writing, self.reading = running, writing, reading
        self.closed, self.open = [], []

    @classmethod
    async def start(cls, running, connect):
        await asyncio.to_thread(running.init_by_us)
        await asyncio.to_thread(running.start)
        return cls(running, await connect(running, "java-v3"), await connect(running, "ours-auto"))

    async def step(self):
        """Check earlier ledgers and fences, recover the open ledgers, and write a new one."""
        for client in (self.writing, self.reading):
            await client.sees(*(bookie.id for bookie in self.running.bookies))
        if self.closed:
            with pytest.raises(peer.Refused, match=r"^-101:"):
                await self.closed[-1].fill(1)
        self.closed += self.open
        for writer in self.closed:
            reader = await self.reading.open(writer.ledger, password="e", recovery=True)
            assert await reader.read() == expected([100] * ENTRIES)
        self.open = [await self.writing.create(e=len(self.running.bookies), qw=1, qa=1, password="e")]
        await self.open[0].fill(ENTRIES)


@pytest.mark.parametrize(
    ("settings", "bookies"),
    [
        pytest.param({}, 2, id="unset"),
        pytest.param(engine(INTERLEAVED) | {"entryLogPerLedgerEnabled": "true"}, 1, id="log-per-ledger"),
        pytest.param(engine(INTERLEAVED), 2, id="interleaved", marks=pytest.mark.long),
        pytest.param(engine(SORTED), 2, id="sorted", marks=pytest.mark.long),
    ],
)
@verifies("Rolling swap", "Java to Python and back with Sorted, Interleaved or no engine set; one copy of each entry")
async def test_rolling_swap(new_cluster, connect, settings, bookies):
    running = new_cluster(*[JAVA] * bookies, **settings)
    workload = await Workload.start(running, connect)
    await workload.step()
    for kind in (OURS, JAVA):
        for number, bookie in enumerate(running.bookies):
            await asyncio.to_thread(bookie.kill if number else bookie.stop)
            await asyncio.to_thread(bookie.start, kind)
            await workload.step()
    for bookie in running.bookies:
        log = bookie.log.read_text()
        assert f"storage engine: {settings.get('ledgerStorageClass', SORTED).rpartition('.')[2]}" in log
        assert "must be rebuilt" not in log
        assert "limbo" not in log


def shell(bookie, command):
    argv = [sys.executable, "-m", "bookkeeper", "shell", command, "--conf", bookie.conf]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


@pytest.mark.long
@verifies("Disk", "Java serves two ledger directories that Python created and converted in both directions")
async def test_conversions(new_cluster, connect, tmp_path):
    settings = {"ledgerDirectories": f"{tmp_path}/a,{tmp_path}/b", "logSizeLimit": 50_000}
    running = new_cluster(OURS, **settings)
    workload = await Workload.start(running, connect)
    (bookie,) = running.bookies
    await workload.step()
    for command, kind, changes in (
        ("localconsistencycheck", JAVA, {}),
        ("convert-to-db-storage", JAVA, engine(DB)),
        ("convert-to-interleaved-storage", JAVA, {}),
        ("localconsistencycheck", OURS, {}),
    ):
        await asyncio.to_thread(bookie.stop)
        await asyncio.to_thread(shell, bookie, command)
        bookie.configure(settings | changes)
        await cli.command("config", "check", "--java", "--conf", bookie.conf)
        await asyncio.to_thread(bookie.start, kind)
        await workload.step()


@pytest.mark.long
@verifies("Disk", "Java serves entry logs in the form that truncation leaves; Python restores Java's lost index files")
async def test_truncated_logs_and_lost_index_files(new_cluster, connect, tmp_path):
    running = new_cluster(OURS, ledgerDirectories=f"{tmp_path}/a", gcWaitTime=500)
    workload = await Workload.start(running, connect)
    (bookie,) = running.bookies
    await workload.step()
    await asyncio.to_thread(bookie.stop)
    live, emptied = tmp_path / "a/current/0.log", tmp_path / "a/current/1.log"
    data, unsealed = bytearray(live.read_bytes()), fmt.seal_fields(0, 0)
    del data[fmt.parse_header(bytes(data[: fmt.HEADER_SIZE])).map_offset :]
    data[fmt.SEAL_OFFSET : fmt.SEAL_OFFSET + len(unsealed)] = unsealed
    live.write_bytes(data)
    emptied.write_bytes(data[: fmt.HEADER_SIZE])
    (tmp_path / "a/current/lastId").write_text("1\n")
    await asyncio.to_thread(bookie.start, JAVA)
    await workload.step()
    await until(lambda: not emptied.exists(), "Java has scanned both logs", pause=0.1)
    assert live.exists()
    await asyncio.to_thread(bookie.stop)
    for path in list((tmp_path / "a").rglob("*.idx")):
        path.unlink()
    await asyncio.to_thread(bookie.start, OURS)
    await workload.step()


@pytest.mark.long
@pytest.mark.parametrize("name", [DB, SORTED])
@verifies("Disk", "Java reindexes, serves and compacts entry logs in which Python has punched holes")
async def test_punched_logs(new_cluster, connect, tools, tmp_path, name):
    idle = engine(name) | {"ledgerDirectories": f"{tmp_path}/a", "compactionRateByEntries": 10**6}
    often = {"gcWaitTime": 500, "minorCompactionInterval": 1, "majorCompactionInterval": 2}
    running, log = new_cluster(OURS, **idle), tmp_path / "a/current/0.log"
    (bookie,) = running.bookies
    await asyncio.to_thread(running.init_by_us)
    await asyncio.to_thread(running.start)
    client, ledgers = await connect(running, "ours-auto"), []
    for _ in range(6):
        writer = await client.create(e=1, qw=1, qa=1, digest="CRC32C", password="holes")
        await writer.fill(300, 10_000)
        await writer.close()
        ledgers.append(writer.ledger)

    async def restart(kind, settings):
        await asyncio.to_thread(bookie.stop)
        bookie.configure(idle | settings)
        await asyncio.to_thread(bookie.start, kind)
        await client.sees(bookie.id)

    async def check():
        for ledger in ledgers[1::3]:
            assert await (await client.open(ledger, password="holes")).read() == expected([10_000] * 300)

    await restart(OURS, often | {"compactionPunchHoles": "true"})
    for dead, left in (((0, 2), 13e6), ((3, 5), 7e6)):
        await asyncio.gather(*(client.delete(ledgers[number]) for number in dead))
        await until(lambda left=left: log.stat().st_blocks * 512 < left, "the holes are punched", pause=0.1)
    await asyncio.to_thread(bookie.stop)
    rebuild = ["rebuild-db-ledger-locations-index"]
    if name == SORTED:
        shutil.rmtree(log.with_name("0"))
        ids = ",".join(map(str, ledgers[1::3]))
        rebuild = ["regenerate-interleaved-storage-index-file", "--password", "holes", "--ledgerIds", ids]
    answer = await asyncio.to_thread(tools.run, bookie.conf, *rebuild)
    assert answer.code == 0, answer.text
    await restart(JAVA, {})
    await check()
    await restart(JAVA, often)
    await until(lambda: not log.exists(), "Java has compacted the log", pause=0.1)
    await check()
