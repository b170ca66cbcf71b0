"""Reads consecutive entries with one request (spec client §9.7, wire-protocol §2.6).

A bookie returns at least the first entry, and stops at the size limit or at the end of its data. The verified prefix of
a response is used. If even its first entry is damaged, the next replica is tried.

The preferred replica depends on the batch's position in the ledger. Consecutive batches thus use all replicas, and a
repeated read finds the same bookie's cache. A striped ledger needs several bookies for one batch (`striped`).
"""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import Generic, TypeVar

from ...errors import BKError, BookieUnavailableError, from_code
from ...protocol.checked_entries import join_entries
from ...protocol.entry import HEADER_SIZE
from ...protocol.messages import BatchReadRequest, BatchReadResponse, Packed, Response
from ...quorum.reading import EntryRead
from ..entry import EntrySpan, LedgerEntry, entry_spans, ledger_entries
from ..wire.results import CLIENT_CLOSED, DIGEST_MISMATCH, OK, TIMEOUT
from .entries import RangeRead
from .fetch import (
    LedgerReads,
    SpeculationTimer,
    covering_orders,
    read_order,
    send_batch_read,
    slower_replicas,
    stripe_servers,
)
from .striped import MIN_STRIPED_ENTRIES, StripedRead

_SIZE = Struct(">i")

MIN_PART_ENTRIES = 100
"""The minimum entries per part when a batch read is split. Smaller parts cost more in requests than they save."""

T = TypeVar("T")

Decoder = Callable[[int, Packed], tuple[T | None, int | None]]
"""A function that verifies and decodes a batch response, given the first entry's id and the packed entries. Each packed
entry is an int32 size followed by the stored entry.

Returns a pair: the entries before the first damaged one, and that entry's id. Either is None if there is none.
"""


class BatchRead(Generic[T]):
    """One batch read within a fragment, with retries and speculation on its other replicas."""

    def __init__(
        self,
        reads: LedgerReads,
        first: int,
        max_count: int,
        max_size: int,
        decode: Decoder[T],
        rotation: int | None = None,
    ) -> None:
        """Prepare a read from entry `first` on. `rotation`, modulo the ensemble size, selects the first replica to try;
        by default it is derived from `first`."""
        assert first >= 0
        assert max_count >= 1
        self._reads = reads
        self._first = operator.index(first)  # compiled codecs reject NumPy integers
        self._max_count = max_count
        self._max_size = max_size
        self._decode = decode
        self._ensemble = reads.current_metadata().ensemble_at(first)
        if rotation is None:
            rotation = first // reads.expected_count(max_count, max_size)
        self._state = EntryRead(reads.batch_order(self._ensemble, rotation))
        self._result: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    async def run(self) -> T:
        """Send the request and return one or more decoded entries. Raises `BKError` if no replica can serve
        `first`."""
        self._try_next()
        timer = SpeculationTimer(self._reads.context.runtime, self._reads.speculation, self._try_next)
        try:
            return await self._result
        finally:
            timer.cancel()

    def _try_next(self) -> bool:
        index = self._state.send_next()
        if index is not None:
            request = BatchReadRequest(self._reads.ledger_id, self._first, 0, self._max_count, self._max_size)
            send_batch_read(self._reads.context, self._ensemble[index], request, partial(self._on_reply, index))
        return index is not None

    def _on_reply(self, index: int, code: int, response: Response | None) -> None:
        if self._result.done():
            return
        reads, state, bookie = self._reads, self._state, self._ensemble[index]
        if code == OK and isinstance(response, BatchReadResponse):
            decoded, damaged = self._decode(self._first, response.body)
            if decoded is not None:
                if damaged is not None:
                    reads.on_damage(bookie, damaged)
                state.succeed(index)
                if slow := list(slower_replicas(state, self._ensemble, index)):
                    reads.context.placement.note_slow(slow)
                self._result.set_result(decoded)
                return
            code = DIGEST_MISMATCH
        reads.record_failure(index, bookie, self._first, code)
        state.fail(code)
        if state.outcome is not None or code == CLIENT_CLOSED:
            final = code if state.outcome is None else state.outcome
            self._result.set_exception(from_code(final, ledger_id=reads.ledger_id, entry_id=self._first))
        elif state.idle:
            self._try_next()


