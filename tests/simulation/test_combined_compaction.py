"""The `combined` workload with compacted streams or a compacted topic in every run."""

import random
from itertools import count, islice

import pytest

from tests.simulator.runner import run_seed
from tests.simulator.workloads.combined.configuration import draw_combined
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled

COMPACTING = Options("combined", compacting=True)


def seeds_with(program):
    """Yield the seeds that run this kind of client. Brokers take time, so they run only where it needs them."""
    for seed in count():
        programs = draw_combined(random.Random(f"{seed}/configuration"), COMPACTING).programs
        if program in programs and ("brokers" in programs) == (program == "keyed producers"):
            yield seed


def passes(seed):
    violation = run_seed(seed, COMPACTING).violation
    assert violation is None, f"replay: python -m tests.simulator --workload combined --compacting --seed {seed}"


@pytest.mark.parametrize("program", ["compactors", "keyed producers"])
@pytest.mark.parametrize("index", range(scaled(2, 100)))
def test_only_obsolete_records_are_removed(program, index):
    """LC-5."""
    passes(next(islice(seeds_with(program), index, None)))
