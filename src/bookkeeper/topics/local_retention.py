"""Stores a topic's local retention in the ledgers of a partition's completed segments (spec broker §2.9).

A ledger is read when it is first seen, and again only to be changed. A mistake changes only where a read is served.

Bookies may have evicted a ledger that gets pinned, so it must be marked for repair. The mark must follow the pin,
because repair clears the mark of a tiered ledger. So the pin is first stored with an eviction time, which has no
effect on a pinned ledger, and which is removed after the mark. Whoever finds a pin with a time marks the ledger again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from ..client.client import BookKeeper
from ..errors import NoSuchLedger, StreamConflictError
from ..metadata.api import Versioned
from ..metadata.cluster_state.tier_record import (
    NEVER,
    LocalRetention,
    can_be_uploaded,
    local_retention,
    tier_record,
    with_local_retention,
)
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.update import update_ledger
from ..runtime.concurrency import gather_bounded
from ..runtime.steps import one_by_one
from ..streams.formats.segment import SegmentMetadata, Truncation
from .tier_settings import LocalPolicy

CONCURRENT_LEDGERS = 8


class _Known(NamedTuple):
    """What a ledger's metadata showed when it was last read or written."""

    size: int
    retention: LocalRetention | None
    """None if the ledger is deleted, or cannot be uploaded."""


def stored_segments(segments: Sequence[SegmentMetadata]) -> dict[int, SegmentMetadata]:
    """Return the completed segments that have readable records, oldest first, by the ledger that holds them now."""
    retained = (each for each in segments if each.completed and each.truncation is not Truncation.TRUNCATED)
    return {each.stored_ledger_id: each for each in retained if each.stored_ledger_id is not None}


class LocalRetentions:
    """The local retention of one partition's ledgers, for as long as one broker leads it.

    It calls `on_sooner` after it has made an uploaded ledger due sooner, which bookies notice only in a scan.
    """

    def __init__(self, client: BookKeeper, default_ms: int, on_sooner: Callable[[], None]) -> None:
        self._ledgers = client.context.driver.ledgers
        self._marks = client.context.driver.underreplication
        self._default_ms = default_ms
        self._on_sooner = on_sooner
        self._known: dict[int, _Known] = {}

    async def apply(
        self, policy: LocalPolicy, segments: Sequence[SegmentMetadata], is_current: Callable[[], Awaitable[bool]]
    ) -> None:
        """Give the ledgers of all of a partition's segments what the policy asks for. Raises `MetadataError`.

        Raises `StreamConflictError` if there is something to change, and `is_current` denies that the policy applies.
        """
        stored = stored_segments(segments)
        self._known = {ledger_id: known for ledger_id, known in self._known.items() if ledger_id in stored}
        unknown = [ledger_id for ledger_id in stored if ledger_id not in self._known]
        await gather_bounded(self._read, unknown, CONCURRENT_LEDGERS)

        changes = []
        newer_bytes = 0
        async for ledger_id, segment in one_by_one(reversed(stored.items())):
            known = self._known[ledger_id]
            evict_ms = policy.evict_ms(completed_ms=segment.completed_ms, newer_bytes=newer_bytes)
            wanted = LocalRetention(ledger_id, evict_ms, policy.pinned)
            if known.retention not in (None, wanted):
                changes.append(wanted)
            newer_bytes += known.size
        if changes and not await is_current():
            raise StreamConflictError("the partition has another leader or local retention")
        oldest_first = reversed(changes)  # the order in which bookies evict
        await gather_bounded(self._change, oldest_first, CONCURRENT_LEDGERS)

    async def _read(self, ledger_id: int) -> None:
        try:
            self._note((await self._ledgers.read(ledger_id, fresh=True)).value)
        except NoSuchLedger:  # retention or compaction has removed it since the listing
            self._known[ledger_id] = _Known(0, None)

    def _note(self, metadata: LedgerMetadata) -> None:
        retention = local_retention(metadata) if can_be_uploaded(metadata) else None
        self._known[metadata.ledger_id] = _Known(max(metadata.length, 0), retention)

    async def _change(self, wanted: LocalRetention) -> None:
        with suppress(NoSuchLedger):
            current = await self._ledgers.read(wanted.ledger, fresh=True)
            if wanted.pinned:
                changed = await self._pin(current)
            else:
                changed = await self._set_time(current, wanted)
            self._note(changed.value)

    async def _set_time(self, current: Versioned[LedgerMetadata], wanted: LocalRetention) -> Versioned[LedgerMetadata]:
        changed = await update_ledger(
            self._ledgers,
            wanted.ledger,
            current,
            lambda metadata: local_retention(metadata) != wanted,
            lambda metadata: with_local_retention(metadata, wanted),
        )
        record = tier_record(changed.value)
        if record is not None:
            default_due = record.time_ms + self._default_ms
            if due_ms(wanted, default_due) < due_ms(local_retention(current.value), default_due):
                self._on_sooner()
        return changed

    async def _pin(self, current: Versioned[LedgerMetadata]) -> Versioned[LedgerMetadata]:
        ledger_id = current.value.ledger_id
        pinned = LocalRetention(ledger_id, pinned=True)
        unmarked = LocalRetention(ledger_id, evict_ms=NEVER, pinned=True)

        def is_unpinned(metadata: LedgerMetadata) -> bool:
            return not local_retention(metadata).pinned

        def with_pin(metadata: LedgerMetadata) -> LedgerMetadata:
            may_be_evicted = tier_record(metadata) is not None
            return with_local_retention(metadata, unmarked if may_be_evicted else pinned)

        def is_unmarked(metadata: LedgerMetadata) -> bool:
            return local_retention(metadata) == unmarked

        current = await update_ledger(self._ledgers, ledger_id, current, is_unpinned, with_pin)
        if is_unmarked(current.value):
            bookies = {bookie for ensemble in current.value.ensembles.values() for bookie in ensemble}
            await self._marks.mark(ledger_id, sorted(bookies))
        return await update_ledger(
            self._ledgers, ledger_id, current, is_unmarked, lambda metadata: with_local_retention(metadata, pinned)
        )


def due_ms(retention: LocalRetention, default: int) -> int:
    """Return the time from which bookies evict an uploaded ledger, unless their disks are short of space."""
    if retention.pinned:
        return NEVER + 1  # not even under pressure
    return default if retention.evict_ms is None else retention.evict_ms
