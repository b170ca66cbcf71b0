"""Gets the open segments of streams off the read-only bookies that a drain empties (spec autorecovery-admin §7.7).

A stream writer leaves a read-only bookie by itself, so the drain first waits. A segment that stays has no writer, or
one of release 0.4.0 or earlier. Its ledger is closed under the stream's lock: a broker yields that, and a writer that
keeps it is not fenced. The ledgers of other applications are never closed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

from .. import Namespace, open_namespace
from ..client.client import BookKeeper
from ..errors import BookKeeperError, ConfigurationError, NoSuchLedgerOnMetadataError, StreamNotFoundError
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime.concurrency import gather_bounded
from ..streams.catalog.intents import read_intents
from ..streams.ledgers import is_marked, replaceable_read_only
from ..streams.maintenance import STREAMS_AT_ONCE
from ..streams.namespaces.discovery import find_namespaces
from ..streams.segments.windows import NEWEST
from ..streams.stream import Stream
from ..types import BookieId

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
WAIT_SECONDS = 15.0
"""The wait for writers ends when none has left for this long."""

LOCK_SECONDS = 10.0


class OpenSegments:
    """Releases the open ledgers that block one drain. `warn` receives the reason for each stream that stays."""

    def __init__(self, client: BookKeeper, drained: Collection[BookieId], warn: Callable[[str], None]) -> None:
        self._client = client
        self._drained = frozenset(drained)
        self._warn = warn
        self._staying: set[int] = set()

    async def release(self, ledger_ids: Collection[int]) -> bool:
        """Return whether any of these ledgers has stopped blocking the drain. Raises `BKError`, `MetadataError`."""
        now, placement = self._client.context.runtime.now, self._client.context.placement
        left = {
            ledger_id: record
            for ledger_id, record in (await self._blocking(set(ledger_ids) - self._staying)).items()
            if self._drained.intersection(replaceable_read_only(placement, record))
        }
        deadline = now() + WAIT_SECONDS
        while any(map(is_marked, left.values())) and now() < deadline:
            await asyncio.sleep(POLL_SECONDS)
            before, left = left, await self._blocking(left)
            if len(left) < len(before):
                deadline = now() + WAIT_SECONDS
        for path in await find_namespaces(self._client.context.driver.tree) if left else ():
            with suppress(ConfigurationError):  # it belongs to another cluster
                async with open_namespace(path, client=self._client) as namespace:
                    await self._close_in(namespace, left)
        self._staying.update(left)
        return len(await self._blocking(ledger_ids)) < len(ledger_ids)

    async def _blocking(self, ledger_ids: Collection[int]) -> dict[int, LedgerMetadata]:
        """Read the metadata of those ledgers whose next entries would still go to a drained bookie."""

        async def read(ledger_id: int) -> LedgerMetadata | None:
            with suppress(NoSuchLedgerOnMetadataError):
                return await self._client.get_ledger_metadata(ledger_id, fresh=True)
            return None

        return {
            record.ledger_id: record
            for record in await gather_bounded(read, sorted(ledger_ids), STREAMS_AT_ONCE)
            if record is not None and not record.closed and self._drained.intersection(record.last_ensemble[1])
        }

    async def _close_in(self, namespace: Namespace, ledgers: dict[int, LedgerMetadata]) -> None:
        if namespace.context.federation is not None:
            return
        for each in await read_intents(namespace.context.tree, namespace.path) or ():
            if each.ledger_id in ledgers and is_marked(ledgers[each.ledger_id]):
                await self._close(each.ledger_id)  # its writer died before it could start the segment
        names = [name async for name in namespace.list(recursive=True)]
        await gather_bounded(partial(self._close_segments, namespace, ledgers), names, STREAMS_AT_ONCE)

    async def _close_segments(self, namespace: Namespace, ledger_ids: Collection[int], name: str) -> None:
        try:
            stream = await Stream.load(namespace.context, name)
            if found := [each for each in await stream.segments.listed(NEWEST) if each.ledger_id in ledger_ids]:
                lock = await stream.lock(LOCK_SECONDS)
                try:
                    for segment in found:
                        await self._close(segment.ledger_id)
                finally:
                    await lock.release()
        except StreamNotFoundError:
            pass
        except BookKeeperError as error:
            self._warn(f"warning: stream {name} in {namespace.path} may stay open until its writer restarts: {error}")

    async def _close(self, ledger_id: int) -> None:
        with suppress(NoSuchLedgerOnMetadataError):
            async with self._client.open_ledger_as_admin(ledger_id, recover=True):
                log.info("closed ledger %d, which has no writer, to drain its bookie", ledger_id)
