"""The `sinks` workload: the Spark sink publishes each batch exactly once (spec streams §17.6)."""

from __future__ import annotations

import pytest

from tests.mutations.sinks import commits_fail_after_publishing
from tests.simulator.runner import check_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled


@pytest.mark.parametrize("seed", range(scaled(1, 6)))
def test_each_batch_is_published_once_when_drivers_and_executors_crash(seed: int) -> None:
    check_seed(seed, Options("sinks", fault_count=0))


@pytest.mark.parametrize("seed", range(scaled(1, 11)))
def test_each_batch_is_published_once_when_the_cluster_fails_too(seed: int) -> None:
    check_seed(seed, Options("sinks"))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(scaled(3, 11)))
def test_aborting_a_published_batch_keeps_its_records(seed):
    with commits_fail_after_publishing():
        check_seed(seed, Options("sinks"))


@pytest.mark.parametrize("seed", range(scaled(1, 4)))
def test_no_operation_fails_in_a_calm_run(seed: int) -> None:
    """This holds even if a batch's tasks run for longer than the heartbeat timeout."""
    check_seed(seed, Options("sinks", calm=True))
