"""Periodic maintenance of a namespace by one elected client (spec streams §15.4).

The holder of the lock `<namespace>/.config/leader` recovers abandoned segments, applies retention policies, finishes
interrupted publishes and deletes unused ledgers. Concurrent rounds are safe; the lock only avoids duplicate work.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial

from ..errors import BookKeeperError, StreamNotFoundError
from ..runtime import guarded
from ..runtime.concurrency import gather_bounded
from .catalog import layout
from .catalog.records import create_if_missing
from .compaction.compactor import Compacted
from .context import NamespaceContext
from .publishing.collecting import Collected, Collector
from .retention.policies import StreamPolicy
from .retention.truncation import Retained
from .segments.abandoned import is_unattended
from .segments.orphans import OrphanCollector, Orphans
from .stream import Stream

log = logging.getLogger(__name__)

RESTORE_RETRY_SECONDS = 5.0

STREAMS_AT_ONCE = 64
"""Streams that are examined concurrently, so that their reads share requests. Only one is rewritten at a time."""


@dataclass(frozen=True, slots=True)
class Maintained:
    """The result of one round of maintenance."""

    streams: int
    """The number of streams examined."""
    retained: Mapping[str, Retained] = field(default_factory=dict)
    """The results for the streams that had segments deleted."""
    failed: Mapping[str, BookKeeperError] = field(default_factory=dict)
    """Streams that could not be recovered, purged or compacted, and why. The next round tries again."""
    collected: Collected | None = None
    """The result of cleaning up after publishers; None if that failed."""
    recovered: Sequence[str] = ()
    """Streams in which the last records of a dead writer were made visible."""
    orphans: Orphans | None = None
    """The result of cleaning up after crashed writers; None if that failed."""
    compacted: Mapping[str, Compacted] = field(default_factory=dict)
    """The results for the streams that were compacted or merged, or had replaced ledgers deleted."""


async def maintain(context: NamespaceContext, streams: Sequence[str], orphan_grace: float) -> Maintained:
    """Run one round of maintenance over these streams. A failure in one stream does not affect the others."""
    recovered: list[str] = []
    retained: dict[str, Retained] = {}
    compacted: dict[str, Compacted] = {}
    failed: dict[str, BookKeeperError] = {}
    rewriting = asyncio.Lock()

    async def recover_one(name: str) -> None:
        try:
            if await recover_abandoned(context, name):
                recovered.append(name)
        except StreamNotFoundError:
            pass  # it is gone, or `apply_policy` reports it
        except BookKeeperError as error:
            log.warning("stream %s: the segment of its dead writer could not be recovered: %s", name, error)
            failed[name] = error

    async def apply_policy(name: str) -> None:
        try:
            stream = await Stream.load(context, name)
            if (done := await stream.purge()).deleted:
                retained[name] = done
            may_rewrite = await stream.may_be_compacted(or_merged=True)
            async with rewriting if may_rewrite else nullcontext():
                result = await stream.apply_compaction(orphan_grace=orphan_grace)
            if result.segments or result.merged or result.deleted:
                compacted[name] = result
        except BookKeeperError as error:
            if not await _was_deleted(context, name, error):
                log.warning("stream %s: its policy could not be applied: %s", name, error)
                failed[name] = error

    await gather_bounded(recover_one, streams, STREAMS_AT_ONCE)
    await gather_bounded(apply_policy, streams, STREAMS_AT_ONCE)
    collected: Collected | None = None
    try:
        collected = await Collector(context).collect(lock_timeout=0)
    except BookKeeperError as error:
        log.warning("could not clean up after publishers: %s", error)
    orphans: Orphans | None = None
    try:
        is_segment = partial(_is_segment, context)
        collector = OrphanCollector(context.client, context.tree, context.path, context.ledgers.clock, is_segment)
        orphans = await collector.collect(orphan_grace)
    except BookKeeperError as error:
        log.warning("could not clean up after crashed writers: %s", error)
    await context.receipts(StreamPolicy()).expire()
    return Maintained(
        streams=len(streams),
        retained=dict(sorted(retained.items())),
        failed=dict(sorted(failed.items())),
        collected=collected,
        recovered=sorted(recovered),
        orphans=orphans,
        compacted=dict(sorted(compacted.items())),
    )


async def _was_deleted(context: NamespaceContext, name: str, error: BookKeeperError) -> bool:
    """Return whether a listed stream is gone. One that lacks only some of its records raises the same error."""
    with suppress(BookKeeperError):
        return isinstance(error, StreamNotFoundError) and not await context.logs.exists(name)
    return False


async def recover_abandoned(context: NamespaceContext, name: str) -> bool:
    """Make a dead writer's last records visible, and return whether there were any. A missing stream has none."""
    context.check_writable()
    if not await is_unattended(context.tree, context.logs.paths(name)):
        return False  # the usual case, which is not worth loading the stream for
    return await (await Stream.load(context, name)).abandoned().recover()


async def _is_segment(context: NamespaceContext, name: str, ledger_id: int) -> bool:
    try:
        state = await (await Stream.load(context, name)).segments.load()
    except StreamNotFoundError:
        return False
    return any(segment.stored_ledger_id == ledger_id for segment in state.segments)


async def lead(context: NamespaceContext, round_: Callable[[], Awaitable[Maintained]], interval: float) -> None:
    """Compete for the maintenance lock until cancelled, and call `round_` every `interval` seconds while holding it."""
    directory = layout.MAINTENANCE_LOCK.below(context.path)
    await create_if_missing(context.tree, directory)
    while True:
        with guarded("maintenance of streams"):
            try:
                lock = context.new_lock(directory)
                await lock.acquire(None)
                try:
                    while not lock.lost.is_set():
                        await round_()
                        await _pause(interval, lock.lost)
                finally:
                    await lock.release()
            except BookKeeperError as error:
                log.warning("maintenance of streams was interrupted, and resumes within %g s: %s", interval, error)
        await asyncio.sleep(min(interval, RESTORE_RETRY_SECONDS) if context.gate.pending else interval)


async def _pause(seconds: float, ended: asyncio.Event) -> None:
    try:
        async with asyncio.timeout(seconds):
            await ended.wait()
    except TimeoutError:
        return
