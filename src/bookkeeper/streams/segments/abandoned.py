"""Makes the last acknowledged records of a dead writer visible (spec streams §8.7).

A record becomes visible through a later entry, which a writer that dies cannot send. Only recovery can then decide
whether the record stays, and recovery fences the writer.

A free lock does not prove that the writer is dead: it keeps appending through an outage of the metadata store. But a
live writer whose lock is in doubt makes its records visible at once. So a segment is recovered only if the lock is free
and the same records stay hidden for `GRACE_SECONDS`. A writer that has nothing hidden is never disturbed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from itertools import count
from typing import NamedTuple

from ...errors import BookieRequestError, BookKeeperError, NoSuchEntryError, NoSuchLedgerError, NotOwnerError
from ...metadata.tree import RecordTree
from ...runtime import TaskScope
from ...runtime.waiting.backoff import Backoff
from ..catalog.paths import INPROGRESS, LogPaths
from ..formats.entry import decode_entry
from ..formats.kinds import is_content
from ..formats.segment import SegmentMetadata
from ..ledgers import MAX_TRAILING_CONTROLS
from .store import SegmentStore
from .windows import NEWEST

log = logging.getLogger(__name__)

GRACE_SECONDS = 2.0

VISIBILITY_CHECK = Backoff(first=0.02, longest=0.5)

RECHECK = Backoff(first=1.0, longest=10.0)
"""Between checks of an open segment without an owner, whose writer may be alive now and die later."""


class Hidden(NamedTuple):
    """The location of the first stored entry of an open segment whose records readers cannot see yet."""

    segment: int
    ledger_id: int
    entry: int


async def is_unattended(tree: RecordTree, paths: LogPaths) -> bool:
    """Return whether a stream's writer seems to have died: a segment is open, but nobody holds the write lock."""
    members = await tree.children(paths.lock, fresh=True)
    if members is None or members.names:
        return False
    listing = await tree.children(paths.segments, fresh=True)
    return listing is not None and any(name.startswith(INPROGRESS) for name in listing.names)


class Abandoned:
    """Detects records that a stream's dead writer left invisible, and calls `recover` to complete their segment."""

    def __init__(
        self,
        tasks: TaskScope,
        tree: RecordTree,
        paths: LogPaths,
        store: SegmentStore,
        recover: Callable[[], Awaitable[None]],
    ) -> None:
        self._tasks = tasks
        self._tree = tree
        self._paths = paths
        self._store = store
        self._recover = recover

    async def hidden(self) -> Hidden | None:
        """Locate the first stored record that readers cannot see yet, if the write lock is free. Changes nothing."""
        if await is_unattended(self._tree, self._paths):
            unfinished = [segment for segment in await self._store.listed(NEWEST) if not segment.completed]
            for segment in unfinished:
                if (found := await self._hidden_in(segment, blocked=segment is not unfinished[0])) is not None:
                    return found
        return None

    async def stuck(self) -> Hidden | None:
        """Locate the first stored record that readers still cannot see after the stream has had no writer for
        `GRACE_SECONDS`. Returns None if there is no such record."""
        found = await self.hidden()
        return found if found is not None and await self._stays(found) else None

    async def wait_until_visible(self) -> None:
        """Wait until readers see every record that was acknowledged before this call. Needs a timeout, because a
        writer may keep its records hidden."""
        for segment in await self._store.listed(NEWEST):
            if segment.completed or (found := await self._hidden_in(segment, blocked=False)) is None:
                continue
            ahead = 1  # acknowledgements are in order, so all of them precede any missing entry
            with suppress(NoSuchEntryError, NoSuchLedgerError, BookieRequestError):
                async with await self._store.open(segment) as ledger:
                    while not ledger.closed:
                        await ledger.read_unconfirmed(found.entry + ahead, found.entry + ahead)
                        ahead *= 2
            for attempt in count():
                await asyncio.sleep(VISIBILITY_CHECK.pause(attempt))
                if (now := await self._hidden_in(segment, blocked=False)) is None or now.entry >= found.entry + ahead:
                    break

    async def _stays(self, found: Hidden) -> bool:
        await asyncio.sleep(GRACE_SECONDS)
        return await self.hidden() == found

    async def recover(self) -> bool:
        """Recover the stream if a dead writer left records that readers cannot see. Return True if recovery ran."""
        found = await self.hidden()
        return found is not None and await self._recover_hidden(found)

    async def _recover_hidden(self, found: Hidden) -> bool:
        if not await self._stays(found):
            return False
        try:
            await self._recover()
        except NotOwnerError:
            return False  # the new owner recovers it
        log.info("stream %s: recovered segment %d, whose writer is gone", self._paths.name, found.segment)
        return True

    async def try_recover(self) -> bool:
        """Recover records that a dead writer left invisible; return whether any were found. Only logs a failure."""
        try:
            if (found := await self.hidden()) is not None:
                await self._recover_hidden(found)
                return True
        except BookKeeperError as error:
            log.warning("stream %s has no writer, and its last records may stay hidden: %s", self._paths.name, error)
        return False

    def start(self) -> asyncio.Task[None] | None:
        """Start and return a task that recovers the stream whenever a dead writer leaves records unreadable."""
        return None if self._tasks.closed else self._tasks.spawn(self.follow(), name="abandoned segments")

    async def follow(self) -> None:
        """Watch the write lock, and recover the stream whenever a dead writer leaves records invisible to readers."""
        for failures in count():
            try:
                async with aclosing(self._tree.watch_children(self._paths.lock)) as listings:
                    async for listing in listings:
                        if listing is not None and not listing.names:
                            await self._until_attended()
                return
            except BookKeeperError as error:
                log.debug("stream %s: cannot check for a dead writer: %s", self._paths.name, error)
                await asyncio.sleep(RECHECK.pause(failures))

    async def _until_attended(self) -> None:
        for attempt in count():
            if not await is_unattended(self._tree, self._paths):
                return
            await self.try_recover()
            await asyncio.sleep(RECHECK.pause(attempt))

    async def _hidden_in(self, segment: SegmentMetadata, *, blocked: bool) -> Hidden | None:
        """Locate a segment's first hidden record. If it is `blocked` by an earlier open segment, all are hidden. That
        happens after the restore of a backup that was taken during a roll."""
        try:
            async with await self._store.open(segment) as ledger:
                if ledger.closed:
                    return Hidden(segment.number, ledger.id, 0) if blocked and ledger.last_add_confirmed >= 0 else None
                first = 0 if blocked else await ledger.read_last_add_confirmed() + 1
                for entry_id in range(first, first + MAX_TRAILING_CONTROLS + 1):
                    try:
                        [entry] = await ledger.read_unconfirmed(entry_id, entry_id)
                    except BookieRequestError:
                        return None  # if only bookies that are down have it, recovery would fail too
                    flags = decode_entry(entry.data, enveloped=segment.enveloped).flags
                    if flags is None or any(map(is_content, flags)):
                        return Hidden(segment.number, segment.ledger_id, entry_id)
        except (NoSuchEntryError, NoSuchLedgerError):
            pass
        return None
