"""Each benchmark runs to its end at a small size. The figures are not judged."""

import asyncio
import re
import shlex
import sys

import pytest

from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.real import RealRuntime

from .process import ROOT, run

STANDALONE = {
    "compaction": "--scale 0.002",
    "aged": "--days 1 --pairs 1 --batches 200",
    "append_cpu": f"{shlex.quote(str(ROOT))} --pairs 1 --seconds 0.3 --only '100 B, 100'",
    "audit": "--ledgers 200",
    "bookie_add": "--batch 100 --batches 5",
    "client": "",
    "cliffs": "--entries 500 --only 2/2/2 down",
    "compare.ceiling": "--seconds 0.3",
    "hostile": "--seconds 0.5 --connections 3",
    "instances": "--seconds 1 --instances 2 --clients 1",
    "journal": "--seconds 0.1",
    "ledger_count": "--ledgers 200,400",
    "lone_append": "--seconds 0.3 --rounds 1",
    "many_ledgers": "--ledgers 10",
    "memory": "1",
    "metadata": "--count 20 --rounds 1",
    "open_ledgers": "--ledgers 400",
    "protocol": "--count 100 --rounds 1",
    "stalls": "--seconds 1",
    "storage": "--entries 5000",
    "streams": "--count 1000 --rounds 1",
    "window": "400",
    "connector.planning": "--segments 100 --ledgers 100",
}
WITH_JAVA = {
    "compare": "--quick --seconds 1 --warm 1 --history history.jsonl --json c.json --svg c.svg --table c.md",
    "connector": "--quick --size 100 --json c.json --svg c.svg --table c.md",
    "connector.volume": "--gb 0.01",
    "heal": "--ledgers 20 --megabytes 2",
    "ingest": "--mb 1 2 --formats text",
    "kafka": "--seconds 1 --json k.json --svg k.svg --table k.md",
    "rebalance": "--ledgers 40 --planned 500 --before 1",
    "scale": "--entries 4000 8000 --ledgers 200 400 --segments 10 20 --seconds 0.5 --engines DbLedgerStorage",
    "spark": "--small",
}


def benchmark(name, arguments, directory):
    output = run(sys.executable, "-m", f"bench.{name}", *arguments, cwd=directory, PYTHONPATH=str(ROOT))
    assert re.search(r"\d", output), "no figures were printed"


def test_every_benchmark_is_listed():
    programs = {path.stem for path in ROOT.glob("bench/[a-z]*.py") if '"__main__"' in path.read_text()}
    programs |= {path.parent.name for path in ROOT.glob("bench/*/__main__.py")}
    assert programs <= {*STANDALONE, *WITH_JAVA, "recovery", "append_driver"}  # append_cpu and compare run the driver


@pytest.mark.long
@pytest.mark.parametrize("name", STANDALONE)
def test_standalone_benchmark(name, tmp_path):
    benchmark(name, shlex.split(STANDALONE[name]), tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("name", WITH_JAVA)
def test_benchmark_with_java(name, tmp_path):
    benchmark(name, shlex.split(WITH_JAVA[name]), tmp_path)


@pytest.mark.long
def test_history_of_comparisons(tmp_path):
    last = (ROOT / "bench" / "history.jsonl").read_text().splitlines(keepends=True)[-1]
    (tmp_path / "twice.jsonl").write_text(2 * last)  # the recorded runs may have no two that are comparable
    benchmark("compare.history", ["--history", "twice.jsonl"], tmp_path)


@pytest.mark.long
async def test_recovery_benchmark(tmp_path):
    async with LocalCluster(RealRuntime(), tmp_path, 3) as cluster:
        await asyncio.to_thread(benchmark, "recovery", [cluster.uri, "--count", 200, "--rounds", 1], tmp_path)
