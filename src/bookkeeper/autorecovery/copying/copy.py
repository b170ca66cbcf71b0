"""Copies a ledger's entries from the bookies that have them to those that need them (spec autorecovery-admin §5.3).

- Entries are copied in batches of about `Pace.piece` bytes. The bookie limits a batch read. For single reads the count
  is estimated from the sizes seen so far, beginning with `rereplicationEntryBatchSize`.
- The stored bytes are verified and written unchanged, as recovery adds, which pass fences.
- The next batch is read while one is written, so at most two are in memory.
- The first failure ends the copy. Entries already written are harmless, because no metadata refers to them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Container, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass

from ...client.adds.encoding import RECOVERY_FLAGS
from ...client.context import ClientContext
from ...client.reads.replicas import Replicas
from ...client.wire.add_channel import AddChannel
from ...errors import BKError, ReadError, from_code
from ...protocol.codec import AddEncoder
from ...runtime import TaskScope
from ...types import BookieId, WriteFlag
from ..fragments import Fragment
from ..moves import copies
from ..space import Space
from ..stats import WorkerStats
from .pace import SMALL_PIECE, Pace
from .sources import Sources
from .yielding import Yielding

MAX_SINGLE_READS = 256
"""The most entries in a batch of single reads. Later entries may be larger than the estimate."""

BATCH_ENTRIES = 1024
"""The most entries in a batch read, which bounds how long it occupies the event loops of worker and target."""


@dataclass(slots=True)
class Progress:
    """The entries and stored bytes copied so far, each counted once however many bookies needed it."""

    entries: int = 0
    bytes: int = 0

    @property
    def entry_size(self) -> int:
        """The average size of the copied entries, at least 1."""
        return max(1, self.bytes // max(1, self.entries))


@dataclass(slots=True)
class Batch:
    """A batch of entries to copy, and which of them each target bookie needs."""

    needed: Mapping[BookieId, Sequence[int]]
    entries: Mapping[int, bytes]
    """The stored bytes of each entry, by id."""
    read_seconds: float
    """The time that reading them took."""
    yields: bool = False
    """Whether a target is slow, and its writers come first."""


class Copier:
    """Copies entries of one ledger from its surviving replicas to target bookies."""

    def __init__(
        self,
        context: ClientContext,
        replicas: Replicas,
        master_key: bytes,
        pace: Pace,
        first_batch: int,
        stats: WorkerStats,
        space: Space | None = None,
        yielding: Yielding | None = None,
    ) -> None:
        """Create a copier. `first_batch` is the number of entries to read before their sizes are known."""
        self._context = context
        self._replicas = replicas
        self._master_key = master_key
        self._pace = pace
        self._first_batch = first_batch
        self._stats = stats
        self._space = space
        self._yielding = yielding
        self.progress = Progress()

    async def copy(
        self,
        fragment: Fragment,
        chosen: Mapping[int, BookieId],
        avoided: Sequence[BookieId] = (),
        only: Container[int] | None = None,
    ) -> None:
        """Copy the entries that some ensemble indexes must store to the bookies `chosen` for them.

        `only` restricts the entries, and `avoided` bookies are read last. Raises `ReadError` for an entry without a
        readable copy, and the `BKError` of a target that rejects a write or has no room.
        """
        targets = _Targets(self._context, fragment.ledger_id, self._master_key)
        tasks = TaskScope(self._context.runtime, "copier", lambda *_: None)  # the caller reports the failure
        writing: asyncio.Task[None] | None = None
        try:
            async for batch in self._batches(fragment, chosen, avoided, only):
                if writing is not None:
                    await writing
                writing = tasks.spawn(self._write(targets, batch), name="copies")
            if writing is not None:
                await writing
        finally:
            await tasks.close()
            targets.close()

    async def probe(self, fragment: Fragment, entry_ids: Sequence[int], avoided: Sequence[BookieId]) -> None:
        """Read entries without copying them. Raises `ReadError` for one that has no readable copy."""
        await self._read(Sources(self._context, self._replicas, fragment, avoided), entry_ids)

    async def _batches(
        self,
        fragment: Fragment,
        chosen: Mapping[int, BookieId],
        avoided: Sequence[BookieId],
        only: Container[int] | None,
    ) -> AsyncIterator[Batch]:
        """Read the entries of a fragment that the target bookies need, in throttled batches."""
        sources = Sources(self._context, self._replicas, fragment, avoided)
        at = fragment.first
        while at <= fragment.last:
            spared = await self._yielding.spared(self._replicas.metadata) if self._yielding else frozenset()
            sources.avoided |= spared
            yields = not spared.isdisjoint(chosen.values())
            started, piece = self._context.runtime.now(), SMALL_PIECE if yields else self._pace.piece
            entries = await sources.read_batch(at, min(BATCH_ENTRIES, fragment.last + 1 - at), piece, chosen)
            count = max(entries) + 1 - at if entries else self._next_count(piece)
            needed = copies(fragment, chosen, at, at + count - 1)
            if only is not None:
                needed = {bookie: [entry for entry in wanted if entry in only] for bookie, wanted in needed.items()}
            needed = {bookie: wanted for bookie, wanted in needed.items() if wanted}
            at += count
            if not entries:
                entries = await self._read(sources, sorted({entry for wanted in needed.values() for entry in wanted}))
            sizes, seconds = [*map(len, entries.values())], self._context.runtime.now() - started
            if sizes:
                self.progress.entries += len(sizes)
                self.progress.bytes += sum(sizes)
                self._stats.read(sizes, seconds)
                written = sum(len(entries[entry]) for wanted in needed.values() for entry in wanted)
                await self._pace.spend(max(sum(sizes), written))  # several targets may need the same entries
            if needed:
                yield Batch(needed, entries, seconds, yields)

    def _next_count(self, piece: int) -> int:
        if not self.progress.entries:
            return min(self._first_batch, MAX_SINGLE_READS)
        return max(1, min(MAX_SINGLE_READS, piece // self.progress.entry_size))

    async def _read(self, sources: Sources, entry_ids: Sequence[int]) -> dict[int, bytes]:
        try:
            return await sources.read(entry_ids)
        except ReadError:
            self._stats.NUM_ENTRIES_UNABLE_TO_READ_FOR_REPLICATION += 1
            raise

    async def _write(self, targets: _Targets, batch: Batch) -> None:
        by_bookie = {bookie: [len(batch.entries[i]) for i in wanted] for bookie, wanted in batch.needed.items()}
        if self._space is not None:
            await self._space.take({bookie: sum(each) for bookie, each in by_bookie.items()})
        sizes = [size for each in by_bookie.values() for size in each]
        yielding = self._yielding if batch.yields else None
        async with yielding.turn(sum(sizes), batch.read_seconds) if yielding else nullcontext():
            started = self._context.runtime.now()
            await targets.write(batch)
            seconds = self._context.runtime.now() - started
        self._stats.written(sizes, seconds)
        self._pace.took(batch.read_seconds + seconds)


class _Targets:
    """Writes batches of entries to the target bookies, and receives their responses as an `AddSink`."""

    def __init__(self, context: ClientContext, ledger_id: int, master_key: bytes) -> None:
        self._context = context
        self._ledger_id = ledger_id
        self._version = context.bookies.add_version(WriteFlag.NONE)
        self._encoder = AddEncoder(self._version, master_key, None, RECOVERY_FLAGS)
        self._channels: dict[BookieId, AddChannel] = {}
        self._pending: dict[BookieId, set[int]] = {}
        self._done: asyncio.Future[None] | None = None

    async def write(self, batch: Batch) -> None:
        """Send the entries, and wait until each is acknowledged by every bookie that needs it.

        Raises the `BKError` of the first bookie that fails.
        """
        assert self._done is None or self._done.done(), "one batch at a time"
        self._pending = {bookie: set(wanted) for bookie, wanted in batch.needed.items()}
        self._done = asyncio.get_running_loop().create_future()
        for bookie, wanted in batch.needed.items():
            frames = [self._encoder.encode_packaged(self._ledger_id, entry, batch.entries[entry]) for entry in wanted]
            self._channel(bookie).send(b"".join(frames), len(wanted))
        await self._done

    def _channel(self, bookie: BookieId) -> AddChannel:
        channel = self._channels.get(bookie)
        if channel is None:
            channel = self._context.bookies.open_add_channel(bookie, self._ledger_id, self, version=self._version)
            self._channels[bookie] = channel
        return channel

    def close(self) -> None:
        """Close the channels to the target bookies."""
        for channel in self._channels.values():
            channel.close()

    def on_add_responses(self, bookie: BookieId, acked: list[int], failed: list[tuple[int, int]]) -> None:
        if failed:
            entry_id, code = failed[0]
            self._fail(from_code(code, f"{bookie} rejected the copy", ledger_id=self._ledger_id, entry_id=entry_id))
            return
        pending = self._pending.get(bookie, set())
        pending.difference_update(acked)
        if not pending:
            self._pending.pop(bookie, None)
        if not self._pending and self._done is not None and not self._done.done():
            self._done.set_result(None)

    def on_channel_lost(self, _bookie: BookieId, error: BKError) -> None:
        self._fail(error)

    def on_writable(self, bookie: BookieId) -> None:
        """Do nothing: a batch is small, so it is sent without flow control."""

    def on_watched(self, connection: object) -> None:
        """Do nothing: a copy confirms no entry."""

    def _fail(self, error: BKError) -> None:
        if self._done is not None and not self._done.done():
            self._done.set_exception(error)
