"""Admission control: decides how much a micro-batch reads (spec streams §17.4). Pure.

Spark supports one limit at a time; here entries, bytes and records may all be limited, and the tightest applies. A
batch is shared among a query's sources in proportion to their backlog, and each gets something while the limit allows.
Sizes are a ledger's averages. An entry or record that exceeds a limit is read by itself, so a query always advances.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

Cost = tuple[float, float, float]
"""The size of a read in entries, bytes and records."""


class Backlog(NamedTuple):
    """The number of unread entries in a ledger, and their average size."""

    entries: int
    entry_bytes: float
    entry_records: float = 1.0

    def cost(self, entries: int) -> Cost:
        return entries, entries * self.entry_bytes, entries * self.entry_records


@dataclass(frozen=True, slots=True)
class Limits:
    """The maximum size of a micro-batch, over all streams or ledgers of a query. None means no limit."""

    entries: int | None = None
    bytes: int | None = None
    records: int | None = None

    @property
    def none(self) -> bool:
        return self == UNLIMITED

    def load(self, cost: Cost) -> float:
        """Return how full a read of this size would make a micro-batch, where 1.0 means that a limit is reached."""
        limits = (self.entries, self.bytes, self.records)
        return max((used / limit for used, limit in zip(cost, limits, strict=True) if limit is not None), default=0.0)


UNLIMITED = Limits()


@dataclass(frozen=True, slots=True)
class MinBatch:
    """The minimum size of a micro-batch, and the longest wait for it."""

    entries: int = 0
    """The number of unread entries to wait for: the option `minEntriesPerTrigger`."""
    delay: float = 900.0
    """The longest wait for enough entries, in seconds: the option `maxTriggerDelay`."""
    counts_records: bool = False
    """Whether to count records in place of entries, as the option `minOffsetsPerTrigger` does."""

    def is_due(self, entries: int, waited: float | None) -> bool:
        """Return whether enough entries are waiting, or enough time has passed, to run a micro-batch. `waited` is the
        seconds since the previous batch, or None for the driver's first batch, which is always due."""
        return waited is None or waited >= self.delay or entries >= self.entries


def entry_shares(backlogs: Mapping[str, Sequence[Backlog]], limits: Limits) -> dict[str, int]:
    """Return how many entries a micro-batch takes from each stream or raw ledger, in proportion to its backlog."""
    counts = {name: sum(part.entries for part in parts) for name, parts in backlogs.items()}
    loads = {name: sum(limits.load(part.cost(part.entries)) for part in parts) for name, parts in backlogs.items()}
    if (total := sum(loads.values())) <= 1:
        return counts
    served: list[str] = []
    left = 1.0
    for name in sorted(filter(counts.get, counts), key=lambda name: -counts[name]):
        needed = limits.load(backlogs[name][0].cost(1))
        if needed > left and served:
            break
        served.append(name)
        left -= needed
    shares = {name: _fill(backlogs[name], limits, max(0.0, left) * (loads[name] / total)) for name in served}
    return dict.fromkeys(counts, 0) | shares


def record_shares(backlogs: Mapping[str, Sequence[Cost]], limits: Limits) -> dict[str, int]:
    """Return how many records a micro-batch takes from each stream, given the size of each of its unread segments."""
    counts = {name: sum(int(records) for _, _, records in parts) for name, parts in backlogs.items()}

    def load(records: int) -> float:
        shares = _apportion(counts, records)
        costs = [_prefix(backlogs[name], share) for name, share in shares.items()]
        return limits.load((sum(cost[0] for cost in costs), sum(cost[1] for cost in costs), records))

    most = min(sum(counts.values()), limits.records or sum(counts.values()))
    if limits.entries is not None or limits.bytes is not None:
        most = min(most, max(1, bisect_right(range(1, most + 1), 1 + 1e-9, key=load)))
    return _apportion(counts, most)


def _apportion(counts: Mapping[str, int], records: int) -> dict[str, int]:
    """Divide records among streams by the largest remainder method, giving each at least one if possible."""
    shares, total = dict.fromkeys(counts, 0), sum(counts.values())
    names = sorted((name for name, count in counts.items() if count), key=counts.__getitem__)
    if records < len(names):
        return shares | dict.fromkeys(names[len(names) - records :], 1)
    while names and counts[names[0]] * records < total:
        name = names.pop(0)
        shares[name], records, total = 1, records - 1, total - counts[name]
    shares |= {name: counts[name] * records // total for name in names}
    left = records - sum(shares[name] for name in names)
    for name in sorted(names, key=lambda name: -(counts[name] * records % total))[:left]:
        shares[name] += 1
    return shares


def _prefix(parts: Sequence[Cost], records: float) -> tuple[float, float]:
    """Estimate the entries and bytes that a stream's first `records` unread records occupy."""
    entries = size = 0.0
    for part in parts:
        if records <= 0:
            break
        taken = min(1.0, records / part[2]) if part[2] else 0.0
        entries, size, records = entries + taken * part[0], size + taken * part[1], records - part[2]
    return entries, size


def _fill(parts: Sequence[Backlog], limits: Limits, room: float) -> int:
    """Return how many unread entries of one stream or ledger to put in a micro-batch. The first entry is always taken,
    and further entries may use up to the fraction `room` of the batch's size limits."""
    taken = 1
    for number, part in enumerate(parts):
        count = part.entries - (number == 0)
        each = limits.load(part.cost(1))
        fits = count if each * count <= room else int(room / each)
        taken += fits
        room -= fits * each
        if fits < count:
            break
    return taken
