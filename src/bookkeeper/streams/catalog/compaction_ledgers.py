"""Tracks and deletes the ledgers that compaction has created or replaced, and no segment uses (spec streams §10.7).

    <stream>/compaction                    empty, or the lock node's path of a client that is deleting the stream
      draft_<ledger>                       a new, uncommitted ledger: its last heartbeat, and the segment that it copies
      unused_<ledger>                      a draft that can no longer be committed
      replaced_<time>_<grace>_<ledger>     the former metadata of rewritten segments, one per line

A ledger passes atomically from one metadata node to the next (`intents`, draft, segment, replaced), so a crash cannot
leak it. Committing a draft and discarding it both delete the draft's node, so only one of the two can succeed. These
nodes are renamed and restored together with their stream.
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from ...errors import NoSuchRecord, RecordRefused, StreamMetadataError
from ...metadata.tree import Check, Create, Delete, RecordTree
from ..formats.segment import SegmentMetadata, decode_segment, encode_segment
from ..ledgers import LedgerCheck, StreamLedgers, is_marked, stores
from .paths import LogPaths

DRAFT, UNUSED, REPLACED = "draft", "unused", "replaced"

_NAME = re.compile(r"(draft|unused|replaced)(?:_(-?\d+)_(\d+))?_(\d+)", re.ASCII)


class Leftover(NamedTuple):
    """A metadata node that tracks ledgers which compaction wrote or replaced, and no segment uses. Times are in ms."""

    path: str
    kind: str
    time: int
    grace: int
    ledger_id: int

    def seconds_left(self, now_ms: int, grace: float | None) -> float:
        """Return the seconds until the leftover ledgers may be deleted. `grace` overrides the stored grace period."""
        seconds = self.grace / 1000 if grace is None else grace
        return seconds - (now_ms - self.time) / 1000 if self.kind == REPLACED and seconds else 0.0


async def list_leftovers(tree: RecordTree, paths: LogPaths) -> list[Leftover]:
    """List the metadata nodes that track compaction's unfinished and replaced ledgers. Raises `StreamMetadataError`."""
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
    """Return the ids of the ledgers that compaction wrote or replaced, and that no segment of the stream uses."""
    return {each for record in await list_leftovers(tree, paths) for each in await _ledgers_of(tree, record)}


class Leftovers:
    """Tracks and deletes a stream's ledgers that compaction left uncommitted or replaced. Concurrent use is safe."""

    def __init__(self, tree: RecordTree, paths: LogPaths, ledgers: StreamLedgers) -> None:
        self.deleted: list[int] = []
        """The ids of the ledgers that were deleted so far."""
        self._tree = tree
        self._paths = paths
        self._ledgers = ledgers

    def draft_path(self, ledger_id: int) -> str:
        return f"{self._paths.compaction}/{DRAFT}_{ledger_id}"

    def draft(self, ledger_id: int, source: SegmentMetadata, now_ms: int) -> Create:
        """Return the metadata operation that registers a new compaction output ledger, so a crash cannot leak it."""
        return Create(self.draft_path(ledger_id), b"%d\n%b" % (now_ms, encode_segment(source)))

    def replaced(self, segments: Sequence[SegmentMetadata], now_ms: int, grace: float) -> Create:
        """Return the metadata operation that schedules the old ledgers of newly compacted segments for deletion after
        `grace` seconds."""
        name = f"{REPLACED}_{now_ms}_{math.ceil(grace * 1000)}_{segments[0].stored_ledger_id}"
        brief = (replace(each, merged=each.merged and each.merged._replace(table=b"")) for each in segments)
        return Create(f"{self._paths.compaction}/{name}", b"\n".join(map(encode_segment, brief)))

    async def guard(self, exists: Check) -> Check | None:
        """Return a version check that makes compaction's metadata transactions fail once deletion of the stream begins.

        Return None if deletion has already begun. `exists` is a check that fails if the stream was recreated.
        """
        if (node := await self._tree.get(self._paths.compaction, fresh=True)) is None:
            written = await self._tree.commit([exists, Create(self._paths.compaction)])
            return Check(self._paths.compaction, written[self._paths.compaction])
        if node.data and await self._tree.get(node.data.decode(), fresh=True) is not None:
            return None
        return Check(self._paths.compaction, node.version)

    async def fence(self, lock_member: str) -> None:
        """Make a stream's running compactions fail, and block new ones while the lock node `lock_member` exists."""
        with suppress(RecordRefused):
            await self._tree.commit([Check(lock_member), Create(self._paths.compaction)])
        with suppress(NoSuchRecord):  # the deletion reports that the stream is gone
            await self._tree.write(self._paths.compaction, lock_member.encode())

    async def draft_seconds_left(
        self, record: Leftover, segments: Sequence[SegmentMetadata], now_ms: int, grace: float
    ) -> float:
        """Return the seconds until a ledger of an unfinished compaction counts as abandoned. Return 0 if the segment
        that it was to replace has changed."""
        if (node := await self._tree.get(record.path, fresh=True)) is None:
            return math.inf
        time, _, source = node.data.partition(b"\n")
        if not (grace and time.isdigit() and decode_segment(source) in segments):
            return 0.0
        return grace - (now_ms - int(time)) / 1000

    async def discard(self, ledger_id: int) -> None:
        """Delete a ledger that compaction wrote, unless it has already become part of the stream."""
        unused = Leftover(f"{self._paths.compaction}/{UNUSED}_{ledger_id}", UNUSED, 0, 0, ledger_id)
        with suppress(RecordRefused):
            await self._tree.commit([Delete(self.draft_path(ledger_id)), Create(unused.path)])
            await self.delete(unused)

    async def delete(self, record: Leftover, segments: Sequence[SegmentMetadata] = ()) -> None:
        """Delete ledgers left over from compaction, and the metadata node that tracks them.

        Ledgers that `segments` still use are kept, because Java's truncation can write outdated segment metadata back.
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
        """Delete all ledgers and tracking nodes left by compaction, before deleting the stream. Call `fence` first."""
        for _ in range(2):  # another client may give up a draft after it was listed
            if not (records := await list_leftovers(self._tree, self._paths)):
                return
            await check_identity()
            for record in records:
                await self.delete(record)
