"""The counts in a repair's report."""

from types import SimpleNamespace

from bookkeeper.autorecovery.stats import WorkerStats
from bookkeeper.errors import ReadError
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.spark.jobs.replica_repair import Finding, _LedgerRepair


async def test_entries_written_before_a_lost_one_are_counted_once():
    stats, written = WorkerStats(), set()

    async def read(ledger_id):
        return LedgerMetadata(ledger_id, 2, 2, 2, {0: ("a:1", "b:1")}).close(99, 0), 99

    async def rewrite(record, fragment, index, first, last):
        for entry_id in range(first, last + 1):
            if entry_id == 50:
                raise ReadError("no replica", entry_id=entry_id)
            written.add(entry_id)
            stats.written([10], 0.0)

    tools = SimpleNamespace(
        repair=SimpleNamespace(read=read, locked=lambda _, work: work(None), stats=stats, rewrite=rewrite)
    )
    job = _LedgerRepair(tools, [Finding(7, "a:1", 48, 52, "missing"), Finding(7, "a:1", 60, 60, "missing")])
    await job.run(7)
    assert written == {48, 49, 51, 52, 60}
    assert [row[5:8] for row in job.rows] == [("lost", 4, 40), ("mended", 1, 10)]
