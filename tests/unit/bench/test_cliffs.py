"""Which cells the search for cliffs reports."""

from bench.cliffs import DEFAULT, Case, Cost, cliffs


def test_cells_far_above_or_below_the_default_are_reported():
    costs = {
        DEFAULT: Cost(4, 4, 200),
        Case("similar"): Cost(12, 4, 100),
        Case("larger", size=1000): Cost(40, 40, 2000),
        Case("cheap"): Cost(1, 1, 200),
        Case("wasteful"): Cost(4, 4, 16_000),
    }
    assert list(cliffs({case: {"Read": cost} for case, cost in costs.items()})) == [
        "cheap, Read: 0.25 times the default's CPU time",
        "wasteful, Read: 80.00 times the default's bytes read",
    ]
