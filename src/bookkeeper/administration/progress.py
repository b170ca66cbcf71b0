"""Progress reports of long operations."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a long operation, as passed to its `progress` callback."""

    stage: str
    """The current step, such as "re-replicating ledgers"."""
    done: int = 0
    """The units of work completed in this stage."""
    total: int | None = None
    """The units of work in this stage, or None if the number is not known yet."""
    detail: str = ""
    """Further status for display, such as the reason for a pause."""
    warning: str = ""
    """A problem that the operator should see now, such as a ledger that makes no progress."""


ProgressCallback = Callable[[Progress], None]
"""Runs on the client's event loop, so it must neither block nor raise."""


def ignore(_report: object) -> None:
    """Discard a report. This is the default callback."""
