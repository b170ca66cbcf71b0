"""Checks that what a new site has is a cut: all that was acknowledged before one instant, and nothing sent after it."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Hashable, Iterable
from dataclasses import dataclass
from itertools import count

from .history import Violation


@dataclass(slots=True)
class Write:
    """One durable change by a client. Ticks order the events that share a virtual time."""

    name: Hashable
    sent: int
    acknowledged: float = math.inf
    acknowledged_ms: float = math.inf
    deleted: float = math.inf
    """When its deletion was first requested."""
    is_kept: bool | None = None
    """Whether a recovery has brought it back. None until its site is lost."""


class CutChecker:
    """The writes of all sites."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self.writes: dict[Hashable, Write] = {}
        self._wall_ms = wall_ms
        self._ticks = count()

    def sending(self, name: Hashable) -> None:
        self.writes.setdefault(name, Write(name, next(self._ticks)))

    def acknowledged(self, name: Hashable) -> None:
        write = self.writes[name]
        write.acknowledged = next(self._ticks)
        write.acknowledged_ms = self._wall_ms()

    def deleting(self, names: Iterable[Hashable]) -> None:
        tick = next(self._ticks)
        for name in names:
            self.writes[name].deleted = min(self.writes[name].deleted, tick)

    def verify(self, found: Collection[Hashable], cut_ms: float) -> None:
        """Compare a site's contents with the writes. All that were acknowledged before `cut_ms` must be there."""
        for name in found:
            if name not in self.writes or self.writes[name].is_kept is False:
                raise Violation(f"the site has {name}, which was never sent, or which an earlier recovery had lost")
        missing = [each for each in self.writes.values() if each.name not in found and each.is_kept is not False]
        for write in missing:
            is_promised = write.is_kept or write.acknowledged_ms < cut_ms
            if is_promised and write.deleted == math.inf:
                raise Violation(f"the site lacks {write.name}, which was acknowledged before its recovery point")
        self._find_instant([self.writes[name] for name in found], [each for each in missing if not each.is_kept])

    def _find_instant(self, present: list[Write], missing: list[Write]) -> None:
        """Require an instant after every present write was sent, at which each missing one was pending or deleted."""
        latest = max(present, key=lambda each: each.sent, default=Write(None, -1))
        later_deletions = {each.deleted for each in missing if latest.sent < each.deleted < math.inf}

        def contradicting(instant: float) -> list[Write]:
            return [each for each in missing if each.acknowledged < instant < each.deleted]

        if all(map(contradicting, [latest.sent, *later_deletions])):
            lost = contradicting(latest.sent)[0]
            raise Violation(f"the cut is inconsistent: it has {latest.name}, but lacks the earlier {lost.name}")

    def recovered(self, found: Collection[Hashable]) -> int:
        """Note what a new site has, which no later recovery may change. Return the number of lost writes."""
        lost = 0
        for write in self.writes.values():
            is_kept = write.name in found
            lost += write.is_kept is None and not is_kept and write.acknowledged < write.deleted == math.inf
            write.is_kept = is_kept
        return lost
