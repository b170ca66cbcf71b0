"""The application of a production run. It fills the disks, and then keeps a few ledgers open at a low rate."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import BookKeeperError

from ...checkers.history import LedgerHistory
from ..ledgers.programs import PASSWORD, open_unfenced, recover_and_verify, time_limit
from ..simulation import Simulation
from .configuration import DISK_BYTES, Deployment

MACHINE = "application"

ENTRY_BYTES = DISK_BYTES // 100
"""The size of the entries that fill the disks. Later ones are tiny, so the application never fills a disk itself."""

OPEN_LEDGERS = 3


class Application:
    """Writes, reads and deletes ledgers with default client settings, and records the results for the checkers."""

    def __init__(self, sim: Simulation, deployment: Deployment, bk: BookKeeper) -> None:
        self._sim, self._history, self._deployment, self._bk = sim, sim.history, deployment, bk
        self._rng = sim.world.rng_for("application")
        self._writers: list[LedgerWriter] = []
        self._abandoned: list[int] = []

    async def fill(self, size: float) -> None:
        """Write closed ledgers whose replicas take `size` bytes in total. Raises `BookKeeperError`."""
        left = int(size / self._deployment.quorums[1] / ENTRY_BYTES)
        while left:
            writer, count = await self._create(), min(left, self._rng.randint(3, 9))
            await asyncio.gather(*(self._append(writer, ENTRY_BYTES) for _ in range(count)))
            await writer.close()
            left -= count
        for _ in range(OPEN_LEDGERS):
            self._writers.append(writer := await self._create())
            await self._append(writer, 100)

    async def step(self) -> None:
        """Append to each open ledger, and sometimes do one other thing. Any of it may fail, but none may hang."""
        rng = self._rng
        async with time_limit("the application's step", 2):
            await asyncio.gather(*map(self._continue, list(self._writers)))
            with suppress(BookKeeperError):
                if len(self._writers) < OPEN_LEDGERS:
                    self._writers.append(await self._create())
                    await self._continue(self._writers[-1])
                if rng.random() < 0.3:
                    await rng.choice((self._read, self._roll, self._recover, self._delete))()

    async def probe(self) -> None:
        """Write a new ledger on running bookies. Raises `BookKeeperError`."""
        async with await self._create(degraded=False) as writer:
            await self._append(writer, 100)

    async def finish(self) -> None:
        """Close some of the open ledgers, and abandon the others."""
        for writer in self._writers:
            if self._rng.random() < 0.5:
                with suppress(BookKeeperError):
                    await writer.close()
        self._writers.clear()

    async def _create(self, *, degraded: bool = True) -> LedgerWriter:
        size, write_quorum, ack_quorum = self._deployment.quorums
        writer = await self._bk.create_ledger(
            ensemble_size=size,
            write_quorum=write_quorum,
            ack_quorum=ack_quorum,
            password=PASSWORD,
            allow_degraded=degraded and self._deployment.degraded,
        )
        self._sim.allow_unclosed(writer)
        self._history.created(writer.id, ack_quorum).offered = {}
        return writer

    async def _append(self, writer: LedgerWriter, size: int) -> None:
        ledger = self._history.ledgers[writer.id]
        assert ledger.offered is not None
        data = (b"%d/%d:" % (writer.id, ledger.sent)).ljust(size, b"*")
        ledger.offered[data] = None
        ledger.sent += 1
        self._history.acknowledged_as(ledger, await writer.append(data), data)

    async def _continue(self, writer: LedgerWriter) -> None:
        try:
            await self._append(writer, 100)
        except BookKeeperError:
            self._writers.remove(writer)
            self._abandoned.append(writer.id)

    def _closed_ledger(self) -> LedgerHistory | None:
        closed = [each for each in self._history.ledgers.values() if each.closed and not each.delete_started]
        return self._rng.choice(closed) if closed else None

    async def _read(self) -> None:
        if (ledger := self._closed_ledger()) is not None and ledger.acked >= 0:
            async with await open_unfenced(self._bk, ledger.ledger_id) as reader:
                entry = await reader.read_entry(self._rng.randint(0, ledger.acked))
                self._history.content(ledger.ledger_id, entry.entry_id, entry.data)

    async def _roll(self) -> None:
        if self._writers:
            await self._writers.pop(0).close()

    async def _recover(self) -> None:
        if self._abandoned and not (ledger := self._history.ledgers[self._abandoned.pop(0)]).delete_started:
            await recover_and_verify(self._bk, self._history, ledger)

    async def _delete(self) -> None:
        if self._deployment.deletes and (ledger := self._closed_ledger()) is not None:
            ledger.delete_started = True
            await self._bk.delete_ledger(ledger.ledger_id)
