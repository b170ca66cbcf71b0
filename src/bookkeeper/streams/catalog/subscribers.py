"""Stores the positions of a stream's subscribers (spec streams §11).

    <stream>/subscribers/<id>             the position at which to resume, as text; empty if there is none
    <stream>/subscribers/<id>/readLock    the lock of the subscriber's reader; its data is empty or "POSITION TXID"

If a subscriber starts at a transaction id, "POSITION TXID" remembers that id until a record is acknowledged: a reader
that resumes at exactly POSITION skips records with ids below TXID. Java ignores this data.

Java stores the position of the last record read, and rereads that record. We store the position of the next record,
which Java accepts.

Adding, rewinding and deleting a subscriber each leave a receipt, so that retention keeps the same records after a
restore of the metadata. Advancing needs none, because an older position only keeps more.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import NamedTuple

from ...errors import NotOwnerError, StreamConflictError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Node, RecordTree
from ..dlsn import DLSN, stored_text
from ..errors import SegmentFormatError
from .locks import LogLock
from .paths import LogPaths
from .records import child_names, create_if_missing

NO_MINIMUM = -1
"""The lowest transaction id of a subscriber that skips no record."""

ReceiptRow = tuple[list[str | int], bool]
"""A subscriber in a receipt: its stream, name and position, and whether it exists."""


class SubscriberChange(NamedTuple):
    """What a receipt says of a subscriber."""

    subscriber: str
    position: DLSN | None
    exists: bool = True
    write_id: int = 0
    """The write id of the subscriber's record before the change, or 0 if there was no record."""

    def row(self, stream: str) -> ReceiptRow:
        """Encode the change for a receipt."""
        position = "" if self.position is None else stored_text(self.position)
        return [stream, self.subscriber, position], self.exists


WithReceipt = Callable[[SubscriberChange], AbstractAsyncContextManager[object]]
"""Returns a context that stores a receipt for the change which its block makes."""


