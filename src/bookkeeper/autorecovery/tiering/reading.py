"""Reads a ledger's entries from its bookies, and groups them into the blocks that the bucket stores."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing
from itertools import takewhile
from typing import NamedTuple

from ...client.context import ClientContext
from ...client.reads.replicas import Replicas
from ...metadata.ledger_metadata import LedgerMetadata
from ...types import BookieId
from ..checker import digest_of
from ..copying.sources import Sources
from ..fragments import Fragment, fragments_of

READ_BYTES = 1 << 20
BATCH_ENTRIES = 20_000
SINGLE_READS = 256
"""The most entries that are requested at once where batch reads fail."""
OPEN_SINGLE_READS = 16


class Run(NamedTuple):
    """Consecutive entries, with their digests."""

    first_entry: int
    entries: list[bytes]


async def read_blocks(
    context: ClientContext, metadata: LedgerMetadata, entry_ids: range, avoided: Collection[BookieId], block_bytes: int
) -> AsyncGenerator[Run, None]:
    """Yield these entries in order, verified, except those whose loss was accepted. Raises `ReadError`.

    `avoided` are the bookies to read from last.
    """
    async with aclosing(_read_runs(context, metadata, entry_ids, avoided, block_bytes)) as runs:
        async for block in _in_blocks(runs, block_bytes):
            yield block


async def _read_runs(
    context: ClientContext, metadata: LedgerMetadata, entry_ids: range, avoided: Collection[BookieId], read_bytes: int
) -> AsyncGenerator[Run, None]:
    replicas = Replicas(context, metadata, digest_of(metadata))
    read_bytes = min(read_bytes, READ_BYTES)
    entry_size = 1 + metadata.length // max(metadata.last_entry_id + 1, 1)
    single_reads = min(SINGLE_READS, 1 + read_bytes // entry_size)
    if not metadata.closed:  # the size of its entries is not known
        single_reads = OPEN_SINGLE_READS
    for whole in fragments_of(metadata, entry_ids.stop - 1):
        fragment = whole.part(entry_ids.start, entry_ids.stop - 1)
        sources = Sources(context, replicas, fragment, avoided)
        indexes = range(metadata.ensemble_size)
        entry_id = fragment.first
        while entry_id <= fragment.last:
            wanted = _next_range(fragment, entry_id)
            if not wanted:
                entry_id += 1
                continue
            found = await sources.read_batch(entry_id, len(wanted), read_bytes, indexes)
            if entry_id not in found:
                found = await sources.read(wanted[:single_reads])
            entries = [found[each] for each in takewhile(found.__contains__, wanted)]
            yield Run(entry_id, entries)
            entry_id += len(entries)


def _next_range(fragment: Fragment, first: int) -> range:
    """Return the ids for one batch read, up to a lost entry. It is empty if `first` itself is lost."""
    ids = range(first, min(first + BATCH_ENTRIES, fragment.last + 1))
    lost = fragment.lost
    if lost is None:
        return ids
    return range(first, next((each for each in ids if each in lost), ids.stop))


async def _in_blocks(runs: AsyncGenerator[Run, None], block_bytes: int) -> AsyncGenerator[Run, None]:
    """Join adjacent runs until they have most of `block_bytes`. A full batch read has a little less than its limit."""
    block: Run | None = None
    size = 0
    async for run in runs:
        if block is not None:
            is_adjacent = run.first_entry == block.first_entry + len(block.entries)
            if not is_adjacent or size > block_bytes // 2:
                yield block
                block = None
        if block is None:
            block = Run(run.first_entry, [])
            size = 0
        block.entries.extend(run.entries)
        size += sum(map(len, run.entries))
    if block is not None:
        yield block
