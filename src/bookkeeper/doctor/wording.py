"""Phrases and formatting that the messages of several checks share."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from .thresholds import EXAMPLES

if TYPE_CHECKING:
    from .snapshot import LedgerTally, Snapshot

LIST_LOSSES = "If that is impossible, `bookkeeper losses` shows what would be lost"


def restart_advice(snapshot: Snapshot) -> str:
    absent = snapshot.ledgers.bookies - snapshot.available or snapshot.down
    return f"start {listed(absent)} again" if absent else "start bookies"


def listed(bookies: Collection[str]) -> str:
    return ", ".join(sorted(bookies))


def examples(names: Iterable[str]) -> str:
    """Join the first few names, with an ellipsis if there are more."""
    names = list(names)
    return ", ".join(names[:EXAMPLES]) + (", ..." if len(names) > EXAMPLES else "")


def some_ledgers(tally: LedgerTally) -> str:
    """Format a count of ledgers with its examples: `9 ledgers (1, 2, 3, 4, 5, ...)`."""
    more = ", ..." if tally.count > len(tally.examples) else ""
    return f"{counted(tally.count, 'ledger')} ({', '.join(map(str, tally.examples))}{more})"


def counted(number: int, one: str) -> str:
    return f"{number:,} {one}{'' if number == 1 else 's'}"


def duration(seconds: float) -> str:
    for size, unit in ((86400, "days"), (3600, "hours"), (60, "minutes")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return "1 second" if round(seconds) == 1 else f"{seconds:.0f} seconds"
