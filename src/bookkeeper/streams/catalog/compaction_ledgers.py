"""Tracks and deletes the ledgers that compaction has created or replaced, and no segment uses (spec streams §10.7).

    <stream>/compaction                    empty, or the path of the lock member of a client that deletes the stream
      draft_<ledger>                       a *draft*, a new ledger: its last heartbeat, and the segment that it copies
      unused_<ledger>                      a draft that can no longer be committed
      replaced_<time>_<grace>_<ledger>     the former metadata of rewritten segments, one per line

A ledger passes atomically from one record to the next: intent, draft, segment, replaced. So a crash cannot leak it.
Committing a draft and discarding it both delete the draft's record, so only one of the two can succeed. These records
are renamed and restored together with their stream.
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import replace
from typing import NamedTuple

from ...errors import StreamConflictError, StreamMetadataError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Create, Operation, RecordTree
from ..formats.segment import SegmentMetadata, decode_segment, encode_segment
from ..ledgers import LedgerCheck, StreamLedgers, is_marked, stores
from .paths import LogPaths
from .records import child_names, delete_if_present

DRAFT = "draft"
UNUSED = "unused"
REPLACED = "replaced"

_NAME = re.compile(r"(?P<kind>draft|unused|replaced)(?:_(?P<time>-?\d+)_(?P<grace>\d+))?_(?P<ledger>\d+)", re.ASCII)


class Overtaken(StreamConflictError):
    """The stream has changed since a compaction was planned."""


class TrackingRecord(NamedTuple):
    """A record that tracks ledgers which compaction has written or replaced, as far as its name describes it."""

    path: str
    kind: str
    ledger_id: int
    time: int = 0
    """When the ledgers were replaced, in milliseconds since 1970."""
    grace: int = 0
    """How many milliseconds the replaced ledgers stay, for readers that still use them."""

    def seconds_left(self, now_ms: int, grace: float | None) -> float:
        """Return the seconds until the ledgers may be deleted, which is 0 or less once they may.

        `grace` is a grace period in seconds that overrides the stored one. For a draft, use `draft_seconds_left`.
        """
        if self.kind != REPLACED:  # no segment has used the ledger, so it has no readers
            return 0.0
        grace_seconds = self.grace / 1000 if grace is None else grace
        if grace_seconds == 0:  # even if the stored time is ahead of this clock
            return 0.0
        elapsed_seconds = (now_ms - self.time) / 1000
        return grace_seconds - elapsed_seconds


async def list_tracking_records(tree: RecordTree, paths: LogPaths) -> list[TrackingRecord]:
    """List the records that track compaction's unfinished and replaced ledgers. Raises `StreamMetadataError`."""
    records = []
    for name in await child_names(tree, paths.compaction, fresh=True):
        path = f"{paths.compaction}/{name}"
        match = _NAME.fullmatch(name)
        if match is None:
            raise StreamMetadataError(f"{path} is not a known record of compaction; upgrade this client")
        time = int(match["time"] or 0)
        grace = int(match["grace"] or 0)
        records.append(TrackingRecord(path, match["kind"], int(match["ledger"]), time=time, grace=grace))
    return records


async def _tracked_ledgers(tree: RecordTree, record: TrackingRecord) -> dict[int, LedgerCheck]:
    """Return the ids of a record's ledgers, each with the check that tells it from a later ledger with that id."""
    if record.kind != REPLACED:  # the record's name has its only ledger, which compaction created with a creator's id
        return {record.ledger_id: is_marked}
    node = await tree.get(record.path)
    if node is None:  # another client has deleted the ledgers and the record
        return {}
    segments = [decode_segment(line) for line in node.data.splitlines()]
    return {segment.stored_ledger_id: stores(segment) for segment in segments if segment.stored_ledger_id is not None}


async def unreferenced(tree: RecordTree, paths: LogPaths) -> set[int]:
    """Return the ids of all ledgers that the stream's tracking records name: drafts, unused and replaced ones.

    This does not read the segments. One of them may use such a ledger again (see `CompactionLedgers.delete`).
    """
    ledger_ids: set[int] = set()
    for record in await list_tracking_records(tree, paths):
        ledger_ids.update(await _tracked_ledgers(tree, record))
    return ledger_ids


