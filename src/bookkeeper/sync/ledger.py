"""The blocking wrappers of ledger readers and writers."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Iterable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Self

from ..client import reader as aio_reader
from ..client import writer as aio_writer
from ..client.arguments import Payload, check_integer, check_payloads
from ..client.entry import LastConfirmedAndEntry, LedgerEntry
from ..client.readable import ReadableLedger
from ..config import ClientConfiguration
from ..errors import BKError, ClientClosedError
from ..metadata.api import Versioned
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime.loop_thread import LoopThread
from .appends import AppendQueue, Post, append_all
from .blocking import ClosedAtExit, Deadline
from .ledger_calls import ReadableCalls, WriterCalls

if TYPE_CHECKING:
    pass


class Readable(ReadableCalls):
    """Read operations shared by readers and writers."""

    def __init__(self, ledger: ReadableLedger, thread: LoopThread) -> None:
        super().__init__(ledger, thread)
        self._ledger = ledger

    def __repr__(self) -> str:
        return repr(self._ledger)

    @property
    def id(self) -> int:
        """The ledger's id."""
        return self._ledger.id

    @property
    def metadata(self) -> LedgerMetadata:
        """The cached metadata of the ledger."""
        return self._ledger.metadata

    @property
    def versioned_metadata(self) -> Versioned[LedgerMetadata]:
        """The cached metadata with its version."""
        return self._ledger.versioned_metadata

    @property
    def closed(self) -> bool:
        """Whether the ledger is closed, according to the cached metadata."""
        return self._ledger.closed

    @property
    def last_add_confirmed(self) -> int:
        """The last entry known to be confirmed; -1 if none is."""
        return self._ledger.last_add_confirmed

    @property
    def length(self) -> int:
        """Payload bytes of the ledger, as far as they are known."""
        return self._ledger.length

    def __iter__(self) -> Iterator[LedgerEntry]:
        return self.entries()

    def read_last_add_confirmed_and_entry(
        self, entry_id: int, *, poll_timeout: float, parallel: bool = False, timeout: float | None = None
    ) -> LastConfirmedAndEntry:
        """Wait up to `poll_timeout` seconds for an entry. Returns the LAC, and the entry or None.

        `timeout` limits the whole call.
        """
        polling = self._ledger.read_last_add_confirmed_and_entry(entry_id, poll_timeout=poll_timeout, parallel=parallel)
        return self._call(polling, timeout)


class LedgerReader(ClosedAtExit, Readable):
    """The blocking equivalent of `bookkeeper.LedgerReader`.

    Calls accept a `timeout` in seconds (default: no limit) and raise `TimeoutError` when it expires.
    """

    _ledger: aio_reader.LedgerReader

    def close(self, *, timeout: float | None = None) -> None:
        """Stop watching the metadata. Does not close the ledger. Idempotent."""
        with contextlib.suppress(ClientClosedError):  # the client's end was the reader's too
            self._call_started(self._ledger.close(), timeout)


class Writer(Readable, WriterCalls):
    """Operations shared by `LedgerWriter` and `LedgerAdvWriter`."""

    _ledger: aio_writer.LedgerWriter | aio_writer.LedgerAdvWriter
    _queue: AppendQueue

    @property
    def last_add_pushed(self) -> int:
        """The highest entry id assigned so far, or -1."""
        return self._ledger.last_add_pushed

    @property
    def largest_payload(self) -> int:
        """The maximum payload size in bytes, derived from `nettyMaxFrameSizeBytes`."""
        return self._ledger.largest_payload

    @property
    def failure(self) -> BKError | None:
        """The error that stopped this writer. None while it works, and after a normal close."""
        return self._ledger.failure

    def wait_closed(self, *, timeout: float | None = None) -> None:
        """Wait until the writer has closed or failed, and has finished any attempt to close the ledger."""
        with contextlib.suppress(ClientClosedError):  # that ends every writer
            self._call(self._ledger.wait_closed(), timeout)

    def flush(self, *, timeout: float | None = None) -> int:
        """Wait until all earlier appends are acknowledged, and return the last entry id."""
        deadline = Deadline(timeout)
        self._queue.pass_mark(deadline)
        self._call(self._queue.sent(), deadline.left())
        return self._call(self._ledger.flush(), deadline.left())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close(drain=kind is None)

    def close(self, *, drain: bool = False, timeout: float | None = None) -> None:
        """Close the ledger at its LAC. With `drain`, wait for pending appends first.

        If `timeout` expires during the metadata update, closing continues; call it again for the result.
        """
        deadline = Deadline(timeout)
        if drain:
            self._queue.pass_mark(deadline)
        self._call_started(self._ledger.close(drain=drain), deadline.left())


