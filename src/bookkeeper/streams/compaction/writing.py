"""Packs the surviving records of one segment into a new ledger (spec streams §10.7)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import compress

from ...client.writer import LedgerWriter
from ...runtime import Runtime
from ..formats.blocks import RECORD_OVERHEAD, Block, encode_block
from ..formats.entry import encode_entry
from ..formats.keyed import is_tombstone
from ..formats.label import flag_as_draft
from ..formats.stored import StoredRecords

BLOCK_BYTES = 64 << 10
"""The size limit of an entry, unless it has a single record."""


class SurvivorWriter:
    """Writes the records that compaction keeps to a new ledger, created on demand. The caller must close the ledger."""

    def __init__(
        self, create: Callable[[], Awaitable[LedgerWriter]], encode: Callable[[bytes], bytes], runtime: Runtime
    ) -> None:
        """Prepare to write a compacted ledger. `create` creates the ledger, and `encode` wraps records in an entry."""
        self._block_bytes = 100 if runtime.buggify("compaction writes small blocks", 0.5) else BLOCK_BYTES
        self.ledger: LedgerWriter | None = None
        self.blocks = self.records = self.tombstones = self.bytes = 0
        self._create = create
        self._encode = encode
        self._rows: list[tuple[int, int, int, int, bytes]] = []
        self._size = 0

    async def add(self, block: Block, wanted: Sequence[bool]) -> None:
        """Add the block's records whose flag in `wanted` is true to the compacted ledger."""
        records = block.records
        rows = zip(block.entries, records.slots, records.positions, records.txids, records.payloads, strict=True)
        for row in compress(rows, wanted):
            size = RECORD_OVERHEAD + len(row[4])
            if self._rows and self._size + size > self._block_bytes:
                await self._flush(continued=row[0] == self._rows[-1][0])
            self._rows.append(row)
            self._size += size

    async def finish(self, control_records: Sequence[bytes]) -> None:
        """Flush the buffered records to the compacted ledger, then append each control record as a separate entry."""
        if self._rows:
            await self._flush(continued=False)
        if control_records:
            await self._append([encode_entry(each) for each in control_records])

    async def _flush(self, *, continued: bool) -> None:
        entries, slots, positions, txids, payloads = zip(*self._rows, strict=True)
        block = Block(self.records, entries, StoredRecords(slots, None, positions, txids, payloads), continued)
        await self._append([self._encode(encode_block(block))])
        self.blocks += 1
        self.records += len(entries)
        self.tombstones += sum(map(is_tombstone, payloads))
        self._rows, self._size = [], 0

    async def _append(self, entries: Sequence[bytes]) -> None:
        if self.ledger is None:
            self.ledger = await self._create()
            entries = [flag_as_draft(entries[0]), *entries[1:]]
        await self.ledger.append_many(entries)
        self.bytes += sum(map(len, entries))
