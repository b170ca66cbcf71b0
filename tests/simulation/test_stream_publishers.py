"""The `streams` workload: publishers, writers, truncation and a reader on one stream (spec streams §15.7, §10)."""

from __future__ import annotations

import pytest

from tests.simulator.runner import check_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled


@pytest.mark.parametrize("seed", range(scaled(1, 6)))
def test_each_record_is_read_once_when_clients_crash(seed: int) -> None:
    check_seed(seed, Options("streams", fault_count=0))


@pytest.mark.parametrize("seed", range(scaled(1, 6)))
def test_each_record_is_read_once_when_the_cluster_fails_too(seed: int) -> None:
    check_seed(seed, Options("streams"))


@pytest.mark.parametrize("seed", range(scaled(1, 3)))
def test_no_operation_fails_in_a_calm_run(seed: int) -> None:
    check_seed(seed, Options("streams", calm=True))
