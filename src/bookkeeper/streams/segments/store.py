"""The interface to a stream's segments, and the rules for numbering them (spec streams §8.2, §8.4)."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

from ...client.reader import LedgerReader
from ...client.writer import LedgerWriter
from ...errors import StreamStateError
from ..errors import EndOfStreamError, TxidOrderError
from ..formats.records import END_TXID
from ..formats.segment import FIRST_WITH_SEQUENCE, SegmentMetadata
from .windows import Focus


@dataclass(frozen=True, slots=True)
class StreamState:
    """A snapshot of a stream's segments and of its highest segment number and transaction id."""

    segments: Sequence[SegmentMetadata]
    """In order, with distinct numbers. A writer may get only the newest ones."""
    max_segment: int
    """The highest number that a segment ever had; 0 if none."""
    max_txid: int
    """The highest txid of completed segments."""


class SegmentStore(Protocol):
    """Access to the metadata and ledgers of one stream's segments, for writers and readers.

    Changes use compare-and-set: after another owner's change they raise `NotOwnerError` and have no effect.
    """

    transactional: bool
    """Whether new segments may hold records of Kafka's transactions."""
    holds_batches: bool
    """Whether new segments may hold the batches of Kafka's producers as they came."""

    async def load(self) -> StreamState:
        """Read the stream's segments, highest segment number and highest transaction id. May raise `NotOwnerError` if
        another writer has taken the stream over."""

    async def reload(self) -> None:
        """Reread the stream's metadata after a change with unknown outcome. Raises `NotOwnerError` after a takeover."""

    async def start(self, number: int, first_txid: int) -> tuple[SegmentMetadata, LedgerWriter]:
        """Start a segment in a new ledger, and return it with the ledger's writer."""

    async def prepare(self) -> StreamState:
        """Create the ledger for the successor of this owner's open segment, and return the result of `load`."""

    async def roll(self, completed: SegmentMetadata) -> tuple[SegmentMetadata, LedgerWriter]:
        """After `prepare`, do the work of `complete` and `start` in one transaction."""

    def label(self, segment: SegmentMetadata, ledger: LedgerWriter) -> bytes:
        """Return the encoded label of a new segment whose predecessor is completed."""

    def is_blocked(self, ledger: LedgerWriter) -> bool:
        """Return whether a ledger has read-only bookies, and too few in the cluster are writable for its ack quorum."""

    def has_read_only(self, ledger: LedgerWriter) -> bool:
        """Return whether a ledger's next entries would go to a read-only bookie."""

    def can_leave_read_only(self, ledger: LedgerWriter) -> bool:
        """Return whether other bookies could replace all the read-only ones of a ledger, and it has some."""

    def watch_read_only(self, changed: Callable[[], None]) -> AbstractContextManager[None]:
        """Call `changed` whenever a bookie may have become read-only."""

    async def complete(self, segment: SegmentMetadata) -> None:
        """Mark a segment as completed once its ledger is closed."""

    async def remove(self, segment: SegmentMetadata) -> None:
        """Delete an empty segment and its ledger."""

    async def open(self, segment: SegmentMetadata) -> LedgerReader:
        """Open a segment's ledger for reading, without fencing its writer."""

    async def recover(self, segment: SegmentMetadata) -> LedgerReader:
        """Fence and close a segment's ledger, and open it for reading."""

    async def listed(self, focus: Focus) -> Sequence[SegmentMetadata]:
        """Return the segments in order. A long list may be cut to the part around the segment needed (`focus`)."""

    async def recovered(self) -> Sequence[SegmentMetadata]:
        """Return the newest segments as this owner's recovery has left them, or none if only a listing can tell."""

    def watch(self, focus: Focus | None = None) -> AsyncGenerator[Sequence[SegmentMetadata], None]:
        """Yield the ordered segment list, now and after each change. A caller that needs only one segment can select it
        with `focus`; segments far from that one may then be omitted."""

    async def check_identity(self) -> None:
        """Raise `StreamNotFoundError` if the stream is gone, or `StreamMetadataError` while it is being renamed."""

    async def check_not_emptied(self) -> None:
        """For a stream that had a completed segment: raise `StreamNotFoundError` if a deletion has removed them all.
        A purge keeps the newest, and a restore that leaves none goes back to segment 1 or before it."""

    async def was_compacted(self) -> bool:
        """Return whether a compaction or merge of the stream has ever begun."""

    async def release(self) -> None:
        """Give up ownership of the stream. Idempotent."""


def segments_from(segments: Sequence[SegmentMetadata], number: int) -> Iterator[SegmentMetadata]:
    """Iterate over a sorted list from the segment that stands for `number`, or a later one. Uses binary search."""
    start = bisect_left(segments, number, key=lambda segment: segment.last_number)
    return (segments[index] for index in range(start, len(segments)))


def next_number(state: StreamState) -> int:
    """Return the next segment's number. Raises `StreamStateError` if the segment list and stored counter disagree."""
    following = max((segment.last_number for segment in state.segments), default=0) + 1
    known = {state.max_segment, state.max_segment + 1} if state.max_segment else {1}
    if not state.segments and state.max_segment:
        return state.max_segment  # the only one was empty and is gone: its number is used again
    if following not in known:
        raise StreamStateError(f"segment {following} does not follow {state.max_segment}, the highest recorded number")
    return following


def check_first_txid(state: StreamState, txid: int) -> None:
    """Check that a new segment may start with this transaction id. Raises `EndOfStreamError`, `TxidOrderError`."""
    if state.max_txid == END_TXID:
        raise EndOfStreamError("the stream was sealed")
    if txid < 0:
        raise TxidOrderError(f"the transaction id {txid} is negative")
    if txid < state.max_txid:
        raise TxidOrderError(f"the transaction id {txid} is lower than {state.max_txid} before it")


def start_sequence_id(segments: Sequence[SegmentMetadata], number: int) -> int:
    """Return the sequence id of a segment's first record. Raises `StreamStateError` while its predecessor is open."""
    before = next((segment for segment in segments if segment.last_number == number - 1), None)
    if before is None or before.version < FIRST_WITH_SEQUENCE:
        return 0
    if not before.completed:
        raise StreamStateError(f"segment {number} cannot be completed before segment {number - 1}")
    return before.sequence_id + before.records
