"""The `appends` workload: the at-least-once Spark sink loses no row (spec streams §17.6)."""

from __future__ import annotations

import pytest

from tests.simulator.runner import check_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled


@pytest.mark.parametrize("seed", range(scaled(1, 4)))
def test_no_row_is_lost_when_executors_crash(seed: int) -> None:
    check_seed(seed, Options("appends", fault_count=0))


@pytest.mark.parametrize("seed", range(scaled(1, 6)))
def test_no_row_is_lost_when_the_cluster_fails_too(seed: int) -> None:
    check_seed(seed, Options("appends"))


@pytest.mark.parametrize("seed", range(scaled(1, 3)))
def test_no_task_fails_in_a_calm_run(seed: int) -> None:
    """This holds although all tasks compete for the same streams."""
    check_seed(seed, Options("appends", calm=True))
