"""The inputs of the search for slow interfaces, and which rows it reports."""

from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark")
pytest.importorskip("confluent_kafka")

from bench.interfaces import ratios, superlinear
from bench.interfaces.inputs import drawn
from bench.interfaces.site import FIGURE, NEIGHBOUR, SUBJECT
from bench.results import Results


def test_a_seed_decides_the_input_and_a_shape_what_its_records_have():
    def records(seed, shape):
        return drawn(SimpleNamespace(options=SimpleNamespace(seed=seed), scaled=lambda _: 300), shape, "small").records

    def features(shape):
        return {(each.key is not None, each.value is not None, bool(each.headers)) for each in records(1, shape)}

    assert records(1, "everything") == records(1, "everything") != records(2, "everything")
    assert features("values") == {(False, True, False)}
    assert features("keys") == {(True, True, False), (True, False, False)}
    assert features("everything") == {(True, True, True), (True, False, True), (False, True, True)}


def test_rows_are_ranked_by_their_pairs_and_a_cost_that_grows_too_fast_is_named():
    costs = {"a (keys, small)": (2, 1), "a (keys, large)": (5, 1), "b (keys, small)": (6, 2), "b (keys, large)": (4, 4)}
    rows = {row: {NEIGHBOUR: [{FIGURE: other}], SUBJECT: [{FIGURE: own}]} for row, (own, other) in costs.items()}
    assert list(ratios(Results(rows=rows)).values()) == [5, 3, 2, 1]
    assert list(superlinear(Results(rows=rows))) == [
        "a (keys, large): a unit costs 2.5 times as much with 10 times as many"
    ]
