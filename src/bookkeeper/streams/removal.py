"""Deletes many idle streams in one transaction, without their locks (spec streams §10.4).

The transaction deletes all records of each stream, and lists its ledgers as expired receipts. It fails if a client has
entered a lock, because that directory then has a child, or has changed a record. So it never deletes a stream in use,
and no ledger goes before its stream. The ledgers are deleted afterwards, or after a crash by the next expiry.

The transaction also deletes the truncation mark, whose path names the stream's life. So it cannot hit a later stream of
that name, and the truncations and changes of settings that are in flight fail.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from typing import TypeVar

from ..errors import MetadataSerializationError, NoSuchLedgerOnMetadataError, StreamError, Unsupported, VersionConflict
from ..metadata.api import Versioned
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.transactions import TreeTransaction
from ..metadata.tree import Delete, parent_of
from ..runtime.concurrency import AT_ONCE, gather_bounded
from ..runtime.tasks import both, overlapped
from .catalog.pages import segment_records
from .catalog.paths import IDENTIFIER, LAYOUT_VERSION, SIDE_RECORDS, LogPaths, parse_allocation, parse_max_segment
from .catalog.retired_names import shows_retired
from .context import NamespaceContext
from .formats.segment import decode_segment
from .ledgers import MARK, is_marked, is_unused, marked_with
from .retention.policies import StreamPolicy

T = TypeVar("T")

MAX_RECORDS = 500
"""A stream with more records or ledgers is deleted in steps, under its lock."""


@dataclass(slots=True)
class IdleStream:
    """What a transaction has read of a stream that it may be able to delete."""

    paths: LogPaths
    life: int
    records: list[str]
    ledger_ids: list[int] = field(default_factory=list)
    """Those of its segments."""
    spare: int | None = None
    """The ledger for its next segment."""
    ledgers: dict[int, Versioned[LedgerMetadata]] = field(default_factory=dict)
    """The ledgers to delete."""


async def make_marks(tx: TreeTransaction, streams: Sequence[LogPaths]) -> None:
    """Create the truncation marks that `find_idle` needs."""
    await tx.prefetch(path for paths in streams for path in (paths.root, paths.version, parent_of(paths.truncation(0))))
    for paths in streams:
        root, layout = await tx.peek(paths.root), await tx.peek(paths.version)
        if root is not None and layout is not None and layout.data == LAYOUT_VERSION:
            await tx.get(paths.version)
            tx.make(paths.truncation(root.write_id))


async def find_idle(
    tx: TreeTransaction, context: NamespaceContext, streams: Sequence[LogPaths], confirm: Callable[[], Awaitable[T]]
) -> tuple[list[IdleStream], list[LogPaths], T]:
    """Return the streams that `delete_idle` can delete, and those that need their lock. Missing ones are omitted.

    Also return the result of `confirm`, which is called once the transaction is tied to each stream's life.
    """
    receipts, namespace = context.receipts(StreamPolicy()), context.path
    entries = parent_of(receipts.expired_path(0))
    shared = [*(f"{namespace}/{each.directory}" for each in SIDE_RECORDS), entries, parent_of(entries)]
    own = [path for each in streams for path in (each.top, each.root, *each.fixed, each.retired, each.retired_names)]
    await tx.prefetch([*shared, *own], [path for each in streams for path in (each.top, each.root, *each.directories)])
    existing = [each for each in streams if await tx.peek(each.segments) is not None]
    idle = [found for each in existing if (found := await _listed(tx, each))]
    await tx.prefetch(path for each in idle for path in (*each.records, *each.paths.side_records(each.life)))
    idle = [each for each in idle if await _note_ledgers(tx, each)]
    listed = [receipts.expired_path(ledger_id) for each in idle for ledger_id in each.ledger_ids]
    reading = overlapped(tx.prefetch(listed), gather_bounded(partial(_read_ledgers, context), idle, AT_ONCE))
    are_marked, confirmed = await both(reading, confirm())
    idle = [*compress(idle, are_marked)]
    taken = {each.paths for each in idle}
    return idle, [each for each in existing if each not in taken], confirmed


async def _listed(tx: TreeTransaction, paths: LogPaths) -> IdleStream | None:
    """List a stream's records. Return None if it is in use, long, being renamed, or has leftovers of compaction."""
    root, layout = await tx.peek(paths.root), await tx.peek(paths.version)
    if root is None or layout is None or layout.data != LAYOUT_VERSION:
        return None
    if any([await tx.children(path) for path in (paths.lock, paths.read_lock, paths.compaction)]):
        return None
    records = [f"{paths.root}/{name}" for name in await tx.children(paths.root)]
    if not {*paths.fixed}.issuperset(records):
        return None
    for directory in paths.segments, paths.aborted, paths.subscribers:
        records += [f"{directory}/{name}" for name in await tx.children(directory)]
    subscribers = await tx.children(paths.subscribers)
    locks = [f"{paths.subscribers}/{name}/readLock" for name in subscribers]
    if len(records) + len(locks) > MAX_RECORDS:
        return None
    await tx.prefetch(locks, locks)
    if any([await tx.children(path) for path in locks]):
        return None
    return IdleStream(paths, root.write_id, [paths.root, *records, *locks])


