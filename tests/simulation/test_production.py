"""Production runs: default settings, well-filled disks, lasting faults and an operator."""

import asyncio
import random

import pytest

from bookkeeper.config import ServerConfiguration
from tests.simulator.__main__ import _parser, options_of, replay_command
from tests.simulator.faults.lasting import LASTING
from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options
from tests.simulator.workloads.production.configuration import PROCEDURES, draw_deployment, draw_incidents
from tests.simulator.workloads.production.timeline import Timeline
from tests.simulator.workloads.production.workload import ProductionWorkload, is_production
from tests.simulator.workloads.simulation import Simulation
from tests.support.scale import scaled

PRODUCTION = Options("combined", production=True)
WEEK = 7 * 86400


@pytest.mark.parametrize("seed", range(scaled(6, 100)))
def test_the_cluster_heals(seed):
    """LV-10, LV-11."""
    assert run_seed(seed, PRODUCTION).violation is None, f"replay: {replay_command(PRODUCTION)}{seed}"


@pytest.mark.parametrize(
    ("flags", "expected"),
    [("", [False, True]), ("--production", [True, True]), ("--no-production", [False] * 2), ("--losing", [False] * 2)],
)
def test_half_of_the_combined_seeds_are_production_runs(flags, expected):
    options = options_of(_parser().parse_args(["--workload", "combined", *flags.split()]))
    for seed in 0, 1:
        sim = Simulation(seed, options)
        sim.world.close()
        assert is_production(sim) == expected[seed]


def test_every_lasting_fault_and_procedure_is_drawn():
    kinds = set()
    for rng in map(random.Random, range(100)):
        kinds |= {each.kind for each in draw_incidents(rng, PRODUCTION, draw_deployment(rng, PRODUCTION), [*"abc"])}
    assert kinds >= {*LASTING, *PROCEDURES}


def test_only_places_and_sizes_differ_from_the_default_settings():
    sim = Simulation(0, PRODUCTION)
    ProductionWorkload(sim)
    used, default = sim.cluster.config("b1").model_dump(), ServerConfiguration.from_mapping({}).model_dump()
    sim.world.close()
    changed = {key for key in default if used[key] != default[key]}
    assert {key for key in changed if not key.lower().endswith(("mb", "directories", "sizelimit", "backups"))} <= {
        "advertisedAddress",
        "allowLoopback",
        "autoRecoveryDaemonEnabled",
        "ledgerStorageClass",
        "packedFencesThreshold",  # a number of ledgers, which some seeds scale down like the sizes
    }


def test_some_seeds_pack_fences_and_others_keep_the_default():
    thresholds = set()
    for seed in range(1, 20, 2):
        ProductionWorkload(sim := Simulation(seed, PRODUCTION))
        thresholds.add(sim.cluster.config("b1").packedFencesThreshold)
        sim.world.close()
    assert thresholds == {1, ServerConfiguration.from_mapping({}).packedFencesThreshold}


@pytest.mark.parametrize("seed", range(2))
def test_disks_start_as_full_as_drawn(seed):
    sim = Simulation(seed, Options("combined", production=True, fault_count=0))
    workload = ProductionWorkload(sim)
    sim.execute(workload.run, until=20)
    drawn = workload._deployment
    for name in sim.cluster.names:
        disk = sim.cluster.machine(name).disk
        for root in sim.cluster.config(name).ledgerDirectories:
            volume = disk.volumes[root]
            assert drawn.usage - 0.01 < 1 - disk.free_bytes(root) / volume.size < 0.86
            assert volume.size - volume.foreign - disk.free_bytes(root) > 0.05 * volume.size


def test_a_skipped_week_keeps_sessions_and_runs_the_daily_work():
    sim = Simulation(0, PRODUCTION)
    ProductionWorkload(sim)

    async def main():
        await asyncio.sleep(1)
        sessions = [sim.cluster.driver(name).session for name in sim.cluster.names]
        await Timeline(sim).until(WEEK)
        assert [sim.cluster.driver(name).session for name in sim.cluster.names] == sessions

    compactions = []
    sim.on_log = lambda record: compactions.append(record.getMessage())
    sim.execute(main)
    assert compactions.count("major compaction begins") >= len(sim.cluster.names)
    assert sim.report.virtual_seconds >= WEEK
    assert sim.report.steps < 20_000
