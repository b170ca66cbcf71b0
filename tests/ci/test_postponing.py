"""A slow host ends in time, and consecutive runs still reach every file."""

import json
import math
from pathlib import Path
from types import SimpleNamespace

import pytest

from . import __main__ as ci
from .postponing import MOST, STAGES, postpone, record_files, recorded_files
from .shards import ALWAYS, DURATIONS, Durations

RECORDED = Durations(json.loads(DURATIONS.read_text()))


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("keeps_state", [True, False])
def test_every_file_has_its_turn(tmp_path, stage, keeps_state):
    runs = [postpone(RECORDED, stage, 1, tmp_path / str(keeps_state or day), day) for day in range(3)]
    assert all(sum(each.values()) >= MOST * RECORDED[stage] for each in runs)
    assert not set.intersection(*map(set, runs))


@pytest.mark.parametrize(
    ("slowdown", "minutes", "postpones"), [(1, 85, False), (1.4, 85, False), (2.3, 85, True), (9, math.inf, False)]
)
def test_only_a_slow_host_postpones_files_and_it_then_ends_in_time(tmp_path, slowdown, minutes, postpones):
    options = SimpleNamespace(durations=RECORDED, state=tmp_path / "state", stages=[*ci.TARGETS, "long"])
    left, measured, postponed = 60 * minutes - 300, {}, {}
    for stage in ci.TARGETS:
        postponed |= (files := ci.files_to_postpone(stage, options, measured, left))
        left -= slowdown * (RECORDED[stage] - sum(files.values()))
        measured[stage] = slowdown * RECORDED[stage]
    assert bool(postponed) == postpones
    assert left > slowdown * ci.MARGIN * RECORDED.of_shard(ALWAYS)


def test_recording_replaces_the_files_of_one_stage():
    durations = {"standard": 100, "standard gone.py": 9, "interop a.py": 7}
    record_files(durations, "standard", {"a.py": 396, "b.py": 4})
    assert durations == {"standard": 100, "standard a.py": 99, "interop a.py": 7}


def test_the_recorded_files_exist():
    assert [path for stage in STAGES for path in recorded_files(RECORDED, stage) if not Path(path).exists()] == []
