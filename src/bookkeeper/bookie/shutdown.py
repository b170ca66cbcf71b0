"""Closes a bookie's components in order, within a time limit (spec bookie-server §1.10).

A clean shutdown unregisters, drains the adds in flight, closes the connections, checkpoints, closes the journals and
the storage, removes the DIRTY marker and saves the checked ledgers. Nothing is acknowledged after the journals are
closed.

After a failure, connections are dropped first and there is no checkpoint. The DIRTY marker stays, and the next start
recovers from disk.

A component that fails to close does not prevent the others from closing. Because a failing disk can block a call
forever, the wait is limited to `shutdownTimeoutMs`, or to `FAILURE_SECONDS` after a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable

from ..config import ServerConfiguration
from ..errors import BookKeeperError, MetadataError
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.bookie_records import BookieRecords
from ..runtime import Runtime, ServiceListener
from .host import dirty
from .life import Life
from .parts import Parts

log = logging.getLogger(__name__)

UNREGISTER_SECONDS = 2.0
"""How long a shutdown waits for each call to the metadata store."""

FAILURE_SECONDS = 10.0
"""The time limit of a shutdown after a failure. It is short because such a shutdown writes no checkpoint."""


def is_explained(error: BaseException) -> bool:
    """Whether the error's root cause is an `OSError` or `BookKeeperError`, which can be logged without a traceback."""
    while error.__cause__ is not None and not isinstance(error, OSError):  # it may wrap a library's exception
        error = error.__cause__
    return isinstance(error, OSError | BookKeeperError)


class Shutdown:
    """Shuts down one bookie, once. Components that startup did not create are None."""

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        life: Life,
        parts: Parts | None,
        listener: ServiceListener | None,
        own_driver: MetadataDriver | None,
    ) -> None:
        """Prepare a shutdown. `own_driver` is the metadata driver to close, or None if the bookie did not open it."""
        self._runtime = runtime
        self._config = config
        self._life = life
        self._parts = parts
        self._listener = listener
        self._own_driver = own_driver
        self._closing = ""  # the component being closed, for messages

    async def run(self, *, orderly: bool) -> bool:
        """Close all of the bookie's components. Returns False if one did not close in time and was abandoned."""
        seconds = self._config.shutdownTimeoutMs / 1000 if orderly else FAILURE_SECONDS
        closing = self._runtime.spawn(self._close_all(orderly), name="bookie-close")
        await asyncio.wait([closing], timeout=seconds)
        if not closing.done():
            await self._give_up(seconds)
            return False
        if (error := closing.exception()) is not None:
            log.error("closing the %s failed", self._closing, exc_info=error)
        return True

    async def _give_up(self, seconds: float) -> None:
        """Abandon a shutdown that timed out after `seconds`, but still try to close the metadata session."""
        log.critical("the %s did not close within %.0f s: exiting anyway", self._closing, seconds)
        self._life.stop_failed()
        if self._own_driver is not None:
            with contextlib.suppress(Exception):
                async with asyncio.timeout(UNREGISTER_SECONDS):
                    await self._own_driver.close()

    async def _close_all(self, orderly: bool) -> None:
        parts = self._parts
        if parts is not None:
            parts.state.running = False
            parts.state.shutting_down = True
        if self._listener is not None:
            await self._guard(self._listener.close(), "listener")
        if parts is not None:
            await self._close_parts(parts, orderly)
        if self._own_driver is not None:
            await self._guard(self._own_driver.close(), "metadata driver")

    async def _close_parts(self, parts: Parts, orderly: bool) -> None:
        service = parts.service
        if orderly:
            await self._guard(_unregister(parts, self._runtime.wall_ms()), "registration")
            await self._guard(service.drain(self._config.shutdownDrainTimeoutMs / 1000), "requests")
        service.drop_connections()
        if not orderly:
            await self._guard(_unregister(parts), "registration")
        await self._guard(service.close(), "connections")
        await self._guard(parts.scope.close(), "tasks")
        await self._guard(parts.downloads.close(), "downloads")
        await self._guard(parts.bucket_link.close(), "bucket")
        flushed = await self._guard(_last_checkpoint(parts, orderly), "checkpoint")
        for journal in parts.journals:
            await self._guard(journal.close(), f"journal {journal.index}")
        flushed = await self._guard(parts.storage.close(), "storage") and flushed
        await self._guard(parts.state.close(), "state")
        await self._guard(parts.disks.close(), "disk monitor")
        await self._guard(parts.stalls.close(), "disk probes")
        if orderly and flushed:
            await self._guard(_advance_generation(parts), "labels")
        await self._guard(parts.generations.close(), "labels")
        if orderly and flushed:
            dirty.clear(self._runtime.files, self._config.ledgerDirectories)
            if not parts.storage.was_damaged:
                parts.checked_ledgers.save()

    async def _guard(self, closing: Awaitable[None], what: str) -> bool:
        """Wait for a component to close. On failure, log it, record it for the exit code and return False."""
        self._closing = what
        try:
            await closing
        except Exception as error:
            log.error("closing the %s failed: %s", what, error, exc_info=None if is_explained(error) else error)
            if what not in ("registration", "metadata driver"):
                self._life.stop_failed()
            return False
        return True


async def _unregister(parts: Parts, clean_stop_ms: int | None = None) -> None:
    """Unregister the bookie. A clean stop is recorded first, so that autorecovery waits for a restart."""
    try:
        async with asyncio.timeout(UNREGISTER_SECONDS):
            if clean_stop_ms is not None and parts.state.registered:
                with contextlib.suppress(MetadataError):  # repair then starts as after a crash
                    await BookieRecords(parts.driver).announce_stop(parts.identity.bookie_id, clean_stop_ms)
            await parts.state.unregister()
    except TimeoutError:
        log.warning("the metadata store does not respond; the registration will expire with the session")


async def _advance_generation(parts: Parts) -> None:
    """Advance the bookie's generation number, which is kept both on disk and in the metadata store. If the disks are
    later restored from a snapshot, their older number reveals the rollback."""
    try:
        async with asyncio.timeout(UNREGISTER_SECONDS):
            await parts.generations.advance(unchanged=not parts.storage.changed)
    except (TimeoutError, MetadataError):
        log.warning("cannot record the stop in the metadata store; a rollback of the last seconds would go unnoticed")


async def _last_checkpoint(parts: Parts, orderly: bool) -> None:
    await parts.checkpointer.close()
    if orderly:
        await parts.checkpointer.flush()
