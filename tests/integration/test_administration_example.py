"""`examples/administration.py`, on real bookies."""

import asyncio
import sys

import bookkeeper
from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.real import RealRuntime
from tests.support.pages import ROOT

from .conftest import SMALL


async def test_the_script_retires_a_bookie_and_can_run_again(tmp_path):
    settings = SMALL | {"autoRecoveryDaemonEnabled": "true"}
    async with LocalCluster(RealRuntime(), tmp_path, 3, settings=settings, http=True) as cluster:
        old = cluster.bookies[0]
        async with bookkeeper.connect(cluster.uri) as bk:
            async with bk.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2) as ledger:
                await ledger.append_many([b"entry"] * 100)
            await cluster.add()

            for run in ("first", "second"):
                words = ROOT / "examples/administration.py", cluster.uri, old.id, tmp_path / "backup"
                script = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=asyncio.subprocess.PIPE)
                if run == "first":
                    assert (await script.stdout.readline()).decode() == f"moved 1 ledgers; stop {old.id} now\n"
                    await cluster.terminate(old)
                printed = (await script.communicate())[0].decode()
                assert (f"decommissioned {old.id}" in printed) == (run == "first")
                assert "backed up 1 ledgers" in printed
                findings = (await bookkeeper.Admin(bk).diagnose(disk_full=1, slow_seconds=600)).findings
                assert [finding for finding in findings if finding.severity] == []
                assert (script.returncode == 0) == printed.endswith("healthy\n")

            assert old.id not in (await bk.get_ledger_metadata(ledger.id)).ensembles[0]