class LedgerWriter(Writer):
    """The blocking equivalent of `bookkeeper.LedgerWriter`. Each thread's appends keep their order.

    Calls accept a `timeout` in seconds (default: no limit) and raise `TimeoutError` when it expires.
    """

    _ledger: aio_writer.LedgerWriter

    def __init__(self, ledger: aio_writer.LedgerWriter, thread: LoopThread, config: ClientConfiguration) -> None:
        super().__init__(ledger, thread)
        self._queue = AppendQueue(thread, _InOrder(ledger), config, ledger.largest_payload, ordered=True)

    def append(self, data: Payload, *, timeout: float | None = None) -> int:
        """Append an entry and return its id, once it is acknowledged.

        After a timeout, the entry may still become part of the ledger, unless it was still waiting for capacity.
        """
        deadline = Deadline(timeout)
        post = Post(self._queue.checked(data))
        self._queue.post_blocking(post, deadline)
        try:
            return int(self._wait(post.future, deadline, "the entry is in flight and may become part of the ledger"))
        except BaseException:
            self._queue.withdraw(post)
            raise

    def append_nowait(self, data: Payload) -> concurrent.futures.Future[int]:
        """Start an append and return a future for the entry id.

        Raises `BackpressureError` if `maxPendingAddEntries` or `maxPendingAddBytes` are in flight, and
        `IncorrectParameterError` for an invalid payload. An accepted entry fails only if the writer fails, together
        with all later entries.
        """
        post = Post(self._queue.checked(data))
        self._queue.post(post)
        return post.future

    def append_soon(self, data: Payload, *, timeout: float | None = None) -> concurrent.futures.Future[int]:
        """Like `append_nowait`, but wait up to `timeout` seconds for capacity."""
        post = Post(self._queue.checked(data))
        self._queue.post_blocking(post, Deadline(timeout))
        return post.future

    def append_many(self, payloads: Iterable[Payload], *, timeout: float | None = None) -> list[int]:
        """Append entries in a pipeline and return their ids, once all are acknowledged.

        `payloads` is consumed on the calling thread. If it raises or the timeout expires, earlier entries stay in
        flight; `flush` waits for them. If an append fails, the error's `acknowledged` lists the ids that are stored.
        """
        check_payloads(payloads)
        return append_all(self._queue, payloads, Deadline(timeout))


class LedgerAdvWriter(Writer):
    """The blocking equivalent of `bookkeeper.LedgerAdvWriter`.

    Calls accept a `timeout` in seconds (default: no limit) and raise `TimeoutError` when it expires.
    """

    _ledger: aio_writer.LedgerAdvWriter

    def __init__(self, ledger: aio_writer.LedgerAdvWriter, thread: LoopThread, config: ClientConfiguration) -> None:
        super().__init__(ledger, thread)
        self._queue = AppendQueue(thread, _ById(ledger), config, ledger.largest_payload, ordered=False)

    def write(self, entry_id: int, data: Payload, *, timeout: float | None = None) -> int:
        """Write an entry and return its id, once it and all lower ids are acknowledged."""
        return self._call(self._ledger.write(entry_id, self._queue.checked(data)), timeout)

    def write_nowait(self, entry_id: int, data: Payload) -> concurrent.futures.Future[int]:
        """Start a write and return a future for the entry id.

        Raises `BackpressureError` at capacity, except for the lowest unacknowledged id.
        """
        check_integer("the entry id", entry_id)
        post = Post(self._queue.checked(data), entry_id)
        self._queue.post(post, urgent=entry_id <= self._ledger.last_add_confirmed + 1)
        return post.future

    def write_soon(
        self, entry_id: int, data: Payload, *, timeout: float | None = None
    ) -> concurrent.futures.Future[int]:
        """Like `write_nowait`, but wait up to `timeout` seconds for capacity."""
        # Like `write`, this bypasses the queue: that admits threads in order, so a low id could wait behind a gap.
        pending = self._call(self._ledger.write_soon(entry_id, self._queue.checked(data)), timeout)
        return self._submit(asyncio.wait_for(pending, None))


class _InOrder:
    """Adapts a writer that assigns entry ids to the append queue."""

    def __init__(self, ledger: aio_writer.LedgerWriter) -> None:
        self._ledger = ledger
        self._send_many, self._confirm_many = aio_writer.append_many_steps(ledger)

    async def send_many(self, payloads: list[bytes], ids: list[int]) -> None:
        await self._send_many(payloads, ids)

    async def confirm_many(self, ids: list[int]) -> None:
        await self._confirm_many(ids)

    def start(self, post: Post) -> asyncio.Future[int]:
        assert isinstance(post.payload, bytes)
        return self._ledger.append_nowait(post.payload)

    async def start_when_ready(self, post: Post) -> asyncio.Future[int]:
        assert isinstance(post.payload, bytes)
        return await self._ledger.append_soon(post.payload)


class _ById:
    """Adapts a writer whose caller chooses entry ids to the append queue."""

    def __init__(self, ledger: aio_writer.LedgerAdvWriter) -> None:
        self._ledger = ledger

    def start(self, post: Post) -> asyncio.Future[int]:
        assert isinstance(post.payload, bytes)
        assert post.entry_id is not None
        return self._ledger.write_nowait(post.entry_id, post.payload)

    async def start_when_ready(self, post: Post) -> asyncio.Future[int]:
        assert isinstance(post.payload, bytes)
        assert post.entry_id is not None
        done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        done.set_result(await self._ledger.write(post.entry_id, post.payload))
        return done

    async def send_many(self, payloads: list[bytes], ids: list[int]) -> None:
        raise NotImplementedError("the entries of an advanced writer come with their ids")

    async def confirm_many(self, ids: list[int]) -> None:
        raise NotImplementedError
