"""One server of Apache Kafka, which by default is its own controller."""

import contextlib
import subprocess

from confluent_kafka.admin import AdminClient

from bookkeeper.runtime.ports import free_port

from . import VERSION, command


@contextlib.contextmanager
def kafka_server(directory, settings=(), version=VERSION, listeners=(), controller=None, node_id=1):
    """Yield `HOST:PORT` of its plaintext listener once it serves. `listeners` are further ones.

    Node 1 is the controller at the address `controller`, and other nodes join it.
    """
    address, controller = f"127.0.0.1:{free_port()}", controller or f"127.0.0.1:{free_port()}"
    advertised = ",".join([f"PLAINTEXT://{address}", *listeners])
    settings = {
        "process.roles": "broker,controller" if node_id == 1 else "broker",
        "node.id": node_id,
        "controller.quorum.voters": f"1@{controller}",
        "controller.quorum.append.linger.ms": 0,
        "controller.listener.names": "CONTROLLER",
        "listeners": f"{advertised},CONTROLLER://{controller}" if node_id == 1 else advertised,
        "advertised.listeners": advertised,
        "log.dirs": directory / "kafka",
        "log.initial.task.delay.ms": 0,
        "log.cleaner.enable": "false",
        "broker.session.timeout.ms": 600_000,
        "offsets.commit.timeout.ms": 600_000,
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
        **dict(settings),
    }
    (file := directory / "kafka.properties").write_text("".join(f"{k}={v}\n" for k, v in settings.items()))
    storage = command("kafka.tools.StorageTool", "format", "-t", "bm9ib2R5LWtub3dzLWlpZA", "-c", file, version=version)
    with (directory / "kafka.log").open("w") as log:
        subprocess.run(storage, check=True, stdout=log, stderr=log)
        with subprocess.Popen(command("kafka.Kafka", file, version=version), stdout=log, stderr=log) as process:
            try:
                client = {"bootstrap.servers": address, "log_level": 0, "reconnect.backoff.max.ms": 500}
                AdminClient(client).list_topics(timeout=600)
                yield address
            finally:
                process.kill()
