"""Test sizes: small in `make test`, full in `make test-long`, which sets FULL_TESTS=1."""

import os

FULL = os.environ.get("FULL_TESTS") == "1"


def scaled(quick, full):
    """The number of seeds, rounds or examples for this run."""
    return full if FULL else quick
