"""Issues Kafka's producer ids from blocks that a broker reserves in the metadata store.

A reused id would make new records look like duplicates. A metadata restore can set the stored counter back, so each
block also starts above a value derived from the clock. Blocks expire quickly to keep ids increasing across brokers:
a partition recognises a new producer by an id higher than those of all producers that it may have forgotten.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from ... import Namespace
from ...errors import StreamMetadataError
from ...metadata.transactions import MAX_ATTEMPTS, TreeTransaction, transact
from ...metadata.tree import Node
from ...record_format import RecordFormat
from ...topics.topic import DIRECTORY
from ..errors import Code, KafkaError

BLOCK_SIZE = 1000
BLOCK_SECONDS = 1.0
IDS_PER_MS = 1 << 16
"""A block starts no lower than the wall clock's milliseconds times this."""


class _Counter(NamedTuple):
    next: int
    token: str
    """Distinguishes this write from an equal one by another broker if the response is lost."""


_COUNTER = RecordFormat(_Counter, "producer id counter", error=StreamMetadataError)


class ProducerIds:
    """One broker's source of producer ids. Calls raise `MetadataError` and `StreamMetadataError`."""

    def __init__(self, namespace: Namespace) -> None:
        self._tree = namespace.context.tree
        self._runtime = namespace.context.runtime
        self._path = f"{namespace.path}/{DIRECTORY}/producer-ids"
        self._next = 0
        self._block_end = 0
        self._block_expiry = 0.0
        self._reserving = asyncio.Lock()

    async def next(self) -> int:
        """Return a new producer id, from a new block if needed. Raises `KafkaError` if no block is usable."""
        async with self._reserving:
            # Even a new block may have no ids left: `highest` takes no lock, and can move `_next` past its end.
            for _ in range(MAX_ATTEMPTS):
                has_ids_left = self._next < self._block_end
                is_expired = self._runtime.now() >= self._block_expiry
                if has_ids_left and not is_expired:
                    producer_id = self._next
                    self._next += 1
                    return producer_id
                await self._start_block()
        raise KafkaError(Code.COORDINATOR_LOAD_IN_PROGRESS)

    async def highest(self) -> int:
        """Return an upper bound of all producer ids issued so far. This broker then issues only ids above the bound."""
        first_unreserved = self._first_unreserved(await self._tree.get(self._path, fresh=True))
        self._next = max(self._next, first_unreserved)
        return first_unreserved - 1

    async def _start_block(self) -> None:
        first = await transact(self._tree, self._reserve_block)
        self._next = max(self._next, first)
        self._block_end = first + BLOCK_SIZE
        self._block_expiry = self._runtime.now() + BLOCK_SECONDS

    async def _reserve_block(self, tx: TreeTransaction) -> int:
        """Advance the stored counter past a new block, and return the block's first id."""
        first_unreserved = self._first_unreserved(await tx.get(self._path))
        # A restore may have set the counter back. `_next` then keeps the block above this broker's earlier ids, and
        # the clock keeps it above those of other brokers.
        clock_bound = self._runtime.wall_ms() * IDS_PER_MS
        first = max(first_unreserved, self._next, clock_bound)
        counter = _Counter(next=first + BLOCK_SIZE, token=self._runtime.uuid())
        tx.put(self._path, _COUNTER.encode(counter))
        return first

    def _first_unreserved(self, counter: Node | None) -> int:
        if counter is None or not counter.data:
            return 0
        return _COUNTER.decode(counter.data, self._path).next
