"""Decides when the loss of bookies calls for an audit. No I/O (spec autorecovery-admin §3.3, §3.4).

- A bookie is *available* while it is registered as writable or read-only, and *missing* once it stops being so. One
  missing bookie may only be restarting, so the audit waits for `lostBookieRecoveryDelay`, and is cancelled if the
  bookie returns. A second missing bookie makes the audit due at once.
- A bookie that has left and that no ledger names has *departed*, and is ignored.
- Every audit checks all bookies, whichever one triggered it.
- An audit is *pending* from when it is due until it completes, and the first is pending from the start. A failed audit
  stays pending. Bookies that come and go meanwhile do not postpone it, because their return would then cancel it.
- If more than half of the bookies are absent, a network partition is more likely than their loss, and too few are left
  to copy to. An automatic audit is then *declined*: it marks nothing, and the bookies count as missing again at the
  next change. An audit that an operator requests always runs. Java's auditor marks everything.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum

from ..types import BookieId


class Due(Enum):
    """The action that the auditor must take on its audit schedule."""

    NOTHING = "nothing"
    """Keep the current schedule."""
    NOW = "now"
    """Audit at once, in place of any scheduled audit."""
    LATER = "later"
    """Schedule an audit for the end of the delay, replacing any scheduled one."""
    NEVER = "never"
    """Cancel the scheduled audit."""


class AuditSchedule:
    """Tracks which bookies are missing, and decides when the auditor must run an audit."""

    def __init__(self, known: Collection[BookieId], delay: int) -> None:
        """Start tracking the cluster's `known` bookies, so that one that is already down counts as missing."""
        self._known = frozenset(known)
        """The bookies that were available at the last audit, or at any time since."""
        self.missed: frozenset[BookieId] = frozenset()
        """The known bookies that are not available now."""
        self._planned = False
        self._pending = True
        self.delay = delay
        """The seconds to wait before auditing for a single missing bookie."""

    @property
    def planned(self) -> bool:
        """Whether an audit is scheduled for the end of the delay."""
        return self._planned

    def absent(self, available: Collection[BookieId]) -> frozenset[BookieId]:
        """Return the known bookies that are not in `available`, without recording anything."""
        return self._known.difference(available)

    def forget(self, departed: Collection[BookieId]) -> None:
        """Stop tracking bookies that hold no data, because their absence is not a loss."""
        self._known = self._known.difference(departed)

    def changed(self, available: Collection[BookieId]) -> Due:
        """Record a new set of available bookies, and return how the audit schedule changes."""
        here = frozenset(available)
        self._known |= here
        before, self.missed = self.missed, self._known - here
        if self._pending:
            return Due.NOTHING
        if not self.missed:
            dropped, self._planned = self._planned, False
            return Due.NEVER if dropped else Due.NOTHING
        if self.delay == 0 or len(self.missed) > 1:
            return self._now()
        if self._planned and self.missed == before:
            return Due.NOTHING
        self._planned = True
        return Due.LATER

    def delay_set(self, delay: int) -> Due:
        """Handle a write of `lostBookieRecoveryDelay`. Operators request an audit by writing 0 or its current value."""
        before, self.delay = self.delay, delay
        if delay in (0, before):
            return self._now()
        return Due.LATER if self._planned else Due.NOTHING

    def begun(self) -> None:
        """Record that an audit has started. It stays pending until `audited` or `declined` is called."""
        self._now()

    def audited(self, available: Collection[BookieId]) -> None:
        """Record a completed audit, which marked the ledgers of every bookie that is not in `available`."""
        self._known = frozenset(available)
        self.missed = frozenset()
        self._pending = False

    def declined(self) -> None:
        """Record that an audit marked nothing, because implausibly many bookies were absent.

        The bookies stay known, so those that are still absent count as missing at the next change.
        """
        self._pending = False

    def _now(self) -> Due:
        self._planned = False
        self._pending = True
        return Due.NOW


@dataclass(frozen=True, slots=True)
class Absences:
    """The number of absent bookies, from which the auditor judges whether it is partitioned from the cluster."""

    members: int
    """The number of bookies in the cluster."""
    absent: int
    """The number of them that are not available."""

    @property
    def plausible(self) -> bool:
        """Whether at most half of the bookies are absent, so that they may really be lost."""
        return self.absent * 2 <= self.members


def count_absences(members: Collection[BookieId], available: Collection[BookieId]) -> Absences:
    """Count the cluster's bookies, and those among them that are not available."""
    return Absences(len(members), sum(bookie not in available for bookie in members))
