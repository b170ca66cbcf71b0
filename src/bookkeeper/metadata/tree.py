"""A ZooKeeper-like hierarchy of small records with transactions, on every store (spec streams §15.1, metadata §12.7).

Streams, sinks and brokers keep their own records here. It follows ZooKeeper's model because Java reads some of them.

- **Paths** are absolute (`/messaging/orders`). A record needs an existing parent, and cannot be deleted while it has
  children. `/` always exists, and is not a record.
- **Transactions.** `commit` applies operations in order, atomically, on condition of their expected versions. A
  transaction above the store's `limits` is refused before it is sent.
- **Versions** may repeat after a record is deleted and recreated. `Node.write_id` never repeats.
- **Listings.** `Listing.changes` counts creations and deletions of children. If it grew by more than the number of
  names that differ between two listings, a child was deleted and recreated.
- **Unknown outcomes.** A commit without a response is retried. If the retry is refused but every record has the data
  that the transaction writes, it counts as applied. Where the author matters, one record must therefore identify it. A
  transaction that only deletes leaves no such evidence, and raises `ServiceUnavailable` with `maybe_applied`.
- **Ephemeral nodes** have sequence numbers, and end with the driver's session (`EphemeralNode.lost`).
- **Watches** are level-triggered, as everywhere in `metadata.api`.
"""

from __future__ import annotations

import asyncio
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from ..errors import ConfigurationError, NoSuchRecord, RecordExists, RecordTooLarge
from .versions import ANY, Version

MAX_DEPTH = 99
"""The most components in a path."""

_REFUSED = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\U0010ffff]")
"""The characters that ZooKeeper refuses in a path: controls, and those near or above its limit of 16 bits."""


@dataclass(frozen=True, slots=True)
class Node:
    """A record's data and version, as read from the store."""

    data: bytes
    version: Version
    write_id: int
    """Identifies the transaction that last wrote the record. The store never uses it again, at any path."""
    session: int = 0
    """The session that owns an ephemeral record, or 0."""


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Listing:
    """The names of a record's children, with a counter that reveals changes between two listings."""

    names: tuple[str, ...]
    """In ascending order."""
    changes: int
    """The number of creations and deletions of children since the parent was created."""
    parent_id: int
    """Identifies the parent, and changes if it is deleted and recreated. May be 0 before its first child."""
    write_id: int = field(default=0, compare=False)
    """Identifies the last change of the children, if the store records that."""


@dataclass(frozen=True, slots=True)
class ReadBatch:
    """The results of reads that shared a request, by path. None stands for a record that does not exist."""

    nodes: dict[str, Node | None] = field(default_factory=dict)
    listings: dict[str, Listing | None] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Create:
    """An operation that creates a record. Fails with `RecordExists`, or `NoSuchRecord` without a parent."""

    path: str
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class Write:
    """An operation that replaces a record's data. Fails with `RecordChanged` or `NoSuchRecord`."""

    path: str
    data: bytes
    expected: Version = ANY


@dataclass(frozen=True, slots=True)
class Delete:
    """An operation that deletes a record. Fails with `RecordChanged`, `NoSuchRecord` or `RecordNotEmpty`."""

    path: str
    expected: Version = ANY


@dataclass(frozen=True, slots=True)
class Check:
    """An operation that only checks a record's version. Fails with `RecordChanged` or `NoSuchRecord`."""

    path: str
    expected: Version = ANY


Operation = Create | Write | Delete | Check

Written = Mapping[str, Version]
"""Path and version of each record that a transaction created or wrote."""


@dataclass(frozen=True, slots=True)
class TransactionLimits:
    """A store's limits on the size of one transaction. None means no limit."""

    operations: int | None = None
    bytes: int | None = None
    """All paths and data, and `overhead` bytes for each operation."""
    overhead: int = 0
    path_copies: int = 1
    """How many times each path counts towards `bytes`."""

    def cost(self, operation: Operation) -> int:
        """Return the bytes that an operation counts towards the limit."""
        data = operation.data if isinstance(operation, (Create, Write)) else b""
        return self.path_copies * len(operation.path.encode()) + len(data) + self.overhead

    def fits(self, operations: Sequence[Operation]) -> bool:
        """Return whether these operations fit into one transaction."""
        if self.operations is not None and len(operations) > self.operations:
            return False
        return self.bytes is None or sum(map(self.cost, operations)) <= self.bytes

    def check(self, operations: Sequence[Operation]) -> None:
        """Raise `RecordTooLarge` unless these operations fit into one transaction."""
        if not self.fits(operations):
            raise RecordTooLarge(
                f"a transaction of {len(operations)} operations and {sum(map(self.cost, operations))} bytes (the first "
                f"is at {operations[0].path}) exceeds the metadata store's limit: "
                f"{'any number of' if self.operations is None else self.operations} operations and "
                f"{'any number of' if self.bytes is None else self.bytes} bytes"
            )


