"""Stores the entries of ledgers that have no upload yet in objects of recovery points (spec sites §3).

A cut's new entries share *packs*, because an object per ledger and minute would cost too many requests. Entries stay
in packs for an hour, and are then stored again in an object of their ledger's own. That bounds the manifest, and lets
the packs go, with whatever they have of deleted ledgers.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import AsyncExitStack, aclosing
from functools import partial
from itertools import groupby
from operator import attrgetter

from ..autorecovery.checker import digest_of
from ..autorecovery.tiering.context import TierContext
from ..autorecovery.tiering.reading import Run, read_blocks
from ..bucket import keys
from ..bucket.index import checksum, compress_block
from ..bucket.manifest import Row, encode_table
from ..client.reads.replicas import Replicas
from ..client.wire.results import EXPLICIT_NEGATIVES
from ..errors import BucketUnavailable, NoSuchLedger, ReadError
from ..metadata.cluster_state.tier_config import Position, Tuning
from ..protocol.checked_entries import join_entries
from ..protocol.entry import length_of
from ..runtime.concurrency import concurrently
from ..types import BookieId
from .tracking import Tracked

OBJECT_PARTS = 2
"""An object of a recovery point has up to this many times the bytes of an upload's part."""
OWN_OBJECTS_AT_ONCE = 2
"""Each holds up to three copies of an object in memory."""


class _ObjectWriter:
    """Joins blocks into objects of one kind. After a failure it stores nothing more, so no ledger gets a gap."""

    def __init__(self, tier: TierContext, position: Position, kind: str, object_bytes: int) -> None:
        self._bucket = tier.bucket
        self._new_token = partial(keys.new_token, position, tier.runtime.random("point tokens"))
        self._kind = kind
        self._object_bytes = object_bytes
        self._lock = asyncio.Lock()
        self._token = self._new_token()
        self._blocks: list[bytes] = []
        self._size = 0
        self._when_stored: list[Callable[[], None]] = []
        self._has_failed = False

    async def add(self, first: int, count: int, body: bytes, on_stored: Callable[[Row], None] | None = None) -> Row:
        """Add a block, and return where it will be. `on_stored` is called once the bucket has it."""
        stored = await self._bucket.workers.submit(compress_block, body)
        async with self._lock:
            if self._size >= self._object_bytes:
                await self._store()
            row = Row(
                first_entry=first,
                entries=count,
                token=self._token.encode(),
                is_packed=self._kind == keys.PACK,
                offset=self._size,
                size=len(stored),
                plain_size=len(body),
                crc=checksum(stored),
            )
            self._blocks.append(stored)
            self._size += len(stored)
            if on_stored is not None:
                self._when_stored.append(partial(on_stored, row))
            return row

    async def flush(self) -> None:
        async with self._lock:
            if self._blocks:
                await self._store()

    async def _store(self) -> None:
        if self._has_failed:
            raise BucketUnavailable(f"an object of a recovery point could not be stored in {self._bucket.url}")
        self._blocks = [b"".join(self._blocks)]
        self._has_failed = True
        await self._bucket.create(keys.point_key(self._token, self._kind), self._blocks[0])
        self._has_failed = False
        for note in self._when_stored:
            note()
        self._token = self._new_token()
        self._blocks = []
        self._size = 0
        self._when_stored = []


