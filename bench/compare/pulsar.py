"""Messages from producer to consumer through a Pulsar broker, on three bookies of either kind with 3/3/2 ledgers.

Latency is from the time at which a message was due to its delivery. The consumers check that none is missing.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bookkeeper.runtime.ports import free_port
from tests.interop.support import peer

from .. import meter
from ..clients import Driver
from ..results import Figures
from ..run import Run
from ..servers import Cluster, Process, http, maven_jars, write_properties
from .clusters import preloaded

VERSION = "3.0.7"
SOURCES = Path(__file__).with_name("pulsar_client")
TOPICS, MESSAGE_BYTES, WINDOW = 20, 1024, 2000
MAXIMUM, HALF = "Pulsar at full speed", "Pulsar at 50% of the slower maximum"

JVM = [
    "-Xmx1g",
    "-XX:MaxDirectMemorySize=1g",
    "-Djava.net.preferIPv4Stack=true",
    "-Dio.netty.tryReflectionSetAccessible=true",
    f"-Dlog4j2.configurationFile={peer.JAVA / 'log4j2.properties'}",
    *(f"--add-opens=java.base/{name}=ALL-UNNAMED" for name in ("java.io", "java.nio", "jdk.internal.misc", "sun.net")),
    "--add-opens=java.management/sun.management=ALL-UNNAMED",
]


def java_command(*words: object) -> list[str]:
    """Return the command that runs a class or a source file with Pulsar's jars."""
    return ["java", *JVM, "-cp", f"{maven_jars(f'pulsar-{VERSION}', SOURCES / 'pom.xml')}/*", *map(str, words)]


class Broker:
    """A Pulsar cluster of one broker, whose metadata is at `store`, such as `zk:HOST:PORT`.

    `ledgers` is the bookies' metadata service URI. Without it, they must use `/ledgers` in the same store.
    """

    def __init__(self, directory: Path, store: str, ledgers: str = "") -> None:
        self._directory = directory
        self._store = store
        self._ledgers = ledgers
        self._port = free_port(2)
        self.web_port = self._port + 1
        self.url = f"pulsar://127.0.0.1:{self._port}"

    def create_cluster(self) -> None:
        options = {
            "--cluster": "bench",
            "--metadata-store": self._store,
            "--configuration-metadata-store": self._store,
            "--broker-service-url": self.url,
            "--web-service-url": f"http://127.0.0.1:{self.web_port}",
        }
        if self._ledgers:
            options["--existing-bk-metadata-service-uri"] = self._ledgers
        words = (word for option in options.items() for word in option)
        meter.run_program(java_command("org.apache.pulsar.PulsarClusterMetadataSetup", *words), os.environ)

    def spawn(self, **changes: object) -> Process:
        """Start the broker with these additional settings. It serves once `is_ready`."""
        settings = {
            "clusterName": "bench",
            "metadataStoreUrl": self._store,
            "bookkeeperMetadataServiceUri": self._ledgers,
            "bindAddress": "127.0.0.1",
            "advertisedAddress": "127.0.0.1",
            "brokerServicePort": self._port,
            "webServicePort": self.web_port,
            "managedLedgerDefaultEnsembleSize": 3,
            "managedLedgerDefaultWriteQuorum": 3,
            "managedLedgerDefaultAckQuorum": 2,
            "loadBalancerOverrideBrokerNicSpeedGbps": 10,  # a virtual machine may report none
        }
        conf = write_properties(self._directory / "broker.conf", settings | changes)
        argv = java_command("org.apache.pulsar.PulsarBrokerStarter", "--broker-conf", conf)
        return Process(argv, os.environ, self._directory / "pulsar.txt")

    def is_ready(self) -> bool:
        try:
            return http(self.web_port, "/admin/v2/brokers/ready") == "ok"
        except OSError:
            return False


def _start_broker(run: Run, cluster: Cluster) -> tuple[Process, str]:
    """Set up a Pulsar cluster on the bookies' ZooKeeper. Return its broker and service URL."""
    broker = Broker(cluster.directory, f"zk:{cluster.store.server.address}", cluster.uri)
    broker.create_cluster()
    process = run.hold(broker.spawn())
    process.wait_until(broker.is_ready)
    return process, broker.url


def _warm_load(run: Run, cluster: Cluster) -> Callable[..., Figures]:
    broker, url = _start_broker(run, cluster)
    argv = java_command(SOURCES / "PulsarLoad.java", url, TOPICS, MESSAGE_BYTES, WINDOW)
    driver = run.hold(Driver(argv, os.environ))
    driver.warm_up(run, f"Pulsar on {cluster.system.name}", "rate")

    def totals() -> Figures:
        return {"bookies' CPU µs": cluster.cpu(), "broker's CPU µs": meter.cpu_seconds(broker.pid)}

    def measure(rate: int = 0) -> Figures:
        before, found = totals(), driver.run(run.options.seconds, min(3.0, run.options.seconds), rate)
        cpu = {name: (total - before[name]) / found["total"] * 1e6 for name, total in totals().items()}
        return {"messages/s": found["rate"], "p50 ms": found["p50_ms"], "p99 ms": found["p99_ms"], **cpu}

    return measure


def end_to_end(run: Run) -> None:
    sides = {cluster.system.name: _warm_load(run, cluster) for cluster in preloaded(run)}
    run.compare(MAXIMUM, sides)
    rate = round(min(run.results.values(MAXIMUM, side, "messages/s")[0] for side in sides) / 2)
    run.compare(HALF, {side: partial(measure, rate) for side, measure in sides.items()})


PARTS = {"end to end": end_to_end}
