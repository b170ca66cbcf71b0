"""Finds, counts and verifies the records of a stream (spec streams §9.4)."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from datetime import datetime

from ...errors import (
    IncorrectParameterError,
)
from ..dlsn import DLSN
from ..reading.queries import count_records, last_record
from ..reading.reader import EARLIEST, Record, StreamReader, TxId, first_record
from ..reading.starts import StartAt, checked_position
from ..reading.verify import CheckedSegment, verify_stream
from ..stream import Stream
from .opening import WritersAndReaders


class Queries(WritersAndReaders):
    """The operations that read a stream without opening a reader."""

    async def first(self, name: str) -> Record:
        """Return the oldest retained record. Raises `StreamEmptyError`, `StreamNotFoundError`."""
        stream = await self._stream(name)
        return await first_record(stream.history)

    async def last(self, name: str, *, recover_abandoned: bool = True) -> Record:
        """Return the newest visible record. Raises `StreamEmptyError`, `StreamNotFoundError`.

        - `recover_abandoned`: as for `open_reader`.
        """
        stream = await self._for_query(name, recover_abandoned)
        return await last_record(stream.history)

    async def count(
        self,
        name: str,
        start: DLSN | str = EARLIEST,
        until: DLSN | str | None = None,
        *,
        recover_abandoned: bool = True,
    ) -> int:
        """Count the retained, visible records from `start` to before `until`.

        - `recover_abandoned`: as for `open_reader`.

        Reads only the entries at both ends. Raises `StreamNotFoundError`; `SegmentFormatError` for an invalid position.
        """
        end = None if until is None else checked_position(until)
        stream = await self._for_query(name, recover_abandoned)
        return await count_records(stream.history, checked_position(start), end)

    async def lag(self, name: str, subscriber: str, *, recover_abandoned: bool = True) -> int:
        """Return how many retained, visible records a subscriber has not acknowledged, as `count` does.

        Raises `StreamNotFoundError`; `IncorrectParameterError` for an unknown subscriber.
        """
        await self._stream(name)  # raises if the stream does not exist
        positions = await self.subscriptions(name).list()
        if subscriber not in positions:
            raise IncorrectParameterError(f"stream {name} has no subscriber {subscriber}")
        start = positions[subscriber] or EARLIEST  # None if the subscriber has stored no position yet
        return await self.count(name, start, recover_abandoned=recover_abandoned)

    async def position_for(self, name: str, *, txid: int | None = None, time: datetime | None = None) -> DLSN:
        """Return the position of the first record at or after `txid` or `time`, else the end of the stream.

        Pass exactly one of the two. A naive time is local time. Raises `StreamNotFoundError`.
        """
        if txid is not None and time is None:
            wanted: StartAt = TxId(txid)
        elif time is not None and txid is None:
            wanted = time
        else:
            raise IncorrectParameterError("pass exactly one of txid and time")
        stream = await self._stream(name)
        # This reader only resolves its start to a position. `history` lets it search the offloaded segments too.
        reader = StreamReader(stream.segments, wanted, tail=False, catalog=stream.history)
        return await reader.locate()

    async def verify(self, name: str) -> AsyncGenerator[CheckedSegment, None]:
        """Read a stream's ledgers and offloaded files, compare them with the metadata, and yield each segment's result.

        Changes nothing. Damage and read errors appear in `findings`. Raises `StreamNotFoundError`.
        """
        stream = await self._stream(name)
        async with aclosing(verify_stream(stream.segments, stream.history)) as segments:
            async for checked in segments:
                yield checked

    async def _for_query(self, name: str, recover: bool) -> Stream:
        """Load a stream. With `recover`, also try to make a dead writer's last records visible to the query."""
        stream = await self._stream(name)
        is_writable = self.context.federation is None  # a federated namespace is read-only
        if recover and is_writable:
            await stream.abandoned().try_recover()
        return stream
