"""New runs of the simulation for each commit. `FIRST_SEED` repeats those of another commit.

A failure is a real bug, although perhaps an old one. Turn it into a scripted test (see CONTRIBUTING.md), because the
next commit runs other seeds and would hide it.
"""

import pytest

from tests.simulator.__main__ import replay_command
from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options
from tests.support.seeds import commit_seeds

RUNS = {
    "combined": (Options("combined"), 8),
    "restoring": (Options("combined", restoring=True, production=False), 2),
    "transacting": (Options("combined", transacting=True, production=False), 2),
    "tiering": (Options("combined", tiering=True, production=False), 1),
    "sites": (Options("sites"), 1),
    "broker": (Options("broker"), 2),
    "speeds": (Options("speeds"), 2),
}


@pytest.mark.parametrize(
    ("kind", "seed"), [(kind, seed) for kind, run in RUNS.items() for seed in commit_seeds(run[1])]
)
def test_a_new_seed_passes(kind, seed):
    options, _ = RUNS[kind]
    report = run_seed(seed, options)
    assert report.violation is None, f"replay: {replay_command(options)}{seed}"
    assert report.steps > 0
