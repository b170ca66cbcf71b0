"""The single-bookie crash campaign passes on every engine."""

import pytest

from bookkeeper.bookie.storage.engines import ENGINES
from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled


@pytest.mark.parametrize("engine", ENGINES)
def test_crashes_lose_nothing(engine):
    for seed in range(scaled(3, 100)):
        report = run_seed(seed, Options("crashes", engine=engine))
        assert report.violation is None, f"seed {seed}"
        assert report.counts["entries verified"]
