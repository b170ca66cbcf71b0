"""The stored positions of a stream's subscribers (spec streams §11).

    <stream>/subscribers/<id>             the position at which to resume, as text; empty if there is none
    <stream>/subscribers/<id>/readLock    the lock of the subscriber's reader; its data is empty or "POSITION TXID"

If a subscriber starts at a transaction id, "POSITION TXID" remembers that id until a record is acknowledged: a reader
that resumes at exactly POSITION skips records with ids below TXID. Java ignores this data.

Retention can protect a subscriber's unread records once the subscriber has opened a reader. Java stores the position of
the last record read, and rereads that record. We store the position of the next record, which Java accepts.

Adding, rewinding and deleting a subscriber each leave a receipt, so that retention keeps the same records after a
restore of the metadata. Advancing needs none, because an older position only keeps more.
"""

from __future__ import annotations

import builtins
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import NamedTuple

from ...errors import (
    NoSuchRecord,
    NotOwnerError,
    RecordChanged,
    RecordExists,
    RecordNotEmpty,
    StreamConflictError,
)
from ...metadata.transactions import MAX_ATTEMPTS
from ...metadata.tree import Delete, Node, RecordTree, Write
from ..catalog.locks import LogLock
from ..catalog.paths import LogPaths
from ..dlsn import DLSN, stored_text
from ..errors import SegmentFormatError
from ..formats.segment import SegmentMetadata
from ..segments.tags import check_position, issued
from ..segments.windows import omits_newer
from .starts import EARLIEST, checked_position


class SubscriberChange(NamedTuple):
    """What a receipt says of a subscriber."""

    subscriber: str
    position: DLSN | None
    exists: bool = True
    write_id: int = 0
    """That of the subscriber's record before the change, or 0 if there was none."""

    def row(self, stream: str) -> tuple[list[str | int], bool]:
        """Encode the change for `Decision.rows`."""
        return [stream, self.subscriber, "" if self.position is None else stored_text(self.position)], self.exists


WithReceipt = Callable[[SubscriberChange], AbstractAsyncContextManager[object]]
"""Returns a context that stores a receipt for the change which its block makes."""


