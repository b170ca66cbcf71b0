"""The metadata transactions by which a stream's owner starts, completes and removes segments (spec streams §4.4).

Each change is one transaction, with its operations in Java's order. It is conditional on the versions of `ledgers`,
`maxtxid` and `allocation` that this owner saw last, so only one of two owners succeeds. The other gets `NotOwnerError`
and must stop, so a change needs no read and is never repeated. This and the fencing of ledgers keep a stream
consistent; the lock only avoids contention.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...errors import NoSuchRecord, NotOwnerError, RecordChanged, RecordExists, StreamStateError
from ...metadata.api import ANY, Versioned
from ...metadata.transactions import TreeTransaction
from ...metadata.tree import Create, Delete, Operation, RecordTree, Write, Written
from ..formats.segment import SegmentMetadata, encode_segment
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
        """Create the record of a segment in progress, and return the new versions of the records that were written.

        - `data`: the segment's encoded metadata.
        - `handover`: operations that commit with it. They clear the records that list the segment's ledger as unused
          (its intent and the stream's `allocation`), so that nobody deletes it. They may also check the writer's lock.

        Raises `NotOwnerError`, and `StreamStateError` if the segment number is out of sequence.
        """
        self._check_next(number)
        changes = [
            *handover,
            Create(self._paths.segment(inprogress_name(number)), data),
            self._write_max_segment(number),
        ]
        return await self._commit(changes, max_segment=number)

    async def complete(self, number: int, data: bytes, *, last_txid: int) -> None:
        """Mark a segment as completed once its ledger is closed. Raises `NotOwnerError`.

        `data` is the completed segment's encoded metadata, and `last_txid` the transaction id of its last record.
        """
        max_segment = max(number, self.max_segment)
        max_txid = max(last_txid, self.max_txid)
        changes = [
            *self._completion(number, data),
            self._write_max_segment(max_segment),  # usually unchanged: it is written as the ownership check
            self._write_max_txid(max_txid),
        ]
        await self._commit(changes, max_segment=max_segment, max_txid=max_txid)

    async def roll(self, completed: bytes, started: bytes, *, last_txid: int, handover: Sequence[Operation]) -> Written:
        """Do the work of `complete` for the newest segment and of `start` for the next, in one transaction.

        `completed` and `started` are the encoded metadata of these two segments. Returns and raises like `start`.
        """
        next_number = self.max_segment + 1
        max_txid = max(last_txid, self.max_txid)
        changes = [
            *handover,
            Create(self._paths.segment(inprogress_name(next_number)), started),
            *self._completion(self.max_segment, completed),
            self._write_max_segment(next_number),
            self._write_max_txid(max_txid),
        ]
        return await self._commit(changes, max_segment=next_number, max_txid=max_txid)

    async def retract(self, number: int, also: Sequence[Operation] = ()) -> None:
        """Remove an empty segment in progress, so that its number is used again. Raises `NotOwnerError`.

        The stream's highest segment number falls only if this segment is the newest. So to free several numbers,
        remove the newest segment first.

        `also` are operations that commit with the removal. They restore the intent of the segment's ledger: the record
        that lists it as unused, so that it cannot leak.
        """
        is_newest = number == self.max_segment
        max_segment = self.max_segment - 1 if is_newest else self.max_segment
        changes = [
            Delete(self._paths.segment(inprogress_name(number)), ANY),
            self._write_max_segment(max_segment),  # written even if unchanged, as the ownership check
            *also,
        ]
        await self._commit(changes, max_segment=max_segment)

    def attach(self, tx: TreeTransaction, segments: Sequence[SegmentMetadata]) -> None:
        """Append consecutive completed segments in a publisher's transaction.

        Do not use this object afterwards: the caller commits, so this object never learns the records' new versions.
        Raises `StreamStateError` if the first number is out of sequence.
        """
        self._check_next(segments[0].number)
        for segment in segments:
            tx.include(Create(self._paths.segment(completed_name(segment.number)), encode_segment(segment)))
        max_txid = max(self.max_txid, *(segment.last_txid for segment in segments))
        tx.include(self._write_max_segment(segments[-1].number), self._write_max_txid(max_txid))

    def _check_next(self, number: int) -> None:
        """Raise `StreamStateError` unless a new segment may have this number."""
        is_next = number == self.max_segment + 1
        # Java removes an empty segment without lowering the highest number, so the next segment gets that number again.
        is_reused = number == self.max_segment and number >= 1  # numbers start at 1
        if not is_next and not is_reused:
            raise StreamStateError(f"stream {self._paths.name}: segment {number} does not follow {self.max_segment}")

    def _completion(self, number: int, data: bytes) -> list[Operation]:
        """Return the operations that replace the record of a segment in progress by that of a completed one."""
        return [
            Create(self._paths.segment(completed_name(number)), data),
            Delete(self._paths.segment(inprogress_name(number)), ANY),
        ]

    def _write_max_segment(self, number: int) -> Write:
        """Return the write of the highest segment number, which is also the ownership check of a change.

        Every change includes it and so raises this record's version. It therefore fails once another owner has made a
        change since this one last saw the record.
        """
        return Write(self._paths.segments, encode_number(number), self._max_segment.version)

    def _write_max_txid(self, txid: int) -> Write:
        return Write(self._paths.max_txid, encode_number(txid), self._max_txid.version)

    async def _commit(self, changes: Sequence[Operation], *, max_segment: int, max_txid: int | None = None) -> Written:
        """Commit changes without a retry, and return the new versions of the records that they write.

        `max_segment` and `max_txid` are the values that the changes store, which the next change starts from.
        `max_txid` is None if they leave that record alone. Raises `NotOwnerError` after a conflict.
        """
        try:
            written = await self._tree.commit(changes)
        except (RecordChanged, RecordExists, NoSuchRecord) as error:
            raise NotOwnerError(f"another client has taken over stream {self._paths.name}: {error}") from error
        self._max_segment = Versioned(max_segment, written[self._paths.segments])
        if max_txid is not None:
            self._max_txid = Versioned(max_txid, written[self._paths.max_txid])
        return written
