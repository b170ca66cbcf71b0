"""The append methods of `LedgerWriter` and `LedgerAdvWriter` (spec client §5.8, §14.3). The base class of both is in
the `writable` module."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Iterator

from ..errors import BKError, LedgerClosedError, from_code
from ..runtime.loop_thread import thread_ident
from .adds.waiters import Confirmations
from .arguments import Payload, check_new_entry_id, check_payloads
from .wire.results import OK
from .writable import WritableLedger

YIELD_BYTES = 64 * 1024
"""`append_many` yields to the event loop after this many bytes, so that the bookies work while it encodes more."""

ENTRY_BYTES = 64
"""Approximate bytes of an add frame besides its payload."""


class LedgerWriter(WritableLedger):
    """The writer of a ledger, returned by `BookKeeper.create_ledger`. Entry ids start at 0.

    Leaving `async with` closes the ledger. A cancelled append may still become part of the ledger.
    """

    _ahead = 0  # bytes sent since `append_many` last yielded

    async def append(self, data: bytes | bytearray | memoryview) -> int:
        """Append an entry, and return its id once this entry and all earlier ones are acknowledged.

        - `data`: 0 to `largest_payload` bytes. Mutable buffers are copied.

        Waits for capacity while `maxPendingAddEntries` or `maxPendingAddBytes` are in flight. A bookie that fails or
        exceeds `addEntryTimeoutSec` is replaced; without a spare, the writer continues while the ack quorum holds. To
        limit the total wait, use `asyncio.timeout`, or set `addEntryQuorumTimeoutSec`, whose expiry stops the writer.

        Raises `IncorrectParameterError` for an oversized payload and `WrongTypeError` for a wrong type; the writer
        stays usable. `LedgerFencedError`, `NotEnoughBookiesError`, `AddEntryQuorumTimeoutError`, `WriteError`,
        `UnauthorizedError` and `IllegalOpError` stop the writer: the entry may or may not be in the ledger, and later
        appends raise `LedgerClosedError`.
        """
        payload = self._checked(data)
        active = self._activated
        if not active.gate.try_enter():
            await self._enter(len(payload))
        future: asyncio.Future[int] = self._loop.create_future()
        active.sender.push(payload, future)
        return await future

    def append_nowait(self, data: bytes | bytearray | memoryview) -> asyncio.Future[int]:
        """Start an append and return a future for the entry id. Ids follow the order of the calls.

        Raises `BackpressureError` if the writer is at capacity, and rejects an invalid payload immediately. Other
        errors of `append` are set on the future.
        """
        context = self._context
        if (  # `_checked`, without a call
            type(data) is not bytes
            or len(data) > self._unchecked_limit
            or not context.send_scheduler.due
            or thread_ident() != context.owner_loop.thread.ident
            or not self._loop.is_running()
        ):
            data = self._checked(data)
        active = self._active or self._activate()
        if not active.gate.try_enter():
            self._raise_backpressure()
        future: asyncio.Future[int] = self._loop.create_future()
        active.sender.push(data, future)
        return future

    async def append_soon(self, data: bytes | bytearray | memoryview) -> asyncio.Future[int]:
        """Wait until the writer has capacity, start an append, and return a future for its entry id. Unlike
        `append_nowait`, this does not raise `BackpressureError`."""
        payload = self._checked(data)
        active = self._activated
        if not active.gate.try_enter():
            await self._enter(len(payload))
        future: asyncio.Future[int] = self._loop.create_future()
        active.sender.push(payload, future)
        return future

    async def append_many(self, payloads: Iterable[Payload] | AsyncIterable[Payload]) -> list[int]:
        """Append entries in a pipeline and return their ids, once all are acknowledged.

        - `payloads`: an iterable or async iterable, consumed as capacity becomes available.

        Raises the error of the first failed entry, or `LedgerClosedError` if the ledger closes before all are sent. The
        error's `acknowledged` lists the ids that are stored. If `payloads` raises or yields an invalid item, or the
        call is cancelled, earlier entries stay in flight; `flush` waits for them.
        """
        check_payloads(payloads)
        ids: list[int] = []
        if isinstance(payloads, AsyncIterable):
            with self._listing_acknowledged(ids):
                async for data in payloads:
                    ids.append(await self._send(data))  # noqa: PERF401 - those before a failure count
        else:
            await self._send_many(payloads, ids)
        await self._confirm_many(ids)
        return ids

    async def _send_many(self, payloads: Iterable[Payload], ids: list[int]) -> None:
        """Send each payload and add its entry id to `ids`. `_confirm_many` awaits the acknowledgements."""
        with self._listing_acknowledged(ids):
            for data in payloads:
                payload = self._checked(data)  # `_send`, without a coroutine for each entry
                if self._should_yield(len(payload)):
                    await asyncio.sleep(0)
                active = self._active or self._activate()
                if not active.gate.try_enter():
                    await self._enter(len(payload))
                ids.append(active.sender.push(payload))

    async def _confirm_many(self, ids: list[int]) -> None:
        """Wait until the entries `ids`, already sent by `_send_many`, are acknowledged."""
        with self._listing_acknowledged(ids):
            if ids:
                await self._adds.confirmed(ids[-1])

    @contextlib.contextmanager
    def _listing_acknowledged(self, ids: list[int]) -> Iterator[None]:
        """On a `BKError`, set `error.acknowledged` to the entries in `ids` that were stored, and re-raise."""
        try:
            yield
        except BKError as caught:
            head = self._window.head
            error = caught
            if isinstance(caught, LedgerClosedError) and self._state.ended and ids and ids[-1] > head:
                error = self._adds.error_of_first()  # report the failure that stopped the writer
            error.acknowledged = [entry_id for entry_id in ids if entry_id <= head]
            raise error from (None if error is not caught else caught.__cause__)

    def _should_yield(self, size: int) -> bool:
        """Add `size` to the bytes sent, and return whether it is time to yield to the event loop (`YIELD_BYTES`)."""
        self._ahead += size + ENTRY_BYTES
        if self._ahead <= YIELD_BYTES:
            return False
        self._ahead = 0
        return True

    async def _send(self, data: Payload) -> int:
        payload = self._checked(data)
        if self._should_yield(len(payload)):
            await asyncio.sleep(0)
        active = self._activated
        if not active.gate.try_enter():
            await self._enter(len(payload))
        return active.sender.push(payload)


def append_many_steps(
    writer: LedgerWriter,
) -> tuple[Callable[[Iterable[Payload], list[int]], Awaitable[None]], Callable[[list[int]], Awaitable[None]]]:
    """Return the sending and the confirming half of `append_many`, which the blocking writer calls separately."""
    return writer._send_many, writer._confirm_many


def append_if_ready(writer: LedgerWriter, payload: bytes, confirmations: Confirmations) -> bool:
    """Like `append_nowait` without a future, for a caller on the writer's loop. Return False under backpressure."""
    if len(payload) > writer._unchecked_limit:
        writer._check_appendable(payload)
    active = writer._active or writer._activate()
    if is_ready := active.gate.try_enter():
        active.sender.push(payload, confirmations)
    return is_ready


