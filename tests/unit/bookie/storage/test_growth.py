"""An operation costs what it touches, not what the bookie holds. Costs are counted at two sizes, never timed."""

from __future__ import annotations

import asyncio
import errno
import gc
import random
import struct
import sys
from pathlib import Path

import pytest
import rocksdict

from bookkeeper.bookie.memory_budget import MAX_DEFAULT_BUDGET
from bookkeeper.bookie.storage.db_storage import directory_options
from bookkeeper.bookie.storage.engines import DB, ENGINES, SORTED
from bookkeeper.bookie.storage.entry_log import format as fmt
from bookkeeper.bookie.storage.gc import ledgers as collection
from bookkeeper.config import ServerConfiguration
from bookkeeper.runtime import DiskUsage, steps
from bookkeeper.runtime.disk.files import RealFiles
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.runtime.rocks import RocksStore
from tests.support import storage as support
from tests.support.bookie import running_bookie
from tests.support.storage import KEY as MASTER_KEY
from tests.support.storage import add, check, entry, opened
from tests.support.waiting import until

from .gc.test_collector import collect, collector
from .gc.test_ledgers import FakeStore, ledger_collector

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="counts bytes with /proc/self/io")


def bytes_read():
    """By this process, including RocksDB and the page cache."""
    return int(Path("/proc/self/io").read_text().split()[1])


# --- index lookups ---

KEY = struct.Struct(">qq")
SMALL_CACHE = {**directory_options(ServerConfiguration(), MAX_DEFAULT_BUDGET, 1).locations, "block_cache": 16 << 10}
"""As with the default cache and millions of entries, a table's whole filter does not fit."""


def lookup_bytes(store, count):
    draw, before = random.Random(1).randrange, bytes_read()
    assert all(store.get(KEY.pack(1, draw(count))) for _ in range(50))
    return (bytes_read() - before) / 50


def write_with_whole_filters(path, count):
    """Two tables on different levels, with the options of Java and of earlier releases."""
    table, options = rocksdict.BlockBasedOptions(), rocksdict.Options(raw_mode=True)
    table.set_bloom_filter(10, False)
    table.set_block_size(65536)
    table.set_format_version(5)
    options.set_block_based_table_factory(table)
    db = rocksdict.Rdict(str(path), options)
    for first in (0, 1):
        for number in range(first, count, 2):
            db[KEY.pack(1, number)] = KEY.pack(0, number)[8:]
        db.flush() if first else db.compact_range(None, None)
    db.close()


@pytest.mark.parametrize("count", [10_000, 100_000])
def test_a_cold_lookup_reads_a_few_blocks(tmp_path, count):
    store = RocksStore(str(tmp_path), SMALL_CACHE, RealFiles())
    for first in (0, 1):
        batch = store.batch()
        for number in range(first, count, 2):
            batch.put(KEY.pack(1, number), KEY.pack(0, number)[8:])
        store.write(batch, sync=False)
        store._db.flush() if first else store.compact()
    assert lookup_bytes(store, count) < 16_000
    assert not store.upgrade_table()
    store.close()


async def test_tables_with_whole_filters_are_rewritten_after_startup(tmp_path):
    (tmp_path / "d0" / "current").mkdir(parents=True)
    write_with_whole_filters(tmp_path / "d0" / "current" / "locations", 100_000)
    async with opened(tmp_path, dbStorage_rocksDB_blockCacheSize=16 << 10) as storage:
        index = storage.directories[0].locations
        assert lookup_bytes(index._store, 100_000) > 60_000
        storage.start()
        await until(lambda: lookup_bytes(index._store, 100_000) < 16_000, "the index is rewritten")
        assert list(index.places(1, 0)) == [(number, number) for number in range(100_000)]


def test_tables_are_not_rewritten_without_space(tmp_path, monkeypatch):
    write_with_whole_filters(tmp_path, 1000)
    files = RealFiles()
    store = RocksStore(str(tmp_path), SMALL_CACHE, files)
    with monkeypatch.context() as patch:
        patch.setattr(files, "disk_usage", lambda _: DiskUsage(1 << 30, 100, 0))
        with pytest.raises(OSError, match="No space") as raised:
            store.upgrade_table()
    assert raised.value.errno == errno.ENOSPC
    assert store.upgrade_table()
    assert not store.upgrade_table()
    store.close()


