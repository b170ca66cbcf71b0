"""The runner and its command: replay, shrinking and summaries, for every workload."""

from __future__ import annotations

import json
import shlex
from dataclasses import replace

import pytest

from tests.simulator import crashes, workloads
from tests.simulator.__main__ import _parser, main, options_of, replay_command
from tests.simulator.runner import Summary, run_seed, shrink
from tests.simulator.workloads import WORKLOADS
from tests.simulator.workloads.ledgers.configuration import CANCELLING
from tests.simulator.workloads.options import Options
from tests.simulator.workloads.planned_faults import PlannedFaults


@pytest.mark.parametrize(
    "options",
    [
        Options(hardening=True),
        Options("crashes", engine="SortedLedgerStorage"),
        Options(replacing=True, stale_reads=True),
        Options(calm=False),
        Options(calm=True, seconds=2.5),
        Options(programs=CANCELLING),
        Options(corrupt_network=True),
        Options(faults=("kill bookie", "index is slow"), fault_count=5, skip=frozenset((1, 4))),
    ],
)
def test_the_command_has_the_options_of_the_run(options: Options) -> None:
    python, _, module, *words = shlex.split(replay_command(options) + "7")
    arguments = _parser().parse_args(words)
    assert (python, module, arguments.seed) == ("python", "tests.simulator", 7)
    assert options_of(arguments) == options


def test_a_run_without_options_has_a_short_command() -> None:
    summary = replace(Summary(), failures=[(7, "broken", "3 bookies")])
    assert list(summary.verdict(replay_command(Options())))[-1].strip() == "replay: make simulate SEED=7"


@pytest.mark.parametrize("name", [pytest.param(n, marks=() if n == "crashes" else pytest.mark.long) for n in WORKLOADS])
def test_a_seed_repeats_exactly(name):
    """SR-5."""
    first, second = (run_seed(1, Options(name)) for _ in range(2))
    assert first.violation is None
    assert first == second


class OwnFaults:
    """Fails if it may inject its faults 2 and 5."""

    def __init__(self, sim):
        sim.create_cluster(0)
        self.sim = sim

    async def run(self):
        allowed = [self.sim.allow_fault("test", "nobody") for _ in range(8)]
        assert not (allowed[2] and allowed[5])


class PlannedJumps:
    """Fails if the nemesis changes any wall clock."""

    def __init__(self, sim):
        sim.create_cluster(1)
        self.sim, self.faults = sim, PlannedFaults(sim)

    async def run(self):
        await self.faults.inject(["client"], ["wall clock jump"], 8, 1.0)
        await self.faults.nemesis.stop()
        await self.faults.restore_bookies()
        assert not self.sim.cluster.skewed


@pytest.mark.parametrize(("workload", "needed"), [(OwnFaults, 2), (PlannedJumps, 1)])
def test_shrinking_keeps_only_the_faults_that_a_failure_needs(workload, needed, monkeypatch):
    monkeypatch.setattr(workloads, "load", lambda _: workload)
    options, report = shrink(1, Options(), lambda _: None)
    assert report.violation.startswith("AssertionError")
    assert report.injected.total() == 8 - len(options.skip) == needed


def test_the_command_summarises_many_seeds(tmp_path, capsys):
    assert main(["--workload", "crashes", "--seeds", "2", "--jobs", "1", "--json", str(tmp_path / "summary")]) == 0
    summary = json.loads((tmp_path / "summary").read_text())
    assert (summary["runs"], summary["failures"]) == (2, [])
    assert summary["counts"]["entries verified"]
    assert capsys.readouterr().out.endswith("no violation\n")


@pytest.mark.long
def test_the_crash_command_runs_each_engine(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["crashes", "--seeds", "1", "--first", "3", "--jobs", "1"])
    assert crashes.main() == 0
    assert capsys.readouterr().out.count("1 seeds, 0 violations") == 3