class StoredSubscribers:
    """The subscribers of one stream, by name. The stream need not exist yet."""

    def __init__(self, tree: RecordTree, paths: LogPaths, with_receipt: WithReceipt = nullcontext) -> None:
        self._tree = tree
        self._paths = paths
        self._with_receipt = with_receipt

    async def position(self, subscriber: str) -> DLSN | None:
        """Return a subscriber's position, or None if it has none."""
        return decode_position(await self._tree.get(self._paths.subscriber(subscriber), fresh=True))

    async def positions(self) -> dict[str, DLSN | None]:
        """Return the position of every subscriber."""
        names = await child_names(self._tree, self._paths.subscribers, fresh=True)
        nodes = await self._tree.get_many([f"{self._paths.subscribers}/{name}" for name in names])
        return {name: decode_position(node) for name, node in zip(names, nodes, strict=True) if node is not None}

    async def receipt_rows(self) -> list[ReceiptRow]:
        """Return all positions, encoded for the receipt of a truncation."""
        positions = await self.positions()
        return [SubscriberChange(name, position).row(self._paths.name) for name, position in positions.items()]

    async def min_txid(self, subscriber: str, position: DLSN) -> int:
        """Return the lowest transaction id to deliver to a subscriber that resumes at `position`, or `NO_MINIMUM`.

        The data of the subscriber's lock directory is "POSITION TXID". TXID applies only to a resumption at POSITION.
        """
        node = await self._tree.get(self._paths.subscriber_lock(subscriber), fresh=True)
        if node is None:
            return NO_MINIMUM
        stored_position, _, txid = node.data.partition(b" ")
        is_for_this_position = stored_position == stored_text(position).encode()
        if is_for_this_position and txid.isdigit():
            return int(txid)
        return NO_MINIMUM

    async def add(self, subscriber: str) -> None:
        """Create a subscriber without a position or a receipt, unless it exists."""
        await create_if_missing(self._tree, self._paths.subscriber(subscriber))

    async def announce(self, subscriber: str) -> None:
        """Store a receipt for a subscriber that exists without a position, so that a restore does not lose it.

        Taking a subscriber's lock creates such a subscriber, and stores no receipt. It matters all the same, because it
        counts as having read nothing. A subscriber with a position is skipped: `store` has left a receipt for it.
        """
        node = await self._tree.get(self._paths.subscriber(subscriber), fresh=True)
        if node is None or node.data:  # it is gone, or has a position
            return
        change = SubscriberChange(subscriber, position=None, write_id=node.write_id)
        async with self._with_receipt(change):
            pass  # the context stores the receipt; the change that would go here has been made already

    async def store(
        self,
        subscriber: str,
        position: DLSN,
        *,
        expected: DLSN | None = None,
        forward_only: bool = False,
        lock: LogLock | None = None,
        min_txid: int = NO_MINIMUM,
    ) -> None:
        """Store a subscriber's position, creating the subscriber if necessary.

        - `expected`: raise `StreamConflictError` unless this is the stored position.
        - `forward_only`: change nothing if the stored position is at or beyond `position`.
        - `lock`: raise `NotOwnerError` or `LockError` unless this lock is still held.
        - `min_txid`: the lowest transaction id to deliver when the subscriber resumes at this position. The default
          erases an earlier minimum.
        """
        path = self._paths.subscriber(subscriber)
        lock_path = self._paths.subscriber_lock(subscriber)

        async def store_position(tx: TreeTransaction) -> None:
            lock_checks = [] if lock is None else await lock.guard()  # they fail the commit once the lock is lost
            await tx.prefetch([path, lock_path])
            node = await tx.get(path)
            stored = decode_position(node)
            is_forward = stored is None or stored < position
            if forward_only and not is_forward:
                return
            if expected is not None and stored != expected:
                raise StreamConflictError(
                    f"subscriber {subscriber} of stream {self._paths.name} is not at the expected position"
                )

            # Retention keeps the records from a subscriber's position on. If a restore lost a new subscriber or a
            # rewind, records that it still needs could be deleted. So these changes leave a receipt.
            is_first_or_rewind = stored is None or position < stored
            if is_first_or_rewind:
                await self._attach_receipt(tx, subscriber, node, position)
            tx.include(*lock_checks)
            tx.put(path, stored_text(position).encode())
            await _store_min_txid(tx, lock_path, position, min_txid)

        await transact(self._tree, store_position)

    async def _attach_receipt(
        self, tx: TreeTransaction, subscriber: str, old: Node | None, position: DLSN | None, *, exists: bool = True
    ) -> None:
        """Make the commit of `tx` leave a receipt, from which a restore repeats its change of a subscriber.

        `old` is the subscriber's record before the change. `position` and `exists` describe the subscriber after it.
        """
        change = SubscriberChange(subscriber, position, exists, write_id=0 if old is None else old.write_id)
        await tx.hold(self._with_receipt(change))  # enters the context now, and leaves it after the commit

    async def rewind_segment(self, number: int) -> None:
        """Move the subscribers that are in a segment back to its start, before a new segment reuses its number.

        They would otherwise skip records of the new segment.
        """
        start = DLSN(number, 0, 0)
        for subscriber, position in (await self.positions()).items():
            # A position is that of the next record, so a subscriber that has read the whole segment is at the next one.
            has_read_in_segment = position is not None and start < position <= start.next_segment()
            if has_read_in_segment:
                await self.store(subscriber, start)

    async def delete(self, subscriber: str) -> None:
        """Delete a subscriber if it exists. Raises `NotOwnerError` while it has a reader."""
        path = self._paths.subscriber(subscriber)
        lock_path = self._paths.subscriber_lock(subscriber)

        async def delete_subscriber(tx: TreeTransaction) -> None:
            await tx.prefetch([path, lock_path], directories=[lock_path])
            node = await tx.peek(path)  # unlike `get`, this lets the commit succeed if the position changes meanwhile
            if node is None:
                return
            lock_members = await tx.children(lock_path)
            if lock_members:
                raise NotOwnerError(f"subscriber {subscriber} of {self._paths.name} has an open reader")
            await self._attach_receipt(tx, subscriber, node, position=None, exists=False)
            tx.delete(lock_path)
            tx.delete(path)

        await transact(self._tree, delete_subscriber)


async def _store_min_txid(tx: TreeTransaction, lock_path: str, position: DLSN, min_txid: int) -> None:
    """Store "POSITION TXID" as the data of a subscriber's lock directory, or erase that if there is no minimum.

    Nothing is stored if the directory is missing, as it is until a reader has taken the lock.
    """
    skips_records = min_txid > 0  # transaction ids are never negative, so 0 skips as little as `NO_MINIMUM`
    data = b"%b %d" % (stored_text(position).encode(), min_txid) if skips_records else b""
    lock_directory = await tx.peek(lock_path)
    if lock_directory is not None and lock_directory.data != data:
        tx.put(lock_path, data)


def decode_position(node: Node | None) -> DLSN | None:
    """Return the position in a subscriber's record, or None if the record is missing or empty.

    Unreadable data gives a position before all records, so that they are delivered again and none is skipped.
    """
    if node is None or not node.data:
        return None
    try:
        # Drop any tag. A tag reveals that a position refers to records which a restore of the metadata has undone.
        # A subscriber's position needs none, because it is restored together with the stream's segments.
        return DLSN.parse(node.data.decode("latin-1")).tagged(None)
    except SegmentFormatError:
        return DLSN(0, 0, 0)