# --- memory ---


def test_the_same_ledgers_can_change_forever_in_bounded_memory(tmp_path):
    options = directory_options(ServerConfiguration(), MAX_DEFAULT_BUDGET, 1).ledgers
    keys = [KEY.pack(0, number) for number in range(1000)]
    store = RocksStore(str(tmp_path), options, RealFiles())
    for _ in range(200):
        batch = store.batch()
        batch.put_many(keys, [bytes(100)] * len(keys))
        store.write(batch, sync=False)
        assert store._db.property_int_value("rocksdb.size-all-mem-tables") < 18 << 20
    store.close()


# --- deleting entry logs ---

NO_COMPACTION = {"majorCompactionThreshold": 0, "minorCompactionThreshold": 0}


@pytest.fixture(params=[DB, SORTED])
def engine(request, monkeypatch):
    monkeypatch.setattr(support, "ENGINE", ENGINES[request.param])


def log_paths(directory):
    return sorted((directory / "d0" / "current").glob("*.log"))


async def write_log(directory, ledger_ids, count=100):
    """A sealed log of these ledgers, as a bookie leaves it at a clean stop."""
    async with opened(directory) as storage:
        for ledger_id in ledger_ids:
            storage.set_master_key(ledger_id, MASTER_KEY)
            for entry_id in range(count):
                storage.add_entry(ledger_id, entry_id, entry(ledger_id, entry_id) + bytes(2000))
    return log_paths(directory)[-1]


def overwrite(path, offset, data):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def as_java_writes_it(path):
    overwrite(path, fmt.EXTENT_OFFSET, bytes(fmt.EXTENT_END - fmt.EXTENT_OFFSET))


def as_a_crash_leaves_it(path, tail=b""):
    path.write_bytes(path.read_bytes()[: fmt.parse_header(path.read_bytes()).map_offset] + tail)
    overwrite(path, fmt.SEAL_OFFSET, fmt.seal_fields(0, 0))


def count_walks(storage):
    """The ledgers whose index entries are listed from now on."""
    index, walked = storage.directories[0].locations, []
    places = index.places
    index.places = lambda ledger_id, first: walked.append(ledger_id) or places(ledger_id, first)
    return walked


async def delete_and_collect(storage, directory, ledger_ids, **settings):
    """Returns the bytes that the pass read."""
    for ledger_id in ledger_ids:
        storage.delete_ledger(ledger_id)
    await storage.flush()
    before = bytes_read()
    await collect(storage, directory, **settings)
    return bytes_read() - before


@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("cached", [0, 1000])
async def test_a_dead_log_is_deleted_unread_after_a_restart(tmp_path, cached):
    path = await write_log(tmp_path, range(5))
    size = path.stat().st_size
    async with opened(tmp_path) as storage:
        walked = count_walks(storage)
        read = await delete_and_collect(storage, tmp_path, range(5), gcEntryLogMetadataCacheMaxLedgers=cached)
    assert not path.exists()
    assert read < size / 50
    assert not walked


@pytest.mark.usefixtures("engine")
async def test_one_walk_of_the_index_proves_all_logs_of_java_or_an_earlier_release(tmp_path):
    paths = [await write_log(tmp_path, [number]) for number in range(3)]
    size = paths[0].stat().st_size
    for path in paths:
        as_java_writes_it(path)
    async with opened(tmp_path) as storage:
        walked = count_walks(storage)
        assert await delete_and_collect(storage, tmp_path, [0]) < size / 2
        assert sorted(walked) == [1, 2]
    async with opened(tmp_path) as storage:
        walked = count_walks(storage)
        assert await delete_and_collect(storage, tmp_path, [1]) < size / 20
        assert not walked
        assert len(await storage.read_entry(2, 99)) > 2000
    assert log_paths(tmp_path) == paths[2:]


