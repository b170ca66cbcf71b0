"""Operations that visit every topic, against a backup, which reads every record of the metadata store once."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic

import bookkeeper.sync

from ..kafka import topics
from ..run import Run
from .inputs import sizes
from .site import Site, exactly

SMALL_TOPICS = 30
PARTITIONS = 3


def _add_topics(site: Site, count: int) -> None:
    names = [site.name() for _ in range(count)]
    client = topics.admin(site.servers)
    asked = [NewTopic(name, PARTITIONS) for name in names]
    for created in client.create_topics(asked, request_timeout=topics.TIMEOUT_SECONDS).values():
        created.result()
    producer = Producer({"bootstrap.servers": site.servers, "log_level": 0})
    for name in names:
        producer.produce(name, b"value", partition=0)
    if producer.flush(topics.TIMEOUT_SECONDS):
        raise RuntimeError("not all records were acknowledged")


def measure(run: Run) -> None:
    site = Site(run)
    admin = run.hold(bookkeeper.sync.connect_admin(site.cluster.uri))
    kafka = topics.admin(site.servers)
    ways: dict[str, Callable[[], object]] = {
        "doctor": partial(site.command, "doctor"),
        "Admin.diagnose, blocking": admin.diagnose,
        "topic list": partial(site.command, "topic", "list"),
        "topics.list, blocking": site.namespace.topics.list,
        "stream list --recursive": partial(site.command, "stream", "list", "--recursive"),
        "stream maintain": partial(site.command, "stream", "maintain"),
        "Kafka's metadata of all topics": partial(kafka.list_topics, timeout=topics.TIMEOUT_SECONDS),
    }

    def back_up() -> object:
        return site.command("metadata", "backup", site.directory / site.name())

    def per_topic(count: int, way: Callable[[], object]) -> int:
        way()
        return count

    existing = 0
    for size, count in sizes(run, SMALL_TOPICS).items():
        _add_topics(site, count - existing)
        existing = count
        back_up()
        for name, way in ways.items():
            way()
            subject, neighbour = (exactly(count, partial(per_topic, count, each)) for each in (way, back_up))
            site.compare(name, "a backup", f"(topics, {size})", subject, neighbour)


PARTS = {"administration": measure}
