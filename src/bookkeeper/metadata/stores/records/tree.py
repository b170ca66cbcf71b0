"""Implements the record hierarchy of `metadata.tree` on a flat record store.

    03/messaging/orders/clicks    a record: the depth of its path in two digits, then the path
    03/messaging/orders/          how many children `/messaging/orders` has ever had, and its version before the first

So a record's children are adjacent, without their descendants, and directly follow their counter. The counter numbers
ephemeral nodes, and is deleted with the parent. It counts only creations, because the store itself deletes the nodes of
an expired session. ZooKeeper's count of changes is then twice the creations, minus the present children.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from functools import partial

from ....errors import MetadataError, NoSuchRecord, RecordChanged, RecordExists, RecordNotEmpty
from ...api import ANY, Version
from ...tree import (
    Check,
    Create,
    Delete,
    Listing,
    Node,
    Operation,
    ReadBatch,
    RecordTree,
    TransactionLimits,
    Write,
    Written,
    check_directory,
    check_path,
    final_state,
    leaves_a_record,
    parent_of,
    recognised,
)
from .session import EphemeralRecord
from .store import PERMANENT, Changes, Record, Table, Transaction
from .store_client import StoreClient

READ_AT_ONCE = 1_000
"""Records that `get_many` reads in one transaction."""

LONG_LISTING = 100
"""`read_batch` omits listings with this many names, for which etcd needs further requests."""

MANY_LISTINGS = 4
"""If `read_batch` lists a directory and so many of its children, it fetches the two levels below it whole."""

ROOT_ID = 1
"""The `Listing.parent_id` of `/`, which is not a record."""

_TREE = Table.TREE
"""Spares each of a large transaction's records several look-ups in the enumeration."""

ABSENT = -1
"""Stands for the version of a record that does not exist."""


def record_key(path: str) -> str:
    """Return the store key of the record at a path."""
    return f"{path.count('/'):02d}{path}"


def counter_key(path: str) -> str:
    """Return the key of a record's child counter, which is also the prefix of its children's keys."""
    return "01/" if path == "/" else f"{path.count('/') + 1:02d}{path}/"


class Tree(RecordTree):
    """Implements `RecordTree` on a transactional record store."""

    def __init__(self, link: StoreClient, limits: TransactionLimits) -> None:
        self._link = link
        self.limits = limits
        link.hub.listen(self._wake_parents)

    def _wake_parents(self, changes: Changes) -> None:
        """Wake the watches of child listings that these changes affect.

        Such a watch subscribes to the child counter, which changes neither when a session expires nor when the parent
        is created.
        """
        for table, key in changes or ():
            if table == Table.TREE:
                path = key[2:]
                self._link.hub.wake((Table.TREE, counter_key(parent_of(path))))
                self._link.hub.wake((Table.TREE, counter_key(path)))

    async def get(self, path: str, *, fresh: bool = False) -> Node | None:  # noqa: ARG002  (it always is)
        check_path(path)
        return await self._link.read("tree.get", partial(_get, path))

    async def get_many(self, paths: Sequence[str]) -> list[Node | None]:
        found: list[Node | None] = []
        for start in range(0, len(paths), READ_AT_ONCE):
            some = [check_path(path) for path in paths[start : start + READ_AT_ONCE]]
            found += await self._link.read("tree.get_many", partial(_get_many, some))
        return found

    async def children(self, path: str, *, fresh: bool = False) -> Listing | None:  # noqa: ARG002  (it always is)
        check_directory(path)
        return await self._link.read("tree.children", partial(_children, path))

    async def read_batch(
        self,
        paths: Sequence[str],
        directories: Sequence[str] = (),
        *,
        fresh: bool = False,  # noqa: ARG002  (it always is)
    ) -> ReadBatch:
        for path in paths:
            check_path(path)
        for path in directories:
            check_directory(path)
        return await self._link.read("tree.read_batch", partial(_read_batch, paths, directories))

    async def watch(self, path: str) -> AsyncGenerator[Node | None, None]:
        key = record_key(check_path(path))
        async with aclosing(self._link.follow_record("tree.watch", Table.TREE, key)) as records:
            async for record in records:
                yield _node(record)

    async def watch_children(self, path: str) -> AsyncGenerator[Listing | None, None]:
        check_directory(path)

        def read(tx: Transaction) -> tuple[tuple[Version, int], Listing | None]:
            listing = _children(path, tx)
            if listing is None:
                return (ABSENT, ABSENT), None
            return (listing.parent_id, listing.changes), listing

        following = self._link.follow("tree.watch_children", Table.TREE, counter_key(path), read)
        async with aclosing(following):
            async for _, listing in following:
                yield listing

    async def commit(self, operations: Sequence[Operation]) -> Written:
        for operation in operations:
            check_path(operation.path)
        self.limits.check(operations)

        def resolve(tx: Transaction, conflict: MetadataError) -> Written:
            paths = list(final_state(operations))
            written = recognised(operations, dict(zip(paths, _get_many(paths, tx), strict=True)))
            if written is None:
                raise conflict
            return written

        return await self._link.change(
            "tree.commit", partial(_apply, operations), resolve=resolve, repeat=leaves_a_record(operations)
        )

    async def create_ephemeral(self, directory: str, name: Callable[[int], str], data: bytes = b"") -> RecordEphemeral:
        check_path(directory)
        session = await self._link.session.live()
        prefix = check_path(f"{directory}/{name(session)}")

        def create(tx: Transaction, tried: list[RecordEphemeral]) -> RecordEphemeral:
            tx.prefetch(Table.TREE, (record_key(directory), counter_key(directory), *(each.key for each in tried)))
            for earlier in tried:
                if earlier.is_ours(tx):
                    return earlier
            if tx.get(Table.TREE, record_key(directory)) is None:
                raise NoSuchRecord(f"there is no record {directory}", directory)
            node = RecordEphemeral(self._link, f"{prefix}{_count(tx, directory, 1):010d}", session)
            tried.append(node)
            tx.put(Table.TREE, node.key, data, session=session)
            return node

        node = await self._link.acquire("tree.create_ephemeral", create, directory)
        assert node is not None
        return node


