"""The `combined` workload. `make simulate-combined` runs many more seeds."""

import random

import pytest

from tests.simulator.__main__ import replay_command
from tests.simulator.faults.lasting import LASTING
from tests.simulator.faults.plan import KINDS
from tests.simulator.runner import Summary, run_seed
from tests.simulator.workloads.combined.configuration import FEATURES, draw_combined
from tests.simulator.workloads.options import Options
from tests.simulator.workloads.simulation import Report
from tests.simulator.world.scans import INTERRUPTED, SEVERAL_PAGES
from tests.support.scale import scaled

COMBINED = Options("combined")


def configuration_of(seed):
    return draw_combined(random.Random(f"{seed}/configuration"), COMBINED)


def passes(seed):
    report = run_seed(seed, COMBINED)
    assert report.violation is None, f"replay: {replay_command(COMBINED)}{seed}"
    assert report.description == str(configuration_of(seed))
    return report


@pytest.mark.parametrize("seed", range(scaled(8, 300)))
def test_nothing_is_lost(seed):
    """PI-20, LC-4, LV-9."""
    assert passes(seed).features <= set(FEATURES)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(scaled(12, 300)))
def test_a_lost_store_loses_no_record(seed):
    options = Options("combined", restoring=True, compacting=seed % 3 > 0)
    assert run_seed(seed, options).violation is None, f"replay: {replay_command(options)}{seed}"


def test_every_fault_is_drawn():
    assert {kind for seed in range(300) for kind in configuration_of(seed).kinds} == set(KINDS) - set(LASTING)


def test_scans_take_several_pages_and_fail_halfway():
    missing = {SEVERAL_PAGES, INTERRUPTED}
    for seed in range(100):
        run = configuration_of(seed)
        if run.fault_count and run.programs.get("healers") and not (missing := missing - passes(seed).seen.keys()):
            return
    pytest.fail(f"never reached: {missing}")


@pytest.mark.long
def test_every_workload_and_procedure_takes_effect():
    missing = set(FEATURES) - set(KINDS)
    for seed in range(300):
        if not (missing := missing - passes(seed).features):
            return
    pytest.fail(f"never reached: {missing}")


def test_the_summary_lists_the_pairs_that_never_met():
    summary = Summary()
    for features in ("ab", "bc"):
        summary.add(Report(0, features=frozenset(features)))
    assert list(summary.unmet("abcd")) == [
        "features never reached: d",
        "pairs of features that never met: 1 of 3",
        "  a: c",
        "",
    ]
