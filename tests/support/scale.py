"""Test sizes: small in the gate and the release set, full in `make test-long`, which sets FULL_TESTS=1."""

import os

import pytest

FULL = os.environ.get("FULL_TESTS") == "1"


def scaled(quick, full):
    """The number of seeds, rounds or examples for this run."""
    return full if FULL else quick


def first_in_gate(cases):
    """Return parameters of which all but the first are `long`, for slow variants that mostly run the same code."""
    first, *others = cases
    return [first, *(pytest.param(each, marks=pytest.mark.long) for each in others)]
