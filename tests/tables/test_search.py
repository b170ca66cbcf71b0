"""The seeded search through histories of tables. `TABLE_SEEDS=100:400` runs that range instead of the usual seeds."""

import os

import pytest

from bookkeeper.tables import cleaning, erasure
from bookkeeper.tables.formats import binding
from bookkeeper.tables.formats.delta import history as delta_history
from bookkeeper.tables.formats.delta.table import DeltaFormat
from bookkeeper.tables.formats.iceberg.table import IcebergFormat
from bookkeeper.tables.serde import debezium, keys
from bookkeeper.tables.upsert import key_audit
from tests.support.scale import scaled
from tests.support.schema_registry import SchemaRegistry
from tests.support.seeds import commit_seeds
from tests.support.tables import Pipeline

from .histories import PLACES, History

if given := os.getenv("TABLE_SEEDS"):
    SEEDS = range(*map(int, given.split(":")))
else:
    SEEDS = [*commit_seeds(3), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(scaled(21, 300)))]


@pytest.fixture
def search(delta, lake, clock, fuse, shard, quick_retries, tmp_path):
    def run(seed):
        with pytest.MonkeyPatch.context() as patch, SchemaRegistry() as registry:
            pipeline = Pipeline(delta.namespace, delta.uri, f"{delta.topic}-{seed}", tmp_path / f"s{seed}")
            checked(seed, History(seed, pipeline, lake, clock, fuse, patch, shard, registry))

    def checked(seed, history):
        try:
            history.search()
        finally:
            print(f"seed {seed}", *history.trace, dict(history.counts), sep="\n  ")

    return run


@pytest.mark.parametrize("seed", SEEDS)
def test_every_table_keeps_its_rows_and_history_and_erases_the_rest(search, seed):
    search(seed)


def trust_names_in_shared_folders(patch):
    patch.setattr(IcebergFormat, "other_tables", lambda _: [])


def create_missing_tables(patch):
    patch.setattr(binding.Binding, "check", lambda self, found: setattr(self, "identity", found))


def trust_commit_numbers(patch):
    patch.setattr(DeltaFormat, "confirm", lambda self: self._log.text(self._last[0]) == self._last[1] or self._open())
    patch.setattr(DeltaFormat, "check_commits", lambda *_, **__: None)


def compare_plain_json_as_bytes(patch):
    patch.setattr(keys, "_OBJECT", keys.START)
    patch.setattr(key_audit, "_key_doubts", lambda *_: [])


def truncate_every_source_table(patch):
    patch.setattr(debezium, "_source", lambda *_: debezium.Source())


def find_removals_only_in_commits(patch):
    sweep = cleaning.Cleaner._sweep
    patch.setattr(delta_history.DeltaHistory, "_find_lists", lambda *_: set())
    patch.setattr(cleaning.Cleaner, "_sweep", lambda self, candidates: candidates and sweep(self, candidates))
    patch.setattr(erasure, "_unproven_files", lambda *_: [])


def keep_checksum_files(patch):
    precedes = delta_history._precedes
    patch.setattr(delta_history, "_precedes", lambda kept, path: precedes(kept, path) and not path.endswith(".crc"))


BUGS = {
    trust_names_in_shared_folders: ("sql", "No such file|Cannot open file|Failed to open"),
    create_missing_tables: ("sql", "the job makes no progress|'email' not in|table_exists"),
    trust_commit_numbers: ("delta", r"\(PosixPath\(.*\), \[\d|the job makes no progress"),
    compare_plain_json_as_bytes: ("folder", r"\(PosixPath\(.*\), \[\d"),
    truncate_every_source_table: ("folder", r"\(PosixPath\(.*\), \["),
    find_removals_only_in_commits: ("delta", r"\.parquet"),
    keep_checksum_files: ("delta", r"\.crc"),
}
"""Each deliberate bug, the tables that it concerns, and the failure that it must cause."""


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.__name__)
def test_the_search_finds_a_deliberate_bug(search, monkeypatch, bug):
    place, failure = BUGS[bug]
    bug(monkeypatch)
    with pytest.raises(Exception, match=failure):
        list(map(search, (seed for seed in range(300) if PLACES[seed % len(PLACES)] == place)))
