"""Kafka Connect with Debezium's connector for PostgreSQL."""

import itertools
import json
import re
import subprocess
from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from bookkeeper.runtime.ports import free_port
from tests.support.programs import require
from tests.support.waiting import wait_until

from .downloads import JVM, jars

ARTIFACTS = (
    "org.apache.kafka:connect-runtime:4.1.1",
    "io.debezium:debezium-connector-postgres:3.7.1.Final",
    "io.apicurio:apicurio-registry-utils-converter:2.6.13.Final",
    "org.slf4j:slf4j-simple:1.7.36",
)
UNUSED = ("io.apicurio:apicurio-registry-serdes-jsonschema-serde",)
FLATTENED = {"transforms": "flat", "transforms.flat.type": "io.debezium.transforms.ExtractNewRecordState"}


def class_path():
    return jars("debezium", *ARTIFACTS, without=UNUSED) / "*"


def avro_settings(registry):
    """Return the settings for Avro in Confluent's framing. `registry` is the URL that `apicurio` yields."""
    converter = {
        "": "io.apicurio.registry.utils.converter.AvroConverter",
        ".apicurio.registry.url": registry.replace("ccompat/v6", "registry/v2"),
        ".apicurio.registry.auto-register": "true",
        ".apicurio.registry.dereference-schema": "true",
        ".apicurio.registry.as-confluent": "true",
        ".apicurio.registry.headers.enabled": "false",
        ".apicurio.registry.use-id": "contentId",
    }
    return {f"{part}.converter{key}": value for part in ("key", "value") for key, value in converter.items()}


class Debezium:
    """Sends each table to the topic `shop.public.TABLE`, while in a `with` block.

    `profile` is the path of a Kafka profile without its suffixes.
    """

    def __init__(self, directory, database, servers, settings, profile=None):
        self._directory, self._database, self._client = directory, database, {"bootstrap.servers": servers}
        self._log, self._numbers = directory / "connect.log", itertools.count()
        worker = {
            "bootstrap.servers": servers,
            "listeners": f"http://127.0.0.1:{free_port()}",
            "plugin.discovery": "service_load",
            "offset.storage.file.filename": "offsets",
            "offset.flush.interval.ms": 3000,
            **dict.fromkeys(("key.converter", "value.converter"), "org.apache.kafka.connect.json.JsonConverter"),
        }
        connector = {
            "name": "shop",
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "topic.prefix": "shop",
            "database.hostname": "127.0.0.1",
            "database.port": database.port,
            "database.user": "postgres",
            "database.dbname": "postgres",
            "skipped.operations": "none",
            "signal.data.collection": "control.signals",
        }
        for name, values in ("worker", worker), ("connector", connector | settings):
            (directory / f"{name}.properties").write_text("".join(f"{key}={each}\n" for key, each in values.items()))
        if profile:
            self.use_profile(profile)
        database("create schema control; create table control.marks (id text primary key)")
        database("create table control.signals (id text primary key, type text, data text)")

    def use_profile(self, profile):
        """Connect uses it from its next start."""
        self._client = json.loads(profile.with_suffix(".librdkafka.json").read_text())
        text = profile.with_suffix(".java.properties").read_text()
        with (self._directory / "worker.properties").open("a") as file:
            file.write(text + re.sub(r"(?m)^(?=[a-z.]+=)", "producer.", text))

    def __enter__(self):
        main = "org.apache.kafka.connect.cli.ConnectStandalone", "worker.properties", "connector.properties"
        command = [require("java"), *JVM, "-Xmx512m", "-cp", class_path(), *main]
        with self._log.open("w") as log:
            self._process = subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log)
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.wait()

    def crash(self):
        """Kill and restart Connect, which then sends its last events again."""
        self._wait((self._directory / "offsets").exists, "Connect's first offset")
        self.__exit__()
        self.__enter__()

    def stop(self):
        """Stop once every change is acknowledged."""
        self.catch_up()
        self._process.terminate()
        self._process.wait(300)

    def catch_up(self):
        """Wait until Connect has sent the changes so far."""
        mark, topic = f"mark-{next(self._numbers)}.", "shop.control.marks"
        self._database(f"insert into control.marks values ('{mark}')")
        with closing(Consumer(self._client | {"group.id": "marks", "log_level": 0})) as consumer:
            self._wait(lambda: topic in consumer.list_topics(timeout=120).topics, "the first mark")
            consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
            self._wait(lambda: any(mark.encode() in (each.key() or b"") for each in consumer.consume(100, 0.2)), mark)

    def snapshot(self, *tables):
        """Send all rows of some tables again."""
        self.catch_up()
        before = self._log.read_text().count("Snapshot ended")
        request = json.dumps({"type": "blocking", "data-collections": [f"public.{table}" for table in tables]})
        self._database(f"insert into control.signals values ({next(self._numbers)}, 'execute-snapshot', '{request}')")
        self._wait(lambda: self._log.read_text().count("Snapshot ended") > before, "the snapshot's end")
        self.catch_up()

    def assert_running(self):
        log = self._log.read_text()
        assert self._process.poll() is None, log[-5000:]
        assert "unrecoverable exception" not in log, log[log.index("unrecoverable exception") :][:8000]

    def _wait(self, condition, what):
        def reached():
            self.assert_running()
            return condition()

        wait_until(reached, what, 300)
