"""Lists that can grow large, of which a change writes only the affected rows' buckets (spec broker §2.7).

etcd keeps every version of a record for some time, so rewriting a whole list costs space quadratic in its length.
Earlier releases stored a *whole* list in one record. That form is still read, and its next change converts it.
"""

from __future__ import annotations

import zlib
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from ..errors import StreamMetadataError
from ..metadata.transactions import TreeTransaction, transact
from ..metadata.tree import Node, Write
from ..record_format import RecordFormat, Style
from .parts import Parts, bucket_of, encode_head, is_head, parts_directory, read_parts, unpack
from .tables import Rows, decode_table
from .topic import DIRECTORY

if TYPE_CHECKING:
    from ..streams.operations import Streams

T = TypeVar("T")

Keyed = Mapping[Any, Any]
"""Rows by a key that JSON can encode."""


@dataclass(frozen=True, slots=True)
class Contents(Generic[T]):
    """A list's value with its stored form."""

    value: T
    data: bytes = b""
    """The whole list, or the head of `parts`."""
    parts: Parts = field(default_factory=dict)
    buckets: Mapping[str, Keyed] = field(default_factory=dict)

    @property
    def split(self) -> bool:
        return is_head(self.data)

    @property
    def size(self) -> int:
        return len(self.data) + sum(map(len, self.parts.values()))


class SharedList(ABC, Generic[T]):
    """A namespace's list, which is `empty` until first written. Subclasses supply the encoding, and limit the size so
    that one transaction can write all of it. Changes are atomic.

    Calls raise `StreamMetadataError`, `StreamConflictError` and `MetadataError`.
    """

    _columns = 1
    """The number of parts of each bucket."""

    def __init__(self, namespace: Streams, name: str, empty: T) -> None:
        self.path = f"{namespace.path}/{DIRECTORY}/{name}"
        self._namespace = namespace
        self._tree = namespace.context.tree
        self._empty = self._cached = Contents(empty)
        self.last_read: tuple[Node | None, Contents[T]] = None, self._empty
        """What `load` returned last, or would have."""

    # --- the encoding ---

    @abstractmethod
    def _parse(self, data: bytes) -> T: ...

    @abstractmethod
    def _encode_bucket(self, rows: Keyed) -> Sequence[bytes]: ...

    @abstractmethod
    def _rows(self, value: T) -> Keyed: ...

    @abstractmethod
    def _value(self, rows: Keyed) -> T: ...

    def _check_size(self, value: T) -> None:
        """Raise an error if `update` must not store this value."""

    def _to_stored(self, value: T, _before: Keyed, /) -> Keyed:
        return self._rows(value)

    def _from_stored(self, rows: Keyed) -> T:
        return self._value(rows)

    def _parse_bucket(self, columns: Sequence[bytes]) -> Keyed:
        return self._rows(self._parse(columns[0]))

    # --- reading ---

    @property
    def cached(self) -> T:
        """The value that was last read or written."""
        return self._cached.value

    async def watch(self) -> AsyncGenerator[T, None]:
        """Yield the value, now and after each change."""
        async with aclosing(self._tree.watch(self.path)) as nodes:
            async for node in nodes:
                yield (await self._load(node))[1].value

    async def read(self) -> T:
        """Return the current value. It is the same object while the list is unchanged."""
        return (await self.load())[1].value

    async def load(self) -> tuple[Node | None, Contents[T]]:
        """Return the list's record, whose version changes with any row, and its contents."""
        return await self._load(await self._tree.get(self.path, fresh=True))

    async def read_in(self, tx: TreeTransaction) -> Contents[T]:
        """Return the contents, and make the transaction depend on them."""
        return (await self._load(await tx.get(self.path)))[1]

    async def _load(self, node: Node | None) -> tuple[Node | None, Contents[T]]:
        if node is None or node.data != self._cached.data:
            node, parts = await read_parts(self._tree, self.path, node, self._cached.parts)
            self._cached = self._decoded(node.data if node else b"", parts)
        self.last_read = node, self._cached
        return self.last_read

    def paths_for(self, keys: Iterable[object]) -> list[str]:
        """Return the records that a transaction will read to add rows with these keys, for it to prefetch."""
        directory, buckets = parts_directory(self.path), sorted({*map(bucket_of, keys)} - self._cached.buckets.keys())
        return [self.path, directory, *(f"{directory}/{name}" for each in buckets for name in self._part_names(each))]

    def decode(self, data: bytes, parts: Parts) -> T:
        """Return the value of a copy of the list's records."""
        return self._decoded(data, parts).value

    def _decoded(self, data: bytes, parts: Parts) -> Contents[T]:
        if not is_head(data):
            return Contents(self._parse(data), data) if data else self._empty
        old, directory, buckets = self._cached, parts_directory(self.path), {}
        if old.split and old.parts == parts:
            return old
        for bucket in sorted({name.partition("-")[0] for name in parts}):
            columns = {name: parts.get(name, b"") for name in self._part_names(bucket)}
            if columns.items() <= old.parts.items():
                buckets[bucket] = old.buckets[bucket]
            else:
                buckets[bucket] = self._parse_bucket([unpack(columns[n], f"{directory}/{n}") for n in columns])
        return Contents(self._from_stored(_joined(buckets)), encode_head(parts), parts, buckets)

    def _part_names(self, bucket: str) -> list[str]:
        return [f"{bucket}-{column}" for column in range(self._columns)]

    # --- writing ---

    async def update(self, change: Callable[[T], Awaitable[T]]) -> T:
        """Replace the value with `change(value)`, which may be called several times, and return it."""

        async def update(tx: TreeTransaction) -> T:
            old = await self.read_in(tx)
            return await self.write_in(tx, old, await change(old.value))

        return await transact(self._tree, update)

    async def write_in(self, tx: TreeTransaction, old: Contents[T], value: T) -> T:
        """Replace what `read_in` returned, unless the value is equal. Return the value."""
        if value == old.value:
            return old.value
        self._check_size(value)
        self._put(tx, old, await self.encoded(old, value))
        return value

    async def split(self) -> bool:
        """Convert a whole or missing list to parts, atomically. Return False if it has that form already."""
        was_whole = False

        async def split(tx: TreeTransaction) -> None:
            nonlocal was_whole
            if not (old := await self.read_in(tx)).split:
                was_whole = True
                self._put(tx, old, self._in_parts(old, old.value))

        await transact(self._tree, split)
        return was_whole

    async def drop_empty_parts(self) -> None:
        """Delete the parts of the buckets without rows."""

        async def drop(tx: TreeTransaction) -> None:
            old = await self.read_in(tx)
            buckets = {bucket: rows for bucket, rows in old.buckets.items() if rows}
            if len(buckets) < len(old.buckets):
                parts = {name: old.parts[name] for bucket in buckets for name in self._part_names(bucket)}
                self._put(tx, old, Contents(old.value, encode_head(parts), parts, buckets))

        await transact(self._tree, drop)

    async def encoded(self, old: Contents[T], value: T) -> Contents[T]:
        """Return the contents that replace `old` to store a value.

        Every change of a list passes here, so this raises `ConfigurationError` if the cluster needs its upgrade.
        """
        await self._namespace.context.formats.require_current()
        return self._in_parts(old, value)

    def _in_parts(self, old: Contents[T], value: T) -> Contents[T]:
        rows = self._to_stored(value, before := _joined(old.buckets))
        changed: dict[str, dict[Any, Any]] = {}
        for key in {**before, **rows}:
            if (row := rows.get(key)) is not (was := before.get(key)) and row != was:
                if (bucket := bucket_of(key)) not in changed:
                    changed[bucket] = dict(old.buckets.get(bucket, {}))
                if row is None:
                    del changed[bucket][key]
                else:
                    changed[bucket][key] = row
        parts = dict(old.parts)
        for bucket, members in changed.items():
            parts.update(zip(self._part_names(bucket), map(zlib.compress, self._encode_bucket(members)), strict=True))
        return Contents(value, encode_head(parts), parts, {**old.buckets, **changed})

    def _put(self, tx: TreeTransaction, old: Contents[T], new: Contents[T]) -> None:
        """Write the head and the changed parts. The head's version stands for all of them."""
        directory = parts_directory(self.path)
        tx.put(self.path, new.data)
        for name in sorted(old.parts.keys() | new.parts.keys()):
            if name not in new.parts:
                tx.delete(f"{directory}/{name}")
            elif name not in old.parts:
                tx.put(f"{directory}/{name}", new.parts[name])  # a deleted head leaves its parts
            elif new.parts[name] != old.parts[name]:
                tx.include(Write(f"{directory}/{name}", new.parts[name]))
        tx.after_commit(partial(setattr, self, "_cached", new))