class EphemeralNode(Protocol):
    """A handle on an ephemeral record that this driver created."""

    @property
    def path(self) -> str: ...
    @property
    def session(self) -> int:
        """The id of the session that owns the record."""

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set for good once the record is gone, or its session may have expired by the local clock."""

    async def release(self) -> None:
        """Delete the record, unless it is already lost. After a failure, it is deleted later or with its session."""


class RecordTree(ABC):
    """Reads, watches and atomically changes records by path.

    All calls raise `ServiceUnavailable`, and `ConfigurationError` for an invalid path.
    """

    limits: TransactionLimits
    cluster_parent = ""
    """The record that contains the ledgers root; empty at the top, or if ledgers are not part of the tree."""

    @abstractmethod
    async def get(self, path: str, *, fresh: bool = False) -> Node | None:
        """Read a record, or return None if it does not exist.

        Unless `fresh`, a record may be stale, but never older than what this driver has seen. None is always current.
        """

    @abstractmethod
    async def get_many(self, paths: Sequence[str]) -> list[Node | None]:
        """Read several records, with None for each missing one. The reads are not one snapshot."""

    @abstractmethod
    async def children(self, path: str, *, fresh: bool = False) -> Listing | None:
        """List a record's current children, or return None if the record does not exist."""

    @abstractmethod
    def watch(self, path: str) -> AsyncGenerator[Node | None, None]:
        """Yield a record now and after each change, or None while it is missing, until the driver is closed."""

    @abstractmethod
    def watch_children(self, path: str) -> AsyncGenerator[Listing | None, None]:
        """Yield a record's children now and after each change, or None while it is missing, until the driver is
        closed."""

    @abstractmethod
    async def commit(self, operations: Sequence[Operation]) -> Written:
        """Apply operations atomically. Raises the error of the operation that failed, or `RecordTooLarge`."""

    @abstractmethod
    async def create_ephemeral(self, directory: str, name: Callable[[int], str], data: bytes = b"") -> EphemeralNode:
        """Create an ephemeral sequential child of `directory`, named `name(session)` plus a ten-digit number.

        A failed or cancelled call leaves no record. Raises `NoSuchRecord` for the directory, and `SessionLost`.
        """

    async def read_batch(
        self,
        paths: Sequence[str],  # noqa: ARG002
        directories: Sequence[str] = (),  # noqa: ARG002
        *,
        fresh: bool = False,  # noqa: ARG002
    ) -> ReadBatch:
        """Read records and list directories in few requests, with the guarantees of `get` and `children`.

        The result omits whatever is better read alone, such as a long listing or a record whose read was refused.
        """
        return ReadBatch()

    async def get_fresh(self, paths: Sequence[str]) -> list[Node | None]:
        """Read several records, with all changes that were committed before this call."""
        found = (await self.read_batch(paths, fresh=True)).nodes
        if all(path in found for path in paths):
            return [found[path] for path in paths]
        return [await self.get(paths[0], fresh=True), *await self.get_many(paths[1:])]

    async def create(self, path: str, data: bytes = b"") -> Version:
        """Create a record and return its version. Raises `RecordExists`, or `NoSuchRecord` without a parent."""
        return (await self.commit((Create(path, data),)))[path]

    async def write(self, path: str, data: bytes, expected: Version = ANY) -> Version:
        """Replace a record's data and return its new version. Raises `RecordChanged` and `NoSuchRecord`."""
        return (await self.commit((Write(path, data, expected),)))[path]

    async def delete(self, path: str, expected: Version = ANY) -> None:
        """Delete a record. Raises `RecordChanged`, `NoSuchRecord` and `RecordNotEmpty`."""
        await self.commit((Delete(path, expected),))

    async def make(self, path: str) -> None:
        """Create an empty record and its ancestors, unless they exist."""
        while await self.get(path) is None:
            try:
                await self.create(path)
            except NoSuchRecord:
                await self.make(parent_of(path))
            except RecordExists:
                return


def parent_of(path: str) -> str:
    """Return the path of a record's parent, which is `/` at the top level."""
    return path.rpartition("/")[0] or "/"


def check_path(path: str) -> str:
    """Return `path`, or raise `ConfigurationError` if it is not a valid record path."""
    closed = f"{path}/"
    good = path.startswith("/") and path.count("/") <= MAX_DEPTH
    if not good or "//" in closed or "/./" in closed or "/../" in closed or _REFUSED.search(path):
        raise ConfigurationError(f"{path!r} is not a valid record path: start with / and use no empty, . or .. parts")
    return path


def check_directory(path: str) -> None:
    """Raise `ConfigurationError` unless `path` is `/` or a valid record path."""
    if path != "/":
        check_path(path)


def final_state(operations: Sequence[Operation]) -> dict[str, bytes | None]:
    """Return the data that a transaction leaves at each path that it changes, with None for a deleted record."""
    left: dict[str, bytes | None] = {}
    for operation in operations:
        if isinstance(operation, Create | Write):
            left[operation.path] = operation.data
        elif isinstance(operation, Delete):
            left[operation.path] = None
    return left


def recognised(operations: Sequence[Operation], found: Mapping[str, Node | None]) -> Written | None:
    """Return the versions of the written records if `found` shows that a transaction was applied, otherwise None.

    `found` must have every path that the transaction changes. One that only deletes always gives None.
    """
    left = final_state(operations)
    written: dict[str, Version] = {}
    for path, data in left.items():
        node = found[path]
        if (None if node is None else node.data) != data:
            return None
        if node is not None:
            written[path] = node.version
    return written or None


def leaves_a_record(operations: Sequence[Operation]) -> bool:
    """Return whether a transaction writes a record, by which a retry can detect that it was applied."""
    return any(data is not None for data in final_state(operations).values())
