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

    def seconds_left(self, now_ms: int, grace_override: float | None) -> float:
        """Return the seconds until replaced or unused ledgers may be deleted, which is 0 or less once they may.

        `grace_override` is a grace period in seconds that applies instead of the stored one.
        """
        assert self.kind != DRAFT, "a draft expires by its heartbeat: use `CompactionLedgers.draft_seconds_left`"
        if self.kind == UNUSED:  # no segment has used the ledger, so it has no readers
            return 0.0
        grace_seconds = self.grace / 1000 if grace_override is None else grace_override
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
    """Return the ids of a record's ledgers, each with a check that its metadata must pass before it is deleted.

    The check protects an application's ledger that has since taken the id.
    """
    if record.kind != REPLACED:  # a draft or an unused draft, whose one ledger is in the record's name
        return {record.ledger_id: is_marked}  # accepts a ledger with a creator's id, which every draft has
    node = await tree.get(record.path)
    if node is None:  # another client has deleted the ledgers and the record
        return {}
    segments = [decode_segment(line) for line in node.data.splitlines()]
    # `stores` returns a check that accepts the segment's own ledger. A segment that compaction has emptied has none.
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
    """Return whether a stream has few enough tracking records to be renamed.

    A rename can move the segments in steps, but moves all other records in one transaction. The tracking records may
    fill half of that transaction. The operations below are never committed, and serve only to estimate its size.
    """
    record_paths = [record.path for record in await list_tracking_records(tree, paths)]
    nodes = await tree.get_many(record_paths)
    creations = [Create(path, node.data) for path, node in zip(record_paths, nodes, strict=True) if node is not None]
    moves = creations + creations  # a move also deletes the old record, which counts here as a second creation
    other_half = moves  # stands for the stream's other records
    return tree.limits.fits(moves + other_half)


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
        """Let a compaction's transaction commit only while no client is deleting the stream. Raises `Overtaken`.

        The stream's first compaction creates the directory `compaction` here. It then stays, and tells other clients
        that the stream may have compacted segments (`SegmentStore.was_compacted`).
        """
        # A deleting client first stores the path of its lock member in this record (`stop_compactions`). If it does so
        # after this read, the commit fails, because a commit checks each record that was read with `tx.get`.
        directory = await tx.get(self._paths.compaction)
        if directory is None:
            tx.make(self._paths.compaction)
        elif await _is_deleter_active(tx, lock_member=directory.data.decode()):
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
        """Schedule the ledgers of rewritten segments for deletion after `grace` seconds.

        `segments` is their metadata from before the rewrite. One record lists them all, and the first one's ledger id
        makes its name unique.
        """
        grace_ms = math.ceil(grace * 1000)
        name = f"{REPLACED}_{now_ms}_{grace_ms}_{segments[0].stored_ledger_id}"
        lines = [encode_segment(_without_member_table(segment)) for segment in segments]
        tx.put(f"{self._paths.compaction}/{name}", b"\n".join(lines))

    # --- deleting the ledgers ---

    async def draft_seconds_left(
        self, record: TrackingRecord, segments: Sequence[SegmentMetadata], now_ms: int, max_silence: float
    ) -> float:
        """Return the seconds until a draft may be deleted, which is 0 or less once it may.

        - A draft is abandoned `max_silence` seconds after its last heartbeat.
        - It is useless at once if the segment that it copies is not among the stream's current `segments`.
        - If its record is gone, there is nothing to delete, and the result is infinite.
        """
        node = await self._tree.get(record.path, fresh=True)
        if node is None:  # it was committed or discarded after it was listed
            return math.inf
        if max_silence == 0:  # even if the heartbeat is ahead of this clock
            return 0.0
        heartbeat_ms, _, encoded_source = node.data.partition(b"\n")
        has_heartbeat = heartbeat_ms.isdigit()
        if not has_heartbeat:  # the record is not as `_encode_draft` writes it, so nothing shows a running compaction
            return 0.0
        is_source_current = decode_segment(encoded_source) in segments
        if not is_source_current:  # the segment that the draft copies has changed or is gone
            return 0.0
        silent_seconds = (now_ms - int(heartbeat_ms)) / 1000
        return max_silence - silent_seconds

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

        `segments` are the stream's current segments. Omit them when the whole stream is deleted. A ledger that one of
        them uses is kept, whatever the record says. That can happen if a Java client reads a segment's metadata
        before compaction replaces it, and then writes it back in order to truncate the segment.
        """
        used_ids = {segment.stored_ledger_id for segment in segments}
        is_uncommitted_draft = record.kind == DRAFT and record.ledger_id not in used_ids
        if is_uncommitted_draft:
            # A running compaction could still commit the draft. `discard` rules that out before it deletes the ledger.
            await self.discard(record.ledger_id)
        else:
            # Replaced ledgers, an unused draft, or a draft that a segment uses already. No commit can race with this.
            await self._delete_ledgers_and_record(record, kept_ids=used_ids)

    async def _delete_ledgers_and_record(self, record: TrackingRecord, kept_ids: Container[int | None]) -> None:
        """Delete a record's ledgers apart from `kept_ids`, and then the record."""
        tracked = await _tracked_ledgers(self._tree, record)
        for ledger_id, is_tracked_ledger in tracked.items():
            if ledger_id in kept_ids:
                continue
            # If another ledger has taken the id, its metadata fails the check. It then stays, and the result is False.
            is_gone = await self._ledgers.delete(ledger_id, is_tracked_ledger)
            if is_gone:
                self.deleted.append(ledger_id)
        await delete_if_present(self._tree, record.path)

    # --- before the stream is deleted ---

    async def stop_compactions(self, lock_member: str) -> None:
        """Make the stream's running compactions fail, and refuse new ones while the caller holds the write lock.

        `lock_member` is the path of the caller's ephemeral record in that lock. This stores it in the directory
        `compaction`, which a compaction reads in `allow_compaction`. A transaction that has read the old data then
        fails its commit, and a later one raises `Overtaken` as long as the ephemeral record exists.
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


async def _is_deleter_active(tx: TreeTransaction, lock_member: str) -> bool:
    """Return whether the client that has called `stop_compactions` still holds the stream's write lock.

    `lock_member` is the data of the directory `compaction`: the path of that client's ephemeral record in the lock, or
    empty if there was no such call. The path stays after a failed deletion, but the ephemeral record does not.
    """
    if not lock_member:
        return False
    # Unlike `get`, `peek` adds no check to the commit. None is needed: a deletion that starts later writes the
    # directory, which the caller has read with `get`.
    return await tx.peek(lock_member) is not None


def _encode_draft(source: SegmentMetadata, now_ms: int) -> bytes:
    return b"%d\n%b" % (now_ms, encode_segment(source))


def _without_member_table(segment: SegmentMetadata) -> SegmentMetadata:
    """Drop a merged segment's table of its original segments, which is long and not needed to delete its ledger."""
    if segment.merged is None:
        return segment
    return replace(segment, merged=segment.merged._replace(table=b""))
