"""Garbage collection frees copies that the index no longer points at, although their ledger exists."""

import pytest

from bookkeeper.bookie.storage.entry_log import format as fmt
from bookkeeper.bookie.storage.gc.collector import READ_ONLY_THRESHOLD
from bookkeeper.bookie.storage.gc.policy import Pressure
from tests.support.storage import KEY, entry, opened, record

from .test_collector import LOGS, check, collect, collector, fill, logs


def stored_bytes(directory):
    return sum(path.stat().st_size for path in directory.glob("d0/current/*.log"))


@pytest.mark.parametrize("settings", [{}, {"gcEntryLogMetadataCacheMaxLedgers": 1}])
async def test_compaction_frees_duplicates_after_a_restart(tmp_path, settings):
    async with opened(tmp_path, logSizeLimit=LOGS) as storage:
        await fill(storage, range(2), 300)
        once = stored_bytes(tmp_path)
        for _ in range(6):
            await fill(storage, range(1), 290)
        assert stored_bytes(tmp_path) > 3 * once
    async with opened(tmp_path, logSizeLimit=LOGS) as storage:
        await collect(storage, tmp_path, **settings)
        assert stored_bytes(tmp_path) < 1.3 * once
        for ledger_id in range(2):
            await check(storage, ledger_id, range(300))


async def test_a_log_is_scanned_again_only_after_another_rewrite(tmp_path, monkeypatch):
    async with opened(tmp_path, logSizeLimit=LOGS) as storage:
        (directory,) = storage.directories
        scanned, scan = [], directory.superseded_sizes
        monkeypatch.setattr(directory, "superseded_sizes", lambda *args: scanned.append(args) or scan(*args))
        garbage = collector(storage, tmp_path)

        async def scans():
            scanned.clear()
            garbage.force()
            await garbage.collect()
            return len(scanned)

        try:
            await fill(storage, range(1), 400)
            first = logs(tmp_path)[0]
            assert await scans() == 0
            await fill(storage, range(1), 1)
            assert await scans() > 0
            assert await scans() == 0
            assert first in logs(tmp_path)
            await fill(storage, range(1), 400)
            assert await scans() > 0
            assert first not in logs(tmp_path)
        finally:
            await garbage.close()
        await check(storage, 0, range(400))


async def test_a_full_bookie_counts_unindexed_and_rewritten_entries_together(tmp_path):
    few = int(1000 * (1 - READ_ONLY_THRESHOLD) * 0.7)  # each kind alone is too little to compact for
    async with opened(tmp_path) as storage:
        await fill(storage, range(1), 1000)
    unsealed = fmt.new_header() + b"".join(record(entry(0, entry_id, 100)) for entry_id in range(1000 + few))
    (tmp_path / "d0/current/0.log").write_bytes(unsealed)
    async with opened(tmp_path) as storage:
        garbage = collector(storage, tmp_path)
        try:
            garbage.set_pressure(Pressure.READ_ONLY)
            await garbage.collect()
            assert 0 in logs(tmp_path)
            await fill(storage, range(1), few)
            await garbage.collect()
            assert 0 not in logs(tmp_path)
        finally:
            await garbage.close()
        await check(storage, 0, range(1000))


async def test_dropping_entries_keeps_the_fence_and_frees_logs_without_compaction(tmp_path):
    async with opened(tmp_path, logSizeLimit=LOGS) as storage:
        await fill(storage, range(2), 300)
        storage.set_fenced(0)
        storage.set_closed_at(1, 299)
        assert await storage.has_entries(0)
        for ledger_id in range(2):
            storage.drop_entries(ledger_id)
            assert not await storage.has_entries(ledger_id)
        await collect(storage, tmp_path, majorCompactionThreshold=0, minorCompactionThreshold=0)
        assert len(logs(tmp_path)) == 1
    async with opened(tmp_path, logSizeLimit=LOGS) as storage:
        assert [*map(storage.closed_at, storage.ledgers())] == [-1, 299]
        assert storage.is_fenced(0)
        assert storage.master_key(0) == KEY
        assert not await storage.has_entries(0)
        await fill(storage, range(1), 300)  # re-replicated back
        await collect(storage, tmp_path)
        await check(storage, 0, range(300))
