"""An operation on topics may be interrupted at any step (spec broker §2.1)."""

from itertools import count

import pytest

from tests.support.scale import scaled

from .topic_races import OPERATIONS, Case, run_case

BACKUP = "of a backup from the interruption"


@pytest.mark.parametrize("seed", range(4))
def test_a_few_interruptions(seed):
    run_case(Case.drawn(seed))


@pytest.mark.slow
def test_a_backup_just_before_the_commit_of_a_creation_is_rolled_forward():
    for step in range(16, 22):
        assert run_case(Case("create", step, "pause", "configure", BACKUP, 123))


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 300, 50))
def test_random_interruptions_beside_rivals_and_restores(first):
    for seed in range(first, first + scaled(10, 50)):
        run_case(Case.drawn(seed))


@pytest.mark.long
@pytest.mark.parametrize(
    "others",
    [("pause", "replace", "none"), ("kill", "finish", BACKUP), ("pause", "configure", BACKUP)],
    ids=["replaced", "killed", "backed up"],
)
@pytest.mark.parametrize("operation", OPERATIONS)
def test_an_interruption_at_every_step(operation, others):
    steps = count(0, scaled(7, 1))
    last = next(step for step in steps if not run_case(Case(operation, step, *others)))
    assert last > 10
