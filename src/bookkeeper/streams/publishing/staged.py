"""Writes drafts: ledgers that are published as segments later (spec streams §15.7).

Entries are pipelined in order, so the acknowledgement of the last one covers all.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from itertools import pairwise
from types import TracebackType
from typing import Self

from ...client.cluster_clock import ClusterClock
from ...client.writer import LedgerAdvWriter
from ...errors import BKError, IncorrectParameterError, LedgerExistError
from ...metadata.tree import RecordTree
from ...runtime.api import Runtime
from ..catalog.staging import add_token, beat, delete_token, open_run
from ..errors import (
    CorruptEntryError,
    StagingLostError,
    StreamClosedError,
    TransmitError,
    TxidOrderError,
    transmit_error,
)
from ..formats.entry import decode_entry
from ..formats.keyed import Codec
from ..formats.label import flag_as_draft
from ..formats.records import END_TXID, LARGEST_PAYLOAD
from ..ledgers import StreamLedgers, marked_with
from ..policies.writing import WritePolicy
from ..writing.arguments import PayloadCheck, checked_batch, checked_payload, checked_value
from ..writing.packing import Entry, EntryPacker, LargeRecord, split_at_large
from .drafts import UNSTAMPED, SegmentDraft


class Staging:
    """A staging run: a set of ledgers that are written outside any stream, then appended together as segments by
    `Namespace.publish_segments`. Returned by `Namespace.stage` and `Namespace.join_staging`."""

    def __init__(
        self,
        tree: RecordTree,
        runtime: Runtime,
        path: str,
        ledgers: Callable[[str], Awaitable[StreamLedgers]],
        clock: ClusterClock | None = None,
        codec: Callable[[str], Awaitable[Codec]] | None = None,
    ) -> None:
        self.path = path
        """The run's path; pass it to `join_staging` in other processes."""
        self._tree = tree
        self._runtime = runtime
        self._ledgers = ledgers
        self._clock = clock
        self._codec = codec

    async def open_segment(self, stream: str, policy: WritePolicy | None = None) -> StagedSegment:
        """Start an unpublished segment for a stream, in a new ledger with the stream's replication.

        Only the entry size and compression of `policy` apply. Raises `StagingLostError` if the run has ended, and the
        errors of `create_ledger`.
        """
        ledgers = await self._ledgers(stream)
        mark = ledgers.staging_mark
        while True:  # ends at the first id that no client has chosen for itself
            ledger_id = await ledgers.reserve_id()
            await add_token(self._tree, self.path, ledger_id, mark)
            with contextlib.suppress(LedgerExistError):
                ledger = await ledgers.create_as(ledger_id)
                break
            await delete_token(self._tree, self.path, ledger_id)

        async def give_up() -> None:
            await ledgers.delete(ledger_id, marked_with(mark))
            await delete_token(self._tree, self.path, ledger_id)

        codec = None if self._codec is None else partial(self._codec, stream)
        segment = StagedSegment(ledger, policy or WritePolicy(), give_up, codec)
        try:
            await open_run(self._tree, self.path)
        except StagingLostError:  # the collector may have run before the ledger existed
            await segment.abort()
            raise
        return segment

    async def merge(
        self, stream: str, drafts: Sequence[SegmentDraft], policy: WritePolicy | None = None
    ) -> SegmentDraft:
        """Concatenate the uncommitted segments `drafts` into a new uncommitted segment, and return it. The originals
        are left for later cleanup. Raises `CorruptEntryError`, and any error of reading or writing a segment."""
        ledgers = await self._ledgers(stream)
        async with await self.open_segment(stream, policy) as merged:
            for draft in drafts:
                before = merged.records
                async with await ledgers.open(draft.ledger_id) as ledger, aclosing(ledger.entries()) as entries:
                    async for entry in entries:
                        some = decode_entry(entry.data)
                        await merged.append_large(some.payloads, txids=some.txids if draft.stamped else None)
                if merged.records - before != draft.records:
                    raise CorruptEntryError(
                        f"ledger {draft.ledger_id} has {merged.records - before} records, its draft {draft.records}", 0
                    )
            times = [draft.max_time for draft in drafts if draft.max_time is not None]
            return replace(await merged.finish(), max_time=max(times) if len(times) == len(drafts) else None)

    async def beat(self, after: float = 0.0) -> None:
        """Send a heartbeat that protects the staged ledgers from cleanup, unless one was sent in the last `after`
        seconds. Raises `StagingLostError`."""
        now_ms = self._runtime.wall_ms() if self._clock is None else (await self._clock.bounds()).latest
        await beat(self._tree, self.path, now_ms, after * 1000)


