"""The fast path for plain reads, which request one entry by id without fencing, priority or a long poll.

They are decoded and encoded in batches, and cached entries are returned immediately. Queueing a `ReadJob` and handing
it to a thread costs several times as much as a lookup, so cache misses share jobs: consecutive reads of one ledger do,
and so do random reads of different ledgers (spec bookie-storage §6.7). Other misses go to `ReadPath`.
"""

from __future__ import annotations

from functools import partial

from ...protocol.batches import ReadBatch
from ...protocol.codec import decode_reads, encode_read_responses
from ...protocol.messages import V2
from .call import call_of
from .cold_reads import MISSES
from .connection import READS_BLOCKED, UNWRITABLE, Connection, Server
from .error_status import READ, status_of
from .read_queue import ReadJob, ReadQueue
from .reads import ReadPath

MAX_RESPONSE_BYTES = 256 << 10
"""Read responses are sent in chunks of about this many bytes, so that backpressure can stop a batch between chunks."""

LEDGER_JOB_READS = 64
"""The maximum number of one ledger's reads in a `ReadJob`."""

RANDOM_JOB_READS = 32
"""The maximum number of random reads in a `ReadJob`. One thread runs them in turn, so more would reduce parallelism."""


class PlainReads:
    """Executes the plain reads of all connections."""

    def __init__(self, server: Server, reads: ReadPath) -> None:
        self._now = server.context.runtime.now
        self._storage = server.context.storage
        self._stats = server.context.stats
        self._permits = server.limits.read_permits
        self._bucket_link = server.context.bucket_link
        self._reads = reads

    def handle(self, connection: Connection, frames: list[bytes], start: int, end: int, deadline: float) -> int:
        """Execute the plain reads at the start of `frames[start:end]`, until about `deadline`.

        Returns the number of frames consumed, or 0 if the fast path cannot handle the first frame.
        """
        end = min(end, len(frames))
        batch = None if connection.paused & READS_BLOCKED else decode_reads(frames, start, end)
        if batch is not None and len(batch) == 1 and start + 1 < end:
            return self._handle_random(connection, frames, start, end, deadline)
        done = 0
        while batch is not None:
            count = self._send_cached(connection, batch) or self._submit_ledger_job(connection, batch)
            done += count
            if count in (0, len(batch)) or self._now() > deadline:
                break
            batch = batch.part(count)
        return done

    def _send_cached(self, connection: Connection, batch: ReadBatch) -> int:
        """Respond to the batch's reads up to the first cache miss. Returns the number of reads served."""
        ledger_id, lac = batch.ledger_id, None
        if connection.paused & UNWRITABLE:
            return 0
        if batch.version != V2 and (lac := self._reads.known_lac(ledger_id)) is None:
            return 0
        started = self._now()
        cached = self._storage.cached_entry
        entries: list[bytes] = []
        size = 0
        for entry_id in batch.entry_ids:
            if size > MAX_RESPONSE_BYTES or (entry := cached(ledger_id, entry_id)) is None:
                break
            entries.append(entry)
            size += len(entry)
        if entries:
            self._stats.READ_BYTES += size
            self._stats.READ_ENTRY.ok(self._now() - started, len(entries))
            connection.send(encode_read_responses(batch, entries, lac))
        return len(entries)

    # --- reads of one ledger ---

    def _submit_ledger_job(self, connection: Connection, batch: ReadBatch) -> int:
        """Queue the first reads of `batch` as one `ReadJob`, and return how many. Returns 0 for a single read or if a
        limit is reached; the caller must then run each read separately."""
        if self._bucket_link.serves and self._reads.cold.has_only_upload(batch.ledger_id):
            self._reads.cold.submit(connection, batch, self._now())
            return len(batch)
        batch = batch.part(0, LEDGER_JOB_READS)
        if len(batch) < 2 or not self._permits.free(len(batch)):
            return 0
        queue = self._reads.queue_of(connection)
        job = ReadJob(partial(self._read_ledger, queue, batch, self._now()), len(batch))
        return job.requests if queue.submit(batch.ledger_id, job) else 0

    async def _read_ledger(self, queue: ReadQueue, batch: ReadBatch, started: float) -> ReadJob | None:
        """Read entries and send them to the client. If its send buffer fills, return a `ReadJob` for the rest."""
        connection = queue.connection
        while batch.entry_ids and not connection.closed:
            try:
                results = await self._storage.read_some(batch.ledger_id, batch.entry_ids, MAX_RESPONSE_BYTES)
            except Exception as error:
                results = [error] * (len(batch) if self._bucket_link.serves else 1)
            entries = [result for result in results if isinstance(result, bytes)]
            found = batch
            if len(entries) < len(results):
                found = batch.select(row for row, result in enumerate(results) if isinstance(result, bytes))
                self._fail_or_pass_on(connection, batch, results, started)
            if entries:
                lac = None if batch.version == V2 else await self._reads.load_lac(batch.ledger_id)
                self._stats.READ_BYTES += sum(map(len, entries))
                self._stats.READ_ENTRY.ok(self._now() - started, len(entries))
                queue.send(encode_read_responses(found, entries, lac))
            batch = batch.part(len(results))
            if connection.paused & UNWRITABLE and batch.entry_ids:
                return ReadJob(partial(self._read_ledger, queue, batch, started), len(batch))
        return None

    def _fail_or_pass_on(
        self, connection: Connection, batch: ReadBatch, results: list[bytes | Exception], started: float
    ) -> None:
        """Respond to the reads that have failed, except those for which the bucket may have the entry."""
        missed = []
        for row, result in enumerate(results):
            if self._bucket_link.serves and isinstance(result, MISSES):
                missed.append(row)
            elif isinstance(result, Exception):
                connection.send(call_of(batch, row).status_response(status_of(result, READ)))
                self._stats.READ_ENTRY.fail(self._now() - started)
        if missed:
            self._reads.cold.submit(connection, batch.select(missed), started)

    # --- random reads of different ledgers ---

    def _handle_random(self, connection: Connection, frames: list[bytes], start: int, end: int, deadline: float) -> int:
        """Execute reads that jump from ledger to ledger, batching the random ones by directory. Stops at two
        consecutive reads of one ledger, which are batched by ledger instead. Returns the number of frames consumed."""
        storage, at = self._storage, start
        by_directory: dict[int, list[ReadBatch]] = {}
        while at < end and (read := decode_reads(frames, at, at + 2)) is not None and len(read.entry_ids) == 1:
            ledger_id = read.ledger_id
            if not self._send_cached(connection, read):
                if storage.is_random(ledger_id, read.entry_ids[0]) and (
                    read.version == V2 or self._reads.known_lac(ledger_id) is not None
                ):
                    by_directory.setdefault(ledger_id % len(storage.directories), []).append(read)
                else:
                    self._reads.handle(connection, call_of(read))
            at += 1
            if self._now() > deadline:
                break
        for reads in by_directory.values():
            for first in range(0, len(reads), RANDOM_JOB_READS):
                self._submit_random_job(connection, reads[first : first + RANDOM_JOB_READS])
        return at - start

    def _submit_random_job(self, connection: Connection, reads: list[ReadBatch]) -> None:
        job = ReadJob(partial(self._read_random, connection, reads, self._now()), len(reads))
        if not (self._permits.free(len(reads)) and self._reads.queue_of(connection).submit(reads[0].ledger_id, job)):
            for read in reads:
                self._reads.handle(connection, call_of(read))

    async def _read_random(self, connection: Connection, reads: list[ReadBatch], started: float) -> None:
        """Serve random reads with one storage call. Large entries and failed reads fall back to `ReadPath`."""
        try:
            entries = await self._storage.read_small([(read.ledger_id, read.entry_ids[0]) for read in reads])
        except Exception:
            entries = [None] * len(reads)
        responses = []
        for read, entry in zip(reads, entries, strict=True):
            if entry is not None:
                self._stats.READ_BYTES += len(entry)
                lac = None if read.version == V2 else self._reads.known_lac(read.ledger_id)
                responses.append(encode_read_responses(read, [entry], lac))
            elif not connection.closed:
                self._reads.handle(connection, call_of(read))
        if responses:
            self._stats.READ_ENTRY.ok(self._now() - started, len(responses))
            connection.send(b"".join(responses))
