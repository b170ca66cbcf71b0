"""The public stream writer (spec streams §8, §15.6).

Each call validates and copies its records (`arguments`), enqueues them (`accumulator`) and at most awaits a future.
The `sender` does all I/O.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Self

from ...client.arguments import Payload, check_payloads, chunks
from ...errors import IncorrectParameterError, NotOwnerError
from ...runtime.api import Runtime
from ...runtime.shielding import shielded
from ..catalog.locks import LogLock
from ..dlsn import DLSN
from ..errors import SchemaError
from ..formats.keyed import KeyedRecord
from ..formats.keyed_fields import key_of
from ..formats.segment import NO_TXID
from ..policies.writing import WritePolicy
from ..rows.schema import StreamSchema
from ..segments.recovery import recover_stream
from ..segments.store import SegmentStore, start_sequence_id
from .accumulator import (
    BATCH_BYTES,
    BATCH_RECORDS,
    Accumulator,
    Action,
    AwaitedBatch,
    Batch,
    EncodedBatch,
    Positions,
    TxidSequence,
)
from .arguments import (
    OMITTED,
    HeadersArgument,
    Omitted,
    PayloadCheck,
    checked_batch,
    checked_payload,
    checked_record,
    checked_txid,
)
from .ownership import LossCallback, Ownership
from .packing import EncodedRecords
from .segment_writer import SegmentWriter
from .sender import Sender


@dataclass(slots=True)
class WriterCore:
    """The internals of a `StreamWriter`, for code that enqueues records itself: the broker and the blocking API."""

    queue: Accumulator
    sender: Sender
    policy: WritePolicy
    keyed: bool
    schema: StreamSchema | None
    failure_raised: bool = False
    """Whether a caller has seen the writer's failure, so that `close` need not raise it."""
    needs_keys: bool = False
    """Whether the stream is compacted, so that a record without a key would stay for ever."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The stream's own stored settings when the writer was opened."""
    check_payload: PayloadCheck = checked_payload
    """Validates a payload that is stored unchanged."""
    admit: Callable[[Sequence[bytes]], None] | None = None
    """Raises unless the stream's topic accepts these records, of which there is at least one."""

    @property
    def open_segment(self) -> SegmentWriter:
        """The segment that is being written. There is one while records are being encoded."""
        assert self.sender.segment is not None
        return self.sender.segment

    @property
    def failed(self) -> bool:
        return self.sender.failure is not None

    def check(self) -> None:
        """Raise if the writer accepts no more records."""
        if self.queue.refusal is not None:
            self.failure_raised = self.failed
            raise self.queue.refusal.with_traceback(None)

    def check_record(self, data: bytes) -> None:
        """Like `check_records` for one record. Every append calls this, so it is quick for a stream without rules."""
        if self.schema is not None or self.needs_keys:
            self._check_row(data)
        if self.admit is not None:
            self.admit((data,))

    def check_records(self, payloads: Sequence[bytes]) -> None:
        """Check that these payloads may be appended to the stream.

        If the stream has a schema, raises `SchemaError` unless each uses a version known when the writer opened, as
        readers could not decode it. Raises `IncorrectParameterError` for a keyless record in a compacted stream, and
        that or `RecordTooLargeError` for a record that the stream's topic refuses.
        """
        if self.schema is not None or self.needs_keys:
            for data in payloads:
                self._check_row(data)
        if self.admit is not None and payloads:
            self.admit(payloads)

    def _check_row(self, data: bytes) -> None:
        if self.needs_keys and key_of(data) is None:
            raise IncorrectParameterError("the stream is compacted, so every record needs a key")
        if self.schema is None:
            return
        value = KeyedRecord.decode(data).value if self.keyed else data
        if value is not None and not self.schema.recognises(value):
            raise SchemaError(
                "the stream has typed rows; write them with Spark, or encode them with Namespace.schema(name).encode. "
                "After a change of the schema, open a new writer"
            )

    def item_check(self) -> Callable[[Payload], bytes]:
        """Return the function that validates and copies each item of `append_many`."""
        if self.schema is None and not self.needs_keys and self.admit is None:
            return self.check_payload

        def checked(payload: Payload) -> bytes:
            data = self.check_payload(payload)
            self.check_record(data)
            return data

        return checked

    def send_encoded(self, batch: EncodedBatch) -> None:
        """Append records that the caller encodes into entries. They are sent in this call unless something must be
        awaited first. The caller must validate them and apply backpressure. Do not use with a writer that reopens its
        stream after failures."""
        self.check()
        self.queue.add_encoded(batch)
        self.sender.send_or_wake(batch)

    def append_encoded(self, records: EncodedRecords) -> asyncio.Future[DLSN]:
        """Like `send_encoded`, and return a future of the last record's position."""
        self.send_encoded(batch := AwaitedBatch(records))
        return batch.future

    def set_rolling(self, roll_age: float | None, roll_bytes: int | None) -> None:
        """Change when segments roll, starting with the open one."""
        self.policy = replace(self.policy, roll_age=roll_age, roll_bytes=roll_bytes)
        self.sender.set_policy(self.policy)


