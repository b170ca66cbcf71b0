"""The `delivery` workload. `python -m bookkeeper.simulation --workload delivery` runs many more seeds."""

from collections import Counter

from bookkeeper.simulation.runner import check_seed
from bookkeeper.simulation.workloads.options import Options
from tests.support.scale import scaled


def test_every_surviving_record_is_delivered_once():
    events = sum((check_seed(seed, Options("delivery")).counts for seed in range(scaled(4, 100))), Counter())
    assert events["records"]
    assert events["restore"]


def test_a_calm_run_delivers_records_without_any_fault():
    report = check_seed(0, Options("delivery", calm=True))
    assert report.counts["records"]
    assert not report.injected
