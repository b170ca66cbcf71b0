"""Release 0.4.0 reindexes, reads and compacts entry logs that were punched twice."""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bookkeeper.bookie.storage.engines import DB, ENGINES
from tests.damage.images import scratch_directory
from tests.support import storage as support
from tests.support.storage import add, opened
from tests.unit.bookie.storage.gc.test_collector import collect

from .record import extract

OLD_PROGRAM = """
import asyncio, sys
from pathlib import Path
from bookkeeper.bookie.storage.engines import ENGINES
from bookkeeper.bookie.storage.gc.collector import GarbageCollector
from tests.support import storage as support

async def main(root):
    support.ENGINE = ENGINES[sys.argv[2]]
    config = support.configuration(root, compactionRate=0)
    assert not hasattr(config, "compactionPunchHoles")
    for _ in ("punched", "compacted"):
        async with support.opened(root) as storage:
            for ledger_id in (1, 4):
                await support.check(storage, ledger_id, 300, 200)
            collector = GarbageCollector(storage._runtime, config, storage.directories, None)
            collector.force()
            await collector.collect()
            await collector.close()

asyncio.run(main(Path(sys.argv[1])))
"""


async def punch_twice(root):
    async with opened(root) as storage:
        for ledger_id in range(6):
            await add(storage, ledger_id, range(300), 200)
    for dead in ((0, 2), (3, 5)):
        async with opened(root) as storage:
            for ledger_id in dead:
                storage.delete_ledger(ledger_id)
            await collect(storage, root, compactionPunchHoles=True)


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_the_previous_release_takes_over_punched_logs(engine, tmp_path, monkeypatch):
    monkeypatch.setattr(support, "ENGINE", ENGINES[engine])
    old = os.environ | {"PYTHONPATH": extract("745a776c", tmp_path), "BOOKKEEPER_COMPILED": "0"}
    with scratch_directory() as root:
        asyncio.run(punch_twice(Path(root)))
        log = Path(root, "d0/current/0.log")
        assert log.stat().st_blocks * 512 < log.stat().st_size / 2
        shutil.rmtree(index := log.with_name("locations" if engine == DB else "0"))
        index.mkdir()
        subprocess.run([sys.executable, "-c", OLD_PROGRAM, root, engine], env=old, check=True)
        assert not log.exists()
