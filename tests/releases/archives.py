"""The archives that the tests open: those of each release, and some that the current code writes on first use.

The latter keep the recording programs working between releases, and cover the formats that no release has yet.
"""

import asyncio
import os
from pathlib import Path

import pytest

from tests.support.commands import run_command

from .cluster import URI
from .record import ARCHIVES, DATA, RELEASES, SUFFIX

CURRENT = Path("current")
"""Stands for a release's directory."""

NEWEST = DATA / "29f6cb87"
"""The last release, 0.8.0. Only its public surface is recorded."""


def is_older(archive):
    """The gate opens one archive of each older release, and leaves the slow tests of the others to the release set."""
    return archive.parent != NEWEST


def engine_of(archive):
    return archive.name.removesuffix(SUFFIX).partition("-")[2] or None


def archives(*parts):
    """Return the paths of these parts' archives. The current code has only those of the default engine."""
    paths = [
        release / f"{name}{SUFFIX}" for release in (*RELEASES, CURRENT) for part in parts for name in ARCHIVES[part]
    ]
    return [path for path in paths if (engine_of(path) in (None, "db") if path.parent == CURRENT else path.exists())]


def case(archive, *others, long=False):
    """Return the parameters of a test. It is long if it must first write its archive."""
    name = "-".join([archive.parent.name, *filter(None, [engine_of(archive)]), *others])
    return pytest.param(archive, *others, id=name, marks=[pytest.mark.long] * (long or archive.parent == CURRENT))


def upgrade(*where):
    """Run `metadata upgrade` on the unpacked cluster in the working directory. `where` selects another store."""
    words = ["metadata", "upgrade", "--force", *(where or ("--uri", URI))]
    ended = asyncio.run(run_command(words, os.environ, together=True, cwd=Path.cwd()))
    assert ended.code == 0, ended.out.decode()
