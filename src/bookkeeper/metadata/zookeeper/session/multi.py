"""Sends concurrent, unrelated requests as one `multi` or `multiRead` (spec metadata §4.5).

Batching covers a single attempt. If the response is lost, every request gets that error, and its own retry loop finds
out what happened, as it does for a request that was sent alone.

A `multi` that the server refuses has changed nothing. Even the error of the refused request proves nothing, because an
earlier one that was rolled back may have caused it. All requests are therefore sent again alone. The exception is
a first request whose parent is missing, which settles the creates of its siblings too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from kazoo import exceptions as kz
from kazoo.protocol.serialization import (
    Create,
    GetData,
    Sync,
    Transaction,
    int_struct,
    multiheader_struct,
    read_buffer,
    stat_struct,
)
from kazoo.protocol.states import ZnodeStat

from ....runtime.tasks import TaskScope
from ...tree import parent_of
from .batching import Batch, Batcher, waiting

MAX_BATCH_BYTES = 128 << 10

ALONE = object()
"""The result of a request that was not executed: its caller sends it alone."""


class MultiRead(Transaction):  # type: ignore[misc]  # kazoo has no types
    """Independent `getData` requests (ZooKeeper 3.6 and later). Each result is data and stat, or an error."""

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
            else:
                results.append(kz.EXCEPTIONS[code]())
                offset += int_struct.size


class Multi:
    """Combines concurrent kazoo requests into `multi` and `multiRead` requests, which `send` builds as it sends
    them."""

    def __init__(self, tasks: TaskScope, send: Callable[[Callable[[], Any]], Awaitable[Any]], max_bytes: int) -> None:
        self._send = send
        self._has_multi_read = True
        max_bytes = min(max_bytes, MAX_BATCH_BYTES)
        self.changes: Batcher[Any] = Batcher(tasks, self._change, kz.ConnectionLoss, max_bytes)
        self.reads: Batcher[Any] = Batcher(tasks, self._read, kz.ConnectionLoss, max_bytes)

    async def _change(self, batch: Batch[Any]) -> object:
        def request() -> Any:
            nonlocal batch
            batch = waiting(batch)  # a cancelled change must not follow its caller's later requests
            return Transaction(list(batch.values())) if batch else Sync("/")  # never an empty transaction

        if len(batch) > 1:
            results = await self._send(request)
            if not batch:
                return None
            if not any(isinstance(result, Exception) for result in results):
                _resolve(batch, results)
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
