"""Adding a ledger directory to an existing bookie."""

import asyncio
import itertools
import shutil

import pytest

from bookkeeper.bookie.expansion.procedure import expand_storage
from bookkeeper.bookie.storage.db_storage import DbLedgerStorage
from bookkeeper.bookie.storage.gc.ledgers import LedgerCollector
from bookkeeper.bookie.storage.index import fences
from bookkeeper.errors import ConfigurationError, CorruptStorageError, InvalidCookieError
from bookkeeper.metadata import open_driver
from bookkeeper.protocol.messages import Status
from tests.support.bookie import (
    KEY,
    METADATA_URI,
    CrashImage,
    RawClient,
    add,
    bookie_config,
    entry,
    fence,
    read,
    running_bookie,
)
from tests.support.small_disks import MB, runtime_with_disks

DB = "DbLedgerStorage"
ENGINES = [DB, "SortedLedgerStorage", pytest.param("InterleavedLedgerStorage", marks=pytest.mark.long)]
LEDGERS = range(600_000, 600_006)
ENTRY_IDS = (0, 1, 3, 7)


class Host:
    """A bookie on two disks, with a third to add."""

    def __init__(self, root, engine=DB, size=1000):
        self.root, self.engine, self.payload = root, engine, b"x" * size
        self.log_size = 5 * size
        self.disks = [root / name for name in "abc"]
        self.runtime = runtime_with_disks(dict.fromkeys(self.disks, 64 * MB))

    def settings(self, names):
        paths = [str(self.root / name) for name in names]
        return {"ledgerDirectories": paths, "ledgerStorageClass": self.engine, "logSizeLimit": self.log_size}

    def bookie(self, names, **settings):
        return running_bookie(self.root, self.runtime, **self.settings(names), **settings)

    async def populate(self):
        """Ends like a crash, with the last entries only in the journal."""
        async with self.bookie("ab", flushInterval=10**7) as bookie, RawClient.to(bookie) as client:
            bookie.parts.checkpointer.request = lambda: None
            for i in LEDGERS:
                for entry_id in ENTRY_IDS[:-1]:
                    assert (await client.v2(add(i, entry_id, self.payload))).status == Status.EOK
                bookie.storage.set_explicit_lac(i, entry(i, 0)[:20])
                await client.v2(fence(i + 6))
            await bookie.parts.checkpointer.flush()
            for i in LEDGERS:
                assert (await client.v2(add(i, ENTRY_IDS[-1], self.payload))).status == Status.EOK
            image = CrashImage(self.root)
        image.restore()

    async def expand(self, names="abc", progress=lambda _: None, **options):
        config = bookie_config(self.root, **self.settings(names))
        driver = open_driver(METADATA_URI, self.runtime)
        await driver.open()
        try:
            return await expand_storage(self.runtime, config, driver, config.bookieId, progress, **options)
        finally:
            await driver.close()

    async def check(self, names="abc", **settings):
        async with self.bookie(names, **settings) as bookie, RawClient.to(bookie) as client:
            assert bookie.storage.ledgers() == [*LEDGERS, *(i + 6 for i in LEDGERS)]
            for i in LEDGERS:
                for entry_id in ENTRY_IDS:
                    intact = (await client.v2(read(i, entry_id))).entry == entry(i, entry_id, self.payload)
                    assert intact, (i, entry_id)
                assert bookie.storage.explicit_lac(i) == entry(i, 0)[:20]
                assert bookie.storage.master_key(i) == KEY
                assert (await client.v2(add(i, 8))).status == Status.EOK
                assert (await client.v2(add(i + 6, 0))).status == Status.EFENCED


@pytest.fixture(autouse=True)
def keep_ledgers_without_metadata(monkeypatch):
    monkeypatch.setattr(LedgerCollector, "collect", lambda _: asyncio.sleep(0))


@pytest.mark.parametrize("engine", ENGINES)
async def test_a_new_disk_relieves_full_ones(tmp_path, engine, caplog):
    host = Host(tmp_path, engine, size=MB)
    await host.populate()
    with pytest.raises(InvalidCookieError, match="disks add"):
        await host.check()
    for disk in host.disks[:2]:
        host.runtime.files.fill(disk)
    assert await host.expand() > 5 * MB
    assert await host.expand() is None
    caplog.clear()
    with caplog.at_level("INFO"):
        await host.check()
    assert "no data from an earlier run" not in caplog.text


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("stride", [11, pytest.param(1, marks=pytest.mark.long)])
async def test_an_interrupted_expansion_is_resumed(tmp_path, engine, stride, monkeypatch):
    for step in itertools.count(1, stride):
        host = Host(tmp_path / str(step), engine)
        await host.populate()
        calls = itertools.count(1)

        def fail(path, calls=calls, step=step):
            if next(calls) >= step:
                raise OSError("interrupted")

        with monkeypatch.context() as patch:
            patch.setattr(host.runtime.files, "fsync_dir", fail)
            (outcome,) = await asyncio.gather(host.expand(), return_exceptions=True)
        if isinstance(outcome, Exception):
            assert "interrupted" in str(outcome)
            await host.expand()
        await host.check()
        if not isinstance(outcome, Exception):
            break
    assert step > 1


