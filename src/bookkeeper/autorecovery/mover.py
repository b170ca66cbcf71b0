"""Moves replicas to other bookies. Repair, `repair recover`, rebalancing and the Spark jobs all use this sequence.

It keeps one invariant, wherever the process dies: every replica that the metadata names is complete, or its ledger is
marked as under-replicated.

1. *Lock.* A bookie drops a copy that the metadata does not name, but only under the ledger's replication lock.
2. *Copy* every entry, whatever the target already holds.
3. *Verify* every entry id on the target. It does not notice losing entries of a ledger that does not name it yet.
4. *Mark and switch.* The store changes the record only while it has the lock, so a paused mover changes nothing. The
   mark names the old and the new bookies. It makes the old ones keep their copies, and tells repair where those are.
5. *Confirm:* verify again, because the target may have lost entries between 3 and 4. From 4 on it refills itself.
6. *Unmark* and release. After a crash, whoever takes the mark does 5 and 6.

A tiered ledger skips steps 2, 3 and 5, because any bookie that supports tiering serves it from the bucket. Step 4 then
requires that it is still tiered.

A Java bookie removes a dropped copy from its index only after its next checkpoint, together with any entries that it
has received since. Step 5 waits for that checkpoint.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from ..client.context import ClientContext
from ..client.reads.replicas import Replicas
from ..errors import BKError, BookKeeperError, ServiceUnavailable, SessionLost, VersionConflict
from ..metadata.api import LedgerLock
from ..metadata.cluster_state.tier_record import is_tiered
from ..metadata.ledger_metadata import LedgerMetadata, same_ledger
from ..types import BookieId
from .bookie_cache import BookieCache
from .checker import digest_of
from .fragments import Fragment
from .gaps import GapFinder
from .moves import SupersededError, is_moved, moved

log = logging.getLogger(__name__)

JAVA_CHECKPOINTS = 3
"""A move to a Java bookie lasts at least this many `flushInterval`s."""

MAX_CONFLICTS = 20

Changes = Mapping[Fragment, Mapping[int, BookieId]]
"""For each fragment as it was, the new bookies by ensemble index."""

CopyFragment = Callable[[LedgerMetadata, Fragment, Mapping[int, BookieId], Sequence[BookieId]], Awaitable[None]]


class CopyMissingError(BookKeeperError):
    """A target does not have an entry that it has acknowledged, or cannot read it from the bucket."""


class Mover:
    """Moves one ledger's replicas under its replication lock: copies, verifies, and then updates the metadata.

    `Repair.locked` takes the lock, and afterwards confirms the moves and clears the mark.
    """

    def __init__(
        self,
        context: ClientContext,
        bookie_cache: BookieCache,
        lock: LedgerLock,
        copy: CopyFragment,
        flush_seconds: float,
    ) -> None:
        self._context = context
        self._bookie_cache = bookie_cache
        self._lock = lock
        self._copy = copy
        self._java_seconds = JAVA_CHECKPOINTS * flush_seconds
        self._stable_at = float("-inf")
        self._unconfirmed: list[tuple[LedgerMetadata, Changes]] = []

    @property
    def unstable_seconds(self) -> float:
        """The remaining time in which a Java target may still discard its new copy."""
        return max(0.0, self._stable_at - self._context.runtime.now())

    async def move(self, record: LedgerMetadata, changes: Changes, avoided: Sequence[BookieId] = ()) -> LedgerMetadata:
        """Copy fragments to their new bookies, and then update the ensembles. Returns the new metadata."""
        await self.copy(record, changes, avoided)
        return await self.commit(record, changes)

    async def copy(self, record: LedgerMetadata, changes: Changes, avoided: Sequence[BookieId] = ()) -> None:
        """Copy fragments to their new bookies, reading from `avoided` last. Raises `ReadError`, or a target's
        `BKError`."""
        for fragment, chosen in changes.items():
            assert fragment.settled
            if is_tiered(record):
                await self._require_tiering(chosen.values())
                continue
            for target in chosen.values():
                if target not in fragment.ensemble and await self._bookie_cache.is_java(target):
                    self._stable_at = self._context.runtime.now() + self._java_seconds
            await self._copy(record, fragment, chosen, avoided)

    async def _require_tiering(self, targets: Iterable[BookieId]) -> None:
        for target in targets:
            if not await self._bookie_cache.supports_tiering(target):
                raise CopyMissingError(f"{target} is down or cannot read from the bucket; start it, or upgrade it")

    async def commit(self, record: LedgerMetadata, changes: Changes) -> LedgerMetadata:
        """Verify the new replicas, update all changed ensembles atomically, and return the new metadata.

        Raises `CopyMissingError`, `BKError`, `MetadataError`; `SupersededError` if a fragment changed meanwhile.
        """
        await self._verify(record, changes)
        self._unconfirmed.append((record, changes))  # first, because a write that fails may have been applied
        return await self._switch(record, changes)

    async def confirm(self) -> bool:
        """Verify the moved replicas a second time, and return whether there were any. Raises as `commit` does.

        A move that fails this check is reverted if its old bookies are running.
        """
        if not self._unconfirmed:
            return False
        await asyncio.sleep(self.unstable_seconds)
        failure: BookKeeperError | None = None
        for record, changes in reversed(self._unconfirmed):
            try:
                await self._verify(record, changes)
            except (ServiceUnavailable, SessionLost):
                raise
            except (CopyMissingError, BKError) as error:
                failure = error
                await self._revert(record, changes)
        if failure is not None:
            raise failure
        return True

    async def _verify(self, record: LedgerMetadata, changes: Changes) -> None:
        if is_tiered(record):
            return
        finder = GapFinder(Replicas(self._context, record, digest_of(record)))
        for fragment, chosen in changes.items():
            for index, target in chosen.items():
                read_all = await self._bookie_cache.is_java(target)
                entry_id = await finder.first_missing(fragment.with_bookies(chosen), index, verify=read_all)
                if entry_id is not None:
                    raise CopyMissingError(
                        f"{target} does not return its new copy of entry {entry_id}; check its disks and try again"
                    )

    async def _switch(self, record: LedgerMetadata, changes: Changes) -> LedgerMetadata:
        pairs = [(old.ensemble[index], new) for old, chosen in changes.items() for index, new in chosen.items()]
        for _ in range(MAX_CONFLICTS):
            stored = await self._context.driver.ledgers.read(record.ledger_id, fresh=True)
            changed = stored.value
            if not same_ledger(record, changed):
                raise SupersededError(f"ledger {record.ledger_id} was deleted and created again while it was copied")
            if all(is_moved(changed, fragment, chosen) for fragment, chosen in changes.items()):
                return changed
            if is_tiered(record) and not is_tiered(changed):
                raise SupersededError(f"ledger {record.ledger_id} needs local copies again, and none was made")
            for fragment, chosen in changes.items():
                changed = moved(changed, fragment, chosen)
            with suppress(VersionConflict):
                await self._lock.write_marked(changed, stored.version, sorted(set().union(*pairs)))
                _log_moves(changes)
                return changed
        raise SupersededError(f"ledger {record.ledger_id} has too many concurrent changes; try again")

    async def _revert(self, record: LedgerMetadata, changes: Changes) -> None:
        back = {
            fragment.with_bookies(chosen): {index: fragment.ensemble[index] for index in chosen}
            for fragment, chosen in changes.items()
        }
        available = await self._bookie_cache.available()
        if all(available.issuperset(sources.values()) for sources in back.values()):
            with suppress(SupersededError):
                await self._switch(record, back)


def _log_moves(changes: Changes) -> None:
    for fragment, chosen in changes.items():
        log.info(
            "ledger %d, entries %d to %d: now on %s instead of %s",
            *(fragment.ledger_id, fragment.first, fragment.last),
            *(", ".join(chosen.values()), ", ".join(fragment.ensemble[index] for index in chosen)),
        )
