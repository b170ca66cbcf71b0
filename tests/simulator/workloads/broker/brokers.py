"""Starts and stops the Kafka-protocol broker, unmodified, on simulated machines."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.errors import BookKeeperError
from bookkeeper.namespace.namespace import Namespace

from ..simulation import Died, Simulation
from ..streams.base import namespace_on
from .client import Address, KafkaClient

PORT = 9092

SETTINGS = {
    "group.initial.rebalance.delay.ms": 0,
    "group.min.session.timeout.ms": 100,
    "offsets.topic.num.partitions": 1,
}


class SimulatedBrokers:
    """The Kafka-protocol brokers of a simulation, on the machines `k1`, `k2` and so on."""

    def __init__(self, sim: Simulation, count: int, settings: Mapping[str, Any] | None = None) -> None:
        self.names = [f"k{number}" for number in range(1, count + 1)]
        self.running: dict[str, Broker] = {}
        self.settings = {**SETTINGS, **(settings or {})}
        self._sim = sim
        self._namespaces: dict[str, Namespace] = {}

    @staticmethod
    def address(name: str) -> Address:
        return name, PORT

    def client(self, machine: str, timeout: float = 30.0) -> KafkaClient:
        """Return a Kafka client that runs on `machine` and uses all brokers as bootstrap servers."""
        return KafkaClient(self._sim.cluster.client_runtime(machine), [*map(self.address, self.names)], timeout)

    async def start(self, *names: str) -> None:
        """Start the named brokers (by default all) that are down. Retries a failed start, as a supervisor would."""
        for name in names or self.names:
            listener = {"listeners": f"PLAINTEXT://{name}:{PORT}", "allowUnauthenticatedAccess": True}
            config = BrokerConfiguration.from_mapping({**listener, **self.settings})
            while name not in self.running:
                with suppress(BookKeeperError, Died):
                    self._namespaces[name] = namespace = await namespace_on(self._sim, name)
                    await self._sim.on(name, (broker := Broker(namespace, config)).start())
                    self.running[name] = broker
                    break
                self._sim.cluster.machine(name).kill()
                await asyncio.sleep(0.5)

    async def stop(self, name: str) -> None:
        """Stop a broker cleanly. Its machine stays up, so that leaks can be checked."""
        await self._sim.on(name, self.running.pop(name).stop())
        with suppress(BookKeeperError):
            await self._sim.on(name, self._namespaces[name].client.close())

    def kill(self, name: str, *, power_off: bool = False) -> None:
        """Kill a broker's process. With `power_off`, its peers notice nothing until they time out."""
        self.running.pop(name, None)
        machine = self._sim.cluster.machine(name)
        (machine.power_off if power_off else machine.kill)()