class StreamWriter:
    """The exclusive writer of a stream, returned by `Namespace.open_writer`.

        async with namespace.open_writer("orders", create=True) as writer:
            position = await writer.append(b"first")

    Tasks may share a writer; records are stored in the order of the calls. If a record fails, the writer and all
    later records fail, and the lock is released. Leaving the `async with` block closes the writer, or aborts it if the
    task was cancelled.

    A call that is cancelled or times out appends nothing if it was still waiting for capacity (`pending_bytes`);
    otherwise its records are still written. For an unambiguous outcome use `append_nowait`, which either accepts the
    record or raises, and wait for its future through `asyncio.shield`.
    """

    def __init__(
        self,
        runtime: Runtime,
        store: SegmentStore,
        policy: WritePolicy,
        last_txid: int,
        *,
        keyed: bool = False,
        reopen_timeout: float = 0.0,
        schema: StreamSchema | None = None,
        lock: LogLock | None = None,
        next_sequence_id: int = 0,
    ) -> None:
        self._queue = Accumulator(TxidSequence(last_txid, runtime.wall_ms), policy.pending_bytes, next_sequence_id)
        self._ownership = Ownership(lock)
        self._sender = Sender(runtime, store, policy, self._queue, reopen_timeout, self._ownership, keyed)
        self.core = WriterCore(self._queue, self._sender, policy, keyed, schema)
        if lock is not None:
            lock.on_change = partial(self._lock_changed, lock)
            if lock.lost.is_set():
                lock.on_change()

    def _lock_changed(self, lock: LogLock) -> None:
        if lock.lost.is_set():
            try:
                lock.check()
            except NotOwnerError as error:
                self._sender.abort(error)
        self._ownership.lock_changed()
        self._queue.wakeup.set()

    @property
    def is_owner(self) -> bool:
        """Whether the writer is open and holds the stream's lock, as far as this process knows. Does no I/O.

        It is False while the metadata session is in doubt, and True again if no other writer came meanwhile. After a
        pause of the process it can be out of date: use `confirm_ownership` where that matters.
        """
        return self._ownership.is_certain

    async def confirm_ownership(self) -> None:
        """Check that this writer still owned the stream when the call began. Costs one metadata read.

        An application that keeps state derived from the stream in memory should call it before serving a read: success
        proves that no other writer had opened the stream, so the state misses no acknowledged record.

        Raises `NotOwnerError`, or the error that ended the writer. During an outage of the metadata store it raises
        `LockError` or the store's error, and may be called again.
        """
        await self._ownership.confirm()

    async def ownership_lost(self, *, in_doubt: bool = False) -> Exception:
        """Wait until the writer has ended, and return the reason: `StreamClosedError` after `close` or `abort`.

        - `in_doubt`: also return, with a `LockError`, when the metadata session times out. A writer that is cut off
          from the store cannot learn that it was replaced, so use this to stop work that fencing does not cover.
        """
        return await self._ownership.lost(in_doubt)

    def on_ownership_lost(self, callback: LossCallback, *, in_doubt: bool = False) -> None:
        """Call `callback(error)` once, on the event loop, when the writer loses the stream (`ownership_lost`).

        It is not called for `close` or `abort`.
        """
        self._ownership.add_callback(callback, in_doubt)

    async def lock_requested(self) -> None:
        """Wait until another client queues for the stream's lock, or the writer has ended.

        To share a stream, for example with Spark's sink, close the writer when this returns and open a new one.
        Clients that pass `lock_timeout=0` do not queue.
        """
        await self._ownership.requested()

    @property
    def last_txid(self) -> int:
        """The highest transaction id in the stream or accepted by this writer; -999 if there is none."""
        return self._queue.txids.last

    async def append(
        self,
        payload: Payload | None,
        *,
        txid: int | None = None,
        key: Payload | Omitted | None = OMITTED,
        headers: HeadersArgument | Omitted | None = OMITTED,
        timestamp: datetime | int | Omitted | None = OMITTED,
    ) -> DLSN:
        """Append a record, wait for its acknowledgement, and return its position.

        - `payload`: the record, or its value on a keyed stream, where None with a key is a tombstone. It is copied.
        - `txid`: the transaction id, not lower than the previous one. Default: the time in milliseconds.
        - `key`, `headers`, `timestamp`: for keyed streams. An integer timestamp is milliseconds since 1970. With any
          of them, even `key=None`, the value is encoded; with none, `payload` is stored unchanged.

        Raises `WrongTypeError`, `TxidOrderError`, `RecordTooLargeError`, `EndOfStreamError`; `SchemaError` for a value
        that is not a row of a typed stream; `IncorrectParameterError` for an unchanged value that readers of a keyed
        stream would take for an encoded record. Then nothing was appended.
        After `NotOwnerError`, `TransmitError`, `StreamClosedError` or an error of the client the writer is unusable,
        and the record may or may not be in the stream.
        """
        data = checked_record(payload, key, headers, timestamp, self.core.keyed, self.core.check_payload)
        self.core.check_record(data)
        return (await self._write(Batch([data], checked_txid(txid)))).first

    async def append_batch(
        self,
        payloads: Sequence[Payload],
        *,
        txid: int | None = None,
        txids: Sequence[int] | None = None,
        as_sets: bool = False,
    ) -> Positions:
        """Append consecutive records, wait until all are acknowledged, and return their positions and sequence ids.

        - `txid`: one transaction id for all records; or `txids`: one for each.
        - `as_sets`: use DistributedLog record sets, which share one `txid` and add 4 bytes per record instead of 20.

        Raises the same errors as `append`. Not atomic: after a failure, the first records may be in the stream.
        """
        copied, wanted = checked_batch(payloads, txid, txids, as_sets, self.core.check_payload)
        self.core.check_records(copied)
        return await self._write(Batch(copied, wanted, as_sets=as_sets)) if copied else Positions(())

    def append_nowait(
        self,
        payload: Payload | None,
        *,
        txid: int | None = None,
        key: Payload | Omitted | None = OMITTED,
        headers: HeadersArgument | Omitted | None = OMITTED,
        timestamp: datetime | int | Omitted | None = OMITTED,
    ) -> asyncio.Future[DLSN]:
        """Append a record without waiting, and return a future of its position. Arguments are as for `append`.

        Futures complete in order and need not be awaited: `flush` or `close` raises if one failed.

        Raises `BackpressureError` if `pending_bytes` are unacknowledged, and otherwise as `append`. A call that
        raises appends nothing.
        """
        self.core.check()
        data = checked_record(payload, key, headers, timestamp, self.core.keyed, self.core.check_payload)
        self.core.check_record(data)
        return self._queue.add_record(data, None if txid is None else checked_txid(txid))

    async def append_soon(
        self,
        payload: Payload | None,
        *,
        txid: int | None = None,
        key: Payload | Omitted | None = OMITTED,
        headers: HeadersArgument | Omitted | None = OMITTED,
        timestamp: datetime | int | Omitted | None = OMITTED,
    ) -> asyncio.Future[DLSN]:
        """Like `append_nowait`, but wait for capacity instead of raising `BackpressureError`."""
        self.core.check()
        data = checked_record(payload, key, headers, timestamp, self.core.keyed, self.core.check_payload)
        self.core.check_record(data)
        if self._queue.has_capacity(len(data) or 1):
            return self._queue.add_record(data, checked_txid(txid))
        batch = Batch([data], checked_txid(txid))
        batch.futures.append(asyncio.get_running_loop().create_future())
        await self._queue.add_batch(batch)
        return batch.futures[0]

    async def append_many(self, payloads: Iterable[Payload] | AsyncIterable[Payload]) -> int:
        """Append every item of an iterable, wait until all are acknowledged, and return their number.

        The iterable may be endless, because the write policy's `pending_bytes` limits how far ahead it is read. Use an
        asynchronous iterable for a slow source: its items are sent as they arrive.

        Raises the same errors as `append`, and any error of the iterable. Earlier items are still written.
        """
        check_payloads(payloads)
        count = 0
        last: asyncio.Future[DLSN] | asyncio.Future[Positions] | None = None
        if isinstance(payloads, AsyncIterable):
            async for payload in payloads:
                last = await self.append_soon(payload)
                count += 1
                if not count % BATCH_RECORDS:
                    await asyncio.sleep(0)
        else:
            checked = self.core.item_check()
            for chunk in chunks(payloads, checked, BATCH_RECORDS, min(BATCH_BYTES, self.core.policy.pending_bytes)):
                self.core.check()
                await self._queue.add_batch(batch := Batch(chunk))
                last, count = batch.future, count + len(chunk)
                await asyncio.sleep(0)  # lets the sender start
        if last is not None:
            await last
        return count

    async def flush(self) -> int:
        """Wait until all earlier records are acknowledged and visible to readers; return their last transaction id.

        Raises the writer's failure, if any.
        """
        return await self._execute(Action.FLUSH)

    async def roll(self) -> None:
        """Complete the current segment and start a new one. Does nothing if the current segment is empty.

        Raises the same errors as `flush`. If no new segment can be created (`NotEnoughBookiesError` or
        `SegmentLimitError`), the current one stays open. But if read-only bookies prevent further appends to it, it is
        completed without an error, and the next append starts the new one.
        """
        await self._execute(Action.ROLL)

    async def mark_end(self) -> None:
        """Seal the stream permanently and close the writer. If the writer has failed, raises its error."""
        await self._execute(Action.SEAL)
        await self.close()

    async def close(self) -> None:
        """Write all accepted records, complete the segment and release the lock. Idempotent.

        Raises the writer's failure once, unless every affected call has already raised it. If this call is cancelled,
        closing continues in the background.
        """
        if self._queue.refusal is None:
            self._queue.add_command(Action.CLOSE)
        await asyncio.wait([self._sender.task])
        failure = self._sender.failure
        reported = self.core.failure_raised and all(batch.reported for batch in self._queue.failed)
        if failure is not None and not reported:
            self._all_reported()
            raise failure

    async def abort(self) -> None:
        """Release the stream without waiting for pending records, which may be lost. Idempotent.

        The next writer recovers the open segment.
        """
        self._sender.abort()
        self._all_reported()
        await asyncio.wait([self._sender.task])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, asyncio.CancelledError):
            await self.abort()
        else:
            await self.close()

    async def _write(self, batch: Batch) -> Positions:
        self.core.check()
        await self._queue.add_batch(batch)
        try:
            return await batch.future
        except Exception:
            batch.reported = self.core.failure_raised = True
            raise

    async def _execute(self, action: Action) -> int:
        try:
            self.core.check()
            return await shielded(self._queue.add_command(action))
        except Exception:
            if self._sender.failure is not None:
                self._all_reported()
            raise

    def _all_reported(self) -> None:
        assert self._sender.failure is not None
        self.core.failure_raised = True
        self._queue.fail(self._sender.failure)
        self._queue.failed.clear()


async def open_writer(
    runtime: Runtime,
    store: SegmentStore,
    policy: WritePolicy | None = None,
    *,
    keyed: bool = False,
    reopen_timeout: float = 0.0,
    schema: StreamSchema | None = None,
    lock: LogLock | None = None,
) -> StreamWriter:
    """Recover the stream and return its writer. `store` is released when the writer ends or cannot be opened."""
    try:
        segments = await recover_stream(store, runtime.wall_ms())
    except BaseException:
        await store.release()
        raise
    last_txid = max((segment.last_txid for segment in segments), default=NO_TXID)
    return StreamWriter(
        runtime,
        store,
        policy or WritePolicy(),
        last_txid,
        keyed=keyed,
        reopen_timeout=reopen_timeout,
        schema=schema,
        lock=lock,
        next_sequence_id=start_sequence_id(segments, segments[-1].number + 1) if segments else 0,
    )
