"""Simulation reaches the whole add and acknowledgement path; see `add_coverage`."""

import pytest

from .add_coverage import BOOKIE, CLIENT, describe, random_run, reached_by, scripted_run, targets

SEEDS = 100
"""The search stops as soon as everything is reached."""


@pytest.mark.parametrize("path", [CLIENT, pytest.param(BOOKIE, marks=pytest.mark.long)], ids=["client", "bookie"])
def test_simulation_reaches_the_whole_add_path(path):
    missing = targets(path) - reached_by(scripted_run)
    for seed in range(SEEDS):
        if missing:
            missing -= reached_by(random_run, seed)
    assert sorted(describe(*line) for line in missing) == []
