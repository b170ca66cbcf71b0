"""Allocates ledger ids on etcd (spec metadata §12.5).

Java derives ids from the write counts (etcd's `version`) of 128 bucket keys. A write count cannot be set, so that
scheme cannot skip ahead after a restore. This driver counts upwards from 2^32 instead, which Java's bucket 0 would
reach only after 2^39 ledgers.

The counter is the value of `idgen/base` plus, for each key `idgen/<weight>`, its weight times its write count. Writing
the keys for the bits of n adds n atomically, so clients never conflict as they would with compare-and-set.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from ....errors import CorruptMetadata, LedgerIdOverflow, ServiceUnavailable
from ....runtime.concurrency import concurrently
from ....types import MAX_LEDGER_ID
from ...api import LedgerLayout
from ..batching import Batch
from ..id_blocks import BLOCK_BITS, unused_block
from ..records.ledgers import LedgerIds
from ..records.restores import Restores
from ..records.store_client import StoreClient
from .keys import prefixed
from .messages import EQUAL, TXN, VALUE, Fields, has_revision
from .store import EtcdStore

log = logging.getLogger(__name__)

FIRST_ID = 1 << BLOCK_BITS
WEIGHTS = tuple(1 << bit for bit in range(8))

BUCKET_SHIFT = 56
BUCKET_REACH = 10_000
"""The most that one of Java's buckets is advanced after a restore. Each step is a write."""
BUCKET_WRITES_IN_FLIGHT = 16


class _Counter(NamedTuple):
    value: int
    base: int
    base_revision: int


def _counter(kvs: Sequence[Any]) -> _Counter:
    base, revision, added = FIRST_ID, 0, 0
    for kv in kvs:
        name = kv.key.rpartition(b"/")[2]
        try:
            if name == b"base":
                base, revision = int(kv.value), kv.mod_revision
            else:
                added += int(name) * kv.version
        except ValueError:
            raise CorruptMetadata(f"etcd key {kv.key!r} is not a valid part of the ledger id counter") from None
    return _Counter(base + added, base, revision)


class EtcdIds(LedgerIds):
    """Allocates ledger ids from the counter in etcd. Concurrent allocations share a request."""

    def __init__(self, link: StoreClient, store: EtcdStore, on_restore: Callable[[], Awaitable[None]]) -> None:
        super().__init__(link, on_restore)
        self._store = store
        self._in_order = asyncio.Lock()  # a response that is overtaken would look like a restore
        self._issued: dict[str | None, int] = {}  # the highest counter value seen, by cluster

    async def _serve(self, group: Batch[None]) -> None:
        async with self._in_order:
            await super()._serve(group)

    async def _reserve(self, count: int) -> range:
        count = min(count, sum(WEIGHTS))
        puts = {str(weight): b"" for weight in WEIGHTS if count & weight}
        end = _counter(await self._link.retry("ids.allocate", partial(self._update, "idgen/", puts))).value
        if end - count < self._issued.get(self._link.pin.instance_id, 0):
            await self._on_restore()
            return range(0)
        if end - 1 > MAX_LEDGER_ID:
            raise LedgerIdOverflow("all ledger ids are used up")
        self._issued = {self._link.pin.instance_id: end}
        return range(end - count, end)

    async def next_id(self) -> int:
        return _counter(await self._read("idgen/")).value

    async def skip(self, issued: int, held: Sequence[int]) -> None:
        """Make one attempt to advance the ledger id counter to an unused block, after a restore."""
        counter = _counter(await self._read("idgen/"))
        highest = max(issued, counter.value, self._issued.get(self._link.pin.instance_id, 0))
        step = (unused_block(highest, held, self._link.runtime.wall_ms()) << BLOCK_BITS) - counter.value
        unchanged = has_revision(self._store.layout.below("idgen/base"), counter.base_revision)
        await self._update("idgen/", {"base": b"%d" % (counter.base + step)}, unchanged)

    async def skip_buckets(self, used: Sequence[int]) -> None:
        """Advance the counters from which Java clients allocate ids past the ids in `used`, by at most
        `BUCKET_REACH`."""
        versions = await self._bucket_versions()
        targets: dict[str, int] = {}
        out_of_reach = 0
        for ledger_id in used:
            bucket, version = f"{ledger_id >> BUCKET_SHIFT:03d}", ledger_id % (1 << BUCKET_SHIFT)
            if version <= versions.get(bucket, 0) + BUCKET_REACH:
                targets[bucket] = max(version, targets.get(bucket, 0))
            elif version < FIRST_ID:
                out_of_reach = ledger_id
        if out_of_reach:
            log.warning(
                "Java clients, if any, could reuse ledger ids such as %d; see docs/deployments/etcd.md", out_of_reach
            )
        while behind := [bucket for bucket, target in targets.items() if versions.get(bucket, 0) < target]:
            write = partial(self._update, "buckets/", dict.fromkeys(behind[:100], b""))
            await concurrently(write() for _ in range(BUCKET_WRITES_IN_FLIGHT))
            versions = await self._bucket_versions()

    async def _bucket_versions(self) -> dict[str, int]:
        return {kv.key.rpartition(b"/")[2].decode(): kv.version for kv in await self._read("buckets/")}

    def _range(self, directory: str) -> Fields:
        start, end = prefixed(self._store.layout.below(directory))
        return {"key": start, "range_end": end}

    async def _read(self, directory: str) -> Any:
        """Read all etcd keys below a directory. Raises `ClusterMismatch`."""
        _, (instance, found) = await self._store.read([{"key": self._store.layout.instance_id}, self._range(directory)])
        self._link.pin.check(instance.kvs[0].value.decode() if instance.kvs else None)
        return found.kvs

    async def _update(self, directory: str, puts: dict[str, bytes], *conditions: Fields) -> Any:
        """Write keys below a directory if the cluster is still the pinned one, and return all of its keys."""
        layout, pinned = self._store.layout, self._link.pin.instance_id
        same_cluster = has_revision(layout.instance_id, 0)
        if pinned is not None:
            same_cluster = {"result": EQUAL, "target": VALUE, "key": layout.instance_id, "value": pinned.encode()}
        operations = [{"put": {"key": layout.below(directory + name), "value": data}} for name, data in puts.items()]
        request = {"compare": [same_cluster, *conditions], "success": [*operations, {"range": self._range(directory)}]}
        response = await self._store.connection.call(TXN, request)  # an unknown outcome only wastes ids
        if not response.succeeded:
            await self._read(directory)
            raise ServiceUnavailable("another client moved the ledger id counter")
        return response.responses[-1].range.kvs


class EtcdRestores(Restores):
    """Implements `RestoreStore` with etcd's ledger id counter."""

    id_warning: str | None = (
        "after a restore, Java clients on etcd can be given the ids of deleted or lost ledgers: if you have Java "
        "clients, read 'With Java' in docs/deployments/etcd.md before you start them"
    )

    def __init__(self, link: StoreClient, layout: LedgerLayout, ids: EtcdIds) -> None:
        super().__init__(link, layout)
        self._ids = ids

    async def next_id(self) -> int:
        return await self._link.retry("restores.next_id", self._ids.next_id)

    async def skip_ids(self, issued: int, held: Sequence[int] = ()) -> None:
        await self._link.retry("restores.skip_ids", partial(self._ids.skip, issued, held))
        await self._link.retry("restores.skip_ids", partial(self._ids.skip_buckets, [issued, *held]))
