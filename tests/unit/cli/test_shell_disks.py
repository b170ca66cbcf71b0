"""`shell restore-disk` and `shell remove-disk`, and failing directories of a bookie with the only replicas."""

import asyncio
import contextlib
import errno
import shutil
import subprocess
import sys
import threading

import pytest

import bookkeeper
from bookkeeper import peers
from bookkeeper.bookie.bookie import Bookie
from bookkeeper.bookie.host import copying, stalls, substitutes
from bookkeeper.bookie.repair import handover
from bookkeeper.bookie.storage.engines import DB, SORTED
from bookkeeper.bookie.storage.entry_log.reader import LogScan
from bookkeeper.cli import directory_lock
from bookkeeper.cli.settings import Sources
from bookkeeper.errors import BookKeeperError, InvalidCookieError
from bookkeeper.runtime.disk.files import RealFile, RealFiles
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.settings.sources import NODE_HEADER
from tests.support.cli import command, findings
from tests.support.substitutes import substitute_regardless
from tests.support.waiting import until

ENTRIES = [b"%d" % number * 500 for number in range(20)]
ENGINES = pytest.mark.parametrize("engine", [DB, SORTED])


class Host:
    def __init__(self, root, names="ab"):
        self.uri, self.conf = f"sqlite://{root}/meta.db", root / "bk.conf"
        self.disks = [root / name for name in names]
        self.ledgers = []
        self.conf.write_text(
            f"metadataServiceUri={self.uri}\nbookiePort={free_port()}\nallowLoopback=true\nadvertisedAddress=127.0.0.1\n"
            f"journalDirectories={root}/journal\nledgerDirectories={','.join(map(str, self.disks))}\n"
            "diskCheckInterval=50\ndiskFailureTimeoutSec=3\n"
            "journalPreAllocSizeMB=1\ndbStorage_reservedSpaceMb=1\nlogSizeLimit=5000\n"
        )

    def set(self, *lines):
        keys = tuple(line.partition("=")[0] + "=" for line in lines)
        kept = [line for line in self.conf.read_text().splitlines() if not line.startswith(keys)]
        self.conf.write_text("\n".join([*kept, *lines, ""]))

    @contextlib.asynccontextmanager
    async def bookie(self, predecessor=None):
        bookie = Bookie(RealRuntime(), Sources(self.conf).load(), open_peers=peers.open_peers, predecessor=predecessor)
        await bookie.start()
        try:
            yield bookie
        finally:
            await bookie.stop()

    async def write(self):
        async with bookkeeper.connect(self.uri) as client:
            for _ in self.disks:
                async with client.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1) as writer:
                    await writer.append_many(ENTRIES)
                self.ledgers.append(writer.id)

    async def read(self, ledger_id):
        async with bookkeeper.connect(self.uri) as client, client.open_ledger(ledger_id) as reader:
            return [entry.data async for entry in reader.entries()]

    async def check(self, substituted=0):
        async with self.bookie() as bookie:
            await until(lambda: not any(map(bookie.storage.is_limbo, self.ledgers)))
            assert len(bookie.substitutes) == substituted
            await self.write()
            assert [await self.read(each) for each in self.ledgers] == [ENTRIES] * len(self.ledgers)

    async def shell(self, verb, disk, code=0):
        return await command("shell", verb, disk, "--conf", self.conf, code=code)


@pytest.fixture
def names():
    return "ab"


@pytest.fixture
async def host(tmp_path, engine, names):
    made = Host(tmp_path, names)
    made.set(f"ledgerStorageClass={engine}")
    await command("shell", "initnewcluster", "--conf", made.conf)
    await made.check()
    return made


@ENGINES
async def test_a_disk_that_returns_gives_back_the_only_replicas(host, tmp_path, monkeypatch):
    substitute_regardless(monkeypatch, temporary=False)
    disk, away = host.disks[1], tmp_path / "away"
    async with host.bookie() as first:
        disk.rename(away)
        await first.wait_stopped()
    async with host.bookie(first) as second:
        assert any(map(second.storage.is_limbo, host.ledgers))
        await host.write()
        await until(lambda: second.state.registered)
        assert str(disk) in (await findings(host.uri))["disk-failed"]["what"]
        assert "is running" in (await host.shell("restore-disk", disk, 1)).output
    assert "Java refuses to start" in (await command("config", "check", "--java", "--conf", host.conf, code=1)).output
    assert "mount its disk" in (await host.shell("restore-disk", disk, 2)).output
    away.rename(disk)
    lost = 0
    for path in list(disk.glob("current/*.log")):
        log_id = int(path.stem, 16)
        with RealRuntime().files.open(str(path)) as file:
            lost += sum(1 for _ in LogScan(file, log_id).records())
        path.with_name(f"{log_id + 0x100:x}.log").write_bytes(path.read_bytes())  # as after an interrupted compaction
    assert lost > 0
    assert f"recovered {lost} entries" in (await host.shell("restore-disk", disk)).output
    assert "recovered" not in (await host.shell("restore-disk", disk)).output
    assert [path.name for path in disk.iterdir()] == ["current"]
    assert not list(tmp_path.glob("*/substitute-*"))
    await host.check()


