"""The task side of `delivery=at-least-once`: tasks append directly to the streams (spec streams §17.6).

Readers see a row as soon as it is stored, and the driver commits nothing. A task succeeds only when all its rows are
acknowledged, so none is lost. A retried task starts from its first row, and duplicates what it had appended.

A stream has one writer at a time. To avoid deadlock, a task closes all its writers before it waits for a stream's lock.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence

from ... import Codec, Compression, Namespace, RecordTooLargeError, StreamWriter, WritePolicy
from ...errors import BookKeeperError, NotOwnerError, StreamConflictError
from ...streams.formats.records import LARGEST_PAYLOAD
from ...streams.writing.packing import LargeRecord, split_at_large
from .record_encoder import RecordEncoder, make_keyed
from .tasks import Batch, Rows, TaskResult, check_txids, refuse_missing, too_large

log = logging.getLogger(__name__)


class TaskAppender:
    """Appends a task's rows directly to their streams. Call `begin`, `add` per batch, then `finish` or `abort`."""

    def __init__(
        self,
        namespace: Namespace,
        batch: Batch,
        *,
        compression: Compression = Compression.NONE,
        create_streams: bool = True,
        max_streams: int = 64,
        timeout: float = 600.0,
        partitions: Collection[str] = (),
    ) -> None:
        """Keep at most `max_streams` writers open, and wait up to `timeout` seconds for a stream's lock.

        `partitions` names the streams that are Kafka topic partitions. Those are not created if they are missing.
        """
        self._partitions = partitions
        self._namespace = namespace
        self._batch = batch
        self._policy = WritePolicy(compression=compression)
        self._create = create_streams
        self._max_streams = max_streams
        self._timeout = timeout
        self._framing = RecordEncoder(namespace)
        self._open: dict[str, StreamWriter] = {}
        self._rows = 0

    async def begin(self) -> None:
        """Do nothing. This method exists so that the class has the same interface as `TaskWriter`."""

    async def add(self, rows: Rows) -> None:
        """Append some rows, and wait until they are acknowledged.

        Raises `RecordTooLargeError`, `TxidOrderError`, `OptionError`, `StreamNotFoundError`, `NotOwnerError` if the
        wait for a lock times out, and the errors of `StreamWriter`. Call `abort` after any error.
        """
        for stream, records in rows:
            payloads, txids = await self._framing.records(stream, records)
            if payloads:
                large = await self._framing.admit(stream, records, payloads)
                await self._append(stream, payloads, txids, large)

    async def finish(self, partition: int) -> TaskResult:
        """Close the task's stream writers, and return its commit message. Raises the error of a failed writer."""
        await self._close_writers()
        return TaskResult(self._batch, partition, rows=self._rows)

    async def abort(self) -> None:
        """Abort all writers to release their locks. Appended rows remain."""
        while self._open:
            stream, writer = self._open.popitem()
            try:
                await writer.abort()
            except BookKeeperError as error:  # the other locks must still be released
                log.warning(
                    "cannot close the writer of stream %s; its lock is released when the session ends: %s",
                    stream,
                    error,
                )

    async def _append(self, stream: str, payloads: Sequence[bytes], txids: Sequence[int] | None, large: bool) -> None:
        writer = self._open.get(stream)
        if writer is None:
            writer = self._open[stream] = await self._begin(stream)
            writer.core.admit = None  # the task has checked the rows
        if txids is not None:
            check_txids(stream, txids, writer.last_txid, self._rows)
        try:
            await (self._append_large(writer, payloads, txids) if large else writer.append_batch(payloads, txids=txids))
        except RecordTooLargeError as error:
            raise too_large(stream, payloads, self._rows, error) from None
        self._rows += len(payloads)

    async def _append_large(self, writer: StreamWriter, payloads: Sequence[bytes], txids: Sequence[int] | None) -> None:
        for some, ids in split_at_large(payloads, txids):
            if len(some[0]) <= LARGEST_PAYLOAD:
                await writer.append_batch(some, txids=ids)
                continue
            txid = max(writer.last_txid, self._namespace.context.runtime.wall_ms()) if ids is None else ids[0]
            await writer.core.append_encoded(LargeRecord(some[0], txid, self._policy.compression))

    async def _begin(self, stream: str) -> StreamWriter:
        await refuse_missing(self._namespace, stream, create=self._create)
        if self._create and stream not in self._partitions:
            await self._namespace.create(stream, exist_ok=True)
        if (row := self._framing.types.get(stream)) is not None:
            await self._namespace.context.settings(stream).evolve_schema(row)
        if stream in self._framing.newly_keyed:
            await self._make_keyed(stream)
        if len(self._open) >= self._max_streams:
            await self._close_writers()
        try:
            return await self._namespace.open_writer(
                stream, policy=self._policy, lock_timeout=0 if self._open else self._timeout, encoded=True
            )
        except NotOwnerError:
            if not self._open:
                raise
        await self._close_writers()
        return await self._namespace.open_writer(stream, policy=self._policy, lock_timeout=self._timeout, encoded=True)

    async def _make_keyed(self, stream: str) -> None:
        """Switch a stream to the record format with keys and headers, even if another task does so concurrently."""
        try:
            await make_keyed(self._namespace, stream)
        except StreamConflictError:
            if await self._namespace.codec(stream) is not Codec.KV1:
                raise

    async def _close_writers(self) -> None:
        while self._open:
            _, writer = self._open.popitem()
            await writer.close()
