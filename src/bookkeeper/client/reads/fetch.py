"""Code shared by all reads: sending requests, speculative reads and replica order (spec client §9.4 to §9.7).

Single, range and batch reads, long polls, recovery and repair differ in what they request and in when they are done.
They all use this module to decide which replica comes next, and when.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Self

from ...config import ClientConfiguration
from ...errors import BKError
from ...metadata.cluster_state.tier_record import is_tiered
from ...metadata.ledger_metadata import LedgerMetadata
from ...protocol.digest import Digest
from ...protocol.messages import V2, BatchReadRequest, BatchReadResponse, Request, Response
from ...protocol.stripe import MAX_PERIOD
from ...quorum.distribution import Distribution, schedule_of
from ...quorum.reading import EntryRead
from ...runtime import Runtime, TimerHandle
from ...types import INVALID_ENTRY_ID, BookieId
from ..context import ClientContext
from ..wire.calls import OnReply
from ..wire.results import BOOKIE_UNAVAILABLE, DIGEST_MISMATCH, OK

MAX_RUN_LENGTH = 64
"""Reads switch to another replica after at most this many consecutive entries. A power of two."""

RUN_BYTES = 64 << 10
"""The approximate bytes of consecutive entries to read from one replica before switching to the next. It spreads the
load when entries are large."""

ENTRY_OVERHEAD = 64
"""Approximate bytes that an entry takes on the wire besides its payload."""

SIZE_HISTORY_WEIGHT = 16
"""The weight of the old value in the moving average of a ledger's entry size. Each new entry has weight 1."""

ReadOrders = tuple[tuple[int, ...], ...]
"""The order in which to try replicas: one tuple of ensemble indexes for each write set of an ensemble.

An entry's tuple is at position `entry_id // LedgerReads.run_length % ensemble_size`.
"""

OnDamage = Callable[[BookieId, int], None]
"""A callback that takes the bookie and entry id when a read finds a wrong digest. It may get the same replica twice."""


# --- requests ---


def send(
    context: ClientContext, bookie: BookieId, request: Request, on_reply: OnReply, timeout: float | None = None
) -> None:
    """Send a request. `on_reply` is called exactly once and never synchronously, even if sending fails."""
    # An old bookie closes the connection on a batch read, which must not fail other requests.
    isolated = isinstance(request, BatchReadRequest) and not context.batch_support.is_confirmed(bookie)
    try:
        context.bookies.call(bookie, request, timeout, on_reply, isolated=isolated)
    except BKError as error:
        asyncio.get_running_loop().call_soon(on_reply, error.code, None)


def send_batch_read(context: ClientContext, bookie: BookieId, request: BatchReadRequest, on_reply: OnReply) -> None:
    """Send a batch read, and record whether the bookie supports batch reads. `on_reply` is called exactly once."""

    def learn(code: int, response: Response | None) -> None:
        if response is not None:
            context.batch_support.record_response(bookie)
            if request.stripe and code == OK and isinstance(response, BatchReadResponse) and not response.striped:
                context.batch_support.record_ignored_stripe(bookie, context.runtime.now())
        elif code == BOOKIE_UNAVAILABLE:
            context.batch_support.record_disconnect(bookie, context.runtime.now())
        on_reply(code, response)

    send(context, bookie, request, learn)


def batch_reads_enabled(context: ClientContext) -> bool:
    """Whether the client's settings allow batch reads, which exist only in protocol v2."""
    return context.config.batchReadEnabled and context.bookies.read_version == V2


def stripe_servers(context: ClientContext, ensemble: Sequence[BookieId]) -> set[int]:
    """Return the ensemble indexes of the bookies to which striped batch reads may be sent."""
    if len(ensemble) > MAX_PERIOD or not batch_reads_enabled(context):
        return set()
    support, now = context.batch_support, context.runtime.now()
    return {index for index, bookie in enumerate(ensemble) if support.may_serve_stripes(bookie, now)}


# --- speculation ---