@pytest.mark.parametrize("engine", [DB])
async def test_a_blank_disk_without_a_substitute_is_not_called_restored(host):
    shutil.rmtree(disk := host.disks[1])
    disk.mkdir()
    assert f"disks remove {disk}" in (await host.shell("restore-disk", disk, 2)).output


@ENGINES
async def test_a_working_disk_is_removed_restored_and_removed_for_good(host):
    disk = host.disks[0]
    await host.shell("remove-disk", disk)
    await host.check(substituted=1)
    await command("shell", "localconsistencycheck", "--conf", host.conf)
    assert "restore or remove that directory first" in (await host.shell("remove-disk", host.disks[1], 2)).output
    shutil.rmtree(disk)
    disk.mkdir()
    await host.shell("restore-disk", disk)
    await host.check()
    host.set((await host.shell("remove-disk", disk)).stdout.splitlines()[-1])
    shutil.rmtree(disk)
    await host.check()
    assert not disk.exists()


@pytest.mark.parametrize("engine", [DB])
@pytest.mark.parametrize("step", ["switch", "finish_switch"])
async def test_interrupted_commands_lose_nothing(host, monkeypatch, step):
    original = getattr(substitutes, step)

    def interrupted(files, *arguments):
        if step == "switch" or any(host.conf.parent.glob("**/current/VERSION.next")):
            raise OSError("interrupted")
        return original(files, *arguments)

    for verb, before in (("remove-disk", 0), ("restore-disk", 1)):
        with monkeypatch.context() as patch:
            patch.setattr(substitutes, step, interrupted)
            await host.shell(verb, host.disks[0], 1)
        await host.check(substituted=before if step == "switch" else 1 - before)
        await host.shell(verb, host.disks[0])
        await host.check(substituted=1 - before)


@pytest.mark.parametrize("engine", [DB])
async def test_a_disk_that_is_missing_at_startup_needs_the_operator(host):
    shutil.rmtree(host.disks[0])
    with pytest.raises(InvalidCookieError, match="disks remove"):
        await host.check()
    assert "from other bookies" in (await host.shell("remove-disk", host.disks[0])).output
    async with host.bookie() as bookie:
        assert [bookie.storage.is_limbo(each) for each in host.ledgers] == [each % 2 == 0 for each in host.ledgers]


@pytest.mark.parametrize("engine", [DB])
async def test_a_hanging_disk_fails_only_its_own_reads_and_hands_them_over(host, monkeypatch):
    monkeypatch.setattr(stalls, "CHECK_SECONDS", 0.05)
    monkeypatch.setattr(handover, "CHECK_SECONDS", 0.05)
    host.set("diskStallTimeoutSec=1", "diskFailureTimeoutSec=1", "numReadWorkerThreads=1")
    responds, pread = threading.Event(), RealFile.pread

    def hanging(file, *arguments):
        if file.path.startswith(f"{host.disks[0]}/"):
            responds.wait()
        return pread(file, *arguments)

    stuck, intact = sorted(host.ledgers, key=lambda each: each % 2)
    async with host.bookie() as bookie:
        try:
            monkeypatch.setattr(RealFile, "pread", hanging)
            with pytest.raises(BookKeeperError) as failure:
                await host.read(stuck)
            assert not isinstance(failure.value, TimeoutError | bookkeeper.NoSuchEntryError)
            assert await host.read(intact) == ENTRIES
            await until(lambda: bookie.metadata.underreplication.info(stuck))
            assert await bookie.metadata.underreplication.info(intact) is None
        finally:
            responds.set()
        await until(lambda: not bookie.state.read_only)
        assert await host.read(stuck) == ENTRIES


@pytest.mark.parametrize("engine", [DB])
async def test_no_command_or_bookie_changes_the_files_while_a_disk_is_moved(host, monkeypatch):
    disk = host.disks[0]
    await host.shell("remove-disk", disk)
    begun, proceed, copy_file = threading.Event(), threading.Event(), copying.copy_file

    def paused(*arguments):
        if not begun.is_set():
            begun.set()
            proceed.wait()
        copy_file(*arguments)

    monkeypatch.setattr(copying, "copy_file", paused)
    first = asyncio.create_task(host.shell("restore-disk", disk))
    try:
        await until(begun.is_set)
        for words in (
            ("restore-disk", disk),
            ("remove-disk", disk),
            ("expand-storage",),
            ("bookieformat", "-n", "-f"),
            ("updatecookie", "-delete", "force"),
            ("rebuild-db-ledger-locations-index",),
            ("rebuild-db-ledgers-index", "-f"),
            ("regenerate-interleaved-storage-index-file", "-l", "0"),
            ("convert-to-interleaved-storage",),
        ):
            assert "another command" in (await command("shell", *words, "--conf", host.conf, code=1)).output
        start = [sys.executable, "-m", "bookkeeper", "bookie", "--conf", host.conf]
        bookie = await asyncio.to_thread(subprocess.run, start, capture_output=True, text=True, timeout=100)
        assert bookie.returncode == 2
        assert "another command" in bookie.stderr
    finally:
        proceed.set()
        await first
    await host.check()


