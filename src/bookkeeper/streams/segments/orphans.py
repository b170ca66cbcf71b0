"""Deletes the ledgers that crashed writers left outside every stream (spec streams §7.3).

Before creating a ledger, a writer registers it in a metadata node, its *intent*. Only such ledgers are considered,
never those of Java, Spark tasks or other namespaces. Three conditions make deletion safe without relying on a clock:

1. *No writer can use the ledger.* Maintenance renames the intent, which a writer needs to start a segment, so only
   one of them succeeds. The grace period only keeps slow writers from failing.
2. *The ledger is ours.* Its metadata has the same random value as the intent.
3. *It is empty,* as recovery proves. A writer adds entries only after its segment has started, so entries mean that the
   namespace was restored to an earlier time. Such a ledger is kept and reported.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from ...client.client import BookKeeper
from ...client.cluster_clock import ClusterClock, Reading
from ...errors import BookKeeperError, MetadataError, NoSuchLedgerOnMetadataError, RecordRefused
from ...metadata.cluster_state.orphan_counts import OrphanCounts, publish_counts
from ...metadata.tree import RecordTree
from ...metadata.update import remove_ledger
from ..catalog.intents import StoredIntent, claim_intent, delete_intent, read_intents, update_intent
from ..ledgers import MARK, marked_with

log = logging.getLogger(__name__)

GRACE_SECONDS = 3600.0

IsSegment = Callable[[str, int], Awaitable[bool]]
"""Whether a segment of this stream uses this ledger."""


@dataclass(frozen=True, slots=True)
class Orphans:
    """The ids of ledgers that writers created, and that no stream references."""

    deleted: Sequence[int] = ()
    """Deleted in this round."""
    waiting: Sequence[int] = ()
    """Left for a later round: within the grace period, or their bookies are down."""
    kept: Sequence[int] = ()
    """Never deleted automatically, because they have entries."""


class OrphanCollector:
    """Runs one round of deleting a namespace's orphaned ledgers. Concurrent rounds are safe."""

    def __init__(
        self, client: BookKeeper, tree: RecordTree, namespace: str, clock: ClusterClock, is_segment: IsSegment
    ) -> None:
        self._client = client
        self._driver = client.context.driver
        self._tree = tree
        self._namespace = namespace
        self._clock = clock
        self._is_segment = is_segment
        self._deleted: list[int] = []
        self._waiting: list[int] = []
        self._kept: list[int] = []

    async def collect(self, grace: float) -> Orphans:
        """Delete the empty, unreferenced ledgers first seen at least `grace` seconds ago. Raises `MetadataError`."""
        found = await read_intents(self._tree, self._namespace)
        if found is None:
            return Orphans()
        now = await self._time() if found else None
        for stored in found:
            try:
                claimed = stored if stored.claimed else now and await self._claim(stored, now, grace * 1000)
                if claimed and now:
                    await self._settle(claimed)
                else:
                    (self._kept if stored.intent.has_entries else self._waiting).append(stored.ledger_id)
            except RecordRefused:
                continue  # its writer or another round was faster
            except BookKeeperError as error:
                log.warning("cannot check the unreferenced ledger %d, will retry: %s", stored.ledger_id, error)
                self._waiting.append(stored.ledger_id)
        with suppress(MetadataError):  # advisory, and this client may lack the permission
            counts = OrphanCounts(len(self._waiting), len(self._kept))
            await publish_counts(self._driver.tree, await self._driver.cluster_directory(), self._namespace, counts)
        return Orphans(self._deleted, self._waiting, self._kept)

    async def _time(self) -> Reading | None:
        """Return the current time according to the bookies, or None if orphan collection must be postponed. That is the
        case if too few respond, or after a metadata restore, which may have left outdated ensembles."""
        if await self._driver.gc_suspended():
            return None
        return await self._clock.read(fresh=True)

    async def _claim(self, stored: StoredIntent, now: Reading, grace_ms: float) -> StoredIntent | None:
        """Claim an unused ledger for deletion, so that no writer can use it, and return the updated metadata node that
        tracks it. Return None until `grace_ms` has passed since the ledger was first seen unused."""
        seen = stored.intent.seen
        if grace_ms > 0 and (seen is None or seen > now.latest + grace_ms):  # the latter: by a clock far ahead
            await update_intent(self._tree, stored, replace(stored.intent, seen=now.latest))
            return None
        if grace_ms > 0 and seen is not None and now.earliest - seen < grace_ms:
            return None
        return await claim_intent(self._tree, stored)

    async def _settle(self, claimed: StoredIntent) -> None:
        ledger_id, intent = claimed.ledger_id, claimed.intent
        # A transaction never leaves both an intent and a segment, but an inconsistent copy of the store may.
        if await self._has_mark(ledger_id, intent.mark) and not await self._is_segment(intent.stream, ledger_id):
            if intent.has_entries or not await self._is_empty(ledger_id):
                if not intent.has_entries:
                    log.warning("ledger %d of stream %s is in no segment, but has entries", ledger_id, intent.stream)
                    await update_intent(self._tree, claimed, replace(intent, has_entries=True))
                self._kept.append(ledger_id)
                return
            await remove_ledger(self._driver.ledgers, ledger_id, marked_with(intent.mark.encode(errors="replace")))
            self._deleted.append(ledger_id)
            log.info("deleted the empty ledger %d, which a writer of stream %s left behind", ledger_id, intent.stream)
        await delete_intent(self._tree, claimed)

    async def _has_mark(self, ledger_id: int, mark: str) -> bool:
        try:
            metadata = await self._client.get_ledger_metadata(ledger_id, fresh=True)
        except NoSuchLedgerOnMetadataError:
            return False
        return metadata.custom_metadata.get(MARK) == mark.encode(errors="replace")

    async def _is_empty(self, ledger_id: int) -> bool:
        async with self._client.open_ledger_as_admin(ledger_id, recover=True) as ledger:
            return ledger.last_add_confirmed < 0
