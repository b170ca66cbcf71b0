"""Opens stream namespaces on simulated machines."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Any

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.writer import LedgerAdvWriter, LedgerWriter
from bookkeeper.metadata.tree import RecordTree
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.streams.ledgers import Replication, StreamLedgers

from ..simulation import Simulation

PATH = "/namespace"


class CrashableLedgers(StreamLedgers):
    """Creates a stream's ledgers, and suppresses the `ResourceWarning` of writers left open by a simulated crash."""

    def __init__(self, sim: Simulation, client: BookKeeper) -> None:
        super().__init__(client, Replication())
        self._sim = sim

    async def create_marked(self, ledger_id: int) -> LedgerWriter:
        self._sim.allow_unclosed(writer := await super().create_marked(ledger_id))
        return writer

    async def create_as(self, ledger_id: int) -> LedgerAdvWriter:
        self._sim.allow_unclosed(writer := await super().create_as(ledger_id))
        return writer


def namespace_of(sim: Simulation, client: BookKeeper, tree: RecordTree | None = None, path: str = PATH) -> Namespace:
    """Build a stream namespace for a simulated client. If `tree` is given, it replaces the client's metadata store."""
    machine = client.context.runtime.hostname()
    namespace = Namespace(client, tree or client.context.driver.tree, path, None, machine, AsyncExitStack())
    namespace.context.ledgers = CrashableLedgers(sim, client)
    return namespace


async def namespace_on(sim: Simulation, machine: str, **settings: Any) -> Namespace:
    """Connect a client on `machine` and open the stream namespace `/ns`, creating it if necessary."""
    client = await sim.connect(machine, metadataTimeoutSec=2, **settings)
    await sim.on(machine, client.context.driver.tree.make("/ns"))
    return namespace_of(sim, client, path="/ns")


def machine_of(namespace: Namespace) -> str:
    return namespace.client.context.runtime.hostname()
