"""The `delivery` workload. `python -m tests.simulator --workload delivery` runs many more seeds."""

from collections import Counter

from tests.simulator.runner import check_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled


def test_every_surviving_record_is_delivered_once():
    events = sum((check_seed(seed, Options("delivery")).counts for seed in range(scaled(4, 100))), Counter())
    assert events["records"]
    assert events["restore"]
    assert events["ack_nowait"]


def test_a_calm_run_delivers_records_without_any_fault():
    report = check_seed(0, Options("delivery", calm=True))
    assert report.counts["records"]
    assert not report.injected
