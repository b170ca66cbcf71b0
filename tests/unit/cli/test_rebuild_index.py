"""`shell rebuild-db-ledgers-index` on the files of a stopped bookie."""

import asyncio
import gc
import json

import pytest

from bookkeeper.bookie.file_names import FENCE_MARKER
from bookkeeper.bookie.journal.format import ledger_key_record
from bookkeeper.bookie.repair import ledger_index
from bookkeeper.bookie.storage.db_storage import DbLedgerStorage
from bookkeeper.cli.settings import Sources
from bookkeeper.metadata import LedgerMetadata
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords
from bookkeeper.protocol.digest import master_key
from bookkeeper.runtime.real import RealRuntime
from tests.unit.cli.test_shell_files import KEY, write_journal
from tests.unit.cli.test_shell_stopped import IP, conf, in_store, shell, stamp

__all__ = ["conf"]


def in_storage(conf, work):
    async def main():
        storage = DbLedgerStorage(RealRuntime(), Sources(conf).load())
        await storage.open()
        try:
            result = work(storage)
            return await result if asyncio.iscoroutine(result) else result
        finally:
            await storage.close()

    return asyncio.run(main())


@pytest.mark.parametrize("threshold", [0, 2, 3])
def test_the_ends_of_closed_ledgers_survive(conf, threshold):
    """Without them, a recovery after a metadata restore could end a ledger before its acknowledged entries."""
    conf.write_text(conf.read_text() + f"dbStorage_reservedSpaceMb=1\npackedFencesThreshold={threshold}\n")
    stamp(conf, IP)
    for i in (1, 2):
        closed = LedgerMetadata(i, 1, 1, 1, {0: ("other:3181",)}).close(10 + i, 100)
        in_store(conf, lambda driver, closed=closed: driver.ledgers.create(closed.ledger_id, closed))
    in_store(conf, lambda driver: driver.ledgers.create(3, LedgerMetadata(3, 1, 1, 1, {0: (IP,)})))
    in_storage(conf, lambda storage: storage.pack_fences([(1, 11, KEY), (2, 12, KEY)]))
    write_journal(conf.parent / "j/current", 1, ledger_key_record(2, KEY))

    assert shell(conf, "rebuild-db-ledgers-index", "-f")[0] == 0
    found = in_storage(conf, lambda storage: [(storage.is_fenced(i), storage.closed_at(i)) for i in (1, 2, 3)])
    assert found == [(True, 11), (True, 12), (True, -1)]
    packs = in_storage(conf, lambda storage: any(storage.packed_fences()))
    assert packs == (conf.parent / "j/current" / FENCE_MARKER).exists() == (threshold == 2)


def test_other_bookies_ledgers_are_packed_and_their_metadata_is_not_kept(conf, monkeypatch):
    conf.write_text(conf.read_text() + "dbStorage_reservedSpaceMb=1\npackedFencesThreshold=10\n")
    stamp(conf, IP)

    async def create(driver):
        for i in range(50):
            metadata = LedgerMetadata(i, 1, 1, 1, {0: (IP if i == 7 else "other:3181",)}, password=b"rebuilt")
            await driver.ledgers.create(i, metadata.close(i, 100))

    def scan_journals(*_):
        held.extend(each for each in gc.get_objects() if type(each) is LedgerMetadata and each.password == b"rebuilt")
        return {}

    in_store(conf, create)
    in_storage(conf, lambda _: None)
    held = []
    gc.collect()
    monkeypatch.setattr(ledger_index, "scan_journals", scan_journals)
    monkeypatch.setattr("bookkeeper.cli.shell.offline.rebuild_index.PACK_AT_ONCE", 20)
    code, output, _ = shell(conf, "rebuild-db-ledgers-index", "-f", "--json")
    assert (code, [*json.loads(output).values()], held) == (0, [50], [])

    def check(storage):
        assert storage.ledgers() == [7]
        for i in range(50):
            assert (storage.is_fenced(i), storage.closed_at(i)) == (True, i)
            assert storage.master_key(i) == master_key(b"rebuilt")

    in_storage(conf, check)


@pytest.mark.parametrize("refilling", [False, True])
def test_an_unfinished_refill_keeps_its_ledgers_in_limbo(conf, refilling):
    conf.write_text(conf.read_text() + "dbStorage_reservedSpaceMb=1\n")
    stamp(conf, IP)
    in_store(conf, lambda driver: driver.ledgers.create(3, LedgerMetadata(3, 1, 1, 1, {0: (IP,)})))
    in_storage(conf, lambda _: None)
    if refilling:
        in_store(conf, lambda driver: BookieRecords(driver).announce_refill(IP))
    assert shell(conf, "rebuild-db-ledgers-index", "-f")[0] == 0
    assert in_storage(conf, lambda storage: storage.is_limbo(3)) == refilling
    assert in_storage(conf, lambda storage: storage.needs_integrity_check()) == refilling
