"""The CPU time of each feature through each interface, against that of its nearest benchmarked neighbour.

A fast path tends to cover only the records of its benchmark. So the inputs are drawn from a seed, in two sizes, and
with and without keys, headers, nulls and compression. The time is that of the client and all servers. Commands and
Spark's tasks run in this process, so it includes neither the start of an interpreter nor a JVM.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from ..report import number, table
from ..results import Results
from . import administration, reads, tables, writes
from .inputs import GROWTH
from .site import FIGURE, NEIGHBOUR, SUBJECT

WORST_SHOWN = 12
SUPERLINEAR = 2.0
"""A row is reported if a unit of its large input costs this many times as much as one of the small input."""


def ratios(results: Results) -> dict[str, float]:
    """Return each row's cost as a multiple of its neighbour's, with the dearest first."""
    found = {row: median(results.quotients(row, FIGURE, SUBJECT, NEIGHBOUR)) for row in results.rows}
    return dict(sorted(found.items(), key=lambda each: -each[1]))


def superlinear(results: Results) -> Iterator[str]:
    for row in results.rows:
        small = row.replace(", large)", ", small)")
        if small != row and small in results.rows:
            large_cost, small_cost = (median(results.values(each, SUBJECT, FIGURE)) for each in (row, small))
            if large_cost > SUPERLINEAR * small_cost:
                yield f"{row}: a unit costs {large_cost / small_cost:.1f} times as much with {GROWTH} times as many"


def summary(results: Results) -> str:
    worst = [(row, number(ratio)) for row, ratio in list(ratios(results).items())[:WORST_SHOWN]]
    growing = "\n".join(f"- **Superlinear:** {each}" for each in superlinear(results))
    return "\n\n".join(filter(None, [table(("The widest gaps", "CPU time to the neighbour's"), worst), growing]))


PARTS = writes.PARTS | reads.PARTS | tables.PARTS | administration.PARTS
