"""Runs the searches of one mutation, for the command and for the tests."""

from __future__ import annotations

import time
from typing import NamedTuple

from .registry import mutations


class Result(NamedTuple):
    name: str
    detected: bool
    text: str
    seconds: float
    """CPU time."""


def run(name: str, first: int = 0, limit: int | None = None) -> Result:
    mutation, started = mutations()[name], time.process_time()
    try:
        found = [search.detect(mutation.applied, first, limit) for search in mutation.searches]
    except Exception as error:
        return Result(name, False, f"FAILED: {type(error).__name__}: {error}", time.process_time() - started)
    return Result(name, all(found), "; ".join(each or "MISSED" for each in found), time.process_time() - started)