@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("java", [False, True])
async def test_a_map_that_omits_a_live_ledger_is_never_a_proof(tmp_path, java):
    """BI-13."""
    path = await write_log(tmp_path, [1, 2])
    overwrite(path, path.stat().st_size - 16, (77).to_bytes(8, "big"))
    if java:
        as_java_writes_it(path)
    for deleted in ([1], []):
        async with opened(tmp_path) as storage:
            await delete_and_collect(storage, tmp_path, deleted, **NO_COMPACTION)
            assert len(await storage.read_entry(2, 99)) > 2000


@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("tail", [b"", b"\0\0\1\0 a torn record that was never indexed"])
@pytest.mark.parametrize("deleted", [[0, 1], [0]], ids=["dead", "compacted"])
async def test_a_log_that_a_crash_left_open_is_freed_without_a_walk(tmp_path, tail, deleted):
    path = await write_log(tmp_path, [0, 1])
    as_a_crash_leaves_it(path, tail)
    async with opened(tmp_path) as storage:
        await add(storage, 5, range(10))
        walked = count_walks(storage)
        await delete_and_collect(storage, tmp_path, deleted)
        assert not path.exists()
        assert 5 not in walked  # a copy reads the ranges of its own entries
        assert 1 in deleted or len(await storage.read_entry(1, 99)) > 2000


@pytest.mark.parametrize("damage", ["zeroed", "size skips a record", "extent"])
async def test_a_scan_that_may_have_missed_a_record_is_no_proof(tmp_path, damage):
    """BI-13. The log has one record of each ledger, and only the second is live."""
    path = await write_log(tmp_path, [0, 1, 2], count=1)
    as_a_crash_leaves_it(path)
    record = (path.stat().st_size - fmt.HEADER_SIZE) // 3
    if damage == "zeroed":
        overwrite(path, fmt.HEADER_SIZE + record, bytes(record))
    elif damage == "size skips a record":
        overwrite(path, fmt.HEADER_SIZE, (2 * record - 4).to_bytes(4, "big"))
    else:
        path.write_bytes(path.read_bytes()[: fmt.HEADER_SIZE + record])
        overwrite(path, fmt.EXTENT_OFFSET, fmt.Extent(fmt.HEADER_SIZE + record, 1).encode()[:-4])
    async with opened(tmp_path) as storage:
        await delete_and_collect(storage, tmp_path, [0, 2])
    assert path.exists()


@pytest.mark.usefixtures("engine")
async def test_compaction_reads_a_log_once_and_looks_each_live_entry_up_once(tmp_path):
    path = await write_log(tmp_path, range(10))
    size, looked_up = path.stat().st_size, []
    async with opened(tmp_path) as storage:
        index = storage.directories[0].locations
        get_many = index.get_many
        index.get_many = lambda keys: looked_up.extend(keys) or get_many(keys)
        span = index.span
        index.span = lambda i, first, n: looked_up.extend((i, first + k) for k in range(n)) or span(i, first, n)
        assert await delete_and_collect(storage, tmp_path, range(5)) < 1.1 * size
        assert not path.exists()
        assert sorted(looked_up) == [(ledger_id, entry_id) for ledger_id in range(5, 10) for entry_id in range(100)]


# --- index files ---


@pytest.mark.parametrize("pages", [5, 50])
async def test_a_flush_does_not_reread_index_files_that_were_closed(tmp_path, monkeypatch, pages):
    monkeypatch.setattr(support, "ENGINE", ENGINES[SORTED])
    async with opened(tmp_path, openFileLimit=2, pageLimit=1) as storage:
        for entry_ids in (range(0, pages * 1024, 1024), [pages * 1024 - 1]):
            for ledger_id in range(3):
                await add(storage, ledger_id, entry_ids)
            before = bytes_read()
            await storage.flush()
        assert bytes_read() - before < 3 * 2 * 8192
        await check(storage, 0, 1)


# --- work on the event loop ---


class CountingDict(dict):
    """Counts the keys that are visited or looked up."""

    visits = 0

    def __iter__(self):
        for key in super().__iter__():
            self.visits += 1
            yield key

    def __contains__(self, key):
        self.visits += 1
        return super().__contains__(key)

    def get(self, key, default=None):
        self.visits += 1
        return super().get(key, default)


def count_visits(storage):
    index = storage.directories[0].index
    index.ledgers = CountingDict(index.ledgers)
    return index.ledgers