async def remove_first_disk(host):
    """Move the first disk's data to a substitute and empty the disk. Returns the disk that holds the substitute."""
    await host.shell("remove-disk", host.disks[0])
    shutil.rmtree(host.disks[0] / "current")
    return next(disk for disk in host.disks if any(disk.glob("substitute-*")))


@pytest.mark.parametrize(("engine", "names"), [(DB, "abc")])
async def test_a_dead_disk_is_removed_with_the_substitute_on_it(host, monkeypatch):
    dead = await remove_first_disk(host)

    def failing(original):
        def call(files, path, *arguments):
            if path.startswith((f"{dead}/", f"{host.disks[0]}/")):
                raise OSError(errno.EIO, "Input/output error", path)
            return original(files, path, *arguments)

        return call

    for name in ("open", "read_bytes", "listdir", "exists"):
        monkeypatch.setattr(RealFiles, name, failing(getattr(RealFiles, name)))
    output = (await host.shell("remove-disk", dead)).output
    assert "from other bookies" in output
    assert f"{host.disks[0]} starts empty too" in output
    async with host.bookie() as bookie:
        assert len(bookie.substitutes) == 2
        lost = [host.disks[each % 3] in (host.disks[0], dead) for each in host.ledgers]
        assert [bookie.storage.is_limbo(each) for each in host.ledgers] == lost


@pytest.mark.parametrize(("engine", "names"), [(DB, "abc")])
async def test_a_disk_that_returns_gives_back_the_entries_of_the_substitute_on_it(host, tmp_path):
    disk = await remove_first_disk(host)
    disk.rename(tmp_path / "away")
    await host.shell("remove-disk", disk)
    async with host.bookie():
        pass
    (tmp_path / "away").rename(disk)
    assert f"recovered {2 * len(ENTRIES)} entries" in (await host.shell("restore-disk", disk)).output
    await host.check(substituted=1)


@pytest.mark.parametrize("engine", [DB])
@pytest.mark.parametrize("fate", ["works", "fails", "is replaced", "is being refilled"])
async def test_an_unfinished_copy_is_deleted_only_if_no_entry_is_lost(host, monkeypatch, fate):
    def interrupted(*_):
        raise OSError("interrupted")

    disk, other = host.disks
    with monkeypatch.context() as patch:
        patch.setattr(substitutes, "switch", interrupted)
        await host.shell("remove-disk", disk, 1)
    [unfinished] = other.glob("substitute-*")
    if fate != "works":
        shutil.rmtree(disk / "current")
    if fate.startswith("is"):
        await host.shell("remove-disk", disk)
        await host.shell("restore-disk", disk)
    if fate == "is being refilled":
        async with host.bookie():
            pass
    output = (await host.shell("remove-disk", disk)).output
    assert len(list(other.glob("substitute-*"))) == (1 if fate == "works" else 2)
    assert (f"{unfinished} is not in use" in output) == (fate != "works")
    assert any(unfinished.glob("current/*.log"))


@pytest.mark.parametrize("engine", [DB])
async def test_the_source_of_an_interrupted_restore_is_named_and_kept(host, monkeypatch):
    switch = substitutes.switch

    async def interrupted(*arguments):
        await switch(*arguments)
        raise OSError("interrupted")

    [source] = (await remove_first_disk(host)).glob("substitute-*")
    with monkeypatch.context() as patch:
        patch.setattr(substitutes, "switch", interrupted)
        await host.shell("restore-disk", host.disks[0], 1)
    for verb in ("restore-disk", "remove-disk"):
        assert f"{source} is not in use" in (await host.shell(verb, host.disks[0])).output
    assert (source / "current/VERSION").exists()


@pytest.mark.parametrize("engine", [DB])
async def test_no_command_changes_the_files_of_a_starting_bookie(host):
    with directory_lock.starting(Sources(host.conf).load()):
        refused = await command("shell", "bookieformat", "-n", "-f", "--conf", host.conf, code=1)
    assert "is running: stop it first" in " ".join(refused.output.split())
    await host.check()


@pytest.mark.parametrize(("engine", "names"), [(DB, ["a/instance-1", "b/instance-1"])])
async def test_the_disk_of_a_node_is_removed_and_restored_without_changing_settings(host):
    host.conf.write_text(f"{NODE_HEADER}\n{host.conf.read_text()}")
    said = (await host.shell("remove-disk", disk := host.disks[0])).stdout
    assert said.endswith("leave its settings unchanged\n")
    shutil.rmtree(disk.parent)
    assert f"{disk.parent} does not exist: mount" in (await host.shell("restore-disk", disk, 2)).output
    disk.parent.mkdir()
    await host.shell("restore-disk", disk)
    await host.check()
