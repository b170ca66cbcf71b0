"""Scripted scenarios: a test drives a small simulated cluster step by step while all checkers observe it.

def test_something():
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 3)
        s.cluster.machine("b1").power_off()
        ...

    play(scenario, bookies=4)
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

import pytest

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.reader import LedgerReader
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import LedgerClosedError, LedgerFencedError
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from tests.simulator.checkers.history import LedgerHistory, payload
from tests.simulator.workloads.ledgers.programs import PASSWORD, recover_and_verify
from tests.simulator.workloads.simulation import SHORT_TIMEOUTS, Simulation
from tests.simulator.world.trace import TracePrinter

T = TypeVar("T")

BOOKIES = ("b1", "b2", "b3")
"""The bookies of the default cluster."""


class Scenario(Simulation):
    """A `Simulation` with shortcuts for ledger operations, which run on their client's machine and are checked."""

    def home(self, handle: Any) -> str:
        """The machine of a client or ledger handle."""
        return (handle.context if isinstance(handle, BookKeeper) else handle._context).runtime.hostname()

    async def create(
        self, bk: BookKeeper, ensemble: int = 3, write: int = 3, ack: int = 2, **keywords: Any
    ) -> LedgerWriter:
        """Create a ledger and start its history."""

        async def create() -> LedgerWriter:
            return await bk.create_ledger(
                ensemble_size=ensemble, write_quorum=write, ack_quorum=ack, password=PASSWORD, **keywords
            )

        writer = await self.on(self.home(bk), create())
        self.history.created(writer.id, ack)
        self.allow_unclosed(writer)
        return writer

    def ledger(self, handle: Any) -> LedgerHistory:
        return self.history.ledgers[handle.id]

    def push(self, writer: LedgerWriter, count: int = 1) -> list[asyncio.Task[int]]:
        """Start `count` appends without waiting for them."""
        ledger = self.ledger(writer)
        tasks = []
        for _ in range(count):
            data = payload(ledger.ledger_id, ledger.sent)
            ledger.sent += 1

            async def append(data: bytes = data) -> int:
                entry_id = await writer.append(data)
                self.history.acknowledged(writer.id, entry_id)
                return entry_id

            tasks.append(self.begin(self.home(writer), append()))
        return tasks

    async def append(self, writer: LedgerWriter, count: int = 1) -> None:
        """Append `count` entries and wait for their acknowledgements."""
        for task in self.push(writer, count):
            await self.wait(task)

    async def recover(self, bk: BookKeeper, ledger_id: int) -> None:
        """Recover a ledger, read all its entries and check them."""
        await self.on(self.home(bk), recover_and_verify(bk, self.history, self.history.ledgers[ledger_id]))

    async def open(self, bk: BookKeeper, ledger_id: int, **keywords: Any) -> LedgerReader:
        """Open a ledger, by default without recovery."""

        async def open_it() -> LedgerReader:
            return await bk.open_ledger(ledger_id, password=PASSWORD, **keywords)

        return await self.on(self.home(bk), open_it())

    def stored(self, handle: Any) -> LedgerMetadata:
        """Return a ledger's metadata as it is in the store."""
        found = self.metadata.current(handle.id)
        assert found is not None
        return found


async def power_off(s: Scenario, name: str) -> None:
    s.cluster.machine(name).power_off()


async def refused(s: Scenario, writer: Any) -> None:
    """Assert that the writer's next append fails because another client has recovered the ledger."""
    with pytest.raises((LedgerFencedError, LedgerClosedError)):
        await s.append(writer)


def play(
    script: Callable[[Scenario], Awaitable[T]],
    *,
    bookies: int = 3,
    seed: int = 1,
    settings: Mapping[str, Any] | None = None,
    show: bool = False,
    **client_settings: Any,
) -> T:
    """Run a scenario and return its result. Raises its error or the first violation. `show` prints the trace."""
    s = Scenario(seed)
    s.create_cluster(bookies, settings, {**SHORT_TIMEOUTS, **client_settings})
    if show:
        s.world.observer = TracePrinter(s.world, print)
    return s.execute(lambda: script(s))
