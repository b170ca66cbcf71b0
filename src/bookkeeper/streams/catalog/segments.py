"""The metadata transactions by which a stream's owner starts, completes and removes segments (spec streams §4.4).

Each change is one transaction, with its operations in Java's order. It is conditional on the versions of `ledgers`,
`maxtxid` and `allocation` that this owner saw last, so only one of two owners succeeds. The other gets `NotOwnerError`
and must stop. This and the fencing of ledgers keep a stream consistent; the lock only avoids contention.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...errors import NoSuchRecord, NotOwnerError, RecordChanged, RecordExists, StreamStateError
from ...metadata.api import ANY, Versioned
from ...metadata.tree import Create, Delete, Operation, RecordTree, Write, Written
from .paths import completed_name, encode_number, inprogress_name
from .streams import LogRecords


class LogHead:
    """Updates a stream's segment metadata, highest segment number and highest transaction id by compare-and-set."""

    def __init__(self, tree: RecordTree, records: LogRecords) -> None:
        self._tree = tree
        self._paths = records.paths
        self._max_segment = records.max_segment
        self._max_txid = records.max_txid

    @property
    def max_segment(self) -> int:
        """The highest segment number that the stream has ever used."""
        return self._max_segment.value

    @property
    def max_txid(self) -> int:
        """Highest txid of completed segments."""
        return self._max_txid.value

    async def start(self, number: int, data: bytes, *, handover: Sequence[Operation]) -> Written:
        """Create the metadata node of an in-progress segment.

        The operations in `handover` commit in the same transaction. They remove the ledger's id from the stream's
        `allocation` node, so that the next writer does not delete the ledger as unused. Raises `NotOwnerError`, and
        `StreamStateError` if the segment number is out of sequence.
        """
        if number not in (self.max_segment, self.max_segment + 1) or number < 1:
            raise StreamStateError(f"stream {self._paths.name}: segment {number} does not follow {self.max_segment}")
        return await self._commit(
            [
                *handover,
                Create(self._paths.segment(inprogress_name(number)), data),
                Write(self._paths.segments, encode_number(number), self._max_segment.version),
            ],
            max_segment=number,
        )

    async def complete(self, number: int, data: bytes, *, last_txid: int) -> None:
        """Mark a segment as completed once its ledger is closed. Raises `NotOwnerError`."""
        segment, txid = max(number, self.max_segment), max(last_txid, self.max_txid)
        await self._commit(self._completion(number, data, segment, txid), max_segment=segment, max_txid=txid)

    async def roll(self, completed: bytes, started: bytes, *, last_txid: int, handover: Sequence[Operation]) -> Written:
        """Complete the newest segment and start the next, in one transaction. Raises `NotOwnerError`."""
        number, txid = self.max_segment, max(last_txid, self.max_txid)
        return await self._commit(
            [
                *handover,
                Create(self._paths.segment(inprogress_name(number + 1)), started),
                *self._completion(number, completed, number + 1, txid),
            ],
            max_segment=number + 1,
            max_txid=txid,
        )

    def _completion(self, number: int, data: bytes, max_segment: int, max_txid: int) -> list[Operation]:
        return [
            Create(self._paths.segment(completed_name(number)), data),
            Delete(self._paths.segment(inprogress_name(number)), ANY),
            Write(self._paths.segments, encode_number(max_segment), self._max_segment.version),
            Write(self._paths.max_txid, encode_number(max_txid), self._max_txid.version),
        ]

    def attach(self, segments: Sequence[tuple[int, bytes]], *, last_txid: int) -> list[Operation]:
        """Return the metadata operations that append completed segments, given as (number, encoded metadata) pairs.

        Reload this object after committing them. Raises `StreamStateError` if the first number is out of sequence.
        """
        number = segments[0][0]
        if number not in (self.max_segment, self.max_segment + 1) or number < 1:
            raise StreamStateError(f"stream {self._paths.name}: segment {number} does not follow {self.max_segment}")
        txid = max(last_txid, self.max_txid)
        return [
            *(Create(self._paths.segment(completed_name(number)), data) for number, data in segments),
            Write(self._paths.segments, encode_number(segments[-1][0]), self._max_segment.version),
            Write(self._paths.max_txid, encode_number(txid), self._max_txid.version),
        ]

    async def _commit(self, changes: Sequence[Operation], *, max_segment: int, max_txid: int | None = None) -> Written:
        try:
            written = await self._tree.commit(changes)
        except (RecordChanged, RecordExists, NoSuchRecord) as error:
            raise NotOwnerError(f"another client has taken over stream {self._paths.name}: {error}") from error
        self._max_segment = Versioned(max_segment, written[self._paths.segments])
        if max_txid is not None:
            self._max_txid = Versioned(max_txid, written[self._paths.max_txid])
        return written

    async def retract(self, number: int, also: Sequence[Operation] = ()) -> None:
        """Remove an empty in-progress segment, so that its number is used again. Raises `NotOwnerError`.

        To remove several segments, start with the newest, so that each call lowers the stream's highest segment number.
        The removal uses compare-and-set, since another writer may have started a segment with the same number.
        """
        left = self.max_segment - 1 if number == self.max_segment else self.max_segment
        await self._commit(
            [
                Delete(self._paths.segment(inprogress_name(number)), ANY),
                Write(self._paths.segments, encode_number(left), self._max_segment.version),
                *also,
            ],
            max_segment=left,
        )
