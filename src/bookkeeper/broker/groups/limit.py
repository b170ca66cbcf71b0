"""Enforces `group.max.count` in one partition of the offsets topic, so that one user cannot exhaust it for all."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping

from ...topics.groups import StoredGroup
from ..errors import Code, KafkaError

log = logging.getLogger(__name__)

RESERVE = 0.1
"""The share of the limit by which users with few groups may exceed it."""

FEW = 0.01
"""The share of the limit below which a user has few groups."""

WARNING_SECONDS = 60.0


class GroupLimit:
    """Admits or refuses new groups. `limit` is this partition's share of `group.max.count`."""

    def __init__(self, limit: float, now: Callable[[], float]) -> None:
        self._limit = limit
        self._now = now
        self._warned_at = -math.inf
        self.unstored: dict[str, str] = {}
        """The creators of the admitted groups that have stored nothing yet, by group id. The coordinator removes a
        group from here when it first stores it, or drops it as unused."""

    def admit(self, group_id: str, principal: str, stored: Mapping[str, StoredGroup]) -> None:
        """Count a new group that the user `principal` creates, or raise `KafkaError` if the limit forbids it.

        `stored` has the partition's stored groups by id.
        """
        total = len(stored) + len(self.unstored)
        if total >= self._limit and not self._may_use_reserve(principal, stored, total):
            self._warn(principal)
            raise KafkaError(Code.POLICY_VIOLATION, "there are too many groups (group.max.count): delete unused ones")
        self.unstored[group_id] = principal

    def _may_use_reserve(self, principal: str, stored: Mapping[str, StoredGroup], total: int) -> bool:
        """Return whether a user may exceed the limit: the reserve has room, and the user has created few groups."""
        if total >= self._limit + self._limit * RESERVE:
            return False
        creators = [*self.unstored.values(), *(group.creator for group in stored.values())]
        return creators.count(principal) < self._limit * FEW

    def _warn(self, principal: str) -> None:
        if self._now() >= self._warned_at + WARNING_SECONDS:
            self._warned_at = self._now()
            log.warning(
                "refusing new groups of %r, because of group.max.count: delete unused ones with `bookkeeper group "
                "delete`, or raise the setting",
                principal,
            )
