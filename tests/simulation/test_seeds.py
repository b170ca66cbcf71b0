"""A few random seeds of the ledger workload. `make simulate` runs many more."""

from __future__ import annotations

import pytest

from tests.simulator.runner import run_seed
from tests.support.scale import scaled


@pytest.mark.parametrize("seed", range(scaled(4, 12)))
def test_random_seeds_pass(seed: int) -> None:
    report = run_seed(seed)
    assert report.violation is None, f"{report.violation}\nreplay: make simulate SEED={seed}"
    assert report.steps > 0
