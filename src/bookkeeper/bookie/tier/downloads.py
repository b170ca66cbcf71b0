"""Downloads indexes and blocks for reads, and shares them among readers (spec tiering §10).

A download is a task of its own, so it outlasts the deadline of the read that began it, and serves that read's retry.
A reader's first request costs one block. Once it proceeds to the next, it gets a range of blocks per request, and one
range in advance. Ranges shrink as readers multiply, so that the two ranges of every reader fit into memory.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from ...bucket.keys import Upload
from ...errors import BucketError, BucketUnavailable, DamagedObject
from ...runtime import Runtime, TaskScope
from ..stats import TierStats
from .block_memory import HOLD_SECONDS, BlockMemory
from .framed import FramedEntries
from .link import BucketLink
from .records import Uploaded

if TYPE_CHECKING:
    from ...bucket.index import Block, Index

log = logging.getLogger(__name__)

RANGE_BYTES = 4 << 20
RANGES_PER_READER = 3
"""A reader has the rest of its range and the next one. The third is a margin for readers that are about to start."""
MAX_DOWNLOADS = 64
ACTIVE_SECONDS = 10.0
"""A ledger counts as having a reader for this long after a read. Prefetching takes no memory from such a reader."""
IDLE_SECONDS = 60.0
"""Blocks and indexes are dropped after this time without a read."""
DAMAGE_SECONDS = 5.0
"""How long damage is remembered, so that a burst of reads does not download a damaged object once for each."""
INDEX_SHARE = 8
"""Indexes get this part of the memory."""
INDEX_BYTES, BLOCK_ROW_BYTES = 4096, 256
"""The memory of a parsed index: a fixed part, and a part for each block."""

_INDEX = -1
"""Stands for the index where a block number is expected."""


@dataclass(slots=True)
class _Source:
    """An upload that is being read."""

    upload: Upload
    used_at: float
    index: Index | None = None
    size: int = INDEX_BYTES
    loading: dict[int, asyncio.Task[BucketError | None]] = field(default_factory=dict)
    """The download of each block that is in flight."""
    damage: dict[int, tuple[float, DamagedObject]] = field(default_factory=dict)
    """When each block was found damaged."""
    has_damage: bool = False
    last_block: int | None = None


class Downloads:
    """The blocks of uploads, in at most `limit` bytes. Callers set their own deadlines."""

    def __init__(self, runtime: Runtime, link: BucketLink, stats: TierStats, limit: int) -> None:
        self._now = runtime.now
        self._link = link
        self._stats = stats
        self._scope = TaskScope(runtime, "downloads")
        self._index_limit = limit // INDEX_SHARE
        self._index_bytes = 0
        self._sources: OrderedDict[Upload, _Source] = OrderedDict()  # least recently used first, as is the next
        self._readers: OrderedDict[Upload, float] = OrderedDict()
        self._in_flight = 0
        self._admission = asyncio.Lock()  # downloads that must wait begin in order
        self._freed = asyncio.Event()
        self.memory = BlockMemory(runtime.now, limit - self._index_limit)

    async def block_with(self, ledger: Uploaded, entry_id: int) -> FramedEntries:
        """Return the block with an entry of the ledger. Raises `BucketUnavailable` and `DamagedObject`."""
        source = self._source_of(ledger.upload)
        index = source.index or await self._await_index(source, ledger)
        number = index.find(entry_id)
        if number is None:
            raise DamagedObject(f"{ledger.upload.index_key} lacks entry {entry_id}")
        is_sequential = source.last_block == number - 1 or (source.upload, number - 1) in self.memory

        while (entries := self.memory.use((source.upload, number))) is None:  # until the caller's deadline
            self._raise_known_damage(source, number)
            if number not in source.loading:
                await self._begin_when_possible(source, number, is_sequential)
            if (download := source.loading.get(number)) is not None:
                error = await asyncio.shield(download)
                if isinstance(error, BucketUnavailable):
                    raise error
        self._note_position(source, number, is_sequential)
        return entries

    def cached_block_with(self, ledger: Uploaded, entry_id: int) -> FramedEntries | None:
        """Return the block with an entry if it is in memory, for a read that continues from the previous block."""
        source = self._sources.get(ledger.upload)
        number = source.index.find(entry_id) if source and source.index else None
        if source is None or number is None or (entries := self.memory.use((source.upload, number))) is None:
            return None
        self._note_position(source, number, is_sequential=True)
        return entries

    def finish(self, ledger: Uploaded, entries: FramedEntries) -> None:
        """Note that a reader has reached the end of a block, whose memory others may now take."""
        source = self._sources.get(ledger.upload)
        if source is not None and source.index is not None and (number := source.index.find(entries.first)) is not None:
            self.memory.spend((source.upload, number))
            self._freed.set()
            if number == len(source.index.blocks) - 1:
                self._readers.pop(source.upload, None)

    def drop_idle(self) -> None:
        self.memory.drop_idle(IDLE_SECONDS)
        self._trim_sources()

    async def close(self) -> None:
        await self._scope.close()

    # --- indexes ---

    def _source_of(self, upload: Upload) -> _Source:
        now = self._now()
        source = self._sources.get(upload)
        if source is None:
            self._trim_sources()
            source = self._sources[upload] = _Source(upload, now)
            self._index_bytes += source.size
        source.used_at = self._readers[upload] = now
        self._sources.move_to_end(upload)
        self._readers.move_to_end(upload)
        return source

    def _trim_sources(self) -> None:
        now = self._now()
        while (oldest := next(iter(self._sources.values()), None)) is not None:
            if self._index_bytes <= self._index_limit and now - oldest.used_at < IDLE_SECONDS:
                return
            del self._sources[oldest.upload]
            self._readers.pop(oldest.upload, None)
            self._index_bytes -= oldest.size

    async def _await_index(self, source: _Source, ledger: Uploaded) -> Index:
        while source.index is None:
            self._raise_known_damage(source, _INDEX)
            if _INDEX not in source.loading:
                async with self._admission:
                    while self._in_flight >= MAX_DOWNLOADS:
                        await self._await_change()
                    if _INDEX not in source.loading and source.index is None:
                        self._spawn(source, [_INDEX], self._download_index(source, ledger))
            elif isinstance(error := await asyncio.shield(source.loading[_INDEX]), BucketUnavailable):
                raise error
        return source.index

    async def _download_index(self, source: _Source, ledger: Uploaded) -> None:
        index = await self._link.bucket().read_index(source.upload)
        self._stats.downloaded_bytes += len(index.inline)
        if not index.has_shape_of(ledger.metadata):  # one that lacks some entries still serves the others
            raise DamagedObject(f"{source.upload.index_key} does not match the ledger's metadata")
        added = len(index.inline) + BLOCK_ROW_BYTES * len(index.blocks)
        if self._sources.get(source.upload) is source:
            self._index_bytes += added
        source.size += added
        source.index = index

    # --- blocks ---

    async def _begin_when_possible(self, source: _Source, number: int, is_sequential: bool) -> None:
        """Wait for memory and a turn, and begin to download a block unless another read has done so meanwhile."""
        async with self._admission:
            while self._is_absent(source, number):
                if is_sequential and self._try_begin(source, number, self._range_bytes(), ACTIVE_SECONDS):
                    return
                if self._try_begin(source, number, 0, HOLD_SECONDS):
                    return
                await self._await_change()

    async def _await_change(self) -> None:
        self._freed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(HOLD_SECONDS / 4):  # nothing signals that a hold has run out
                await self._freed.wait()

    def _note_position(self, source: _Source, number: int, is_sequential: bool) -> None:
        """Prefetch the next range if a sequential reader has entered a block, and has less than a range ahead."""
        has_moved = number != source.last_block
        source.last_block = number
        if not (has_moved and is_sequential) or self._admission.locked():
            return
        assert source.index is not None
        blocks = source.index.blocks
        range_bytes = self._range_bytes()
        ahead = 0
        for following in range(number + 1, len(blocks)):
            ahead += blocks[following].plain_size
            if ahead > range_bytes:
                return
            if self._is_absent(source, following):
                if not source.has_damage:
                    self._try_begin(source, following, range_bytes, ACTIVE_SECONDS)
                return

    def _range_bytes(self) -> int:
        readers, active_from = self._readers, self._now() - ACTIVE_SECONDS
        while readers and next(iter(readers.values())) < active_from:
            readers.popitem(last=False)
        return min(RANGE_BYTES, self.memory.limit // (RANGES_PER_READER * max(1, len(readers))))

    def _is_absent(self, source: _Source, number: int) -> bool:
        return number not in source.loading and (source.upload, number) not in self.memory

    def _try_begin(self, source: _Source, number: int, range_bytes: int, idle_seconds: float) -> bool:
        """Begin to download a range if there is room. After damage it has one block, so intact ones are still read."""
        assert source.index is not None
        adjacent = source.index.adjacent(number, 0 if source.has_damage else range_bytes)
        numbers = [*takewhile(lambda each: self._is_absent(source, each), range(number, number + len(adjacent)))]
        blocks = adjacent[: len(numbers)]
        size = sum(block.plain_size for block in blocks)
        if self._in_flight >= MAX_DOWNLOADS or not self.memory.reserve(size, idle_seconds):
            return False
        self._spawn(source, numbers, self._download_blocks(source, number, blocks))
        return True

    async def _download_blocks(self, source: _Source, first: int, blocks: Sequence[Block]) -> None:
        assert source.index is not None
        try:
            bodies = await self._link.bucket().read_blocks(source.index, blocks)
        except BaseException:
            self.memory.release(sum(block.plain_size for block in blocks))
            raise
        if not source.index.inline:
            self._stats.downloaded_bytes += sum(block.size for block in blocks)
        for number, (block, body) in enumerate(zip(blocks, bodies, strict=True), first):
            if (source.upload, number) in self.memory:  # its source was dropped and opened again meanwhile
                self.memory.release(block.plain_size)
            else:
                entries = FramedEntries(block.first_entry, block.entries, body)
                self.memory.add((source.upload, number), entries, block.plain_size)

    # --- tasks ---

    def _spawn(self, source: _Source, numbers: Sequence[int], download: Coroutine[Any, Any, None]) -> None:
        self._in_flight += 1
        task = self._scope.spawn(self._run(source, numbers, download), name="download")
        task.add_done_callback(lambda _: download.close())  # for a task that was cancelled before it began
        source.loading |= dict.fromkeys(numbers, task)

    async def _run(
        self, source: _Source, numbers: Sequence[int], download: Coroutine[Any, Any, None]
    ) -> BucketError | None:
        """Return a download's error instead of raising it, because no read may be waiting any more."""
        try:
            await download
        except DamagedObject as error:
            self._stats.errors += 1
            source.has_damage = True
            if len(numbers) == 1:
                source.damage[numbers[0]] = (self._now(), error)
            return error
        except BucketUnavailable as error:
            self._stats.errors += 1
            self._link.note_outcome(error)
            return error
        except Exception as error:
            log.exception("a download from the bucket failed unexpectedly")
            return BucketUnavailable(str(error))
        finally:
            self._in_flight -= 1
            self._freed.set()
            for number in numbers:
                del source.loading[number]
        return None

    def _raise_known_damage(self, source: _Source, number: int) -> None:
        if (known := source.damage.get(number)) is not None:
            found_at, error = known
            if self._now() - found_at < DAMAGE_SECONDS:
                raise DamagedObject(str(error))
            del source.damage[number]
