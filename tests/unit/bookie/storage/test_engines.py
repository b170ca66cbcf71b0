"""Which engine a bookie uses, and conversions between engines."""

import asyncio
from contextlib import suppress

import pytest

from bookkeeper.bookie.offline.conversion import convert
from bookkeeper.bookie.storage.engines import DB, ENGINES, INTERLEAVED, SORTED, choose_engine, java_class
from bookkeeper.errors import BookieError, ConfigurationError
from bookkeeper.runtime.disk.files import RealFiles
from tests.simulator.world.disk import MachineCrashed
from tests.support import storage as support
from tests.support.scale import scaled
from tests.support.storage import KEY, StorageMachine, add, check, configuration

ZK = {"metadataServiceUri": "zk+hierarchical://localhost/ledgers"}
SQLITE = {"metadataServiceUri": "sqlite:///metadata.db"}
DATABASE, INDEX_FILE = "locations/CURRENT", "0/7/7.idx"
LAC = bytes(20)


def choose(tmp_path, names, settings):
    for name in names:
        path = tmp_path / "d0/current" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return choose_engine(RealFiles(), configuration(tmp_path, **settings))


@pytest.mark.parametrize(
    ("names", "settings", "expected", "warns"),
    [
        ([], ZK, (None, SORTED, SORTED), False),
        ([], {"zkServers": "localhost"}, (None, SORTED, SORTED), False),
        ([], {"metadataServiceUri": "etcd://localhost/ledgers"}, (None, SORTED, SORTED), False),
        ([], ZK | {"sortedLedgerStorageEnabled": False}, (None, INTERLEAVED, INTERLEAVED), False),
        ([], ZK | {"journalWriteData": False}, (None, DB, SORTED), True),
        ([], SQLITE, (None, DB, SORTED), False),
        ([DATABASE], ZK, (DB, DB, SORTED), True),
        ([DATABASE], ZK | {"ledgerStorageClass": java_class(DB)}, (DB, DB, DB), False),
        ([INDEX_FILE], SQLITE, (SORTED, SORTED, SORTED), False),
        ([INDEX_FILE, "locations.backup/CURRENT"], ZK | {"ledgerStorageClass": INTERLEAVED}, (INTERLEAVED,) * 3, False),
    ],
)
def test_choice(tmp_path, names, settings, expected, warns):
    choice = choose(tmp_path, names, settings)
    assert choice[:3] == expected
    assert (f"ledgerStorageClass={java_class(DB)}" in choice.warning) if warns else choice.warning is None


@pytest.mark.parametrize(
    ("names", "settings", "remedy"),
    [
        ([DATABASE], {"ledgerStorageClass": SORTED}, "ldb.DbLedgerStorage, or run .*convert-to-interleaved-storage"),
        ([INDEX_FILE], {"ledgerStorageClass": DB}, "bookie.SortedLedgerStorage, or run .*convert-to-db-storage"),
        ([INDEX_FILE, DATABASE], {}, "Files of two engines"),
        (["CONVERSION"], {}, "unfinished"),
        ([INDEX_FILE], {"journalWriteData": False}, "journalWriteData.*convert-to-db-storage"),
        ([], {"ledgerStorageClass": SORTED, "fileInfoFormatVersionToWrite": 0}, "explicit LAC"),
    ],
)
def test_conflicts_are_refused_with_a_remedy(tmp_path, names, settings, remedy):
    with pytest.raises(ConfigurationError, match=remedy):
        choose(tmp_path, names, ZK | settings)


async def fill(storage):
    for ledger_id in (1, 2, 3):
        await add(storage, ledger_id, range(12))
    storage.set_master_key(4, KEY)
    storage.set_fenced(4)
    storage.set_explicit_lac(2, LAC)


async def verify(storage):
    storage.start()
    storage.garbage_collector.force()
    await asyncio.sleep(5)
    assert storage.garbage_collector.major.count == 1
    for ledger_id in (1, 2, 3):
        await check(storage, ledger_id, 12)
    assert [storage.is_fenced(ledger_id) for ledger_id in storage.ledgers()] == [False, False, False, True]
    assert (storage.master_key(1), storage.explicit_lac(2)) == (KEY, LAC)
    return True


def run_conversion(machine, target, crash_at=None):
    """Returns None after a crash. Ends with a power loss, so the result must be durable."""

    async def main():
        runtime = machine.machine.start()
        machine.disk.faults.crash_after_calls = crash_at
        try:
            with suppress(MachineCrashed):
                convert(runtime, machine.configuration, target, lambda step: None)
                return choose_engine(runtime.files, machine.configuration).on_disk
        finally:
            machine.machine.power_off()

    return machine.world.run(main())


@pytest.mark.parametrize("directories", [1, 2])
@pytest.mark.parametrize(("source", "target"), [(DB, SORTED), (SORTED, DB)])
def test_an_interrupted_conversion_can_be_finished_or_reversed(monkeypatch, source, target, directories):
    for attempt, crash_at in enumerate(range(1, 1000, scaled(13, 1))):
        with StorageMachine(crash_at, directories, logSizeLimit=2048) as machine:
            monkeypatch.setattr(support, "ENGINE", ENGINES[source])
            machine.run(fill)
            finished = run_conversion(machine, target, crash_at)
            final = target if finished or attempt % 2 else source
            assert run_conversion(machine, final) == final
            monkeypatch.setattr(support, "ENGINE", ENGINES[final])
            assert machine.run(verify)
        if finished:
            break
    assert finished
    assert crash_at > 30


@pytest.mark.parametrize(
    ("prepare", "reason"),
    [
        (lambda storage: add(storage, 3, [1 << 40]), r"below 2\^40"),
        (lambda storage: storage.set_needs_integrity_check(True), "still restoring"),
    ],
)
def test_what_index_files_cannot_hold_is_not_converted(prepare, reason):
    with StorageMachine() as machine:
        machine.run(fill)
        machine.run(prepare)
        with pytest.raises(BookieError, match=reason):
            run_conversion(machine, SORTED)
        assert not [name for name in machine.disk.names if name.endswith((".idx", "CONVERSION"))]
        assert machine.run(verify)
