"""Copies the records of consecutive segments into one ledger (spec streams §10.8)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing

from ...client.writer import LedgerWriter
from ...runtime import Runtime
from ..formats.members import Member
from ..formats.segment import NO_LEDGER, SegmentMetadata, Survivors
from ..ledgers import StreamLedgers
from ..retention.merge_choice import joined
from .publication import Publication
from .source import Source
from .writing import SurvivorWriter


async def merge(
    parts: Sequence[SegmentMetadata],
    level: int,
    source: Source,
    publication: Publication,
    ledgers: StreamLedgers,
    runtime: Runtime,
) -> SegmentMetadata:
    """Write the ledger of a merged segment, and return its metadata for the caller to publish."""
    members: list[Member] = []
    entries = records = counted = 0
    async with AsyncExitStack() as opened:

        async def create() -> LedgerWriter:
            return await opened.enter_async_context(await publication.create_ledger(parts[0]))

        writer = SurvivorWriter(create, source.encode_alike, runtime)
        for part in parts:
            async with aclosing(source.blocks(part)) as blocks:
                async for block in blocks:
                    await writer.add(block.shifted(entries, records), [True] * len(block.entries))
            count, size = await _extent(part, ledgers)
            own = Member(part.ledger_id, count, part.records, part.last_entry, part.last_slot)
            members += [own] if part.merged is None else part.members.rows()
            entries, records, counted = entries + count, records + part.records, counted + size
        await writer.finish(())
        assert writer.records == sum(part.stored_records for part in parts)
        ledger_id = NO_LEDGER if writer.ledger is None else writer.ledger.id
        copy = Survivors(ledger_id, writer.blocks, writer.records, entries, 0, 0, 0)
        return await publication.label(joined(parts, members, copy, level, (writer.bytes, counted)), writer.ledger)


async def _extent(part: SegmentMetadata, ledgers: StreamLedgers) -> tuple[int, int]:
    """Return a segment's original number of entries, and the bytes that size limits count for it."""
    if part.survivors is not None:
        return part.survivors.entries, part.counted_bytes or 0
    ledger = await ledgers.metadata(part.ledger_id)
    return max(ledger.last_entry_id, part.last_entry) + 1, max(ledger.length, 0)