@dataclass(frozen=True, slots=True)
class SpeculationPolicy:
    """The delays between speculative requests, in seconds."""

    first: float
    multiplier: float
    longest: float

    def after(self, delay: float) -> float:
        """Return the seconds to wait before the next speculative request, given the previous `delay`. The result is
        capped at `longest` and rounded half up to milliseconds."""
        return int(min(delay * self.multiplier, self.longest) * 1000 + 0.5) / 1000

    @classmethod
    def for_reads(cls, config: ClientConfiguration) -> Self | None:
        """The delays between speculative entry reads, or None if the settings disable speculative reads."""
        base = config.speculativeReadTimeout
        first = base if config.firstSpeculativeReadTimeout is None else config.firstSpeculativeReadTimeout
        longest = base if config.maxSpeculativeReadTimeout is None else config.maxSpeculativeReadTimeout
        return cls._of(first, config.speculativeReadTimeoutBackoffMultiplier, longest)

    @classmethod
    def for_long_polls(cls, config: ClientConfiguration) -> Self | None:
        """The delays between speculative long polls, or None if the settings disable speculative long polls."""
        return cls._of(
            config.firstSpeculativeReadLACTimeout,
            config.speculativeReadLACTimeoutBackoffMultiplier,
            config.maxSpeculativeReadLACTimeout,
        )

    @classmethod
    def _of(cls, first: int, multiplier: float, longest: int) -> Self | None:
        return cls(first / 1000, multiplier, max(first, longest) / 1000) if first > 0 else None


