"""Checks throughout a run that every replica that the metadata names is complete or marked (spec safety PI-20).

A replica is complete if its bookie still has every confirmed entry that it acknowledged and that the metadata assigns
to it. An injected data loss excuses nothing: the bookie must answer "unknown" until it has the entries again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from bookkeeper.bookie.bookie import Bookie
from bookkeeper.errors import BookKeeperError, NoLedgerError
from bookkeeper.metadata.cluster_state.tier_record import tier_record
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.stores.records.ledgers import ledger_key
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.quorum.distribution import Distribution

from ..world.cluster import SimulatedCluster
from .history import History, Violation
from .metadata_states import MetadataChecker
from .wire import WireTap

INTERVAL = 3.0
"""Virtual seconds between checks of all replicas. A ledger is also checked whenever its ensembles change."""


class NamedReplicaChecker:
    """Compares the storage of the running bookies with the ledgers' metadata."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        history: History,
        metadata: MetadataChecker,
        tap: WireTap,
        fail: Callable[[BaseException], None],
    ) -> None:
        self._cluster, self._history, self._metadata, self._tap, self._fail = cluster, history, metadata, tap, fail
        self.suspended = False
        """Set from a restore of the metadata until the bookies have compared it with what they store."""
        metadata.listeners.append(self._changed)

    async def run(self) -> None:
        """Check all replicas periodically, until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL)
            self._start(self._metadata.ledger_ids())

    async def check_all(self) -> None:
        """Check all replicas once. No bookie may crash meanwhile."""
        await asyncio.gather(*self._start(self._metadata.ledger_ids()))

    def _changed(self, before: LedgerMetadata | None, now: LedgerMetadata) -> None:
        if now.closed:
            for name, promises in self._tap.promises.items():
                if not self._names(now, name):
                    promises.surplus.add(now.ledger_id)
        if before is not None and before.ensembles != now.ensembles:
            self._start([now.ledger_id])

    def _names(self, metadata: LedgerMetadata, name: str) -> bool:
        return any(self._cluster.bookie_id(name) in ensemble for ensemble in metadata.ensembles.values())

    def _start(self, ledger_ids: list[int]) -> list[asyncio.Task[None]]:
        cluster, tasks = self._cluster, []
        for name in filter(cluster.is_serving, cluster.names):
            work = self._check(name, cluster.bookies[name], ledger_ids)
            tasks.append(cluster.world.spawn_on(cluster.serving[name], work, "check replicas"))
        return tasks

    async def _check(self, name: str, bookie: Bookie, ledger_ids: Iterable[int]) -> None:
        for ledger_id in ledger_ids:
            metadata = self._metadata.current(ledger_id)
            if metadata is None or not self._names(metadata, name) or self._is_excused(bookie, metadata):
                continue
            if not (missing := self._expected(name, metadata)):
                continue
            try:
                missing.difference_update(await bookie.storage.list_entries(ledger_id))
            except NoLedgerError:
                pass
            except (BookKeeperError, OSError, RuntimeError):  # in limbo, unreadable or stopping: it denies nothing
                continue
            if missing and not self._is_excused(bookie, metadata):
                self._fail(
                    Violation(
                        f"{metadata.state.name} ledger {ledger_id} names {name}, which lacks {len(missing)} entries "
                        f"from {min(missing)} on, and nothing marks the replica"
                    )
                )

    def _is_excused(self, bookie: Bookie, metadata: LedgerMetadata) -> bool:
        ledger_id = metadata.ledger_id
        return (
            self.suspended
            or bookie.ending
            or tier_record(metadata) is not None
            or self._metadata.current(ledger_id) is not metadata
            or self._history.is_deleted(ledger_id)
            or bookie.storage.is_limbo(ledger_id)
            or ledger_key(ledger_id) in self._cluster.store.records(Table.MARKS)
        )

    def _expected(self, name: str, metadata: LedgerMetadata) -> set[int]:
        ledger_id, promises, own = metadata.ledger_id, self._tap.promises[name], self._cluster.bookie_id(name)
        last = metadata.last_entry_id if metadata.closed else self._tap.confirmed.get(ledger_id, -1)
        write_set = Distribution(*metadata.quorums).write_set
        given_up = ledger.given_up if (ledger := self._history.ledgers.get(ledger_id)) else ()
        return {
            entry_id
            for entry_id in promises.acked.get(ledger_id, ())
            if entry_id <= last
            and entry_id not in given_up
            and promises.keeps(ledger_id, entry_id)
            and own in map(metadata.ensemble_at(entry_id).__getitem__, write_set(entry_id))
        }
