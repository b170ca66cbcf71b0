"""A client that would take all of a broker's time, with many connections and requests that are slow to serve.

Callbacks take no virtual time, so the broker's machine is kept busy for each request of this client. If the broker
served connections in turn, every step of another client would wait for all of them. A quiet client checks that it
does not. A fault may delay any one of its requests, so only several slow ones in a row are a violation.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Any

from bookkeeper.broker import Broker
from bookkeeper.broker.network.messages import Message, Request
from bookkeeper.broker.network.service import Reply, Work
from bookkeeper.runtime.concurrency import concurrently

from ...checkers.history import Violation
from ...world.world import Machine
from .brokers import SimulatedBrokers
from .client import KafkaRecord, encode_batch, produce_request

GREEDY = "greedy"
"""Its client id."""

CONNECTIONS = 100
REQUEST_SECONDS = 0.03

MAX_OVERTAKING = 20
"""A quiet request is slow if more greedy ones are served while it waits. Two or three are normal."""
MAX_SLOW_IN_A_ROW = 2


def slow_down(broker: Broker, machine: Machine, seconds: float = REQUEST_SECONDS) -> None:
    """Make each Produce and DescribeCluster request of the client `GREEDY` block the broker for so long."""
    service = broker.service
    produce = service.produce
    describe = service.handlers["DescribeCluster"]

    def slow_produce(request: Request[Any], reply: Reply) -> Work | None:
        if request.client_id == GREEDY:
            machine.work(seconds)
        return produce(request, reply)

    async def slow_describe(request: Request[Any]) -> Message:
        if request.client_id == GREEDY:
            machine.work(seconds)
        return await describe(request)

    service.produce = slow_produce
    service.handlers = {**service.handlers, "DescribeCluster": slow_describe}


class GreedyClient:
    """Keeps one broker busy, also after that has restarted."""

    def __init__(self, brokers: SimulatedBrokers, target: Machine, own_machine: str, counts: Counter[str]) -> None:
        self._brokers = brokers
        self._target = target
        self._client = brokers.client(own_machine)
        self._counts = counts
        self._slowed: Broker | None = None

    async def run(self) -> None:
        """Send requests until cancelled. Half of the connections produce, and the others use a handler with a task."""
        loops = [self._keep_connected(produces=bool(number % 2)) for number in range(CONNECTIONS)]
        await concurrently([*loops, self._check_quiet_client()])

    async def _check_quiet_client(self) -> None:
        """Raise `Violation` if the requests of another client keep waiting for many greedy ones."""
        slow_in_a_row = 0
        while True:
            await asyncio.sleep(0.3)
            served_before = self._counts["greedy requests"]
            try:
                await self._client.call(self._brokers.address(self._target.name), "ApiVersions")
            except OSError:
                self._client.reset()  # also after a wait so long that the broker has lost its registration
            overtaking = self._counts["greedy requests"] - served_before
            self._counts["quiet requests beside a greedy client"] += 1
            slow_in_a_row = slow_in_a_row + 1 if overtaking > MAX_OVERTAKING else 0
            if slow_in_a_row > MAX_SLOW_IN_A_ROW:
                raise Violation(f"a quiet client is starved: its request waited for {overtaking} of a greedy client")

    async def _keep_connected(self, *, produces: bool) -> None:
        while True:
            broker = self._brokers.running.get(self._target.name)
            if broker is not None:
                with suppress(OSError):
                    await self._send_requests(broker, produces)
            await asyncio.sleep(3)

    async def _send_requests(self, broker: Broker, produces: bool) -> None:
        if broker is not self._slowed:
            self._slowed = broker
            slow_down(broker, self._target)
        connection = await self._client.new_connection(self._brokers.address(self._target.name))
        connection.client_id = GREEDY
        unknown_topic = produce_request("none", 0, encode_batch([KafkaRecord(b"g")]))
        try:
            await asyncio.wait_for(connection.send("ApiVersions"), self._client.timeout)
            while broker is self._slowed:
                sent = connection.send("Produce", **unknown_topic) if produces else connection.send("DescribeCluster")
                await asyncio.wait_for(sent, self._client.timeout)
                self._counts["greedy requests"] += 1
        finally:
            connection.transport.abort()
