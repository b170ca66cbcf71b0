"""Seeds that derive from the commit, so that each commit tries new runs and two runs of one commit try the same."""

import functools
import os
import subprocess
from pathlib import Path

VARIABLE = "FIRST_SEED"
"""Overrides the first seed, to repeat the runs of another commit."""

LOWEST = 1_000_000
"""Above the fixed seeds of other tests. A tree without git's history starts here."""


@functools.cache
def first_seed():
    if os.environ.get(VARIABLE):
        return int(os.environ[VARIABLE])
    try:
        commit = subprocess.check_output(
            ["git", "rev-parse", "HEAD"], cwd=Path(__file__).parent, stderr=subprocess.DEVNULL, text=True
        )
    except (OSError, subprocess.CalledProcessError):
        return LOWEST
    return LOWEST + int(commit[:7], 16)


def commit_seeds(count):
    """Return `count` consecutive seeds for `pytest.mark.parametrize("seed", ...)`, so that a test's id names its seed.

    These tests may find a new bug at any commit, so keep them out of `make test`: a new file is, and so is `slow`.
    """
    return range(first_seed(), first_seed() + count)
