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
from collections.abc import Awaitable, Callable, Sequence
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
        """Return the seconds until the ledgers may be deleted. `grace` overrides the stored grace period."""
        if grace is None:
            grace = self.grace / 1000
        if self.kind != REPLACED or not grace:
            return 0.0
        return grace - (now_ms - self.time) / 1000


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
    if record.kind != REPLACED:
        return {record.ledger_id: is_marked}
    node = await tree.get(record.path)
    if node is None:
        return {}
    segments = [decode_segment(line) for line in node.data.splitlines()]
    return {segment.stored_ledger_id: stores(segment) for segment in segments if segment.stored_ledger_id is not None}


async def unreferenced(tree: RecordTree, paths: LogPaths) -> set[int]:
    """Return the ids of the ledgers that compaction wrote or replaced, and that no segment of the stream uses."""
    ledger_ids: set[int] = set()
    for record in await list_tracking_records(tree, paths):
        ledger_ids.update(await _tracked_ledgers(tree, record))
    return ledger_ids


async def fits_a_rename(tree: RecordTree, paths: LogPaths) -> bool:
    """Return whether the last transaction of a rename can move all of a stream's tracking records."""
    record_paths = [record.path for record in await list_tracking_records(tree, paths)]
    nodes = await tree.get_many(record_paths)
    creations = [Create(path, node.data) for path, node in zip(record_paths, nodes, strict=True) if node is not None]
    return tree.limits.fits(4 * creations)  # it also deletes them, and moves the stream's other records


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
        """Raise `Overtaken` if the stream is being deleted, and make the commit fail if its deletion begins.

        The commit also records that a compaction of the stream has begun.
        """
        directory = await tx.get(self._paths.compaction)
        if directory is None:
            tx.make(self._paths.compaction)
            return
        deleter_lock = directory.data.decode()
        if deleter_lock and await tx.peek(deleter_lock) is not None:
            raise Overtaken("it is being deleted")

    def add_draft(
        self, tx: TreeTransaction, ledger_id: int, source: SegmentMetadata, now_ms: int, intent_deletion: Operation
    ) -> None:
        """Register the new ledger that will copy the segment `source`, in place of the ledger's intent."""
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

        Return 0 if the segment that it copies is no longer among the stream's `segments`.
        """
        node = await self._tree.get(record.path, fresh=True)
        if node is None:
            return math.inf
        heartbeat_ms, _, source = node.data.partition(b"\n")
        if not grace or not heartbeat_ms.isdigit():
            return 0.0
        if decode_segment(source) not in segments:
            return 0.0
        return grace - (now_ms - int(heartbeat_ms)) / 1000

    async def discard(self, ledger_id: int) -> None:
        """Delete a draft, unless it has already become part of the stream."""
        unused = TrackingRecord(f"{self._paths.compaction}/{UNUSED}_{ledger_id}", UNUSED, ledger_id)

        async def withdraw(tx: TreeTransaction) -> bool:
            if await tx.get(self._draft_path(ledger_id)) is None:
                return False
            tx.delete(self._draft_path(ledger_id))
            tx.put(unused.path, b"")
            return True

        if await transact(self._tree, withdraw):
            await self.delete(unused)

    async def delete(self, record: TrackingRecord, segments: Sequence[SegmentMetadata] = ()) -> None:
        """Delete the ledgers that a record tracks, and then the record.

        Ledgers that `segments` still use are kept, because Java's truncation can write outdated segment metadata back.
        """
        used_ids = {segment.stored_ledger_id for segment in segments}
        if record.kind == DRAFT and record.ledger_id not in used_ids:
            await self.discard(record.ledger_id)
            return
        for ledger_id, check in (await _tracked_ledgers(self._tree, record)).items():
            if ledger_id not in used_ids and await self._ledgers.delete(ledger_id, check):
                self.deleted.append(ledger_id)
        await delete_if_present(self._tree, record.path)

    # --- before the stream is deleted ---

    async def stop_compactions(self, lock_member: str) -> None:
        """Make the stream's running compactions fail, and refuse new ones while the record `lock_member` exists."""

        async def store(tx: TreeTransaction) -> None:
            if await tx.get(lock_member) is not None:  # otherwise the deletion reports the lost lock
                tx.put(self._paths.compaction, lock_member.encode())

        await transact(self._tree, store)

    async def clear(self, check_identity: Callable[[], Awaitable[None]]) -> None:
        """Delete all tracked ledgers and their records. Call `stop_compactions` first.

        `check_identity` must raise if another stream has taken the name.
        """
        for _ in range(2):  # a stopped compaction may turn a draft into an unused ledger after the first listing
            records = await list_tracking_records(self._tree, self._paths)
            if not records:
                return
            await check_identity()
            for record in records:
                await self.delete(record)


def _encode_draft(source: SegmentMetadata, now_ms: int) -> bytes:
    return b"%d\n%b" % (now_ms, encode_segment(source))


def _without_member_table(segment: SegmentMetadata) -> SegmentMetadata:
    """Drop a merged segment's table of its original segments, which is long and not needed to delete its ledger."""
    if segment.merged is None:
        return segment
    return replace(segment, merged=segment.merged._replace(table=b""))
