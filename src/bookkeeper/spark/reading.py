"""Reads a task's ranges of ledger entries, in order, as columns.

Ranges are read in *chunks* of about `CHUNK_BYTES`, estimated from the ledger's average entry size. A chunk is one
request. If entries are larger than expected, the response ends early and the rest becomes the next chunk, so at most
`readConcurrency` responses are in memory.

Digests are checked while a response is decoded; a damaged copy is counted and read from another replica. After a failed
read the metadata is reloaded, because re-replication may have moved the fragment. If that does not help, every replica
is probed, so that the error names the bookies and says whether the entry is lost or only unavailable.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import dropwhile

from ..client.client import BookKeeper
from ..client.reads.batch import read_packed
from ..client.reads.columns import PackedRun, decoder
from ..client.reads.fetch import ENTRY_OVERHEAD, LedgerReads
from ..client.reads.prefetch import Prefetcher
from ..client.reads.replicas import Replicas
from ..errors import BookieRequestError, ClientClosedError, NoSuchLedgerError, NoSuchLedgerOnMetadataError
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.digest import Digest, digest_for
from ..runtime.shielding import shielded
from ..runtime.waiting.rate_limit import RateLimit
from ..types import BookieId, DigestType
from .errors import DataLossError, ReplicasUnavailableError
from .options import ReadOptions
from .pieces import Copies, EntryRun
from .planning import EntryRange
from .replicas import check_copies

log = logging.getLogger(__name__)

CHUNK_BYTES = 2 << 20
PAUSES = (0.0, 0.5, 2.0)
"""Seconds before each retry of a read that failed on all replicas."""

SLACK = 2
"""The size limit of a bookie's response to a batch read, as a multiple of the expected size."""


@dataclass
class ReadStats:
    """Counts of the entries and bytes that a task has read, and the damaged replicas and lost entries it found."""

    entries: int = 0
    bytes: int = 0
    damaged: dict[tuple[int, int, BookieId], None] = field(default_factory=dict)
    """Copies with a wrong digest: ledger, entry, bookie."""
    lost: list[tuple[int, int]] = field(default_factory=list)
    """Entries left out because no replica has them: ledger, entry."""

    def report(self) -> None:
        """Log a warning for damaged copies and skipped entries."""
        by_bookie: dict[BookieId, list[str]] = {}
        for ledger_id, entry_id, bookie in self.damaged:
            by_bookie.setdefault(bookie, []).append(f"{ledger_id}:{entry_id}")
        for bookie, copies in by_bookie.items():
            log.warning(
                "bookie %s: %d damaged copies, read from other replicas (ledger:entry %s%s)",
                *(bookie, len(copies), ", ".join(copies[:10]), ", ..." if len(copies) > 10 else ""),
            )
        if self.lost:
            shown = ", ".join(f"{ledger_id}:{entry_id}" for ledger_id, entry_id in self.lost[:10])
            log.warning("skipped %d lost entries (ledger:entry %s)", len(self.lost), shown)


class _Ledger:
    """The metadata, digest algorithm and known damaged replicas of a ledger that a task reads."""

    def __init__(self, bk: BookKeeper, metadata: LedgerMetadata, options: ReadOptions, tally: ReadStats) -> None:
        self.metadata = metadata
        self.digest = digest_of(metadata, options)
        self.bad: Copies = {}
        self._tally = tally
        self.reads = LedgerReads(bk.context, self.digest, lambda: metadata, on_damage=self._damaged)

    def _damaged(self, bookie: BookieId, entry_id: int) -> None:
        self._tally.damaged[self.metadata.ledger_id, entry_id, bookie] = None
        self.bad.setdefault(entry_id, {})[bookie] = None

    def take_bad(self, first: int, last: int) -> Copies:
        """Remove and return what this read has recorded about damaged replicas of the entries `first` to `last`."""
        if not self.bad:
            return {}
        return {entry: self.bad.pop(entry) for entry in list(self.bad) if first <= entry <= last}


def digest_of(metadata: LedgerMetadata, options: ReadOptions) -> Digest:
    """Return the digest algorithm for a ledger's entries. The oldest metadata format names none, and means CRC32."""
    password = options.password_for(metadata.password, metadata.ledger_id)
    return digest_for(metadata.digest_type or DigestType.CRC32, password)