async def fits_a_rename(tree: RecordTree, paths: LogPaths) -> bool:
    """Return whether the last transaction of a rename can move all of a stream's tracking records."""
    record_paths = [record.path for record in await list_tracking_records(tree, paths)]
    nodes = await tree.get_many(record_paths)
    creations = [Create(path, node.data) for path, node in zip(record_paths, nodes, strict=True) if node is not None]
    moves = creations + creations  # a move is a creation and a deletion, which is estimated as a second creation
    room_for_other_records = moves  # the transaction also moves the rest of the stream, so reserve as much again
    return tree.limits.fits(moves + room_for_other_records)


class CompactionLedgers:
    """Tracks and deletes a stream's ledgers that compaction left uncommitted or replaced. Concurrent use is safe."""

    def __init__(self, tree: RecordTree, paths: LogPaths, ledgers: StreamLedgers) -> None:
        self.deleted: list[int] = []
        """The ids of the ledgers that were deleted so far."""
        self._tree = tree
        self._paths = paths
        self._ledgers = ledgers

    def _draft_path(self, ledger_id: int) -> str:
        return f"{self._paths.compaction}/{DRAFT}_{ledger_id}"

    # --- the changes of a compaction ---

    async def allow_compaction(self, tx: TreeTransaction) -> None:
        """Let a compaction's transaction commit only while nobody deletes the stream. Raises `Overtaken` otherwise.

        A deleting client stores the path of its lock member in the directory `compaction` (`stop_compactions`).
        """
        directory = await tx.get(self._paths.compaction)  # makes the commit fail if a deletion begins after this read
        if directory is None:  # the first compaction creates it, and so shows that the stream may be compacted
            tx.make(self._paths.compaction)
            return
        deleter_lock_member = directory.data.decode()
        if not deleter_lock_member:
            return
        # A deletion that has failed leaves the path behind, but its lock member is gone.
        is_deleter_active = await tx.peek(deleter_lock_member) is not None
        if is_deleter_active:
            raise Overtaken("it is being deleted")

    def add_draft(
        self, tx: TreeTransaction, ledger_id: int, source: SegmentMetadata, now_ms: int, intent_deletion: Operation
    ) -> None:
        """Register the new ledger that will copy the segment `source` as a draft.

        `intent_deletion` deletes the record that has tracked the ledger since before its creation (`intents`).
        """
        tx.include(intent_deletion)
        tx.put(self._draft_path(ledger_id), _encode_draft(source, now_ms))

    async def keep_alive(self, ledger_id: int, source: SegmentMetadata, now_ms: int) -> None:
        """Store a heartbeat in a draft's record. Raises `Overtaken` if another client has discarded the draft."""

        async def store(tx: TreeTransaction) -> None:
            await self._require_draft(tx, ledger_id)
            tx.put(self._draft_path(ledger_id), _encode_draft(source, now_ms))

        await transact(self._tree, store)

    async def commit_drafts(self, tx: TreeTransaction, ledger_ids: Sequence[int]) -> None:
        """Delete the records of drafts that this transaction gives to segments. Raises like `keep_alive`."""
        await tx.prefetch(self._draft_path(ledger_id) for ledger_id in ledger_ids)
        for ledger_id in ledger_ids:
            await self._require_draft(tx, ledger_id)
            tx.delete(self._draft_path(ledger_id))

    async def _require_draft(self, tx: TreeTransaction, ledger_id: int) -> None:
        if await tx.get(self._draft_path(ledger_id)) is None:
            raise Overtaken(f"its new ledger {ledger_id} was discarded as abandoned")

    def add_replaced(self, tx: TreeTransaction, segments: Sequence[SegmentMetadata], now_ms: int, grace: float) -> None:
        """Schedule the old ledgers of these segments for deletion after `grace` seconds."""
        grace_ms = math.ceil(grace * 1000)
        name = f"{REPLACED}_{now_ms}_{grace_ms}_{segments[0].stored_ledger_id}"
        lines = [encode_segment(_without_member_table(segment)) for segment in segments]
        tx.put(f"{self._paths.compaction}/{name}", b"\n".join(lines))

    # --- deleting the ledgers ---

    async def draft_seconds_left(
        self, record: TrackingRecord, segments: Sequence[SegmentMetadata], now_ms: int, grace: float
    ) -> float:
        """Return the seconds until a draft counts as abandoned, which is `grace` seconds after its last heartbeat.

        The result is 0 or less if it may be deleted now. That is also so once the segment that it copies is not among
        the stream's current `segments`. The result is infinite if there is no draft to delete any more.
        """
        node = await self._tree.get(record.path, fresh=True)
        if node is None:  # it was committed or discarded after it was listed
            return math.inf
        if grace == 0:  # even if the heartbeat is ahead of this clock
            return 0.0
        heartbeat_ms, _, encoded_source = node.data.partition(b"\n")
        has_heartbeat = heartbeat_ms.isdigit()
        if not has_heartbeat:  # the record is not as `_encode_draft` writes it, so nothing shows a running compaction
            return 0.0
        is_source_current = decode_segment(encoded_source) in segments
        if not is_source_current:  # the segment that the draft copies has changed or is gone
            return 0.0
        silent_seconds = (now_ms - int(heartbeat_ms)) / 1000
        return grace - silent_seconds

    async def discard(self, ledger_id: int) -> None:
        """Delete a draft's ledger and record, unless the draft was already committed or discarded.

        The draft first becomes an `unused` record. That fails a concurrent commit, and still tracks the ledger.
        """
        unused = TrackingRecord(f"{self._paths.compaction}/{UNUSED}_{ledger_id}", UNUSED, ledger_id)

        async def withdraw(tx: TreeTransaction) -> bool:
            if await tx.get(self._draft_path(ledger_id)) is None:
                return False
            tx.delete(self._draft_path(ledger_id))
            tx.put(unused.path, b"")
            return True

        was_withdrawn = await transact(self._tree, withdraw)
        if was_withdrawn:
            await self._delete_ledgers_and_record(unused, kept_ids=())

    async def delete(self, record: TrackingRecord, segments: Sequence[SegmentMetadata] = ()) -> None:
        """Delete the ledgers that a record tracks, and then the record.

        `segments` are the stream's current segments, whose ledgers are kept. A segment can use a replaced ledger again,
        because Java's truncation can write outdated segment metadata back.
        """
        used_ids = {segment.stored_ledger_id for segment in segments}
        is_uncommitted_draft = record.kind == DRAFT and record.ledger_id not in used_ids
        if is_uncommitted_draft:
            # A running compaction could still commit the draft. `discard` rules that out before it deletes the ledger.
            await self.discard(record.ledger_id)
        else:
            # The ledgers are replaced or unused. Or a segment uses the draft's ledger, and only the record is deleted.
            await self._delete_ledgers_and_record(record, kept_ids=used_ids)

    async def _delete_ledgers_and_record(self, record: TrackingRecord, kept_ids: Container[int | None]) -> None:
        """Delete a record's ledgers apart from `kept_ids`, and then the record."""
        tracked = await _tracked_ledgers(self._tree, record)
        for ledger_id, check in tracked.items():
            if ledger_id in kept_ids:
                continue
            is_gone = await self._ledgers.delete(ledger_id, check)  # False if another ledger has taken the id
            if is_gone:
                self.deleted.append(ledger_id)
        await delete_if_present(self._tree, record.path)

    # --- before the stream is deleted ---

    async def stop_compactions(self, lock_member: str) -> None:
        """Make the stream's running compactions fail, and refuse new ones while the caller holds the write lock.

        `lock_member` is the path of the caller's ephemeral record in that lock. `allow_compaction` looks for it.
        """

        async def store(tx: TreeTransaction) -> None:
            # A caller that has lost the lock stores nothing, and learns of the loss from its `LockedDeletion`.
            holds_lock = await tx.get(lock_member) is not None
            if holds_lock:
                tx.put(self._paths.compaction, lock_member.encode())

        await transact(self._tree, store)

    async def clear(self, check_identity: Callable[[], Awaitable[None]]) -> None:
        """Delete all tracked ledgers and their records. Call `stop_compactions` first.

        `check_identity` must raise if another stream has taken the name.
        """
        # A stopped compaction adds no drafts, but may turn one into an `unused` record after the first listing. The
        # second pass finds those.
        for _ in range(2):
            records = await list_tracking_records(self._tree, self._paths)
            if not records:
                return
            await check_identity()  # after the listing, to prove that these records are not a later stream's
            for record in records:
                await self.delete(record)


def _encode_draft(source: SegmentMetadata, now_ms: int) -> bytes:
    return b"%d\n%b" % (now_ms, encode_segment(source))


def _without_member_table(segment: SegmentMetadata) -> SegmentMetadata:
    """Drop a merged segment's table of its original segments, which is long and not needed to delete its ledger."""
    if segment.merged is None:
        return segment
    return replace(segment, merged=segment.merged._replace(table=b""))
