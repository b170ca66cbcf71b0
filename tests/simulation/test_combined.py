"""The `combined` workload. `make simulate-combined` runs many more seeds."""

import random
from itertools import count, islice

import pytest

from bookkeeper.simulation.faults.data_loss import FORMAT
from bookkeeper.simulation.faults.outages import BRIEF_OUTAGE, FAIL_JOURNAL, LONG_OUTAGE
from bookkeeper.simulation.faults.plan import KINDS
from bookkeeper.simulation.runner import Summary, run_seed
from bookkeeper.simulation.workloads.combined.configuration import FEATURES, draw_combined
from bookkeeper.simulation.workloads.options import Options
from bookkeeper.simulation.workloads.simulation import Report
from tests.support.scale import scaled

from .combined_mutations import MUTATIONS

COMBINED = Options("combined")


def configuration_of(seed):
    return draw_combined(random.Random(f"{seed}/configuration"), COMBINED)


def passes(seed):
    report = run_seed(seed, COMBINED)
    assert report.violation is None, f"replay: make simulate-combined SEED={seed}"
    assert report.description == str(configuration_of(seed))
    return report


@pytest.mark.parametrize("seed", range(scaled(8, 300)))
def test_nothing_is_lost(seed):
    """PI-20, LC-4, LV-9."""
    assert passes(seed).features <= set(FEATURES)


def test_every_fault_is_drawn():
    assert {kind for seed in range(300) for kind in configuration_of(seed).kinds} == set(KINDS)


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


NEEDS = {
    "manual_recovery_takes_no_lock": lambda run: "recoverers" in run.programs,
    "moves_verify_only_the_ends": lambda run: (
        "recoverers" in run.programs and FORMAT in run.kinds and run.fault_count > 4 and run.longest_restart < 1
    ),
    "dropped_copies_leave_no_trace": lambda run: run.restores and "recoverers" in run.programs,
    "purge_pins_the_stream_late": lambda run: (
        {"maintainers", "stream operators"} <= run.programs.keys() and "maintainers" in run.slow_programs
    ),
    "disks_are_substituted_at_once": lambda run: BRIEF_OUTAGE in run.kinds and "ledgerDirectories" in run.settings,
    "restored_rolls_are_not_numbered": lambda run: run.restores and "stream writers" in run.programs,
    "former_disks_are_ignored": lambda run: LONG_OUTAGE in run.kinds,
    "failed_journals_stay_closed": lambda run: FAIL_JOURNAL in run.kinds,
    "every_ledger_in_limbo_counts_as_lost": lambda run: run.strands and FORMAT in run.kinds,
}
"""Which runs can reach each mutation. Skipping the others, and those with `SLOW` clients, only saves time."""

SLOW = {"brokers", "compactors"}


@pytest.mark.long
@pytest.mark.parametrize("name", MUTATIONS)
def test_random_seeds_detect(name):
    runs = enumerate(map(configuration_of, count()))
    seeds = islice((seed for seed, run in runs if NEEDS[name](run) and SLOW.isdisjoint(run.programs)), 400)
    with MUTATIONS[name]():
        seed = next((seed for seed in seeds if run_seed(seed, COMBINED).violation), None)
    assert seed is not None
    passes(seed)