class StagedSegment:
    """Writes records to a ledger that can later be added to a stream as a segment. Calls must not overlap.

    Leaving the `async with` block without calling `finish` deletes the ledger. After a failure, use a new instance.
    """

    def __init__(
        self,
        ledger: LedgerAdvWriter,
        policy: WritePolicy,
        give_up: Callable[[], Awaitable[object]],
        codec: Callable[[], Awaitable[Codec]] | None = None,
    ) -> None:
        self._read_codec = codec
        self._check_payload: PayloadCheck | None = None
        self._ledger = ledger
        self._packer = EntryPacker(0, policy, UNSTAMPED)
        self._compression = policy.compression
        self._give_up = give_up
        self._first_txid: int | None = None
        self._last: asyncio.Future[int] | None = None
        self._size = 0
        self._over = False

    @property
    def ledger_id(self) -> int:
        """The id of the unpublished segment's ledger."""
        return self._ledger.id

    @property
    def records(self) -> int:
        """The number of records added."""
        return self._packer.records

    @property
    def last_txid(self) -> int:
        """The transaction id of the last record."""
        return self._packer.last_txid

    async def append_batch(
        self,
        payloads: Sequence[bytes],
        *,
        txids: Sequence[int] | None = None,
        as_sets: bool = False,
        encoded: bool = False,
    ) -> None:
        """Add records to this unpublished segment. Call `finish` to wait until they are stored.

        - `txids`: non-decreasing transaction ids, for all of the segment's records or none. Default: set on publishing.
        - `as_sets`: use record sets, whose overhead is 4 bytes per record instead of 20. Not allowed with `txids`.
        - `encoded`: as for `Namespace.open_writer`.

        Raises `TransmitError`; or, before adding anything, `IncorrectParameterError`, `RecordTooLargeError` or
        `TxidOrderError`.
        """
        self._check()
        check = checked_payload if encoded else await self._value_check()
        payloads, _ = checked_batch(payloads, None, None, as_sets, check)
        if not payloads:
            return
        self._accept_txids(len(payloads), txids, as_sets)
        pack = self._packer
        entries, _ = (
            pack.add_sets(payloads, UNSTAMPED) if as_sets else pack.add(payloads, txids or [UNSTAMPED] * len(payloads))
        )
        await self._send(entries)

    async def _value_check(self) -> PayloadCheck:
        if self._check_payload is None:
            is_keyed = self._read_codec is not None and await self._read_codec() is Codec.KV1
            self._check_payload = checked_value if is_keyed else checked_payload
        return self._check_payload

    async def append_large(self, payloads: Sequence[bytes], *, txids: Sequence[int] | None = None) -> None:
        """Add encoded records like `append_batch`, but leave the size limit to the caller."""
        for some, ids in split_at_large(payloads, txids):
            if len(some[0]) <= LARGEST_PAYLOAD:
                await self.append_batch(some, txids=ids, encoded=True)
                continue
            self._check()
            self._accept_txids(1, ids, as_sets=False)
            record = LargeRecord(some[0], UNSTAMPED if ids is None else ids[0], self._compression)
            await self._send(self._packer.add_encoded(record))

    async def append_bodies(self, bodies: Iterable[tuple[bytes | memoryview, int]]) -> None:
        """Write already encoded entries, given as (body, record count) pairs. Raises `TransmitError`.

        Their records must be numbered consecutively after those already added, and must have no transaction ids.
        """
        self._check()
        if self._first_txid is not None:
            raise IncorrectParameterError("either all records of a draft have transaction ids or none")
        for body, count in bodies:
            await self._send(self._packer.add_body(body, count))

    def _accept_txids(self, count: int, txids: Sequence[int] | None, as_sets: bool) -> None:
        """Validate the transaction ids of the next records, and remember the segment's first."""
        if self._packer.records and (txids is None) != (self._first_txid is None):
            raise IncorrectParameterError("either all records of a draft have transaction ids or none")
        if txids is None:
            return
        if len(txids) != count or as_sets:
            raise IncorrectParameterError("txids needs one id per record and excludes as_sets")
        lowest = 0 if self._first_txid is None else self._packer.last_txid
        if txids[0] < lowest or txids[-1] >= END_TXID or any(after < before for before, after in pairwise(txids)):
            raise TxidOrderError("the transaction ids of a draft must not decrease")
        if self._first_txid is None:
            self._first_txid = txids[0]

    async def _send(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            payload = entry.payload if entry.number else flag_as_draft(entry.payload)
            try:
                self._last = await self._ledger.write_soon(entry.number, payload)
            except BKError as error:
                raise self._failed(error) from error
            self._size += len(entry.payload)
            self._last.add_done_callback(_retrieve)

    async def finish(self) -> SegmentDraft:
        """Store all records, close the ledger and return its description for `publish_segments`.

        Raises `TransmitError`; `StreamClosedError` if it has no records.
        """
        self._check()
        last = self._packer.last
        if last is None:
            raise StreamClosedError("a draft without records cannot be published")
        await self._send(self._packer.seal())
        try:
            if self._last is not None:
                await self._last
            await self._ledger.close()
        except BKError as error:
            raise self._failed(error) from error
        self._over = True
        known = self._first_txid is not None
        return SegmentDraft(
            self._ledger.id,
            self._packer.sealed_records,
            last.entry,
            last.slot,
            self._first_txid,
            self._packer.last_txid if known else None,
            staged=True,
            size=self._size,
        )

    async def abort(self) -> None:
        """Delete the ledger, unless `finish` has succeeded. Idempotent."""
        if not self._over:
            self._over = True
            with contextlib.suppress(BKError):  # it is deleted, in whatever state
                await self._ledger.close()
            await self._give_up()

    def _check(self) -> None:
        if self._over:
            raise StreamClosedError("the draft is already finished or abandoned")

    def _failed(self, error: BKError) -> TransmitError:
        return transmit_error(f"an entry of the draft could not be stored: {error}", error.code)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.abort()


def _retrieve(future: asyncio.Future[int]) -> None:
    """Keep asyncio from logging a failed entry write as unhandled. `StagedSegment.finish` reports the failure."""
    if not future.cancelled():
        future.exception()
