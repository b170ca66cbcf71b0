"""Fetches the entries that writers did not send while this bookie was unavailable (spec autorecovery-admin §4.7).

A writer that skips a bookie names it in the ledger's under-replication mark. Autorecovery acts on such marks, but it
is off by default. Without it, the bookie checks them whenever it registers as writable, and periodically.
After a change of its id, the marks have the former one.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack, aclosing

from ...config import ServerConfiguration
from ...errors import BookKeeperError, CorruptMetadata, MetadataError, NoSuchLedger
from ...metadata.api import UnderreplicatedLedger
from ...metadata.cluster_state.bookie_records import BookieRecords
from ...metadata.cluster_state.restores import RestoreRecords
from ...runtime import Runtime, guarded
from ...runtime.waiting.backoff import Backoff
from ..parts import Parts
from .peers import OpenPeers, Peers

log = logging.getLogger(__name__)

POLL_SECONDS = 2.0
IDLE_SECONDS = 55.0
"""The pause after finding no mark. A writer can also skip a bookie that stays registered."""

RETRY = Backoff(first=2.0, longest=55.0)

BATCH = 256
"""The number of ledgers that are locked together."""


class MissedEntries:
    """Brings a bookie up to date after an absence."""

    def __init__(
        self, runtime: Runtime, config: ServerConfiguration, parts: Parts, open_peers: OpenPeers | None
    ) -> None:
        self._runtime = runtime
        self._config = config
        self._parts = parts
        self._bookie_id = parts.identity.bookie_id
        self._open_peers = open_peers

    async def run(self) -> None:
        """Withdraw the record of the last clean stop, and then catch up until cancelled."""
        try:
            await BookieRecords(self._parts.driver).withdraw_stop(self._bookie_id)
        except MetadataError as error:
            log.info("the record of the last stop is left to expire: %s", error)
        if self._open_peers is None or self._config.autoRecoveryDaemonEnabled:
            return
        state, now = self._parts.state, self._runtime.now
        registrations, due, attempts = 0, 0.0, 0
        while True:
            if state.registrations != registrations:
                registrations, due, attempts = state.registrations, now(), 0
            if now() >= due and not state.read_only:
                done = False
                with guarded("copying missed entries"):
                    try:
                        done = await self._round(self._open_peers)
                    except BookKeeperError as error:
                        log.info("cannot check for missed entries, will retry: %s", error)
                due = now() + (IDLE_SECONDS if done else RETRY.pause(attempts))
                attempts = 0 if done else attempts + 1
            await asyncio.sleep(POLL_SECONDS)

    async def _round(self, open_peers: OpenPeers) -> bool:
        """Try each ledger whose mark may mean this bookie. Returns True if there was nothing to do."""
        driver, storage = self._parts.driver, self._parts.storage
        if await driver.auditor.current() is not None:
            return True
        async with aclosing(driver.underreplication.list()) as marks:
            marked = [mark.ledger_id async for mark in marks if await self._concerns(mark)]
        ledger_ids = [each for each in marked if not storage.is_limbo(each)]  # the refill restores the others first
        async with AsyncExitStack() as stack:
            peers: Peers | None = None
            for start in range(0, len(ledger_ids), BATCH):
                if await self._is_paused():
                    break
                peers = peers or await stack.enter_async_context(
                    open_peers(self._runtime, self._config, self._bookie_id)
                )
                await peers.catch_up(ledger_ids[start : start + BATCH])
        return not marked

    async def _concerns(self, mark: UnderreplicatedLedger) -> bool:
        """Whether the mark names this bookie, or an id that is not in a ledger of this bookie and may be its former."""
        if self._bookie_id in mark.replicas:
            return True
        try:
            record = (await self._parts.driver.ledgers.read(mark.ledger_id)).value
        except (NoSuchLedger, CorruptMetadata):
            return False
        members = {bookie for ensemble in record.ensembles.values() for bookie in ensemble}
        return self._bookie_id in members and not members.issuperset(mark.replicas)

    async def _is_paused(self) -> bool:
        """Whether the operator has disabled repair, or has yet to review a restore of the metadata."""
        driver = self._parts.driver
        if not await driver.underreplication.is_enabled():
            return True
        return await RestoreRecords(driver, await driver.admin.instance_id()).hold() is not None
