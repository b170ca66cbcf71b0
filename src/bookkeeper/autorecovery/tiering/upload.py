"""Uploads one closed ledger (spec tiering §4, TI-1).

Every entry's digest is verified, every object is read back, and the index is written last. Only then does the ledger
get its tier record. An attempt never deletes anything, because a write of the record that seems to have failed may
have succeeded. The sweep removes what is left over.

The record is stored only if the ledger still has the tier record, or the lack of one, with which the attempt began. So
once a ledger has an intact upload, no earlier attempt can succeed, and the sweep may delete their objects.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial

from ...bucket.bucket import Bucket
from ...bucket.damage import request_scan
from ...bucket.index import INLINE, Block, Index, checksum, compress_block, encode_index
from ...bucket.keys import Upload, new_upload
from ...client.context import ClientContext
from ...client.reads.replicas import Replicas
from ...errors import BucketUnavailable, NotBucketOwner, VersionConflict
from ...metadata.api import Versioned
from ...metadata.cluster_state.tier_config import Position, TierState, Tuning
from ...metadata.cluster_state.tier_record import (
    LocalRetention,
    TierRecord,
    is_distinctive,
    needs_upload,
    tier_record,
    with_local_retention,
    with_tier_record,
)
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.update import update_ledger
from ...protocol.checked_entries import join_entries
from ...types import BookieId
from ..checker import digest_of
from ..copying.sources import Sources
from ..fragments import fragments_of
from .context import TierContext
from .reading import Run, read_blocks

INLINE_BYTES = 256 << 10
"""A ledger that is one block of at most this size is stored in its index, which saves a request per access."""


async def upload_ledger(
    tier: TierContext,
    stored: Versioned[LedgerMetadata],
    position: Position,
    tuning: Tuning,
    avoided: Collection[BookieId],
) -> LedgerMetadata:
    """Upload a ledger, and return its current metadata. That lacks the record if the ledger has changed meanwhile.

    `stored` must have been read after `position` was confirmed. `avoided` are the bookies to read from last.
    Raises `ReadError`, `BucketError`, `MetadataError`.
    """
    metadata = stored.value
    assert needs_upload(metadata)
    upload = new_upload(metadata.ledger_id, position, tier.runtime.random("upload tokens"))
    writer = _ObjectWriter(tier.bucket, upload, tuning.part_bytes)
    entry_ids = range(metadata.last_entry_id + 1)
    async with aclosing(read_blocks(tier.client.context, metadata, entry_ids, avoided, tuning.block_bytes)) as runs:
        async for run in runs:
            await writer.add(run)
    index = await writer.finish(metadata)
    assert index.matches(metadata)

    if index.part_sizes() and not index.is_complete((await tier.bucket.objects_of(upload.ledger_id)).sizes):
        raise BucketUnavailable(f"{tier.bucket.url} does not list the objects of {upload.index_key}")
    record = TierRecord(upload.ledger_id, upload.token, writer.size, tier.runtime.wall_ms())
    return await _store_record(tier, stored, index, record)


async def _store_record(
    tier: TierContext, before: Versioned[LedgerMetadata], index: Index, record: TierRecord
) -> LedgerMetadata:
    config = await tier.read_config()
    if not config.is_active or config.position.generation != index.upload.position.generation:
        raise NotBucketOwner("the bucket's configuration has changed during an upload")

    replaced = tier_record(before.value)
    record = replace(record, unclaimed=replaced.unclaimed if replaced else None)

    def is_unchanged(metadata: LedgerMetadata) -> bool:
        return metadata.closed and index.is_upload_of(metadata) and tier_record(metadata) == replaced

    ledgers = tier.driver.ledgers
    stored = await ledgers.read(record.ledger, fresh=True)
    if is_distinctive(before.value):
        with_record = partial(with_tier_record, record=record)
        stored = await update_ledger(ledgers, record.ledger, stored, is_unchanged, with_record)
    elif stored == before:  # only the version tells this ledger from a later one with the same id
        with suppress(VersionConflict):
            stored = await ledgers.write(record.ledger, with_tier_record(before.value, record), before.version)
    if (await tier.read_config()).state is not TierState.ENABLED:  # the ledger's worker may have passed it already
        await request_scan(tier.config)
    return stored.value


async def probe_entry(context: ClientContext, metadata: LedgerMetadata, entry_id: int) -> None:
    """Raise `ReadError` if an entry that an upload needs has no readable copy."""
    replicas = Replicas(context, metadata, digest_of(metadata))
    for fragment in fragments_of(metadata, metadata.last_entry_id):
        is_lost = fragment.lost is not None and entry_id in fragment.lost
        if fragment.first <= entry_id <= fragment.last and not is_lost:
            await Sources(context, replicas, fragment, ()).read([entry_id])


class _ObjectWriter:
    """Packs the blocks of one upload into parts, and stores them and the index."""

    def __init__(self, bucket: Bucket, upload: Upload, part_bytes: int) -> None:
        self.size = 0
        """The bytes of the stored objects."""
        self._bucket = bucket
        self._upload = upload
        self._part_bytes = part_bytes
        self._blocks: list[Block] = []
        self._part = 0
        self._buffered: list[bytes] = []
        self._buffered_bytes = 0

    async def add(self, run: Run) -> None:
        if self._buffered_bytes >= self._part_bytes:
            await self._store_part()
        body = join_entries(run.entries)
        stored = await self._bucket.workers.submit(compress_block, body)
        block = Block(
            first_entry=run.first_entry,
            entries=len(run.entries),
            part=self._part,
            offset=self._buffered_bytes,
            size=len(stored),
            plain_size=len(body),
            crc=checksum(stored),
        )
        self._blocks.append(block)
        self._buffered.append(stored)
        self._buffered_bytes += len(stored)

    async def finish(self, metadata: LedgerMetadata) -> Index:
        """Store the last part and the index, and return the index."""
        plain = with_local_retention(with_tier_record(metadata, None), LocalRetention(metadata.ledger_id))
        if len(self._blocks) <= 1 and self._buffered_bytes <= min(INLINE_BYTES, self._part_bytes):
            blocks = [block._replace(part=INLINE) for block in self._blocks]
            index = Index(self._upload, plain, blocks, b"".join(self._buffered))
        else:
            await self._store_part()
            index = Index(self._upload, plain, self._blocks)
        await self._store(self._upload.index_key, encode_index(index))
        return index

    async def _store_part(self) -> None:
        data = b"".join(self._buffered)
        self._buffered = []
        self._buffered_bytes = 0
        await self._store(self._upload.part_key(self._part), data)
        self._part += 1

    async def _store(self, key: str, data: bytes) -> None:
        await self._bucket.create(key, data)
        self.size += len(data)