async def most_visits_per_iteration(work, ledgers):
    task, most = asyncio.ensure_future(work), 0
    while not task.done():
        before = ledgers.visits
        await asyncio.sleep(0)
        most = max(most, ledgers.visits - before)
    task.result()
    return most


async def test_the_store_check_does_not_visit_all_ledgers(tmp_path, monkeypatch):
    monkeypatch.setattr("bookkeeper.bookie.storage.gc.store_guard.NEAR_IDS", 50)
    async with running_bookie(tmp_path) as bookie:
        ledgers, visits = count_visits(bookie.storage), []
        for count in (100, 1000):
            for ledger_id in range(count):
                bookie.storage.set_master_key(10**6 + ledger_id, MASTER_KEY)
            before = ledgers.visits
            assert await bookie.parts.store_guard.allows_deletion()
            assert bookie.storage.ledger_count() == count
            visits.append(ledgers.visits - before)
    assert visits[0] == visits[1] > 0


async def test_a_ledger_set_excludes_later_ledgers(tmp_path):
    async with opened(tmp_path, 2) as storage:
        for ledger_id in (9, 2, 5, 4):
            storage.set_master_key(ledger_id, MASTER_KEY)
        before = storage.ledger_set()
        storage.set_fenced(2)
        assert storage.ledger_set().version == before.version
        storage.set_master_key(3, MASTER_KEY)
        assert storage.ledger_set().version != before.version
        assert ([*before.ascending()], before.between(3, 9), before.between(4, 5)) == ([2, 4, 5, 9], [4, 5], [4])


async def test_a_pass_works_in_bounded_steps_and_an_idle_one_skips_the_ledgers(tmp_path, monkeypatch):
    monkeypatch.setattr(steps, "STEP", 20)
    async with opened(tmp_path, logSizeLimit=1024 + 200 * 60) as storage:
        for entry_id in range(6):
            for ledger_id in range(200):
                await add(storage, ledger_id, [entry_id])
            await storage.flush()
        await storage.directories[0].close_log()
        ledgers, garbage = count_visits(storage), collector(storage, tmp_path)
        assert 20 <= await most_visits_per_iteration(garbage.collect(), ledgers) <= 45
        before = ledgers.visits
        await garbage.collect()
        await garbage.close()
        assert ledgers.visits - before <= len(log_paths(tmp_path))


async def test_deleted_ledgers_are_confirmed_concurrently_and_logs_freed_in_between(tmp_path, monkeypatch):
    class SlowStore(FakeStore):
        in_flight = most = 0

        async def read(self, ledger_id, *, fresh=False):
            self.in_flight += 1
            self.most = max(self.most, self.in_flight)
            await asyncio.sleep(0)
            self.in_flight -= 1
            return await super().read(ledger_id)

    async def free_logs():
        left.append(storage.ledger_count())

    monkeypatch.setattr(collection, "FREE_AFTER", collection.DELETE_AT_ONCE)
    async with opened(tmp_path) as storage:
        for ledger_id in range(500):
            storage.set_master_key(ledger_id, MASTER_KEY)
        store, left = SlowStore(), []
        ledgers = ledger_collector(RealRuntime(), storage, store)
        ledgers.free_logs = free_logs
        await ledgers.collect()
        assert (left, storage.ledger_count()) == ([300, 100], 0)
        assert store.most >= 16


@pytest.mark.usefixtures("engine")
async def test_ledgers_add_nothing_to_pythons_full_collection(tmp_path):
    async with opened(tmp_path) as storage:
        for ledger_id in range(20):
            await add(storage, ledger_id, [0])
        await storage.flush()
        (directory,) = storage.directories
        kept = [each for ledger in directory.index.ledgers.values() for each in (ledger, ledger.data)]
        if table := getattr(directory.locations, "table", None):
            kept += [each for state in table.ledgers.values() for each in (state, state.summary)]
        assert not any(map(gc.is_tracked, kept))


async def test_read_ahead_reads_little_more_than_it_keeps(tmp_path):
    async with opened(tmp_path) as storage:
        await add(storage, 1, range(3000), size=100)
        await storage.flush()
        before = bytes_read()
        await check(storage, 1, 3000, size=100)
        assert bytes_read() - before < 1.5 * 3000 * 140