class Packer:
    """Stores the entries of one cut. `avoided` are the bookies to read from last. Calls raise `BucketError`."""

    def __init__(self, tier: TierContext, position: Position, tuning: Tuning, avoided: Collection[BookieId]) -> None:
        self._tier = tier
        self._context = tier.client.context
        self._position = position
        self._tuning = tuning
        self._avoided = avoided
        self._packs = self._new_writer(keys.PACK)
        self._own_objects = asyncio.Semaphore(OWN_OBJECTS_AT_ONCE)

    def _new_writer(self, kind: str) -> _ObjectWriter:
        return _ObjectWriter(self._tier, self._position, kind, OBJECT_PARTS * self._tuning.part_bytes)

    async def flush(self) -> None:
        """Store the last pack. Only then do the ledgers have the rows of all that was added."""
        await self._packs.flush()

    # --- new entries ---

    async def add(self, ledger: Tracked, last: int) -> None:
        """Store a ledger's further entries up to `last`, or up to one that was certainly never acknowledged.

        Raises `ReadError` if an entry is unreadable, and `MetadataError`.
        """
        next_entry = ledger.next_entry
        writer: _ObjectWriter | None = None
        async with AsyncExitStack() as held:
            while next_entry <= last:
                try:
                    async with aclosing(self._read(ledger, range(next_entry, last + 1))) as runs:
                        async for run in runs:
                            body = join_entries(run.entries)
                            expected_bytes = len(body) * (last + 1 - next_entry) // len(run.entries)
                            writer = writer or await self._writer_for(ledger, expected_bytes, held)
                            await writer.add(run.first_entry, len(run.entries), body, self._noting(ledger, run))
                            next_entry = run.first_entry + len(run.entries)
                    break
                except ReadError as error:
                    if error.entry_id is None or not await self._is_unacknowledged(ledger, error.entry_id):
                        raise
                    last = error.entry_id - 1
            if writer is not None and writer is not self._packs:
                await writer.flush()

    def _read(self, ledger: Tracked, entry_ids: range) -> AsyncGenerator[Run, None]:
        return read_blocks(self._context, ledger.metadata, entry_ids, self._avoided, self._tuning.block_bytes)

    async def _writer_for(self, ledger: Tracked, expected_bytes: int, held: AsyncExitStack) -> _ObjectWriter:
        """Choose the packs, unless a ledger fills an object by itself. Its entries are then stored only once."""
        if expected_bytes < self._tuning.part_bytes:
            return self._packs
        await held.enter_async_context(self._own_objects)
        return self._new_writer(keys.own_kind(ledger.id))

    def _noting(self, ledger: Tracked, run: Run) -> Callable[[Row], None]:
        return partial(ledger.add, length=length_of(run.entries[-1]), now_ms=self._tier.runtime.wall_ms())

    async def _is_unacknowledged(self, ledger: Tracked, entry_id: int) -> bool:
        """Return whether so many bookies deny an entry that no ack quorum can have had it, as recovery decides."""
        metadata = ledger.metadata
        if metadata.closed:
            return False
        replicas = Replicas(self._context, metadata, digest_of(metadata))
        replies = await concurrently(replicas.one(bookie, entry_id) for bookie in replicas.bookies(entry_id))
        denials = sum(reply.code in EXPLICIT_NEGATIVES for reply in replies)
        if denials <= metadata.write_quorum - metadata.ack_quorum:
            return False
        try:  # repair or a deletion may have taken the copies away
            current = (await self._tier.driver.ledgers.read(ledger.id, fresh=True)).value
        except NoSuchLedger:
            return False
        return not current.closed and current.ensembles == metadata.ensembles

    # --- older entries ---

    async def move_out_of_packs(self, ledger: Tracked) -> None:
        """Store a ledger's packed entries in objects of its own, and all its rows in a table. Raises `ReadError`."""
        async with self._own_objects:
            writer = self._new_writer(keys.own_kind(ledger.id))
            rows = await self._tier.bucket.read_table(ledger.id, ledger.table)
            for is_packed, group in groupby(ledger.rows, attrgetter("is_packed")):
                some = [*group]
                rows += await self._copy(ledger, some, writer) if is_packed else some
            table = await writer.add(0, ledger.next_entry, encode_table(rows))
            await writer.flush()
        ledger.table = table
        ledger.rows = []

    async def _copy(self, ledger: Tracked, packed: list[Row], writer: _ObjectWriter) -> list[Row]:
        """Read these blocks' entries from the bookies again, which joins small blocks and costs no downloads."""
        async with aclosing(self._read(ledger, range(packed[0].first_entry, packed[-1].next_entry))) as runs:
            return [await writer.add(first, len(entries), join_entries(entries)) async for first, entries in runs]