class RecordEphemeral(EphemeralRecord):
    """An ephemeral node in a record store (implements `EphemeralNode`)."""

    def __init__(self, link: StoreClient, path: str, session: int) -> None:
        super().__init__(Table.TREE, record_key(path), session)
        self.path, self.directory = path, parent_of(path)
        self._link = link

    async def release(self) -> None:
        if not self.lost.is_set():
            self.lost.set()
            await self._link.release("tree.release", self)


# --- inside a transaction; these touch nothing but their arguments ---


def _get(path: str, tx: Transaction) -> Node | None:
    return _node(tx.get(_TREE, record_key(path)))


def _node(record: Record | None) -> Node | None:
    return None if record is None else Node(record.data, record.version, record.version, record.session)


def _get_many(paths: Sequence[str], tx: Transaction) -> list[Node | None]:
    tx.prefetch(_TREE, map(record_key, paths))
    return [_get(path, tx) for path in paths]


def _read_batch(paths: Sequence[str], directories: Sequence[str], tx: Transaction) -> ReadBatch:
    keys = [*map(record_key, (*paths, *directories)), *map(counter_key, directories)]
    tx.prefetch(_TREE, keys, map(_child_range, directories), _listed_levels(directories))
    below = {path: _keys_below(tx, path, LONG_LISTING) for path in directories}
    listings = {path: _listing(path, found, tx) for path, found in below.items() if len(found) < LONG_LISTING}
    return ReadBatch({path: _get(path, tx) for path in paths}, listings)


def _listed_levels(directories: Sequence[str]) -> Iterator[str]:
    """Yield the key prefixes of the two levels below each directory that is listed together with many children."""
    listed_children = Counter(map(parent_of, directories))
    for path in directories:
        if path != "/" and listed_children[path] >= MANY_LISTINGS:
            yield from (_level_prefix(path, 1), _level_prefix(path, 2))


def _level_prefix(path: str, levels: int) -> str:
    """Return the prefix of the keys of all records so many levels below one, and of their parents' counters."""
    return f"{path.count('/') + levels:02d}{path}/"


def _children(path: str, tx: Transaction) -> Listing | None:
    tx.prefetch(_TREE, (record_key(path), counter_key(path)), (_child_range(path),))
    return _listing(path, _keys_below(tx, path, None), tx)


def _listing(path: str, child_keys: Sequence[str], tx: Transaction) -> Listing | None:
    if path != "/" and tx.get(_TREE, record_key(path)) is None:
        return None
    start = len(counter_key(path))
    names = tuple([key[start:] for key in child_keys])
    created, parent_id = _counter(tx, path)
    return Listing(names, 2 * created - len(names), parent_id)