class RangeReader:
    """Reads the entry ranges of one partition, with prefetching and retries."""

    def __init__(
        self,
        bk: BookKeeper,
        ranges: Sequence[EntryRange],
        options: ReadOptions,
        tally: ReadStats,
        *,
        stop_at_deleted: bool = False,
    ) -> None:
        """Prepare to read entry ranges. With `stop_at_deleted`, reading stops without an error at a deleted ledger, and
        the remaining ranges are left in the attribute `unread`."""
        self.unread: list[EntryRange] = []
        """The entry ranges left when reading stopped at a deleted ledger, starting in that ledger."""
        self._stop_at_deleted = stop_at_deleted
        self._bk = bk
        self._ranges = ranges
        self._options = options
        self._tally = tally
        self._ledgers: dict[int, asyncio.Task[_Ledger]] = {}
        self._chunk_bytes = min(CHUNK_BYTES, options.max_batch_bytes)
        self._rate = RateLimit(bk.context.runtime, options.max_bytes_per_second)

    async def pieces(self) -> AsyncGenerator[EntryRun, None]:
        """Yield all entries in order, in consecutive runs. Raises `ReplicaError` if an entry is unreadable."""
        planned = self._chunks()

        def plan(in_flight: int) -> EntryRange | None:
            return next(planned, None) if in_flight < self._options.read_concurrency else None

        chunks = Prefetcher(plan, lambda chunk: asyncio.ensure_future(self._read(chunk)))
        try:
            async for chunk, reading in chunks:
                try:
                    done, piece = await reading
                except NoSuchLedgerOnMetadataError:
                    if not self._stop_at_deleted:
                        raise
                    self.unread = self._from(chunk)
                    return
                if done < chunk.last:
                    chunks.resume(chunk._replace(first=done + 1))
                if piece is not None:
                    self._tally.entries += piece.run.rows
                    self._tally.bytes += piece.run.payload_bytes
                    yield piece
        finally:
            await chunks.aclose()
            left = list(self._ledgers.values())
            for task in left:
                task.cancel()
            if left:
                await asyncio.wait(left)

    def _from(self, chunk: EntryRange) -> list[EntryRange]:
        """Return the entry ranges that this task has left to read, starting with the range `chunk`."""
        own, *later = dropwhile(lambda each: each.ledger_id != chunk.ledger_id or each.last < chunk.first, self._ranges)
        return [own._replace(first=chunk.first), *later]

    def _chunks(self) -> Iterator[EntryRange]:
        for piece in self._ranges:
            average = piece.bytes / piece.entries + ENTRY_OVERHEAD
            step = max(1, min(int(self._chunk_bytes / average), self._options.max_batch_rows))
            for first in range(piece.first, piece.last + 1, step):
                yield EntryRange(piece.ledger_id, first, min(first + step - 1, piece.last), 0)
            self._forget(piece.ledger_id)

    def _forget(self, ledger_id: int) -> None:
        """Evict the cached metadata of the ledgers that no read in flight needs."""
        for known in list(self._ledgers)[: -self._options.read_concurrency - 1]:
            if known != ledger_id and self._ledgers[known].done():
                del self._ledgers[known]

    async def _ledger(self, ledger_id: int) -> _Ledger:
        opening = self._ledgers.get(ledger_id)
        if opening is None:
            opening = self._ledgers[ledger_id] = asyncio.ensure_future(self._open(ledger_id))
        return await shielded(opening)

    async def _open(self, ledger_id: int) -> _Ledger:
        return _Ledger(self._bk, await self._bk.get_ledger_metadata(ledger_id), self._options, self._tally)

    async def _read(self, chunk: EntryRange) -> tuple[int, EntryRun | None]:
        """Read as much of an entry range as one response holds. Return the last entry id covered and the entries, which
        are None if they are lost and `failOnDataLoss=false` skips them."""
        try:
            ledger, run = await self._patiently(chunk)
        except DataLossError:
            if self._options.fail_on_data_loss:
                raise
            self._tally.lost.append((chunk.ledger_id, chunk.first))
            return chunk.first, None
        except NoSuchLedgerOnMetadataError:
            if self._options.fail_on_data_loss or self._stop_at_deleted:
                raise
            log.warning("ledger %d was deleted during the read; skipping its remaining entries", chunk.ledger_id)
            return chunk.last, None
        await self._rate.take(run.payload_bytes)
        bad = ledger.take_bad(run.first, run.last)
        if self._options.verify_all:
            bad = (await check_copies(self._bk, ledger.metadata, ledger.digest, run.first, run.last)).bad_copies()
        return run.last, EntryRun(ledger.metadata, run, bad)

    async def _patiently(self, chunk: EntryRange) -> tuple[_Ledger, PackedRun]:
        """Read an entry range, retrying with reloaded metadata. Raises a `ReplicaError` that names the bookies."""
        pauses = iter(PAUSES)
        while True:
            ledger = await self._ledger(chunk.ledger_id)
            try:
                return ledger, await self._run(ledger, chunk)
            except ClientClosedError:
                raise
            except (BookieRequestError, NoSuchLedgerError):
                self._ledgers.pop(chunk.ledger_id, None)  # the next try reads the metadata again
            if (pause := next(pauses, None)) is not None:
                await asyncio.sleep(pause)
                continue
            why = await Replicas(self._bk.context, ledger.metadata, ledger.digest).diagnose(chunk.first)
            if why.lost:  # bookies also drop deleted ledgers, which a lagging metadata server may still show
                await self._bk.get_ledger_metadata(chunk.ledger_id, fresh=True)
            kind = DataLossError if why.lost else ReplicasUnavailableError
            raise kind(chunk.ledger_id, chunk.first, why.reasons)

    async def _run(self, ledger: _Ledger, chunk: EntryRange) -> PackedRun:
        decode = decoder(chunk.ledger_id, ledger.digest, chunk.entries)
        return await read_packed(ledger.reads, chunk.first, chunk.entries, SLACK * self._chunk_bytes, decode)