class SpeculationTimer:
    """Triggers speculative reads: calls `try_next` after each delay, until it returns False or `cancel` is called."""

    __slots__ = ("_handle", "_runtime", "_try_next")

    def __init__(self, runtime: Runtime, policy: SpeculationPolicy | None, try_next: Callable[[], bool]) -> None:
        self._runtime = runtime
        self._try_next = try_next
        self._handle: TimerHandle | None = None
        if policy is not None:
            self._handle = runtime.call_later(policy.first, self._speculate, policy, policy.first)

    @property
    def active(self) -> bool:
        return self._handle is not None

    def cancel(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _speculate(self, policy: SpeculationPolicy, delay: float) -> None:
        again = self._try_next() and self.active  # `try_next` may cancel the timer
        delay = policy.after(delay)
        self._handle = self._runtime.call_later(delay, self._speculate, policy, delay) if again else None


# --- replica order ---


def read_order(context: ClientContext, ensemble: Sequence[BookieId], indexes: Sequence[int]) -> tuple[int, ...]:
    """Sort ensemble indexes so that slow and unavailable bookies come last."""
    if not context.config.reorderReadSequenceEnabled:
        return tuple(indexes)
    return context.placement.reorder_read(ensemble, indexes)


def covering_orders(distribution: Distribution, rotation: int) -> list[list[int]]:
    """Order each write set so that few bookies come first. A bookie reads its whole share of a range from disk, so it
    should also serve all of it. Successive values of `rotation` spread the load."""
    size, quorum = distribution.ensemble_size, distribution.write_quorum

    def rank(index: int) -> tuple[int, int]:
        distance = (index - rotation) % size
        return distance % quorum, distance

    return [sorted(write_set, key=rank) for write_set in distribution.write_sets]


def slower_replicas(read: EntryRead, ensemble: Sequence[BookieId], winner: int) -> Iterator[BookieId]:
    """The bookies to report as slow after a read: all that were asked, except the last one and the one that returned
    the entry (ensemble index `winner`)."""
    return (ensemble[index] for index in read.asked[:-1] if index != winner)


class LedgerReads:
    """The state that all reads of one ledger share: the replica order, and an estimate of the entry size.

    If every bookie of the ensemble has every entry, reads take `run_length` consecutive entries from one replica before
    they switch to the next. The load is still even, but a bookie reads adjacent entries and caches only its share of
    the ledger. All reads of a tiered ledger prefer the same bookies, because each one that is asked downloads it.
    """

    def __init__(
        self,
        context: ClientContext,
        digest: Digest,
        metadata: Callable[[], LedgerMetadata],
        raise_lac: Callable[[int, int], None] = lambda _lac, _length: None,
        on_damage: OnDamage = lambda _bookie, _entry_id: None,
    ) -> None:
        """`raise_lac` is called with each LAC that a bookie reports, and with the ledger's length (0 if unknown)."""
        self.context = context
        self.digest = digest
        self.current_metadata = metadata
        self.raise_lac = raise_lac
        self.on_damage = on_damage
        self.ledger_id = metadata().ledger_id
        self.distribution = distribution = schedule_of(*metadata().quorums)
        self.speculation = SpeculationPolicy.for_reads(context.config)
        self.batches_in_flight = 0
        self.entry_size = 0.0
        """The estimated size in bytes of an entry on the wire, or 0 while it is unknown."""
        self.run_length = 1
        """Reads prefer the same replica for each aligned block of this many consecutive entry ids."""
        self.striped = distribution.ensemble_size > distribution.write_quorum
        self._recent_size = 0.0
        self._estimate_size(INVALID_ENTRY_ID, 0)
        self._orders: dict[tuple[BookieId, ...], ReadOrders] = {}
        self._orders_version: int | None = None  # of the placement, when `_orders` was filled
        self._tiered_of: tuple[LedgerMetadata | None, bool] = None, False
        self._sticky_index: int | None = None
        if context.config.stickyReadSEnabled and not self.striped:
            self._sticky_index = context.runtime.random("sticky reads").randrange(distribution.ensemble_size)

    def is_tiered(self) -> bool:
        """Whether the bookies may read the ledger from the bucket. Each version of the metadata is parsed once."""
        metadata = self.current_metadata()
        if metadata is not self._tiered_of[0]:
            tiered = is_tiered(metadata)
            if tiered != self._tiered_of[1]:
                self._orders.clear()
            self._tiered_of = metadata, tiered
        return self._tiered_of[1]

    def read_orders(self, ensemble: tuple[BookieId, ...]) -> ReadOrders:
        """For each write set, the order in which to try its replicas. Cached until the bookies' health or network
        locations may have changed."""
        version = self.context.placement.version
        if version is None or version != self._orders_version:
            self._orders.clear()
            self._orders_version = version
        tiered = self.is_tiered()
        orders = self._orders.get(ensemble)
        if orders is None:
            sets: Sequence[Sequence[int]] = self.distribution.write_sets
            if tiered:
                sets = covering_orders(self.distribution, self.ledger_id)
            elif self._sticky_index is not None:
                sets = (sets[self._sticky_index],) * len(sets)
            orders = self._orders[ensemble] = tuple(read_order(self.context, ensemble, each) for each in sets)
        return orders

    def batch_order(self, ensemble: tuple[BookieId, ...], rotation: int) -> tuple[int, ...]:
        """The ensemble indexes to try for a batch read, in order. Successive values of `rotation` cycle through the
        write sets, to spread the load. Bookies that may not support batch reads come last."""
        orders = self.read_orders(ensemble)
        support, now = self.context.batch_support, self.context.runtime.now()
        return tuple(sorted(orders[rotation % len(orders)], key=lambda index: support.is_suspect(ensemble[index], now)))

    def can_batch(self, entry_id: int) -> bool:
        """Whether to use batch reads from `entry_id` on: they are enabled, and each write set has a bookie that may
        support them."""
        if not batch_reads_enabled(self.context):
            return False
        ensemble = self.current_metadata().ensemble_at(entry_id)
        if self.striped:
            return not any(map(stripe_servers(self.context, ensemble).isdisjoint, self.distribution.write_sets))
        return self.context.batch_support.any_usable(ensemble, self.context.runtime.now())

    def record_failure(self, index: int, bookie: BookieId, entry_id: int, code: int) -> None:
        """React to a failed read from ensemble index `index`: move sticky reads to the next replica, and report a wrong
        digest to `on_damage`."""
        if self._sticky_index is not None:
            self._sticky_index = (index + 1) % self.distribution.ensemble_size
            self._orders.clear()
        if code == DIGEST_MISMATCH:
            self.on_damage(bookie, entry_id)

    def record_sizes(self, count: int, average: float, last_entry_id: int, ledger_length: int) -> None:
        """Update the entry size estimate after reading `count` payloads of `average` bytes.

        `last_entry_id` and `ledger_length` are the id and the cumulative length of the last entry read.
        """
        weight = count / (count + SIZE_HISTORY_WEIGHT) if self._recent_size else 1.0
        self._recent_size += (max(average, 1.0) - self._recent_size) * weight
        self._estimate_size(last_entry_id, ledger_length)

    def expected_count(self, max_count: int, max_bytes: int) -> int:
        """The approximate number of entries in a batch response with these limits; at least 1."""
        return max(1, min(max_count, int(max_bytes / self.entry_size))) if self.entry_size else max_count

    def _estimate_size(self, entry_id: int, ledger_length: int) -> None:
        """Update `entry_size` and `run_length`, given the last entry read and the ledger's cumulative length there. The
        estimate is the average size of recent entries or, if larger, of a closed ledger's remaining entries."""
        metadata = self.current_metadata()
        remaining = metadata.last_entry_id - entry_id if metadata.closed else 0
        size = max(self._recent_size, (metadata.length - ledger_length) / remaining if remaining > 0 else 0.0)
        self.entry_size = size + ENTRY_OVERHEAD if size else 0.0
        if size and not self.striped:
            self.run_length = 1 << (max(1, min(MAX_RUN_LENGTH, int(RUN_BYTES / self.entry_size))).bit_length() - 1)