async def read_packed(reads: LedgerReads, first: int, max_count: int, max_size: int, decode: Decoder[T]) -> T:
    """Read one or more entries from `first` on, at most `max_count` and about `max_size` bytes, and return what
    `decode` makes of them. Does not check the LAC.

    Without batch reads, the entries are read singly and joined into the format of a batch response for `decode`.
    Raises the `BKError` of the first entry.
    """
    max_count, max_size = _limits(reads, first, max_count, max_size)
    if reads.can_batch(first):
        try:
            if not reads.striped:
                return await BatchRead(reads, first, max_count, max_size, decode).run()
            if (decoded := await _read_striped(reads, first, max_count, max_size, decode)) is not None:
                return decoded
        except BookieUnavailableError:
            pass  # the bookies may lack batch reads, or the response may exceed our frame limit
    entries = await _read_singly(reads, first, max_count, max_size, raw=True)
    decoded, _ = decode(first, b"".join([piece for entry in entries for piece in (_SIZE.pack(len(entry)), entry.data)]))
    assert decoded is not None, "the entries have been verified"
    return decoded


async def read_batch(
    reads: LedgerReads, first: int, max_count: int, max_size: int, *, split: bool = False
) -> list[LedgerEntry]:
    """Read consecutive entries from id `first` on, as `LedgerEntry` objects: at most `max_count` entries and `max_size`
    bytes, where a `max_size` of 0 means the frame limit.

    `split`: fetch a large batch in concurrent parts from different replicas. The entries must be known to exist.
    """
    count, size = _limits(reads, first, max_count, max_size)
    if reads.can_batch(first):
        decode = partial(decode_entries, reads, count)
        try:
            if not reads.striped:
                if split:
                    return await _read_in_parts(reads, first, count, size)
                return await BatchRead(reads, first, count, size, decode).run()
            if entries := await _read_striped(reads, first, count, size, decode):
                return entries
        except BookieUnavailableError:
            pass  # as in `read_packed`
    return await _read_singly(reads, first, count, size)


def decode_entries(
    reads: LedgerReads, max_count: int, first: int, body: Packed
) -> tuple[list[LedgerEntry] | None, None]:
    """Verify a batch read response, and return its leading intact entries (at most `max_count`; None if there are
    none). The second result is always None, to match the `Decoder` type."""
    lengths, payloads = reads.digest.verify_batch(reads.ledger_id, first, body)
    if not (count := len(payloads)):
        return None, None
    _record_sizes(reads, first, count, body, lengths[-1])
    return ledger_entries(reads.ledger_id, range(first, first + min(count, max_count)), payloads, lengths), None


def decode_spans(reads: LedgerReads, max_count: int, first: int, body: Packed) -> tuple[list[EntrySpan] | None, None]:
    """As `decode_entries`, but leave the payloads in the response."""
    if not (spans := entry_spans(reads.digest.verify_in_place(reads.ledger_id, first, body))):
        return None, None
    _record_sizes(reads, first, len(spans), body, spans[-1].ledger_length)
    return spans[:max_count], None


def _record_sizes(reads: LedgerReads, first: int, count: int, body: Packed, ledger_length: int) -> None:
    overhead = _SIZE.size + HEADER_SIZE + reads.digest.size
    reads.record_sizes(count, len(body) / count - overhead, first + count - 1, ledger_length)


