"""Every mutation fits the current code, and its searches detect it."""

import inspect
from contextlib import nullcontext

import pytest

from tests.simulator.workloads.simulation import Report
from tests.support.scale import scaled

from . import autorecovery, searches
from .registry import Stage, mutations
from .runner import run
from .searches import Chaos, Seeds

MUTATIONS = mutations()


def check_accepts(replacement, original):
    """Raise `TypeError` unless `replacement` takes all arguments of `original`, including the optional ones."""
    parameters = inspect.signature(original).parameters.values()
    positional = [each for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
    inspect.signature(replacement).bind_partial(*positional, **keywords)


@pytest.mark.parametrize("name", MUTATIONS)
def test_the_patch_applies(name):
    with pytest.MonkeyPatch.context() as monkeypatch:
        MUTATIONS[name].patch(monkeypatch)
        assert monkeypatch._setattr, "the patch changes nothing"
        for owner, attribute, original in monkeypatch._setattr:
            if inspect.isfunction(original) and inspect.isfunction(replacement := vars(owner)[attribute]):
                check_accepts(replacement, original)


def marked(mutation):
    marks = [pytest.mark.long, pytest.mark.timeout(7200)] if mutation.stage is Stage.LONG else []
    if isinstance(mutation.searches[0], Chaos):
        marks.append(pytest.mark.zookeeper)
    return pytest.param(mutation.name, marks=marks)


@pytest.mark.parametrize(
    "name", [marked(each) for each in MUTATIONS.values() if each.stage in (Stage.STANDARD, Stage.LONG)]
)
def test_the_searches_detect(name):
    result = run(name)
    assert result.detected, result.text


@pytest.mark.parametrize("script", ["LOSSES", "SEEMS_LOST", "LOST_LOCK"])
def test_the_autorecovery_scenarios_pass_without_a_mutation(script):
    for seed in range(scaled(2, 12)):
        getattr(autorecovery, script).play(seed)


def reporting(monkeypatch, *violations):
    left = iter(violations)
    monkeypatch.setattr(searches, "run_seed", lambda seed, _: Report(seed, next(left)))


def test_a_seed_that_also_fails_without_the_mutation_is_no_detection(monkeypatch):
    reporting(monkeypatch, "lost", "lost", None, "lost", None)
    assert Seeds().detect(nullcontext) == "run 3, seed 2: lost"


def test_an_outdated_patch_is_no_detection(monkeypatch):
    reporting(monkeypatch, "AttributeError: 'Journal' object has no attribute '_file'", None)
    with pytest.raises(AssertionError, match="outdated"):
        Seeds().detect(nullcontext)
