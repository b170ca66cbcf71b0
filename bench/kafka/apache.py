"""Three brokers of Apache Kafka, which are also the controllers. Topics have three replicas, and need two in sync."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from bookkeeper.runtime.ports import free_port
from tests.broker.java import NEWEST, jars

from .. import meter
from ..servers import Process, listens, maven_jars, write_properties

VERSION = "4.1.1"
BROKERS = 3
CLUSTER_ID = "bm9ib2R5LWtub3dzLWlpZA"


@contextmanager
def brokers(directory: Path) -> Iterator[tuple[str, list[int]]]:
    """Yield the bootstrap addresses and the process ids."""
    java = ["java", "-Xmx512m", "-cp", maven_jars(f"kafka-{VERSION}", Path(__file__).with_name("pom.xml")) / "*"]
    first = free_port(2 * BROKERS)
    ports, controllers = range(first, first + BROKERS), range(first + BROKERS, first + 2 * BROKERS)
    with ExitStack() as stack:
        processes = []
        for number, port in enumerate(ports):
            file = write_properties(directory / f"{number}.properties", _settings(directory, number, port, controllers))
            meter.run_program([*java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", file], os.environ)
            process = Process([*java, "kafka.Kafka", file], os.environ, directory / f"{number}.txt")
            processes.append(stack.enter_context(process))
        for process, port in zip(processes, ports, strict=True):
            process.wait_until(partial(listens, port))
        yield ",".join(f"127.0.0.1:{port}" for port in ports), [process.pid for process in processes]


@contextmanager
def secure_brokers(directory: Path, hosts: Mapping[str, list[str]]) -> Iterator[tuple[dict[str, str], list[int]]]:
    """Start the newest release with TLS on three hosts, each with the command prefix that enters its network.

    Yield librdkafka's settings and the process ids.
    """
    java, store, password = ["java", "-Xmx1g", "-cp", jars(NEWEST) / "*"], directory / "kafka.p12", "benchmark"
    keytool = ["keytool", "-keystore", store, "-storepass", password, "-alias", "kafka"]
    names = "san=" + ",".join(f"ip:{host}" for host in hosts)
    meter.run_program([*keytool, "-genkeypair", "-keyalg", "EC", "-dname", "CN=kafka", "-ext", names], os.environ)
    meter.run_program([*keytool, "-exportcert", "-rfc", "-file", directory / "kafka.pem"], os.environ)
    stores = {"location": store, "password": password, "type": "PKCS12"}
    shared = {f"ssl.{kind}store.{key}": value for kind in ("key", "trust") for key, value in stores.items()}
    shared["controller.quorum.voters"] = ",".join(f"{number}@{host}:9093" for number, host in enumerate(hosts))
    shared |= {"listener.security.protocol.map": "SSL:SSL,CONTROLLER:SSL", "inter.broker.listener.name": "SSL"}
    with ExitStack() as stack:
        processes = []
        for number, (host, prefix) in enumerate(hosts.items()):
            own = {
                "listeners": f"SSL://{host}:9092,CONTROLLER://{host}:9093",
                "advertised.listeners": f"SSL://{host}:9092",
            }
            settings = _settings(directory, number, 0, range(BROKERS)) | shared | own
            file = write_properties(directory / f"{number}.properties", settings)
            meter.run_program([*java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", file], os.environ)
            process = Process([*prefix, *java, "kafka.Kafka", file], os.environ, directory / f"{number}.txt")
            processes.append(stack.enter_context(process))
        client = {"bootstrap.servers": ",".join(f"{host}:9092" for host in hosts), "security.protocol": "SSL"}
        yield client | {"ssl.ca.location": str(directory / "kafka.pem")}, [process.pid for process in processes]


def _settings(directory: Path, number: int, port: int, controllers: range) -> dict[str, object]:
    return {
        "process.roles": "broker,controller",
        "node.id": number,
        "controller.quorum.voters": ",".join(f"{n}@127.0.0.1:{each}" for n, each in enumerate(controllers)),
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controllers[number]}",
        "advertised.listeners": f"PLAINTEXT://127.0.0.1:{port}",
        "controller.listener.names": "CONTROLLER",
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
        "log.dirs": directory / f"data-{number}",
        "default.replication.factor": BROKERS,
        "min.insync.replicas": 2,
        "offsets.topic.replication.factor": BROKERS,
        "offsets.topic.num.partitions": 1,
        "transaction.state.log.replication.factor": BROKERS,
        "transaction.state.log.min.isr": 2,
        "group.initial.rebalance.delay.ms": 0,
    }