def split_batch(first: int, count: int, replicas: int) -> list[range]:
    """Split the `count` entry ids from `first` on into at most `replicas` ranges, to be read concurrently."""
    if replicas == 1 or count < 2 * MIN_PART_ENTRIES:
        return [range(first, first + count)]
    length = max(MIN_PART_ENTRIES, -(-count // replicas))
    return [range(at, min(at + length, first + count)) for at in range(first, first + count, length)]


def _limits(reads: LedgerReads, first: int, max_count: int, max_size: int) -> tuple[int, int]:
    """Return a batch read's limits: `max_count` capped at the end of the ledger fragment that holds entry `first` and
    at the request's int32, and `max_size` capped at the maximum frame size."""
    max_count = min(max_count, 2**31 - 1)
    boundary = reads.current_metadata().next_ensemble_change(first)
    limit = reads.context.config.nettyMaxFrameSizeBytes
    return max_count if boundary < 0 else min(max_count, boundary - first), max_size if 0 < max_size < limit else limit


async def _read_striped(reads: LedgerReads, first: int, max_count: int, max_size: int, decode: Decoder[T]) -> T | None:
    """Read a batch of a striped ledger. Returns None if single reads must take over: for few entries, a preferred
    replica without striped reads, many holes, a damaged first entry, or errors from all its replicas."""
    first, count = operator.index(first), reads.expected_count(max_count, max_size)
    if count < MIN_STRIPED_ENTRIES:
        return None
    context, ensemble = reads.context, reads.current_metadata().ensemble_at(first)
    servers = stripe_servers(context, ensemble)
    rotation = reads.ledger_id + (0 if reads.is_tiered() else first // int(count))
    orders = {
        remainder: read_order(context, ensemble, sorted(order, key=lambda index: index not in servers))
        for remainder, order in enumerate(covering_orders(reads.distribution, rotation))
    }
    if any(order[0] not in servers for order in orders.values()):
        return None
    read = StripedRead(context, reads.ledger_id, ensemble, orders, range(first, first + int(max_count)), max_size)
    try:
        entries = await read.run(reads.speculation)
    except BKError as error:
        if error.code == TIMEOUT:  # single reads would wait as long again
            raise
        return None  # the error may be about a later entry, or hide a replica without batch reads
    if not entries:
        return None
    decoded, damaged = decode(first, join_entries(entries))
    if damaged is not None:
        reads.on_damage(read.source_of(damaged), damaged)
    return decoded


async def _read_singly(
    reads: LedgerReads, first: int, max_count: int, max_size: int, *, raw: bool = False
) -> list[LedgerEntry]:
    last = first + min(max_count, reads.context.config.readEntriesWindow) - 1
    entries, error = await RangeRead(reads, first, last, prefix=True, raw=raw, max_bytes=max_size).run()
    if not entries:
        assert error is not None
        raise error
    return entries


async def _read_in_parts(reads: LedgerReads, first: int, max_count: int, max_size: int) -> list[LedgerEntry]:
    """Read a batch as several concurrent requests, so that verifying one part overlaps with receiving the others. A
    single request is used if other batch reads are already in flight."""
    parts = []
    if reads.entry_size and not reads.batches_in_flight:
        parts = split_batch(first, reads.expected_count(max_count, max_size), reads.distribution.ensemble_size)
    reads.batches_in_flight += 1
    try:
        if len(parts) < 2:
            return await BatchRead(reads, first, max_count, max_size, partial(decode_entries, reads, max_count)).run()
        size = max_size // len(parts)
        running = [
            BatchRead(reads, part.start, len(part), size, partial(decode_entries, reads, len(part)), rotation).run()
            for rotation, part in enumerate(parts, first // len(parts[0]))
        ]
        results = await asyncio.gather(*running, return_exceptions=True)
    finally:
        reads.batches_in_flight -= 1
    entries: list[LedgerEntry] = []
    for part, result in zip(parts, results, strict=True):
        if isinstance(result, BaseException):
            if entries and isinstance(result, BKError):
                break  # the next read reports it
            raise result
        entries += result
        if len(result) < len(part):
            break
    return entries


def truncated(entries: list[LedgerEntry], max_size: int) -> list[LedgerEntry]:
    """Return the leading entries whose payloads fit in `max_size` bytes (0 means no limit), but at least one entry."""
    size = 0
    for index, entry in enumerate(entries if max_size > 0 else ()):
        size += len(entry.data)
        if size > max_size and index > 0:
            return entries[:index]
    return entries
