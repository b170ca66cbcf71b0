"""Consecutive runs reach every long test."""

from collections import Counter

import pytest

from .plugin import NOT_REACHED
from .shards import SHARDS, Rotation, shards_of

LARGE = [f"tests/test_large.py::test[{number}]" for number in range(100)]
SMALL = [f"tests/test_{file}.py::test[{number}]" for file in range(30) for number in range(3)]
TESTS = LARGE + SMALL


def run(path, capacity=None, failing=()):
    """Run the due tests as CI does, and return them."""
    rotation = Rotation.load(path)
    due = [*dict.fromkeys([*rotation.overdue, *sorted(rotation.current(TESTS))])][:capacity]
    results = {test_id: "failed" if test_id in failing else "passed" for test_id in due}
    rotation.advance(dict.fromkeys(TESTS, NOT_REACHED) | results)
    rotation.save(path)
    return due


@pytest.fixture
def state(tmp_path):
    return tmp_path / "cache" / "rotation.json"


def test_only_large_files_are_divided():
    shards = shards_of(TESTS)
    assert {shards[each] for each in LARGE} == set(range(SHARDS))
    assert len({(each.partition("::")[0], shards[each]) for each in SMALL}) == 30


def test_a_new_test_moves_no_other():
    assert shards_of(TESTS).items() < shards_of(["tests/test_new.py::test", "tests/test_large.py::new", *TESTS]).items()


def test_consecutive_runs_reach_each_test_once(state):
    assert Counter(each for _ in range(SHARDS) for each in run(state)) == Counter(TESTS)


def test_later_runs_catch_up_with_slow_ones(state):
    capacities = [0, 5, *[None] * (SHARDS - 2)]
    assert Counter(each for capacity in capacities for each in run(state, capacity)) == Counter(TESTS)


def test_a_failed_test_is_due_until_it_passes(state):
    failed = run(state, failing=TESTS)
    assert run(state)[: len(failed)] == [each for each in TESTS if each in failed]
    assert not Rotation.load(state).overdue


@pytest.mark.parametrize("text", ["", "[]", '{"unknown": 1}'])
def test_an_unreadable_state_starts_a_new_rotation(text, tmp_path):
    (tmp_path / "state").write_text(text)
    assert Rotation.load(tmp_path / "state").overdue == []
