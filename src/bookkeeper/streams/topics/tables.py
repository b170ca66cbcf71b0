"""Values that brokers share in one metadata record each, and update by compare-and-set (spec broker §2.4).

Tables such as the topics' replication factors are kept outside the topic list, which release 0.2.0 must still read.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Generic, NamedTuple, TypeVar

from ...errors import NoSuchRecord, RecordChanged, StreamConflictError, StreamMetadataError
from ...metadata.tree import Check, Node, RecordTree, Write
from ...record_format import RecordFormat

MAX_ATTEMPTS = 100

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

    async def update(self, change: Callable[[T], Awaitable[T]], guard: Sequence[Check] = ()) -> T:
        """Replace the value with `change(value)` by compare-and-set, and return it. Raises `StreamConflictError`.

        - `guard`: extra checks for the same metadata transaction. `change` may update this list on each retry.
        """
        for _ in range(MAX_ATTEMPTS):
            old = self.decode(node := await self._tree.get(self.path, fresh=True))
            if (new := await change(old)) == old:
                return old
            if node is None:
                await self._tree.make(self.path)
                continue
            with suppress(RecordChanged, NoSuchRecord):
                await self._tree.commit([*guard, Write(self.path, data := self._encode(new), node.version)])
                self._decoded = data, new
                return new
        raise StreamConflictError(f"the record {self.path} has too many concurrent changes; try again")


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
