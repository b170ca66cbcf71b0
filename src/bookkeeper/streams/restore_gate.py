"""Keeps a client from changing streams until a restored metadata store was rolled forward (spec metadata §12.11).

An early writer would take the number of a segment that only the bookies know. The first client that gets here after
the bookies have reported does the work, so no service and no operator is needed for it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from ..client.client import BookKeeper
from ..errors import BookKeeperError
from ..metadata.cluster_state.roll_forward import RollForwardRecords
from ..metadata.tree import RecordTree
from ..runtime.shielding import shielded

log = logging.getLogger(__name__)

RollForward = Callable[[], Awaitable[object]]


class GateClosed(Exception):
    """The caller must discard what it has read, and wait in `RestoreGate.enter`."""


class RestoreGate:
    """The gate of one open namespace. `tree` is the cluster's store. Without `roll_forward`, it is always open."""

    def __init__(self, client: BookKeeper, tree: RecordTree, namespace: str, roll_forward: RollForward | None) -> None:
        self._context = client.context
        self._tree = tree
        self._namespace = namespace
        self._roll_forward = roll_forward
        self._records: RollForwardRecords | None = None
        self._attempt: asyncio.Task[BookKeeperError | None] | None = None
        self.pending = False
        """Whether the store had yet to be rolled forward at the last check."""
        self.stops_readers = False
        """Set by a broker, whose consumers would take an outdated end for a truncation."""
        self.new_topics: frozenset[str] = frozenset()
        """The topics that the backup lacks, until garbage collection resumes."""

    async def check(self) -> bool:
        """Update `pending` and `new_topics`, and return the former. Raises `MetadataError`."""
        driver = self._context.driver
        self._records = self._records or RollForwardRecords(self._tree, await driver.cluster_directory())
        state = None if await self._records.state() is None else await driver.roll_forward_state()
        self.pending = state is not None and not state.done
        self.new_topics = frozenset(state.new_topics.get(self._namespace, ()) if state else ())
        return self.pending

    async def require_open(self) -> None:
        """Raise `GateClosed` if `enter` would wait. Unlike that, this may run concurrently with a change's reads."""
        if self._roll_forward is not None and await self.check():
            raise GateClosed

    async def enter(self) -> None:
        """Return once streams may change. Raises `MetadataError` while bookies have yet to report or respond."""
        if self._roll_forward is None or not await self.check():
            return
        if self._attempt is None or self._attempt.done():  # a task, so that a caller's timeout wastes no work
            self._attempt = self._context.tasks.spawn(_outcome(self._roll_forward), name="rolling forward")
        if (error := await shielded(self._attempt)) is not None:
            raise error
        await self.check()

    async def follow(self) -> None:
        """Keep up with a restore that an earlier check has found. Call this periodically."""
        if self.pending or self.new_topics:
            await self.enter()

    async def try_enter(self) -> None:
        """Like `enter`, for a client that may only want to read."""
        try:
            await self.enter()
        except BookKeeperError as error:
            log.log(
                logging.WARNING if self.pending else logging.DEBUG, "streams may lack their newest records: %s", error
            )


async def _outcome(roll_forward: RollForward) -> BookKeeperError | None:
    try:
        await roll_forward()
    except BookKeeperError as error:
        return error
    return None
