"""Sends concurrent, unrelated requests as one `multi` or `multiRead` (spec metadata §4.5).

Batching covers a single attempt. If the response is lost, every request gets that error, and its own retry loop finds
out what happened, as it does for a request that was sent alone.

A `multi` that the server refuses has changed nothing. Even the error of the refused request proves nothing, because an
earlier one that was rolled back may have caused it. All requests are therefore sent again alone. The exception is
a first request whose parent is missing, which settles the creates of its siblings too.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any

from kazoo import exceptions as kz
from kazoo.protocol.serialization import (
    Create,
    GetChildren,
    GetData,
    SetData,
    Sync,
    Transaction,
    int_struct,
    multiheader_struct,
    read_buffer,
    read_string,
    stat_struct,
)
from kazoo.protocol.states import ZnodeStat

from .....runtime.tasks import TaskScope
from ....tree import parent_of
from ...batching import Batch, Batcher, waiting

MAX_BATCH_BYTES = 128 << 10

READ_OVERHEAD = 14
"""Bytes that a read adds to a `multiRead` besides its path: header 9, length 4, watch flag 1."""

ALONE = object()
"""The result of a request that was not executed: its caller sends it alone."""


_HEAD = struct.Struct(">i?ii")
"""An operation's type, `done` flag and error code, and the length of its path."""

_END = multiheader_struct.pack(-1, True, -1)


class Changes(Transaction):  # type: ignore[misc]  # kazoo has no types
    """A `multi`. It encodes the ACL once for all creates that share it, where kazoo does so for each."""

    def serialize(self) -> bytes:
        parts: list[bytes] = []
        acl, encoded_acl = None, b""
        for change in self.operations:
            path = change.path.encode()
            parts += _HEAD.pack(change.type, False, -1, len(path)), path
            if isinstance(change, Create):
                if change.acl is not acl:
                    acl = change.acl
                    encoded_acl = bytes(Create("", b"", acl, 0).serialize()[8:-4])
                parts += int_struct.pack(len(change.data)), change.data, encoded_acl, int_struct.pack(change.flags)
            elif isinstance(change, SetData):
                parts += int_struct.pack(len(change.data)), change.data, int_struct.pack(change.version)
            else:
                parts.append(int_struct.pack(change.version))
        return b"".join([*parts, _END])


class MultiRead(Transaction):  # type: ignore[misc]  # kazoo has no types
    """Independent reads (ZooKeeper 3.6 and later). Each result is data and stat, a list of children, or an error."""

    type = 22

    @classmethod
    def deserialize(cls, data: bytes, offset: int) -> list[Any]:
        results: list[Any] = []
        while True:
            kind, done, code = multiheader_struct.unpack_from(data, offset)
            offset += multiheader_struct.size
            if done:
                return results
            if kind == GetData.type:
                value, offset = read_buffer(data, offset)
                results.append((value, ZnodeStat._make(stat_struct.unpack_from(data, offset))))
                offset += stat_struct.size
            elif kind == GetChildren.type:
                (count,), names = int_struct.unpack_from(data, offset), []
                offset += int_struct.size
                for _ in range(count):
                    name, offset = read_string(data, offset)
                    names.append(name)
                results.append(names)
            else:
                results.append(kz.EXCEPTIONS[code]())
                offset += int_struct.size


class PageRead:
    """A `multiRead` of paths, without kazoo's objects. Each result is data and creation time, or None for an error."""

    type = MultiRead.type

    _OPERATION = multiheader_struct.pack(GetData.type, False, -1)
    _RESULT = struct.Struct(">i5xi")
    """A result's type, and after the rest of its header, the size of its data or its error code."""
    _CTIME = struct.Struct(">16xq")

    def __init__(self, paths: Sequence[bytes]) -> None:
        self._paths = paths

    def serialize(self) -> bytes:
        operations = [b"%b%b%b\0" % (self._OPERATION, int_struct.pack(len(path)), path) for path in self._paths]
        return b"".join([*operations, _END])

    def deserialize(self, data: bytes, offset: int) -> list[tuple[bytes, int] | None]:
        results: list[tuple[bytes, int] | None] = []
        for _ in self._paths:
            kind, size = self._RESULT.unpack_from(data, offset)
            offset += self._RESULT.size
            if kind == GetData.type:
                end = offset + size if size > 0 else offset  # null data has the size -1
                results.append((data[offset:end], self._CTIME.unpack_from(data, end)[0]))
                offset = end + stat_struct.size
            else:
                results.append(None)
        return results


class Multi:
    """Combines concurrent kazoo requests into `multi` and `multiRead` requests, which `send` builds as it sends
    them."""

    def __init__(self, tasks: TaskScope, send: Callable[[Callable[[], Any]], Awaitable[Any]], max_bytes: int) -> None:
        self._send = send
        self._has_multi_read = True
        self._max_bytes = max_bytes = min(max_bytes, MAX_BATCH_BYTES)
        self.changes: Batcher[Any] = Batcher(tasks, self._change, kz.ConnectionLoss, max_bytes)
        self.reads: Batcher[Any] = Batcher(tasks, self._read, kz.ConnectionLoss, max_bytes)

    async def read_page(self, paths: Sequence[str]) -> list[tuple[bytes, int] | None]:
        """Read nodes in as few requests as their size allows. All results are None if the server lacks `multiRead`."""
        encoded = [path.encode() for path in paths]
        count = max(1, self._max_bytes // (max(map(len, encoded)) + READ_OVERHEAD))
        results: list[tuple[bytes, int] | None] = []
        while self._has_multi_read and len(results) < len(paths):
            try:
                results += await self._send(partial(PageRead, encoded[len(results) : len(results) + count]))
            except kz.UnimplementedError:
                self._has_multi_read = False
        return results + [None] * (len(paths) - len(results))

    async def _change(self, batch: Batch[Any]) -> object:
        """Send a batch of changes. A list among them is a caller's transaction, and gets a list of results."""

        def request() -> Any:
            nonlocal batch
            batch = waiting(batch)  # a cancelled change must not follow its caller's later requests
            changes = [change for item in batch.values() for change in (item if isinstance(item, list) else (item,))]
            return Changes(changes) if batch else Sync("/")  # never an empty transaction

        if len(batch) > 1:
            results = await self._send(request)
            if not batch:
                return None
            if not any(isinstance(result, Exception) for result in results):
                rest = iter(results)
                _resolve(
                    batch, [[*islice(rest, len(x))] if isinstance(x, list) else next(rest) for x in batch.values()]
                )
            elif isinstance(results[0], kz.NoNodeError) and isinstance(first := next(iter(batch.values())), Create):
                for future, queued in waiting(batch).items():
                    if isinstance(queued, Create) and parent_of(queued.path) == parent_of(first.path):
                        future.set_exception(kz.NoNodeError())
        return ALONE

    async def _read(self, batch: Batch[Any]) -> object:
        if len(batch) > 1 and self._has_multi_read:
            try:
                _resolve(batch, await self._send(lambda: MultiRead(list(batch.values()))))
            except kz.UnimplementedError:
                self._has_multi_read = False
        return ALONE


def _resolve(batch: Batch[Any], results: list[Any]) -> None:
    assert len(results) == len(batch)
    for future, result in zip(batch, results, strict=True):
        if future.done():
            continue
        if isinstance(result, Exception):
            future.set_exception(result)
        else:
            future.set_result(result)
