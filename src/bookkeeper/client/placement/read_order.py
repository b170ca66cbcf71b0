"""Decides the order in which the replicas of an entry are read (spec client §9.5).

The write set is stably sorted by `ReplicaClass`, so slow and unregistered bookies come last but are still tried. The
sort is skipped if there are no such bookies, and neither regions nor shuffling apply.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum

from ...runtime import Random

MAX_LOCAL_BEFORE_REMOTE = 2
"""A read tries at most this many local replicas before a remote one, to bound the delay if the local region fails."""


class ReplicaClass(IntEnum):
    """A category of bookie that determines how early its replica is tried for a read. Lower values are tried first."""

    LOCAL = 1
    LOCAL_FAIL = 2
    """The bookie is in the client's region, but a recent long poll got "no such entry" or "no such ledger" from it."""
    REMOTE = 4
    """The bookie is in a different region from the client."""
    REMOTE_FAIL = 8
    READ_ONLY = 16
    SLOW = 32
    """The bookie recently responded to a read later than another replica did."""
    UNAVAILABLE = 64
    """The bookie is not registered in the metadata store."""

    @property
    def plain(self) -> ReplicaClass:
        """This class without its `_FAIL` suffix: `LOCAL` for `LOCAL_FAIL`, and `REMOTE` for `REMOTE_FAIL`."""
        if self is ReplicaClass.LOCAL_FAIL:
            return ReplicaClass.LOCAL
        return ReplicaClass.REMOTE if self is ReplicaClass.REMOTE_FAIL else self


SHUFFLED_CLASSES = (ReplicaClass.LOCAL, ReplicaClass.REMOTE, ReplicaClass.READ_ONLY, ReplicaClass.UNAVAILABLE)
"""With `ensembleRandomReadReordering`, replicas that share one of these classes are read in random order."""


@dataclass(frozen=True, slots=True)
class ReadOrder:
    """A client's settings for ordering replicas."""

    regions: bool = False
    """Whether reads prefer replicas in the client's own region."""
    shuffle: Random | None = None
    """The generator that shuffles replicas of the same `ReplicaClass`; None without `ensembleRandomReadReordering`."""
    pending_threshold: int = 0
    """If the preferred replica has this many more pending requests than the least busy replica, the least busy one is
    read first. 0 disables this rule."""

    def order(
        self, write_set: Sequence[int], class_of: Callable[[int], ReplicaClass], pending: Callable[[int], int]
    ) -> tuple[int, ...]:
        """Return the ensemble indexes of `write_set` in the order in which to read them. For an index, `class_of` gives
        the bookie's category (local, slow and so on) and `pending` its number of requests in flight."""
        indexes = list(write_set)
        if self.pending_threshold > 0:
            self._relieve_the_first(indexes, pending)
        classes = {index: class_of(index) for index in indexes}
        untroubled = max(classes.values()) <= ReplicaClass.READ_ONLY
        if untroubled and not self.regions and self.shuffle is None:
            return tuple(indexes)
        indexes.sort(key=classes.__getitem__)
        if self.shuffle is not None:
            indexes = self._mixed(indexes, classes, self.shuffle)
        if self.regions:
            _try_a_remote_early(indexes, classes)
        return tuple(indexes)

    def _relieve_the_first(self, indexes: list[int], pending: Callable[[int], int]) -> None:
        waiting = {index: pending(index) for index in indexes}
        least = min(indexes, key=waiting.__getitem__)
        if waiting[indexes[0]] >= waiting[least] + self.pending_threshold:
            indexes.remove(least)
            indexes.insert(0, least)

    @staticmethod
    def _mixed(indexes: Sequence[int], classes: dict[int, ReplicaClass], random: Random) -> list[int]:
        mixed: list[int] = []
        for replica_class in ReplicaClass:
            group = [index for index in indexes if classes[index] is replica_class]
            if replica_class in SHUFFLED_CLASSES:
                random.shuffle(group)
            mixed += group
        return mixed


def _try_a_remote_early(indexes: list[int], classes: dict[int, ReplicaClass]) -> None:
    plain = [classes[index].plain for index in indexes]
    if ReplicaClass.REMOTE not in plain:
        return
    place = plain.index(ReplicaClass.REMOTE)
    leading = next((i for i, replica in enumerate(plain) if replica is not ReplicaClass.LOCAL), len(plain))
    indexes.insert(min(MAX_LOCAL_BEFORE_REMOTE, leading), indexes.pop(place))
