"""The stored positions of a stream's subscribers (spec streams §11).

    <stream>/subscribers/<id>             the position at which to resume, as text; empty if there is none
    <stream>/subscribers/<id>/readLock    the lock of the subscriber's reader; its data is empty or "POSITION TXID"

If a subscriber starts at a transaction id, "POSITION TXID" remembers that id until a record is acknowledged: a reader
that resumes at exactly POSITION skips records with ids below TXID. Java ignores this data.

Retention can protect a subscriber's unread records once the subscriber has opened a reader. Java stores the position of
the last record read, and rereads that record. We store the position of the next record, which Java accepts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from ...errors import (
    NoSuchRecord,
    NotOwnerError,
    RecordChanged,
    RecordExists,
    RecordNotEmpty,
    StreamConflictError,
)
from ...metadata.tree import Delete, Node, RecordTree, Write
from ..dlsn import DLSN, stored_text
from ..errors import SegmentFormatError
from ..formats.segment import SegmentMetadata
from ..names.lock import LogLock
from ..names.paths import LogPaths
from ..names.windows import omits_newer
from ..segments.tags import check_position, issued
from .starts import EARLIEST, checked_position


class Subscriptions:
    """The subscribers of one stream, by name."""

    def __init__(
        self, tree: RecordTree, paths: LogPaths, segments: Callable[[DLSN | None], Awaitable[Sequence[SegmentMetadata]]]
    ) -> None:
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
        while True:
            guard = [] if lock is None else await lock.guard()
            node = await self._tree.get(path, fresh=True)
            if forward_only and (stored := _position(node)) is not None and stored >= position:
                return
            if expected is not None and _position(node) != expected:
                raise StreamConflictError(
                    f"subscriber {subscriber} of stream {self._paths.name} is not at the expected position"
                )
            try:
                if node is None:
                    await self._tree.make(self._paths.subscribers)
                    await self._tree.create(path, data)
                else:
                    writes = [Write(path, data, node.version)]
                    if (old := await self._tree.get(start_path)) is not None and old.data != start:
                        writes.append(Write(start_path, start, old.version))
                    await self._tree.commit([*guard, *writes])
                return
            except (RecordChanged, RecordExists, NoSuchRecord):
                continue

    async def delete(self, subscriber: str) -> None:
        """Delete a subscriber if it exists, so that retention no longer keeps its unread records.

        Raises `NotOwnerError` while it has a reader.
        """
        paths = [self._paths.subscriber_lock(subscriber), self._paths.subscriber(subscriber)]
        removal = [Delete(path) for path in paths if await self._tree.get(path, fresh=True) is not None]
        try:
            if removal:
                await self._tree.commit(removal)
        except NoSuchRecord:
            return
        except RecordNotEmpty:
            raise NotOwnerError(f"subscriber {subscriber} of {self._paths.name} has an open reader") from None


def _position(node: Node | None) -> DLSN | None:
    try:
        return None if node is None or not node.data else DLSN.parse(node.data.decode("latin-1")).tagged(None)
    except SegmentFormatError:
        return EARLIEST  # unreadable: deliver again rather than skip