class Subscriptions:
    """The subscribers of one stream, by name."""

    def __init__(
        self,
        tree: RecordTree,
        paths: LogPaths,
        segments: Callable[[DLSN | None], Awaitable[Sequence[SegmentMetadata]]],
        with_receipt: WithReceipt = nullcontext,
    ) -> None:
        self._with_receipt = with_receipt
        self._segments = segments
        self._tree = tree
        self._paths = paths

    async def get(self, subscriber: str) -> DLSN | None:
        """Return a subscriber's stored position, or None."""
        position = await self._stored(subscriber)
        return None if position is None else issued(await self._segments(position), position)

    async def _stored(self, subscriber: str) -> DLSN | None:
        return _position(await self._tree.get(self._paths.subscriber(subscriber), fresh=True))

    async def list(self) -> dict[str, DLSN | None]:
        """Return the stored position of every subscriber."""
        found = await self._all_stored()
        segments: Sequence[SegmentMetadata] | None = None
        for position, name in sorted((position, name) for name, position in found.items() if position is not None):
            if segments is None or (omits_newer(segments) and position.segment > segments[-1].last_number):
                segments = await self._segments(position)
            found[name] = issued(segments, position)
        return found

    async def _all_stored(self) -> dict[str, DLSN | None]:
        listing = await self._tree.children(self._paths.subscribers, fresh=True)
        names = () if listing is None else listing.names
        nodes = await self._tree.get_many([f"{self._paths.subscribers}/{name}" for name in names])
        return {name: _position(node) for name, node in zip(names, nodes, strict=True) if node is not None}

    async def commit(self, subscriber: str, position: DLSN | str, *, expected: DLSN | str | None = None) -> None:
        """Store the position at which a subscriber resumes, creating the subscriber if necessary. Needs no lock.

        Raises `StreamConflictError` if `expected` is given and differs from the stored position, and
        `StalePositionError` if a metadata restore or stream re-creation has made `position` invalid.
        """
        position = checked_position(position)
        if position.tag is not None:
            check_position(await self._segments(position), position)
        await self._store(subscriber, position, expected=None if expected is None else checked_position(expected))

    async def _as_rows(self) -> builtins.list[tuple[builtins.list[str | int], bool]]:
        """Return the stored positions for the receipt of a truncation."""
        stored = await self._all_stored()
        return [SubscriberChange(name, position).row(self._paths.name) for name, position in stored.items()]

    async def _announce(self, subscriber: str) -> None:
        """Store a receipt for a subscriber that its reader's lock has created, unless it has a position."""
        node = await self._tree.get(self._paths.subscriber(subscriber), fresh=True)
        if node is not None and not node.data:
            async with self._with_receipt(SubscriberChange(subscriber, None, write_id=node.write_id)):
                pass

    async def _rewind(self, number: int) -> None:
        """Rewind the subscribers positioned in a segment to its start, before a new segment reuses its number."""
        start = DLSN(number, 0, 0)
        for subscriber, position in (await self._all_stored()).items():
            if position is not None and start < position <= start.next_segment():
                await self._store(subscriber, start)

    async def _min_txid(self, subscriber: str, position: DLSN) -> int:
        """Return the lowest transaction id to deliver to a subscriber resuming at `position`, or -1 for no minimum."""
        node = await self._tree.get(self._paths.subscriber_lock(subscriber), fresh=True)
        at, _, txid = (b"" if node is None else node.data).partition(b" ")
        return int(txid) if at == stored_text(position).encode() and txid.isdigit() else -1

    async def _store(
        self,
        subscriber: str,
        position: DLSN,
        *,
        expected: DLSN | None = None,
        forward_only: bool = False,
        lock: LogLock | None = None,
        min_txid: int = -1,
    ) -> None:
        """Write a subscriber's position by compare-and-set. With `lock`, write only while it is held."""
        path, data = self._paths.subscriber(subscriber), stored_text(position).encode()
        start_path = self._paths.subscriber_lock(subscriber)
        start = b"%b %d" % (data, min_txid) if min_txid > 0 else b""
        for _ in range(MAX_ATTEMPTS):
            guard = [] if lock is None else await lock.guard()
            node = await self._tree.get(path, fresh=True)
            stored = _position(node)
            if forward_only and stored is not None and stored >= position:
                return
            if expected is not None and stored != expected:
                raise StreamConflictError(
                    f"subscriber {subscriber} of stream {self._paths.name} is not at the expected position"
                )
            holds_more = stored is None or position < stored
            change = SubscriberChange(subscriber, position, write_id=node.write_id if node else 0)
            with suppress(RecordChanged, RecordExists, NoSuchRecord):
                async with self._with_receipt(change) if holds_more else nullcontext():
                    if node is None:
                        await self._tree.make(self._paths.subscribers)
                        await self._tree.create(path, data)
                    else:
                        writes = [Write(path, data, node.version)]
                        if (old := await self._tree.get(start_path)) is not None and old.data != start:
                            writes.append(Write(start_path, start, old.version))
                        await self._tree.commit([*guard, *writes])
                return
        raise StreamConflictError(f"other clients keep moving subscriber {subscriber} of stream {self._paths.name}")

    async def delete(self, subscriber: str) -> None:
        """Delete a subscriber if it exists, so that retention no longer keeps its unread records.

        Raises `NotOwnerError` while it has a reader.
        """
        path = self._paths.subscriber(subscriber)
        lock_path = self._paths.subscriber_lock(subscriber)
        node = await self._tree.get(path, fresh=True)
        if node is None:
            return
        locks = [] if await self._tree.get(lock_path, fresh=True) is None else [Delete(lock_path)]
        try:
            async with self._with_receipt(SubscriberChange(subscriber, None, exists=False, write_id=node.write_id)):
                await self._tree.commit([*locks, Delete(path)])
        except NoSuchRecord:
            return
        except RecordNotEmpty:
            raise NotOwnerError(f"subscriber {subscriber} of {self._paths.name} has an open reader") from None


def _position(node: Node | None) -> DLSN | None:
    try:
        return None if node is None or not node.data else DLSN.parse(node.data.decode("latin-1")).tagged(None)
    except SegmentFormatError:
        return EARLIEST  # unreadable: deliver again rather than skip
