"""Keeps a writer from changing its ensemble too often or endlessly (spec client §6.4).

A bookie can stay registered while it fails this client: its certificate has expired, its disk hangs, or a firewall is
in the way. A writer could swap two such bookies in and out of its ensemble forever. So:

- A bookie that has failed twice is *barred* as a replacement while the writer can continue without it.
- A writer that has lost its ack quorum tries any bookie as a replacement, but only for `PATIENCE_SECONDS`.
- Frequent changes are delayed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from ...runtime.api import TimerHandle
from ...runtime.waiting.backoff import Backoff
from ...types import BookieId

FREE_CHANGES = 5
"""The number of ensemble changes that a writer may make before backoff starts. The limit applies both to changes in
quick succession and to changes with no entry confirmed between them."""

CHANGE_BACKOFF = Backoff(first=0.01, longest=1.0)
"""The backoff policy, in seconds, for a writer that changes its ensemble too often."""

SECONDS_PER_CHANGE = 2.0
"""The sustained rate limit on a writer's ensemble changes, as the average number of seconds between them."""

PATIENCE_SECONDS = 10.0
"""How long a stalled writer keeps retrying failed bookies in ensemble changes to regain its ack quorum."""

MAX_STALLED_CHANGES = 10
"""The number of ensemble changes without a confirmed entry after which a writer stops replacing bookies. It keeps
trying for at least `PATIENCE_SECONDS`."""

PROBE_BACKOFF = Backoff(first=5.0, longest=55.0)
"""The backoff policy, in seconds, for probing whether a repeatedly failing bookie has recovered."""

FORGET_SECONDS = 1200.0
"""A writer resets a bookie's failure count after this many seconds without a failure."""


@dataclass(slots=True)
class _Failures:
    count: int
    time: float
    head: int
    """The writer's last confirmed entry id at the time of the latest failure."""
    pardoned: bool = False


class ChangePacing:
    """Tracks the bookie failures that one writer sees, to delay frequent ensemble changes and to keep unreliable
    bookies out of new ensembles."""

    __slots__ = ("_failures", "_fruitless", "_head", "_last_change", "_patience", "_recent", "_stalled_since", "timer")

    def __init__(self, quorum_timeout: float) -> None:
        """A positive `quorum_timeout` already bounds how long a writer can stall, so it disables `PATIENCE_SECONDS`."""
        self.timer: TimerHandle | None = None
        """The timer that starts a delayed ensemble change, or a delayed resend of failed adds."""
        self._patience = float("inf") if quorum_timeout > 0 else PATIENCE_SECONDS
        self._failures: dict[BookieId, _Failures] = {}
        self._head = -2  # the last confirmed entry at the latest change
        self._fruitless = 0  # earlier changes at that head
        self._stalled_since = 0.0  # the first of them
        self._recent = 0.0  # changes, decreasing by one every SECONDS_PER_CHANGE
        self._last_change = float("-inf")

    def end(self) -> None:
        """Cancel the timer of a delayed ensemble change or retry, so that it does not start. Idempotent."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    def before_change(self, failed: Iterable[BookieId], head: int, now: float) -> float:
        """Record the failed bookies and return the backoff in seconds before the ensemble change. `head`, the last
        confirmed entry id, shows whether the writer has made progress since the previous change."""
        self._failures = {bookie: each for bookie, each in self._failures.items() if now - each.time < FORGET_SECONDS}
        for bookie in failed:
            earlier = self._failures.get(bookie)
            self._failures[bookie] = _Failures(1 if earlier is None else earlier.count + 1, now, head)
        if head == self._head:
            self._fruitless += 1
        else:
            self._head, self._fruitless, self._stalled_since = head, 0, now
        recent = max(0.0, self._recent - (now - self._last_change) / SECONDS_PER_CHANGE)
        self._recent, self._last_change = min(recent + 1, 4.0 * FREE_CHANGES), now
        excess = max(self._fruitless, round(recent)) - FREE_CHANGES
        return CHANGE_BACKOFF.pause(excess) if excess >= 0 else 0.0

    def barred(self) -> list[BookieId]:
        """The repeatedly failing bookies. A writer leaves them out of ensemble changes while it has an ack quorum,
        because it can do without them."""
        return [bookie for bookie, each in self._failures.items() if each.count > 1 and not each.pardoned]

    def barred_without_quorum(self, writable: Collection[BookieId], now: float) -> list[BookieId]:
        """The bookies to exclude from ensemble changes when the writer has lost its ack quorum. At first there are
        none, because any bookie is worth trying. After `PATIENCE_SECONDS` without progress, those that failed meanwhile
        are excluded (all, after `MAX_STALLED_CHANGES`), so that the writer eventually gives up."""
        if now - self._stalled_since < self._patience:
            return []
        if self._fruitless >= MAX_STALLED_CHANGES:
            return list(writable)
        return [bookie for bookie, each in self._failures.items() if each.head == self._head]

    def due_for_probe(self, now: float) -> list[BookieId]:
        """The excluded bookies whose backoff has expired. Probe them, and call `pardon` for each that responds."""
        failures = self._failures
        return [
            each for each in self.barred() if now - failures[each].time >= PROBE_BACKOFF.pause(failures[each].count - 2)
        ]

    def pardon(self, bookie: BookieId) -> None:
        """Let a bookie that failed repeatedly be chosen in ensemble changes again, until its next failure."""
        if bookie in self._failures:
            self._failures[bookie].pardoned = True