def _joined(buckets: Mapping[str, Keyed]) -> Keyed:
    return {key: row for rows in buckets.values() for key, row in rows.items()}


class _Ranked(NamedTuple):
    rows: dict[str, tuple[int, int | list[int]]]


_RANKED = RecordFormat(_Ranked, "list", Style.SORTED, StreamMetadataError)


class OrderedList(SharedList[T]):
    """A list that keeps its order across buckets. Each row has a rank, which changes only if it moves to the back."""

    def _to_stored(self, value: T, before: Keyed, /) -> Keyed:
        rows, rank = {}, 0
        for key, row in self._rows(value).items():
            rank = max(rank + 1, before[key][0] if key in before else 0)
            rows[key] = rank, row
        return rows

    def _from_stored(self, rows: Keyed) -> T:
        return self._value({key: rows[key][1] for key in sorted(rows, key=lambda key: rows[key][0])})

    def _encode_bucket(self, rows: Keyed) -> Sequence[bytes]:
        return [_RANKED.encode(_Ranked(dict(rows)))]

    def _parse_bucket(self, columns: Sequence[bytes]) -> Keyed:
        return _RANKED.decode(columns[0], self.path).rows


class LargeTable(OrderedList[Rows]):
    """An ordered map of names to integers, such as brokers' node ids."""

    def __init__(self, namespace: Streams, name: str) -> None:
        super().__init__(namespace, name, {})

    def _parse(self, data: bytes) -> Rows:
        return decode_table(data, self.path)

    def _rows(self, value: Rows) -> Keyed:
        return value

    def _value(self, rows: Keyed) -> Rows:
        return rows
