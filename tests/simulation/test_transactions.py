"""Kafka's transactions in the combined simulation."""

import pytest

from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options

OPTIONS = Options("combined", transacting=True, production=False)


@pytest.mark.parametrize(
    "seeds",
    [pytest.param(range(1, 4), marks=pytest.mark.slow), pytest.param(range(4, 40), marks=pytest.mark.long)],
    ids=["few", "more"],
)
def test_no_read_is_aborted_lost_torn_or_repeated(seeds):
    reports = [run_seed(seed, OPTIONS) for seed in seeds]
    assert [(each.seed, each.violation) for each in reports if each.violation] == []
    for count in ("transactions committed", "transactions aborted", "committed records fetched"):
        assert any(each.counts.get(count) for each in reports)