async def _note_ledgers(tx: TreeTransaction, stream: IdleStream) -> bool:
    """Note a stream's ledger ids. Return False if it has too many, is offloaded or damaged, or lacks its mark."""
    paths = stream.paths
    if await tx.peek(paths.truncation(stream.life)) is None or await tx.peek(paths.offload(stream.life)) is not None:
        return False
    with suppress(StreamError, Unsupported):
        for name in await tx.children(paths.segments):
            node = await tx.peek(path := paths.segment(name))
            segments = map(decode_segment, segment_records(path, node.data) if node else ())
            stream.ledger_ids += [each.stored_ledger_id for each in segments if each.stored_ledger_id is not None]
        allocation = await tx.peek(paths.allocation)
        stream.spare = parse_allocation(allocation.data if allocation else b"", paths.allocation)
        return len(stream.ledger_ids) <= MAX_RECORDS
    return False


async def _read_ledgers(context: NamespaceContext, stream: IdleStream) -> bool:
    """Read the ledgers that still exist. Return False if one is damaged, has no creator's id to list it with, or is an
    open segment's. A writer that has lost its lock may still use that one, so it must be fenced under the lock."""

    async def read(ledger_id: int) -> None:
        with suppress(NoSuchLedgerOnMetadataError):
            found = await context.client.get_versioned_metadata(ledger_id, fresh=True)
            if ledger_id in stream.ledger_ids or is_unused(found.value):
                stream.ledgers[ledger_id] = found

    with suppress(MetadataSerializationError):
        await gather_bounded(read, [*stream.ledger_ids, *([] if stream.spare is None else [stream.spare])], AT_ONCE)
        are_closed = all(each.value.closed for key, each in stream.ledgers.items() if key in stream.ledger_ids)
        return are_closed and all(is_marked(each.value) for each in stream.ledgers.values())
    return False


async def delete_idle(tx: TreeTransaction, context: NamespaceContext, streams: Sequence[IdleStream]) -> None:
    """Delete the streams' records. Call `delete_ledgers` after the commit."""
    receipts = context.receipts(StreamPolicy())
    for stream in streams:
        paths = stream.paths
        for path in stream.records:
            if not path.startswith(f"{paths.subscribers}/"):  # a Spark job stores its position without a lock
                await tx.get(path)
            tx.delete(path)
        for path in paths.side_records(stream.life):
            await tx.get(path)
            tx.delete(path)
        top = await tx.peek(paths.top)
        if top is not None and not top.data and [*await tx.children(paths.top)] == [IDENTIFIER]:
            tx.delete(paths.top)
        counter = await tx.get(paths.segments)
        was_written = counter is not None and parse_max_segment(counter.data, paths.segments)
        if was_written and not shows_retired(paths, await tx.peek(paths.retired), await tx.peek(paths.retired_names)):
            tx.make(paths.retired)
        for ledger_id, found in stream.ledgers.items():
            tx.put(receipts.expired_path(ledger_id), found.value.custom_metadata[MARK])


async def delete_ledgers(context: NamespaceContext, streams: Sequence[IdleStream]) -> list[Delete]:
    """Delete the ledgers that `delete_idle` has listed. Return the deletions of the records that list them."""
    ledgers = {ledger_id: found for stream in streams for ledger_id, found in stream.ledgers.items()}

    async def delete(ledger_id: int) -> None:
        try:
            await context.client.context.driver.ledgers.remove(ledger_id, ledgers[ledger_id].version)
        except VersionConflict:
            await context.ledgers.delete(ledger_id, marked_with(ledgers[ledger_id].value.custom_metadata[MARK]))

    await gather_bounded(delete, ledgers, AT_ONCE)
    return [Delete(path) for path in map(context.receipts(StreamPolicy()).expired_path, ledgers)]
