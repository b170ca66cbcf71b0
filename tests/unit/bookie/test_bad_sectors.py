"""Bad sectors in the files that only RocksDB or a Java bookie writes."""

from contextlib import closing

import pytest

from bookkeeper.bookie.repair.unreadable_files import discard_unreadable
from bookkeeper.bookie.storage.compaction import finish_compactions
from bookkeeper.bookie.storage.entry_log.writer import EntryLogWriter
from bookkeeper.bookie.storage.index.locations import LocationIndex
from bookkeeper.errors import CorruptStorageError
from bookkeeper.runtime import rocks
from bookkeeper.runtime.rocks import RocksStore
from tests.damage.machine import BadSectorFiles
from tests.support.bookie import entry


@pytest.fixture
def files():
    return BadSectorFiles()


@pytest.fixture
def table(tmp_path, files):
    """The only table of a closed database in `tmp_path`."""
    with closing(RocksStore(str(tmp_path), {}, files)) as store:
        batch = store.batch()
        batch.put(b"key", b"value")
        store.write(batch, sync=True)
        store.compact()
    (path,) = tmp_path.glob("*.sst")
    return path


def failing_read(path):
    """Return a function that raises what the binding raises if `pread` fails with EIO."""

    def fail(*_, **__):
        raise Exception(f"IO error: While pread offset 0 len 53: {path}: Input/output error")

    return fail


@pytest.mark.parametrize(("lasting", "error"), [(True, CorruptStorageError), (False, OSError)])
def test_a_table_that_cannot_be_opened_is_damaged_only_if_the_error_lasts(files, table, monkeypatch, lasting, error):
    if lasting:
        files.break_sector(table, 0)
    monkeypatch.setattr(rocks, "Rdict", failing_read(table))
    with pytest.raises(error, match="Input/output error"):
        RocksStore(str(table.parent), {}, files)


def test_a_lookup_in_a_bad_sector_makes_the_next_start_rebuild_the_index(files, table, monkeypatch):
    with closing(RocksStore(str(table.parent), {}, files)) as store, monkeypatch.context() as patch:
        files.break_sector(table, 0)
        patch.setattr(store, "_db", type("Unreadable", (), {"get": failing_read(table)})())
        with pytest.raises(OSError, match="restart the bookie to rebuild it"):
            store.get(b"key")
    with pytest.raises(CorruptStorageError, match="damaged table"):
        RocksStore(str(table.parent), {}, files)


def test_entries_stay_in_their_log_if_the_output_of_a_java_compaction_has_a_bad_sector(tmp_path, files):
    source = EntryLogWriter(files, str(tmp_path), 1 << 30)
    places = source.append(1, [entry(1, number) for number in range(3)])
    source.close()
    copy = tmp_path / "a.log.0.compacted"
    copy.write_bytes((tmp_path / "0.log").read_bytes())
    files.break_sector(copy, 0)
    with closing(LocationIndex(RocksStore(str(tmp_path / "db"), {}, files))) as locations:
        locations.put([(1, number, place) for number, place in enumerate(places)])
        finish_compactions(files, str(tmp_path), locations, lambda: None)
        assert [locations.get(1, number) for number in range(3)] == list(places)
    assert not copy.exists()


def test_an_unreadable_mark_still_shows_that_java_ran_last(tmp_path, files):
    folder = tmp_path / "current"
    folder.mkdir()
    (folder / "VERSION").write_bytes(b"readable")
    (folder / "lastMark").write_bytes(b"\1" * 16)
    files.break_sector(folder / "lastMark", 0)
    discard_unreadable(files, str(tmp_path), journals=1)
    assert files.read_bytes(str(folder / "lastMark")) == bytes(16)
