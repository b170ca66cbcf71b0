"""Caches the lists of registered bookies for replication workers."""

from __future__ import annotations

import logging

from ..client.context import ClientContext
from ..errors import CorruptMetadata, MetadataError, NoSuchBookie
from ..metadata.api import MetadataDriver, Mode
from ..metadata.cluster_state.bookie_records import BookieRecords
from ..metadata.cluster_state.tier_reports import TIERING
from ..types import BookieId

log = logging.getLogger(__name__)

CACHE_SECONDS = 1.0
"""How long the lists are cached."""


class BookieCache:
    """Caches the registered bookies briefly, because workers need them for every ledger.

    A stale list is harmless: a bookie that has left does not respond, and one that has returned still has its data.
    Code that declares bookies lost, such as the auditor, reads the store instead.
    """

    def __init__(self, driver: MetadataDriver, context: ClientContext) -> None:
        self._driver = driver
        self._context = context
        self._seen_at = float("-inf")
        self._writable: frozenset[BookieId] = frozenset()
        self._read_only: frozenset[BookieId] = frozenset()
        self._java: dict[BookieId, bool] = {}
        self._refilling: dict[BookieId, bool] = {}
        self._tiering: dict[BookieId, bool] = {}

    async def writable(self) -> frozenset[BookieId]:
        """Return the writable bookies. Raises `MetadataError`."""
        await self._refresh()
        return self._writable

    async def available(self) -> frozenset[BookieId]:
        """Return the writable and the read-only bookies. Raises `MetadataError`."""
        await self._refresh()
        return self._writable | self._read_only

    async def is_java(self, bookie: BookieId) -> bool:
        """Whether the bookie may be Java's, whose default engine cannot list entries. Raises `MetadataError`."""
        await self._refresh()
        if bookie not in self._java:
            try:
                properties = (await self._driver.discovery.info(bookie)).properties
            except (NoSuchBookie, CorruptMetadata):
                return True
            self._java[bookie] = "ledgerStorage" not in properties
        return self._java[bookie]

    async def supports_tiering(self, bookie: BookieId) -> bool:
        """Whether the bookie is registered, and can serve a ledger from the bucket. Raises `MetadataError`."""
        await self._refresh()
        if (supports := self._tiering.get(bookie)) is None:
            try:
                supports = self._tiering[bookie] = TIERING in (await self._driver.discovery.info(bookie)).properties
            except (NoSuchBookie, CorruptMetadata):
                return False
        return supports

    async def is_refilling(self, bookie: BookieId) -> bool:
        """Whether the bookie was emptied, and still needs its free space for its own data. Raises `MetadataError`."""
        await self._refresh()
        if bookie not in self._refilling:
            self._refilling[bookie] = await BookieRecords(self._driver).is_in_first_refill_round(bookie)
        return self._refilling[bookie]

    def invalidate(self) -> None:
        """Expire the cache, so that the next call reads the metadata store."""
        self._seen_at = float("-inf")

    async def _refresh(self) -> None:
        """Reload the bookies and refresh the placement policy, if the cache has expired."""
        now = self._context.runtime.now()
        if now - self._seen_at < CACHE_SECONDS:
            return
        await self._context.placement.refresh()
        try:
            await self._context.placement.load_groups()
        except MetadataError as error:  # an ACL on that record must not stop the repair of other ledgers
            log.debug("cannot read the bookie groups, so confined ledgers are not repaired: %s", error)
        self._writable = (await self._driver.discovery.list(Mode.WRITABLE)).value
        self._read_only = (await self._driver.discovery.list(Mode.READ_ONLY)).value
        self._seen_at, self._java, self._refilling = now, {}, {}
        self._tiering = {}
