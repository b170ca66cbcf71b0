"""Cleaning deletes exactly the files of Iceberg's expired snapshots, and a batch ignores the others."""

import random
from contextlib import suppress
from pathlib import Path

import pytest
from pyiceberg.table import StaticTable

from bookkeeper.tables.formats.iceberg import folder as iceberg_folder
from bookkeeper.tables.formats.iceberg.folder import FolderCatalog
from bookkeeper.tables.formats.iceberg.table import IcebergFormat
from bookkeeper.tables.storage import layout
from tests.support.scale import scaled
from tests.support.tables import UPDATES

from .crashes import Crash
from .test_indexes import calls
from .test_owners import owned, roll_back, step, version


def named_files(pipeline):
    table, paths = StaticTable.from_metadata(str(pipeline.table)), set()
    for snapshot in table.snapshots():
        paths.add(snapshot.manifest_list)
        for each in snapshot.manifests(table.io):
            paths |= {each.manifest_path, *(entry.data_file.file_path for entry in each.fetch_manifest_entry(table.io))}
    return set(map(Path, paths))


def stored_files(pipeline):
    return {*pipeline.table.glob("data/*"), *pipeline.table.glob("metadata/*.avro")}


def test_batches_extend_the_history_without_parsing_it(iceberg, monkeypatch):
    iceberg.run()
    iceberg.send_values(*({"n": n} for n in range(6)))
    parsed = calls(monkeypatch, iceberg_folder, "_document"), calls(monkeypatch, FolderCatalog, "load_table")
    iceberg.run(maxRecordsPerTrigger=1)
    assert list(map(len, parsed)) == [2, 2]  # the start and the first commit; the first cleaning and the last
    table = StaticTable.from_metadata(str(iceberg.table))
    assert [table.scan(snapshot_id=each.snapshot_id).count() for each in table.history()] == [0, 0, *range(1, 7)]


def test_an_idle_table_keeps_the_append_at_which_a_stream_waits(iceberg, pass_days):
    iceberg.send_values({"n": 1}, {"n": 2}, {"n": 3}, b"bad")
    iceberg.run(dead_letters=iceberg.letters, maxRecordsPerTrigger=2)
    pass_days(6)
    iceberg.run()
    assert [each.summary.operation.value for each in owned(iceberg).snapshots()] == ["append", "replace"]


def test_a_crash_after_an_expiry_leaves_no_file_of_the_owner(iceberg, monkeypatch):
    def crash(*_):
        raise Crash

    step(iceberg, ("a", {"n": 1}), ("b", {"n": 2}))
    owned(iceberg).delete("n = 1")
    monkeypatch.setattr(IcebergFormat, "unused", crash)
    with pytest.raises(Crash):
        step(iceberg, ("b", None), history=0)
    monkeypatch.undo()
    iceberg.run(mode="latest")
    assert stored_files(iceberg) == named_files(iceberg)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(scaled(3, 30)))
def test_every_retained_snapshot_keeps_its_files(iceberg, fuse, pass_days, monkeypatch, seed):
    monkeypatch.setattr(layout, "MAX_SMALL_FILES", 4)
    dice, last = random.Random(seed), {}
    options = {"updates": UPDATES[seed % 2], "history": 3.5 * 86_400}
    for n in range(25):
        records = {str(key): {"n": n} for key in dice.sample(range(30), 6)}
        fuse[0] = dice.randrange(1, 30) if n else -1
        with suppress(Crash):
            step(iceberg, *records.items(), **options)
        fuse[0], last, table = -1, last | records, owned(iceberg)
        assert named_files(iceberg) <= stored_files(iceberg)
        if (action := dice.randrange(8)) < 2:
            create = getattr(table.manage_snapshots(), ("create_tag", "create_branch")[action])
            create(version(iceberg), f"ref{action}").commit()
        elif action == 2:
            own = [each for each in table.snapshots() if each.summary["bookkeeper.to-table"]]
            roll_back(iceberg, dice.choice(own).snapshot_id)
        elif action == 3 and not seed % 2:
            table.overwrite(table.scan().to_arrow())
        pass_days(1)
    iceberg.run(mode="latest", history=0)
    assert sorted(iceberg.rows("decode(_key), n")) == sorted((key, row["n"]) for key, row in last.items())
    assert named_files(iceberg) <= stored_files(iceberg)
