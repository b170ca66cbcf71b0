"""Reads and verifies the stored entries of one fragment from its bookies.

Entries that batch reads fail to return are read with pipelined single reads, from one replica after another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence

from ...client.context import ClientContext
from ...client.reads.fetch import covering_orders, stripe_servers
from ...client.reads.replicas import Copy, Replicas
from ...client.reads.striped import StripedRead
from ...client.wire.results import OK, TIMEOUT
from ...errors import BKError, ReadError
from ...protocol.checked_entries import split_entries
from ...protocol.stripe import Stripe
from ...types import BookieId
from ..checker import digest_of
from ..fragments import Fragment


class Sources:
    """Reads a fragment's entries from its replicas during one copy, and remembers which bookies do not respond."""

    def __init__(
        self, context: ClientContext, replicas: Replicas, fragment: Fragment, avoided: Collection[BookieId]
    ) -> None:
        """Prepare to read a fragment. `avoided` bookies are tried last, as is any that fails to respond."""
        self._context = context
        self._replicas = replicas
        self._fragment = fragment
        self._digest = digest_of(replicas.metadata)
        self.avoided = set(avoided)

    def _order(self, entry_id: int) -> list[BookieId]:
        ensemble = self._fragment.ensemble
        write_set = (ensemble[index] for index in self._replicas.distribution.write_set(entry_id))
        return sorted(write_set, key=self.avoided.__contains__)

    async def read_batch(self, first: int, count: int, max_bytes: int, indexes: Collection[int]) -> dict[int, bytes]:
        """Batch-read up to `count` entries from `first` on, covering those that these ensemble indexes must store.

        Returns the entries by id, or an empty dict if batch reads fail.
        """
        if not self._replicas.in_batches:
            return {}
        context, ledger_id = self._context, self._fragment.ledger_id
        max_bytes = min(max_bytes, context.config.nettyMaxFrameSizeBytes // 2)
        if self._fragment.quorums.write_quorum < len(self._fragment.ensemble):
            return await self._read_striped(range(first, first + count), max_bytes, indexes)
        # One source for the whole ledger keeps its disk reads sequential; different ledgers use different sources.
        for bookie in self._order(ledger_id):
            if bookie in self.avoided or context.batch_support.is_suspect(bookie, context.runtime.now()):
                continue
            reply = await self._replicas.batch_once(bookie, first, count, max_bytes)
            self._note_result(bookie, reply.code)
            entries = split_entries(reply.body, count) if reply.ok else []
            if found := self._verified(range(first, first + len(entries)), entries):
                return found
        return {}

    async def _read_striped(self, entry_ids: range, max_bytes: int, indexes: Collection[int]) -> dict[int, bytes]:
        context, ledger_id, ensemble = self._context, self._fragment.ledger_id, self._fragment.ensemble
        usable = {index for index in stripe_servers(context, ensemble) if ensemble[index] not in self.avoided}
        present = {entry_id % len(ensemble) for entry_id in entry_ids[: len(ensemble)]}
        orders = {
            remainder: [index for index in order if index in usable]
            for remainder, order in enumerate(covering_orders(self._replicas.distribution, ledger_id))
            if remainder in present and any(index in indexes for index in order)
        }
        if not orders or not all(orders.values()):
            return {}
        read = StripedRead(context, ledger_id, ensemble, orders, entry_ids, max_bytes, self._note_result)
        try:
            entries = await read.run()
        except BKError:
            return {}
        return self._verified(Stripe.of(len(ensemble), orders).ids(entry_ids.start, len(entries)), entries)

    def _note_result(self, bookie: BookieId, code: int) -> None:
        if code == TIMEOUT:
            self.avoided.add(bookie)

    def _verified(self, entry_ids: Sequence[int], entries: list[bytes]) -> dict[int, bytes]:
        """Verify the entries' digests, and return the entries by id. The result is empty if any is damaged."""
        if entries and self._digest.verify_row(self._fragment.ledger_id, entry_ids, entries) is not None:
            return dict(zip(entry_ids, entries, strict=True))
        return {}

    async def read(self, entry_ids: Sequence[int]) -> dict[int, bytes]:
        """Read the given entries. Raises `ReadError` for the first one that has no readable copy."""
        size = len(self._fragment.ensemble)
        orders = [*map(self._order, range(size))]
        found: dict[int, bytes] = {}
        for attempt in range(self._fragment.quorums.write_quorum):
            asked: dict[BookieId, list[int]] = {}
            for entry_id in entry_ids:
                asked.setdefault(orders[entry_id % size][attempt], []).append(entry_id)
            await asyncio.gather(*(self._read_from(bookie, wanted, found) for bookie, wanted in asked.items()))
            entry_ids = [entry_id for entry_id in entry_ids if entry_id not in found]
            if not entry_ids:
                return found
        ledger_id, entry_id = self._fragment.ledger_id, entry_ids[0]
        raise ReadError(
            f"entry {entry_id} has no readable copy; see `bookkeeper ledger why {ledger_id} {entry_id}`",
            ledger_id=ledger_id,
            entry_id=entry_id,
        )

    async def _read_from(self, bookie: BookieId, entry_ids: Sequence[int], found: dict[int, bytes]) -> None:
        if bookie in self.avoided and (await self._replicas.one(bookie, entry_ids[0])).transient:
            return  # known to be down: not worth the retry that `each` would wait for
        replies = [reply async for _, reply in self._replicas.each(bookie, entry_ids)]
        codes, entries = zip(*replies, strict=True)
        if set(codes) == {OK} and self._digest.verify_row(self._fragment.ledger_id, tuple(entry_ids), entries):
            found.update(zip(entry_ids, entries, strict=True))
            return
        for entry_id, reply in zip(entry_ids, replies, strict=True):
            if isinstance(self._replicas.examine(entry_id, reply), Copy):
                found[entry_id] = reply.body
            elif reply.transient:
                self.avoided.add(bookie)
