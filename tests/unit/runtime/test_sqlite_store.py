"""The index of local bookies on a Python without RocksDB (spec bookie-storage §6.6)."""

import errno
import random
import subprocess
import sys
from contextlib import closing

import pytest

import bookkeeper.sync
from bookkeeper.errors import ConfigurationError, CorruptStorageError
from bookkeeper.runtime import key_value, sqlite_store
from bookkeeper.runtime.disk.files import RealFiles
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.runtime.sqlite_store import DATABASE, SqliteStore
from bookkeeper.testing import EmbeddedCluster


@pytest.fixture
def without_rocksdb(monkeypatch):
    monkeypatch.setattr(key_value, "missing_rocksdb", lambda: "rocksdict is not installed")


def opened(path, **choices):
    return closing(RealRuntime().open_key_value(str(path), choices))


def fill(path, count=2000):
    with closing(SqliteStore(str(path), {}, RealFiles())) as store:
        batch = store.batch()
        batch.put_many([b"%08d" % number for number in range(count)], [b"value"] * count)
        store.write(batch, sync=True)


def test_it_behaves_as_an_ordered_map_across_restarts(tmp_path, without_rocksdb, monkeypatch):
    def key():
        return bytes(rng.choice(b"\x00\x01\x7f\x80\xff") for _ in range(rng.randrange(4)))

    monkeypatch.setattr(sqlite_store, "PAGE_PAIRS", 3)
    rng, expected = random.Random(1), {}
    for _ in range(30):
        with opened(tmp_path / "a %20?#b") as store:
            batch = store.batch()
            for _ in range(20):
                first, second = sorted([key(), key()])
                if (choice := rng.random()) < 0.8:
                    batch.put(second, first)
                    expected[second] = first
                elif choice < 0.95:
                    batch.delete(first)
                    expected.pop(first, None)
                else:
                    batch.delete_range(first, second)
                    expected = {each: value for each, value in expected.items() if not first <= each < second}
            store.write(batch, sync=False)
            store.compact()
            start, end = sorted([key(), key()])
            pairs = sorted(pair for pair in expected.items() if start <= pair[0] < end)
            assert list(store.iterate(start, end)) == pairs
            assert store.last_in(start, end) == (pairs[-1] if pairs else None)
            assert store.get_many([start, end]) == [expected.get(start), expected.get(end)]


@pytest.mark.parametrize("size", [None, 0, 50, 4096, 20_000])
def test_a_missing_or_truncated_database_is_damage(tmp_path, without_rocksdb, size):
    fill(tmp_path)
    data = (tmp_path / DATABASE).read_bytes()
    (tmp_path / DATABASE).unlink()
    if size is not None:
        (tmp_path / DATABASE).write_bytes(data[:size])
    with pytest.raises(CorruptStorageError), opened(tmp_path):
        pass


def test_a_batch_that_finds_no_space_changes_nothing(tmp_path):
    fill(tmp_path, 1)
    with opened(tmp_path) as store:
        store._db.execute("PRAGMA max_page_count = 4")
        batch = store.batch()
        batch.delete(b"%08d" % 0)
        batch.put(b"large", bytes(100_000))
        with pytest.raises(OSError, match="full") as caught:
            store.write(batch, sync=True)
        assert (caught.value.errno, store.get(b"%08d" % 0)) == (errno.ENOSPC, b"value")


def test_a_second_process_cannot_write(tmp_path):
    fill(tmp_path, 1)
    program = "import sys, bookkeeper.runtime.real as r; r.RealRuntime().open_key_value(sys.argv[1])"
    with opened(tmp_path):
        second = subprocess.run([sys.executable, "-c", program, tmp_path], capture_output=True, text=True)
    assert "another process has this index open" in second.stderr


def test_an_index_of_rocksdb_is_neither_opened_nor_replaced_without_it(tmp_path, without_rocksdb):
    for name in "CURRENT", "MANIFEST-000005", "000004.log":
        (tmp_path / name).write_text("x")
    with pytest.raises(ConfigurationError, match="rocksdict is not installed"), opened(tmp_path, must_exist=True):
        pass
    assert len([*tmp_path.iterdir()]) == 3


def test_rocksdb_does_not_start_empty_beside_it(tmp_path):
    """Java and release 0.7.0 open the directory in this way."""
    rocksdict = pytest.importorskip("rocksdict")
    fill(tmp_path)
    with pytest.raises(Exception, match="Corruption"):
        rocksdict.Rdict(str(tmp_path))
    with opened(tmp_path, must_exist=True) as store:
        assert len([*store.iterate(b"", b"~")]) == 2000


@pytest.mark.parametrize("damage", [False, True])
def test_a_bookie_serves_its_entries_after_a_restart(without_rocksdb, damage):
    entries = [b"%d" % number * 100 for number in range(500)]
    with EmbeddedCluster(1) as cluster, bookkeeper.sync.connect(cluster.uri) as client:
        with client.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1) as writer:
            writer.append_many(entries)
        cluster.stop_bookie()
        (index,) = cluster._directory.rglob(f"locations/{DATABASE}")
        if damage:
            index.write_bytes(index.read_bytes()[:5000])
        cluster.start_bookie()
        with client.open_ledger(writer.id) as reader:
            assert [each.data for each in reader.read(0, len(entries) - 1)] == entries