async def append_when_ready(writer: LedgerWriter, payload: bytes, confirmations: Confirmations) -> None:
    """Like `append_soon` without a future."""
    if not append_if_ready(writer, payload, confirmations):
        active = writer._activated
        await writer._enter(len(payload))
        active.sender.push(payload, confirmations)


class LedgerAdvWriter(WritableLedger):
    """A writer whose entry ids are chosen by the caller, returned by `create_ledger_adv`.

    Entries may be written in any order, and are acknowledged in id order. Under backpressure, the lowest waiting id is
    sent first. The cumulative lengths stored in entries follow the order of sending.
    """

    _chooses_ids = True

    async def write(self, entry_id: int, data: bytes | bytearray | memoryview) -> int:
        """Write an entry and return its id, once it and all lower ids are acknowledged.

        - `entry_id`: an unused id, 0 or greater. A gap delays all entries above it.
        - `data`: see `LedgerWriter.append`.

        Raises the errors of `LedgerWriter.append`, `DuplicateEntryIdError`, and `IncorrectParameterError` for a
        negative id or one of 2^63 or more.
        """
        return await (await self.write_soon(entry_id, data))

    async def write_soon(self, entry_id: int, data: bytes | bytearray | memoryview) -> asyncio.Future[int]:
        """Wait until the writer has capacity, start writing an entry, and return a future for its acknowledgement.
        Unlike `write_nowait`, this does not raise `BackpressureError`."""
        check_new_entry_id(entry_id)
        payload = self._checked(data)
        if not self._activated.gate.try_enter(entry_id):
            await self._enter(len(payload), entry_id)
        future: asyncio.Future[int] = self._loop.create_future()
        self._push_at(entry_id, payload, future)
        return future

    def write_nowait(self, entry_id: int, data: bytes | bytearray | memoryview) -> asyncio.Future[int]:
        """Start writing an entry, and return a future for its acknowledgement. Raises `BackpressureError` while
        `maxPendingAddEntries` or `maxPendingAddBytes` are in flight."""
        check_new_entry_id(entry_id)
        payload = self._checked(data)
        if not self._activated.gate.try_enter(entry_id):
            self._raise_backpressure()
        future: asyncio.Future[int] = self._loop.create_future()
        self._push_at(entry_id, payload, future)
        return future

    def _push_at(self, entry_id: int, payload: bytes, future: asyncio.Future[int]) -> None:
        code = self._window.check_id(entry_id)
        if code != OK and not self._state.ended:
            raise from_code(code, ledger_id=self._ledger_id, entry_id=entry_id)
        self._activated.sender.push(payload, future, entry_id)
