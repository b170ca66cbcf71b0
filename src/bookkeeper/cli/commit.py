"""Finds the commit that this installation was built from. `tools/hatch_build.py` loads this file alone."""

from __future__ import annotations

import subprocess
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]

RECORD = "COMMIT"
"""The file in which a wheel or a source distribution records its commit."""


def commit() -> str:
    """Return the abbreviated commit id, with `-dirty` if files were changed, or `unknown`."""
    if (PACKAGE / RECORD).exists():
        return (PACKAGE / RECORD).read_text().strip()
    root = PACKAGE.parents[1]
    if PACKAGE.parent.name != "src" or not (root / ".git").exists():
        return "unknown"
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    try:
        return subprocess.run(command, cwd=root, capture_output=True, text=True, check=True, timeout=10).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return "unknown"