async def test_a_rolled_back_disk_must_be_started_before_an_expansion(tmp_path):
    host = Host(tmp_path)
    await host.populate()
    shutil.copytree(host.disks[1], tmp_path / "snapshot")
    await host.check("ab")
    shutil.rmtree(host.disks[1])
    (tmp_path / "snapshot").rename(host.disks[1])
    with pytest.raises(ConfigurationError, match="b is outdated: start the bookie once"):
        await host.expand()
    async with host.bookie("ab"):
        pass
    assert await host.expand() is not None


async def test_a_damaged_entry_stops_the_expansion_and_the_bookie_until_it_is_skipped(tmp_path):
    host = Host(tmp_path)
    await host.populate()
    for path in tmp_path.glob("a/current/*.log"):
        original = entry(LEDGERS[2], 1, host.payload)
        path.write_bytes(path.read_bytes().replace(original, entry(LEDGERS[2], 99, host.payload)))
    with pytest.raises(CorruptStorageError, match="--skip-damaged"):
        await host.expand()
    for names in ("ab", "abc"):
        with pytest.raises(InvalidCookieError, match="unfinished"):
            await host.check(names, allowStorageExpansion=True)
    with pytest.raises(ConfigurationError, match="unfinished"):
        await host.expand("abd")
    host.disks[2].rename(tmp_path / "unmounted")
    with pytest.raises(InvalidCookieError, match="mounted"):
        await host.expand()
    (tmp_path / "unmounted").rename(host.disks[2])
    await host.expand(skip_damaged=True)
    storage = DbLedgerStorage(host.runtime, bookie_config(tmp_path, **host.settings("abc")))
    await storage.open()
    assert [i for i in LEDGERS if storage.is_limbo(i)] == [LEDGERS[2]]
    assert list(await storage.held_entries(LEDGERS[2])) == [0, 3]
    assert await storage.needs_integrity_check()
    await storage.close()


async def test_a_refused_expansion_leaves_the_bookie_usable(tmp_path):
    host = Host(tmp_path)
    await host.populate()
    host.runtime.files.fill(host.disks[2])
    (tmp_path / "d").symlink_to("a")
    (tmp_path / "e").mkdir()
    (tmp_path / "f").symlink_to("e")
    refusals = {"cab": "at the end", "ac": "lacks", "abd": "not empty", "abc": "larger disk", "abef": "another name"}
    for names, message in refusals.items():
        with pytest.raises((ConfigurationError, InvalidCookieError), match=message):
            await host.expand(names)
    await host.check("ab")


async def test_index_file_engines_accept_a_directory_at_startup(tmp_path, caplog):
    host = Host(tmp_path, "SortedLedgerStorage")
    await host.populate()
    caplog.clear()
    with caplog.at_level("INFO"):
        await host.check(allowStorageExpansion=True)
    assert "no data from an earlier run" not in caplog.text


@pytest.mark.long
async def test_packed_fences_leave_full_disks_in_bounded_batches(tmp_path, monkeypatch):
    """A disk's fences do not fit into its reserve, because each ledger has its own password."""
    host, batches, write = Host(tmp_path, size=MB), [], fences.write
    packed = [(i, 5, i.to_bytes(fences.KEY_SIZE)) for i in range(1, 140_000)]
    host.log_size = MB  # so that moving a ledger frees whole logs
    await host.populate()
    async with host.bookie("ab") as bookie:
        bookie.storage.pack_fences(packed)
    for disk in host.disks[:2]:
        host.runtime.files.fill(disk)

    def measured(store, changes):
        batches.append(fences.stored_size(changes))
        write(store, changes)

    monkeypatch.setattr(fences, "write", measured)
    await host.expand()
    assert max(batches) < MB
    async with host.bookie("abc") as bookie:
        found = [[fence for block in each.batches() for fence in block] for each in bookie.storage.packed_fences()]
    assert found == [packed[2::3], packed[0::3], packed[1::3]]
