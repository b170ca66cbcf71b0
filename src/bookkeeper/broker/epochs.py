"""Maintains the Kafka leader epoch, which all partitions of a namespace share (spec broker §3.3).

A record's epoch is the high bits of its ledger id. An offset committed with a lower epoch than the preceding records is
taken to predate a metadata restore, and is rewound. So before a broker serves a record with a higher epoch, it raises
the current epoch and stores the new value for the other brokers.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress

from .. import Namespace
from ..errors import MetadataError
from ..runtime.tasks import first_completed
from ..streams.internal import DIRECTORY, Rows, Table, epoch_of

CHECK_SECONDS = 10.0
CATCH_UP_SECONDS = 2.0


class LeaderEpoch:
    """Tracks the current leader epoch. `value` never decreases, even after a metadata restore."""

    def __init__(self, namespace: Namespace) -> None:
        self.value = 0
        self._namespace = namespace
        self._table = Table(namespace.context.tree, f"{namespace.path}/{DIRECTORY}/epoch")
        self._raised = asyncio.Event()
        self._reading = asyncio.Lock()
        self._reads_started = self._reads_done = 0

    def issued(self, ledger_id: int) -> int:
        """Return the leader epoch derived from a ledger id, and advance the broker's epoch to at least that value."""
        if (epoch := epoch_of(ledger_id)) > self.value:
            self.value = epoch
            self._raised.set()
        return epoch

    async def catch_up(self) -> None:
        """Advance this broker's leader epoch to at least that of the newest record that any broker has served.

        Gives up if the metadata store does not respond, so that consumers can commit offsets during a short outage.
        """
        needed = self._reads_started + 1
        with suppress(MetadataError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_SECONDS), self._reading:
                if self._reads_done < needed:
                    self._reads_started += 1
                    self.issued(await self._namespace.client.context.driver.next_ledger_id())
                    self._reads_done = self._reads_started

    async def synchronise(self) -> None:
        """Advance this broker's leader epoch and the shared one in the metadata store to the same value. Epochs derive
        from ledger ids, so the value is also at least the epoch of the next ledger id."""

        async def change(stored: Rows) -> Rows:
            self.value = max(self.value, stored.get("epoch", 0))
            return {"epoch": self.value} if self.value else stored

        self.issued(await self._namespace.client.context.driver.next_ledger_id())
        await self._table.update(change)

    async def publish(self) -> None:
        """Wait until this broker increases the leader epoch, then store the epoch for other brokers to read. Waits at
        most `CHECK_SECONDS`, because ledgers created by non-Kafka writers can also increase the epoch."""
        await first_completed([self._raised.wait(), asyncio.sleep(CHECK_SECONDS)])
        self._raised.clear()
        await self.synchronise()

    async def follow(self) -> None:
        async with aclosing(self._namespace.context.tree.watch(self._table.path)) as nodes:
            async for node in nodes:
                self.value = max(self.value, self._table.decode(node).get("epoch", 0))
