"""Simulation reaches every line of the client's add and acknowledgement path; see `add_coverage`."""

import pytest

from .add_coverage import CLIENT, describe, random_run, reached_by, scripted_run, targets

SEEDS = 100
"""The search stops as soon as everything is reached."""


@pytest.mark.long
def test_simulation_reaches_the_whole_add_path():
    missing = targets(CLIENT) - reached_by(scripted_run)
    for seed in range(SEEDS):
        if missing:
            missing -= reached_by(random_run, seed)
    assert sorted(describe(*line) for line in missing) == []