def _child_range(path: str) -> tuple[str, str]:
    counter = counter_key(path)
    return counter, counter[:-1] + chr(ord("/") + 1)


def _keys_below(tx: Transaction, path: str, limit: int | None) -> list[str]:
    after, before = _child_range(path)
    return tx.keys(_TREE, after=after, before=before, limit=limit)


def _counter(tx: Transaction, path: str) -> tuple[int, int]:
    """Return how many children a record has ever had, and its `Listing.parent_id`."""
    counter = tx.get(_TREE, counter_key(path))
    if counter is None:
        return 0, 0
    created, parent_id = counter.data.split()
    return int(created), int(parent_id)


def _count(tx: Transaction, path: str, more: int, *, is_new: bool = False) -> int:
    """Add to a record's child counter, and return the previous count. A new record has no counter yet."""
    created, parent_id = (0, 0) if is_new else _counter(tx, path)
    if not created:
        record = tx.get(_TREE, record_key(path))
        parent_id = ROOT_ID if record is None else record.version
    tx.put(_TREE, counter_key(path), b"%d %d" % (created + more, parent_id))
    return created


def _keys_read(operations: Sequence[Operation]) -> Iterator[str]:
    """Yield the keys that `_apply` reads. Nothing can exist below a record that the transaction creates."""
    new: set[str] = set()
    for operation in operations:
        path, parent = operation.path, parent_of(operation.path)
        if parent not in new:
            yield record_key(path)
        if isinstance(operation, Create):
            new.add(path)
            if parent not in new:
                yield from (record_key(parent), counter_key(parent))
        elif isinstance(operation, Delete):
            new.discard(path)
            yield counter_key(path)


def _deleted_levels(deleted: Sequence[str]) -> set[str]:
    """Return the key prefixes of all levels of each subtree that is deleted, and of the empty level below it."""
    tops: dict[str, str] = {}
    prefixes: set[str] = set()
    for path in reversed(deleted):  # a parent is deleted after its children
        top = tops[path] = tops.get(parent_of(path), path)
        if top != path:
            levels = path.count("/") - top.count("/")
            prefixes.update((_level_prefix(top, levels), _level_prefix(top, levels + 1)))
    return prefixes


def _apply(operations: Sequence[Operation], tx: Transaction) -> Written:
    deleted = [operation.path for operation in operations if isinstance(operation, Delete)]
    tx.prefetch(_TREE, _keys_read(operations), map(_child_range, deleted), _deleted_levels(deleted))
    written: dict[str, Version] = {}
    created: dict[str, int] = {}
    new: set[str] = set()
    for operation in operations:
        path, key = operation.path, record_key(operation.path)
        if isinstance(operation, Create):
            parent = parent_of(path)
            if path in new or parent not in new:
                _check_free(tx, path)
            written[path] = tx.put(_TREE, key, operation.data)
            created[parent] = created.get(parent, 0) + 1
            new.add(path)
            continue
        record = _expect(tx, operation)
        if isinstance(operation, Write):
            written[path] = tx.put(_TREE, key, operation.data, session=record.session)
        elif isinstance(operation, Delete):
            if _keys_below(tx, path, 1):
                raise RecordNotEmpty(f"record {path} has children", path)
            tx.delete(_TREE, key)
            tx.delete(_TREE, counter_key(path))
            written.pop(path, None)
            created.pop(path, None)
            new.discard(path)
    for parent, count in created.items():
        _count(tx, parent, count, is_new=parent in new)
    return written


def _check_free(tx: Transaction, path: str) -> None:
    parent = parent_of(path)
    if tx.get(_TREE, record_key(path)) is not None:
        raise RecordExists(f"record {path} already exists", path)
    above = tx.get(_TREE, record_key(parent))
    if parent != "/" and above is None:
        raise NoSuchRecord(f"there is no record {parent}", parent)
    if above is not None and above.session != PERMANENT:
        raise NoSuchRecord(f"record {parent} is ephemeral and cannot have children", parent)


def _expect(tx: Transaction, operation: Write | Delete | Check) -> Record:
    """Return the record that an operation targets. Raises `NoSuchRecord`, or `RecordChanged` for another version."""
    record = tx.get(_TREE, record_key(operation.path))
    if record is None:
        raise NoSuchRecord(f"there is no record {operation.path}", operation.path)
    if operation.expected not in (ANY, record.version):
        raise RecordChanged(
            f"record {operation.path} has version {record.version}, not {operation.expected}", operation.path
        )
    return record
