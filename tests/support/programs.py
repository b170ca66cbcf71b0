"""External programs that some tests need. CI installs all of them, so a missing one fails there."""

import os
import shutil

import pytest


def unavailable(reason):
    """Skip the test, or fail it when ``REQUIRE_PROGRAMS`` is set."""
    if os.environ.get("REQUIRE_PROGRAMS"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def require(name):
    """Return the path of a program."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")
    if path is None:
        unavailable(f"{name} is not on PATH; .ci/run shows how to install it")
    return path
