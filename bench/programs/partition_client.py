"""The client of `bench.partitions`, which prints its figures as JSON.

Takes the workload, the cluster's directory, the scale, and the servers' process ids by kind, in the machines' order.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from bench import meter
from bench.programs.delayed_links import set_round_trip
from bench.results import Figures

ROUND_TRIP_MS = 2
TIMEOUT_SECONDS = 900
PATIENT = {"request_timeout": TIMEOUT_SECONDS, "operation_timeout": TIMEOUT_SECONDS}
POLL_SECONDS = 0.05
PARTITIONS_PER_BROKER, PARTITIONS_PER_TOPIC = 1000, 30

Partition = tuple[str, int]


class Client:
    def __init__(self, root: Path, scale: float, servers: dict[str, list[int]]) -> None:
        self.scale, self.servers = scale, servers
        self._config = json.loads((root / "kafka.librdkafka.json").read_text()) | {"log_level": 0}
        self.admin = AdminClient(self._config | {"socket.timeout.ms": 300_000})
        self._failures: list[object] = []
        reports = {"delivery.report.only.error": True, "on_delivery": lambda error, _: self._failures.append(error)}
        self.producer = Producer(self._config | reports | {"message.timeout.ms": 1000 * TIMEOUT_SECONDS})
        self.until(lambda: len(self.brokers(self.admin)) == 3)

    @staticmethod
    def until(condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            try:
                if condition():
                    return
            except KafkaException as error:
                print(error, file=sys.stderr)
            time.sleep(POLL_SECONDS)
        raise RuntimeError("the cluster did not reach the expected state")

    @staticmethod
    def brokers(admin: AdminClient) -> dict[str, int]:
        """Return the node ids by host."""
        return {each.host: each.id for each in admin.describe_cluster(request_timeout=1).result().nodes}

    def create(self, names: Sequence[str], partitions: int) -> None:
        for future in self.admin.create_topics([NewTopic(each, partitions) for each in names], **PATIENT).values():
            future.result()

    def delete(self, names: list[str]) -> None:
        for future in self.admin.delete_topics(names, **PATIENT).values():
            future.result()

    def write(self, partitions: Iterable[Partition]) -> None:
        """Store a record in each partition."""
        for topic, index in partitions:
            self.producer.produce(topic, b"x", partition=index)
        if self.producer.flush(TIMEOUT_SECONDS) or self._failures:
            raise RuntimeError(f"records were not delivered: {self._failures[:1]}")

    def led_by(self, node_id: int) -> list[Partition]:
        """Refresh the producer's metadata, and return a broker's partitions."""
        topics = self.producer.list_topics(timeout=5).topics
        return [(name, n) for name in topics for n, each in topics[name].partitions.items() if each.leader == node_id]

    def cpu_ms(self) -> dict[str, float]:
        return {kind: 1000 * meter.cpu_seconds(*pids) for kind, pids in self.servers.items() if kind != "node"}

    def settle(self) -> None:
        meter.wait_idle(*(pid for pids in self.servers.values() for pid in pids))

    def measure(self, name: str, work: Callable[[], object]) -> Figures:
        self.settle()
        before = self.cpu_ms()["broker"]
        return {f"{name} ms": timed(work), f"{name}: brokers' CPU ms": self.cpu_ms()["broker"] - before}


def timed(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return 1000 * (time.perf_counter() - began)


def partitions_of(names: Sequence[str], count: int) -> list[Partition]:
    return [(name, index) for name in names for index in range(count)]


def administration(client: Client) -> Figures:
    def names(prefix: str, count: int) -> list[str]:
        return [f"t-{prefix}-{number}" for number in range(max(1, round(count * client.scale)))]

    client.create(names("warm", 20), 3)
    client.write(partitions_of(names("warm", 20), 3))
    client.delete(names("warm", 20))
    created = [timed(partial(client.create, [name], 3)) for name in names("one", 9)]
    client.write(partitions_of(names("one", 9), 3))
    deleted = [timed(partial(client.delete, [name])) for name in names("one", 9)]
    figures = {"create 1 topic ms": median(created), "delete 1 written topic ms": median(deleted)}
    figures |= client.measure("create 100 topics", partial(client.create, names("many", 100), 3))
    client.write(partitions_of(names("many", 100), 3))
    return figures | client.measure("delete 100 written topics", partial(client.delete, names("many", 100)))


def failover(client: Client, how: signal.Signals) -> Figures:
    """End the last machine's broker, and store a record in each of its partitions as soon as it has a new leader."""
    count = max(1, round(3 * PARTITIONS_PER_BROKER * client.scale / PARTITIONS_PER_TOPIC))
    for first in range(0, count, 10):  # in steps, so that release 0.6.0 gets this far
        client.create(names := [f"t-{n}" for n in range(first, min(first + 10, count))], PARTITIONS_PER_TOPIC)
        client.write(partitions_of(names, PARTITIONS_PER_TOPIC))
    client.settle()
    victim = max(client.brokers(client.admin).items())[1]
    moving, pid = client.led_by(victim), client.servers["broker"].pop()
    for supervisor in client.servers.get("node", [])[-1:]:
        os.kill(supervisor, signal.SIGSTOP)  # it would start the broker again
    before, began = client.cpu_ms(), time.perf_counter()
    os.kill(pid, how)
    client.until(lambda: victim not in client.producer.list_topics("t-0", timeout=1).brokers)  # asks a live broker
    detected = time.perf_counter()
    client.until(lambda: not client.led_by(victim) and not client.led_by(-1))
    client.write(moving)
    ended, after = time.perf_counter(), client.cpu_ms()
    figures = {"until all accept records s": ended - began, "beyond its detection s": ended - detected}
    return figures | {f"{kind}s' CPU ms per partition": (after[kind] - before[kind]) / len(moving) for kind in after}


WORKLOADS: dict[str, Callable[[Client], Figures]] = {
    "administration": administration,
    "stop": partial(failover, how=signal.SIGTERM),
    "kill": partial(failover, how=signal.SIGKILL),
}


def main(workload: str, root: str, scale: str, servers: str) -> None:
    set_round_trip(Path(root, "delay"), ROUND_TRIP_MS)
    print(json.dumps(WORKLOADS[workload](Client(Path(root), float(scale), json.loads(servers)))))


if __name__ == "__main__":
    main(*sys.argv[1:])
