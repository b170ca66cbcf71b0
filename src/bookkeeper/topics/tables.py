"""Values that brokers share in one metadata record each, and update by compare-and-set (spec broker §2.4).

Tables such as the topics' replication factors are kept outside the topic list, which release 0.2.0 must still read.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from typing import Generic, NamedTuple, TypeVar

from ..errors import StreamMetadataError
from ..metadata.transactions import TreeTransaction, transact
from ..metadata.tree import Node, RecordTree
from ..record_format import RecordFormat

Rows = Mapping[str, int]

FACTORS, NODE_IDS = "replication-factors", "node-ids"


T = TypeVar("T")


class SharedValue(ABC, Generic[T]):
    """A value in one metadata record, which is `empty` until first written. Subclasses supply the encoding.

    Calls raise `StreamMetadataError` and `MetadataError`.
    """

    def __init__(self, tree: RecordTree, path: str, empty: T) -> None:
        self.path = path
        self._tree = tree
        self._empty = empty
        self._decoded = b"", empty

    @abstractmethod
    def _parse(self, data: bytes) -> T: ...

    @abstractmethod
    def _encode(self, value: T) -> bytes: ...

    async def read(self) -> T:
        return self.decode(await self._tree.get(self.path, fresh=True))

    def decode(self, node: Node | None) -> T:
        """Return the value in a record. Unchanged data is parsed only once."""
        if node is None or not node.data:
            return self._empty
        if node.data != self._decoded[0]:
            self._decoded = node.data, self._parse(node.data)
        return self._decoded[1]

    async def read_in(self, tx: TreeTransaction) -> T:
        return self.decode(await tx.get(self.path))

    def write_in(self, tx: TreeTransaction, value: T) -> None:
        tx.put(self.path, self._encode(value))

    async def update(self, change: Callable[[T], Awaitable[T]]) -> T:
        """Replace the value with `change(value)`, and return it. Raises `StreamConflictError`."""

        async def update(tx: TreeTransaction) -> T:
            old = await self.read_in(tx)
            if (new := await change(old)) != old:
                self.write_in(tx, new)
            return new

        return await transact(self._tree, update)


class _Table(NamedTuple):
    rows: Rows


_FORMAT = RecordFormat(_Table, "table", error=StreamMetadataError)


def decode_table(data: bytes, path: str) -> Rows:
    return _FORMAT.decode(data, path).rows


def encode_table(rows: Rows) -> bytes:
    return _FORMAT.encode(_Table(rows))


class Table(SharedValue[Rows]):
    """A small ordered map of names to integers. One that can grow is a `lists.LargeTable`."""

    def __init__(self, tree: RecordTree, path: str) -> None:
        super().__init__(tree, path, {})

    def _parse(self, data: bytes) -> Rows:
        return decode_table(data, self.path)

    def _encode(self, value: Rows) -> bytes:
        return encode_table(value)
