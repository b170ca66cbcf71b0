"""Each benchmark runs to its end at a small size. The figures are not judged."""

import os
import shlex
import sys

import pytest

from bench.cases import CASES
from bench.results import Results
from tests.support.programs import unavailable

from .process import ROOT, run

SHORT = "--pairs 1 --seconds 0.5"
JAVA = f"{SHORT} --warm 0.5 --age 0 --scale 0.01"
BASELINE = f"--baseline {shlex.quote(str(ROOT))}"
ARGUMENTS = {
    "java": f"{JAVA} --java-pairs 1 --preload 1000",
    "features": JAVA,
    "latency": JAVA,
    "slow": f"{SHORT} --age 0 --scale 0.01",
    "pauses": "--seconds 2 --scale 0.01",
    "repair": "--pairs 1 --ledgers 20 --only '4 KB'",
    "life": "--pairs 1 --scale 0.02 --only '1 KB'",
    "steady": "--days 1 --only half",
    "leftovers": "--pairs 1 --scale 0.01",
    "pulsar": JAVA,
    "targets": f"{JAVA} {BASELINE} --scale 0.002",
    "cpu": f"{SHORT} {BASELINE} --only '100 B, 100'",
    "tls": "--pairs 1 --scale 0.01",
    "nodes": "--pairs 1 --scale 0.02 --only '2 ms'",
    "partitions": "--pairs 1 --scale 0.02 --only administration stop",
    "mixed": "--minutes 0.5",
    "cliffs": "--entries 500 --only default 2/2/2 down",
    "disk": "--seconds 0.3",
    "instances": SHORT,
    "hostile": "--seconds 0.5 --connections 3 --only idle",
    "scale": "--entries 4000 --segments 10 --seconds 0.5",
    "aged": "--days 1 --pairs 1 --scale 0.002",
    "compaction": "--scale 0.002",
    "tiering": f"{SHORT} --scale 0.01",
    "sites": "--pairs 1 --minutes 0.1 --scale 0.01",
    "readers": f"--pairs 1 --scale 0.01 {BASELINE}",
    "interfaces": "--pairs 1 --scale 0.03",
    "kafka": f"{SHORT} --warm 2",
    "sharing": f"{SHORT} --warm 2 --scale 0.02",
    "startup": "--pairs 1",
    "broker": f"{SHORT} --scale 0.02 --minutes 0.05 {BASELINE}",
    "topics": "--pairs 1 --scale 0.001 --only read",
    "table": "--pairs 1 --scale 0.001",
    "ingest": "--pairs 1 --mb 1 2",
    "volume": "--gb 0.01",
}


def test_every_benchmark_is_listed():
    assert ARGUMENTS.keys() == CASES.keys()


@pytest.mark.long
@pytest.mark.parametrize("name", ARGUMENTS)
def test_benchmark(name, tmp_path):
    if name == "steady" and os.geteuid():
        unavailable("mounting a tmpfs needs root")
    if name in ("nodes", "partitions", "mixed") and os.geteuid():
        unavailable("network namespaces need root")
    words = [name, *shlex.split(ARGUMENTS[name]), "--directory", tmp_path]
    output = run(sys.executable, "-m", "bench", *words, cwd=tmp_path, PYTHONPATH=str(ROOT))
    assert Results.load(tmp_path / f"{name}.json").rows
    assert "not measured" not in output
