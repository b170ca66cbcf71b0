"""Tracks and deletes the ledgers that compaction has created or replaced, and no segment uses (spec streams §10.7).

    <stream>/compaction                    empty, or the lock member of a client that is deleting the stream
      draft_<ledger>                       not yet published: its last sign of life, and the segment that it copies
      unused_<ledger>                      a draft that can no longer be published
      replaced_<time>_<grace>_<ledger>     the former records of rewritten segments, one per line

A transaction moves a ledger from each record to the next: from its intent (`intents`) to a draft, a segment and a list
of replaced segments. So no crash leaks one. Publishing a draft and giving it up both delete its record, so only one of
them succeeds. The records move with a renamed stream, and are restored with its segments.
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from ...errors import NoSuchRecord, RecordRefused, StreamMetadataError
from ...metadata.tree import Check, Create, Delete, RecordTree
from ..formats.segment import SegmentMetadata, decode_segment, encode_segment
from ..ledgers import LedgerCheck, StreamLedgers, is_marked, stores
from ..names.paths import LogPaths

DRAFT, UNUSED, REPLACED = "draft", "unused", "replaced"

_NAME = re.compile(r"(draft|unused|replaced)(?:_(-?\d+)_(\d+))?_(\d+)", re.ASCII)


class Leftover(NamedTuple):
    """A record that names ledgers outside the segment list. Times are in milliseconds."""

    path: str
    kind: str
    time: int
    grace: int
    ledger_id: int

    def seconds_left(self, now_ms: int, grace: float | None) -> float:
        """Return the time until its ledgers may be deleted. `grace` overrides the period that was stored."""
        seconds = self.grace / 1000 if grace is None else grace
        return seconds - (now_ms - self.time) / 1000 if self.kind == REPLACED and seconds else 0.0


async def list_leftovers(tree: RecordTree, paths: LogPaths) -> list[Leftover]:
    """Return a stream's records without reading them. Raises `StreamMetadataError`."""
    listing, found = await tree.children(paths.compaction, fresh=True), []
    for name in () if listing is None else listing.names:
        path = f"{paths.compaction}/{name}"
        if (match := _NAME.fullmatch(name)) is None:
            raise StreamMetadataError(f"{path} is not a known record of compaction; upgrade this client")
        found.append(Leftover(path, match[1], int(match[2] or 0), int(match[3] or 0), int(match[4])))
    return found


async def _ledgers_of(tree: RecordTree, record: Leftover) -> dict[int, LedgerCheck]:
    if record.kind != REPLACED:
        return {record.ledger_id: is_marked}
    node = await tree.get(record.path)
    segments = map(decode_segment, () if node is None else node.data.splitlines())
    return {each.stored_ledger_id: stores(each) for each in segments if each.stored_ledger_id is not None}


async def unreferenced(tree: RecordTree, paths: LogPaths) -> set[int]:
    """Return the ids of a stream's unpublished and replaced ledgers."""
    return {each for record in await list_leftovers(tree, paths) for each in await _ledgers_of(tree, record)}


class Leftovers:
    """Creates and removes one stream's records of unpublished and replaced ledgers. Concurrent use is safe."""

    def __init__(self, tree: RecordTree, paths: LogPaths, ledgers: StreamLedgers) -> None:
        self.deleted: list[int] = []
        """The ids of the ledgers that were deleted so far."""
        self._tree = tree
        self._paths = paths
        self._ledgers = ledgers

    def draft_path(self, ledger_id: int) -> str:
        return f"{self._paths.compaction}/{DRAFT}_{ledger_id}"

    def draft(self, ledger_id: int, source: SegmentMetadata, now_ms: int) -> Create:
        """Return the record of a new ledger for a segment's survivors."""
        return Create(self.draft_path(ledger_id), b"%d\n%b" % (now_ms, encode_segment(source)))

    def replaced(self, segments: Sequence[SegmentMetadata], now_ms: int, grace: float) -> Create:
        """Return the record that keeps the ledgers of these segments for `grace` seconds."""
        name = f"{REPLACED}_{now_ms}_{math.ceil(grace * 1000)}_{segments[0].stored_ledger_id}"
        return Create(f"{self._paths.compaction}/{name}", b"\n".join(map(encode_segment, segments)))

    async def guard(self, exists: Check) -> Check | None:
        """Return the condition under which compaction may change the stream; None while it is being deleted.

        `exists` is a condition that fails for any later stream of the same name.
        """
        if (node := await self._tree.get(self._paths.compaction, fresh=True)) is None:
            written = await self._tree.commit([exists, Create(self._paths.compaction)])
            return Check(self._paths.compaction, written[self._paths.compaction])
        if node.data and await self._tree.get(node.data.decode(), fresh=True) is not None:
            return None
        return Check(self._paths.compaction, node.version)

    async def fence(self, lock_member: str) -> None:
        """Make running compactions fail, and keep new ones out while this member of the stream's lock exists."""
        with suppress(RecordRefused):
            await self._tree.commit([Check(lock_member), Create(self._paths.compaction)])
        with suppress(NoSuchRecord):  # the deletion reports that the stream is gone
            await self._tree.write(self._paths.compaction, lock_member.encode())

    async def draft_seconds_left(
        self, record: Leftover, segments: Sequence[SegmentMetadata], now_ms: int, grace: float
    ) -> float:
        """Return the time until a draft counts as abandoned. It is at once if its segment has changed."""
        if (node := await self._tree.get(record.path, fresh=True)) is None:
            return math.inf
        time, _, source = node.data.partition(b"\n")
        if not (grace and time.isdigit() and decode_segment(source) in segments):
            return 0.0
        return grace - (now_ms - int(time)) / 1000

    async def discard(self, ledger_id: int) -> None:
        """Delete a draft, unless it has been published."""
        unused = Leftover(f"{self._paths.compaction}/{UNUSED}_{ledger_id}", UNUSED, 0, 0, ledger_id)
        with suppress(RecordRefused):
            await self._tree.commit([Delete(self.draft_path(ledger_id)), Create(unused.path)])
            await self.delete(unused)

    async def delete(self, record: Leftover, segments: Sequence[SegmentMetadata] = ()) -> None:
        """Delete a record and its ledgers, except those that one of `segments` uses.

        No transaction leaves a ledger in both, but Java's truncation can write an outdated segment record back.
        """
        used = {each.stored_ledger_id for each in segments}
        if record.kind == DRAFT and record.ledger_id not in used:
            await self.discard(record.ledger_id)
            return
        for ledger_id, check in (await _ledgers_of(self._tree, record)).items():
            if ledger_id not in used and await self._ledgers.delete(ledger_id, check):
                self.deleted.append(ledger_id)
        with suppress(NoSuchRecord):
            await self._tree.delete(record.path)

    async def clear(self, check_identity: Callable[[], Awaitable[None]]) -> None:
        """Delete all records and their ledgers, after `fence` and before the stream is deleted."""
        for _ in range(2):  # another client may give up a draft after it was listed
            if not (records := await list_leftovers(self._tree, self._paths)):
                return
            await check_identity()
            for record in records:
                await self.delete(record)
