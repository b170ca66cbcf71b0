"""Each way of writing records, against the blocking `append_many` of their values alone to as many streams."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pyarrow as pa

import bookkeeper
from bookkeeper import Compression, WritePolicy
from bookkeeper.streams.formats.columns import HEADERS
from tests.support import sink

from ..run import Run
from .inputs import Input, drawn, with_plain
from .site import Site, Work

BATCH_RECORDS = 1000
IN_FLIGHT = 5000
"""Single appends wait for an acknowledgement after this many."""


def _options(given: Input) -> dict[str, object]:
    compression = Compression.NONE if given.codec == "none" else Compression.LZ4
    return {"create": True, "keyed": given.is_keyed, "policy": WritePolicy(compression=compression)}


def _payloads(given: Input) -> list[bytes | None]:
    return [each.encode() for each in given.records] if given.is_keyed else [each.value for each in given.records]


def append_many(site: Site, given: Input, name: str | None = None) -> Work:
    def work() -> int:
        with site.namespace.open_writer(name or site.name(), **_options(given)) as writer:
            return writer.append_many(_payloads(given))

    return work


def shares(given: Input) -> list[Input]:
    """Divide an input among as many streams as it has partitions."""
    return [given._replace(records=given.records[first :: given.partitions]) for first in range(given.partitions)]


def append_many_to_each(site: Site, given: Input) -> Work:
    streams = site.namespace.topics.get(site.topic(given.partitions)).streams
    works = list(map(partial(append_many, site), shares(given), streams))
    return lambda: sum(work() for work in works)


def async_append_many(site: Site, given: Input) -> Work:
    async def work(namespace: bookkeeper.Namespace) -> int:
        async with namespace.open_writer(site.name(), **_options(given)) as writer:
            return await writer.append_many(_payloads(given))

    return partial(site.with_asyncio, work)


def append_nowait(site: Site, given: Input) -> Work:
    def work() -> int:
        with site.namespace.open_writer(site.name(), **_options(given)) as writer:
            for count, each in enumerate(given.records, 1):
                future = writer.append_nowait(each.value, key=each.key, headers=each.headers or None)
                if count % IN_FLIGHT == 0:
                    future.result()
        return count

    return work


def async_append_nowait(site: Site, given: Input) -> Work:
    async def work(namespace: bookkeeper.Namespace) -> int:
        async with namespace.open_writer(site.name(), **_options(given)) as writer:
            for count, each in enumerate(given.records, 1):
                future = writer.append_nowait(each.value, key=each.key, headers=each.headers or None)
                if count % IN_FLIGHT == 0:
                    await future
        return count

    return partial(site.with_asyncio, work)


def send_batch(site: Site, given: Input) -> Work:
    topic = site.topic(given.partitions)

    def work() -> int:
        with site.namespace.topics.open_producer(topic) as producer:
            starts = range(0, len(given.records), BATCH_RECORDS)
            return sum(len(producer.send_batch(given.records[at : at + BATCH_RECORDS])) for at in starts)

    return work


def _command(site: Site, given: Input, *words: object) -> Work:
    """A command gives all records the same headers."""
    path = site.directory / "lines"
    options = [f"--header={name}={value.decode()}" for name, value in given.records[0].headers]
    if given.is_keyed:
        lines = [each.key if each.value is None else (each.key or b"") + b"\t" + each.value for each in given.records]
        options += "--keys", "--tombstones"
    else:
        lines = [each.value for each in given.records]
    path.write_bytes(b"\n".join(lines))

    def work() -> int:
        site.command(*words, path, *options)
        return len(lines)

    return work


def stream_append(site: Site, given: Input) -> Work:
    return _command(site, given, "stream", "append", site.name(), "--create")


def topic_produce(site: Site, given: Input) -> Work:
    return _command(site, given, "topic", "produce", site.topic(given.partitions))


def kafka_producer(site: Site, given: Input) -> Work:
    return partial(site.produce, site.topic(given.partitions), given)


def kafka_producer_with_quota(site: Site, given: Input) -> Work:
    site.namespace.quotas.set(client_id="limited", producer_byte_rate=1 << 40, request_percentage=1e6)
    return partial(site.produce, site.topic(given.partitions), given, **{"client.id": "limited"})


def spark_sink(site: Site, given: Input) -> Work:
    columns = {"value": pa.array([each.value for each in given.records])}
    if given.is_keyed:
        columns["key"] = pa.array([each.key for each in given.records])
    if given.records[0].headers:
        columns["headers"] = pa.array([each.headers for each in given.records], HEADERS)
    options = {"topic": site.topic(given.partitions), "compression": "none" if given.codec == "none" else "lz4"}

    def work() -> int:
        site.with_asyncio(lambda namespace: sink.write(namespace, columns, **options))
        return len(given.records)

    return work


Way = Callable[[Site, Input], Work]

TO_A_STREAM: dict[str, Way] = {
    "append_many, blocking": append_many,
    "append_many, asyncio": async_append_many,
    "append_many to each partition": append_many_to_each,
    "append_nowait, blocking": append_nowait,
    "append_nowait, asyncio": async_append_nowait,
    "stream append": stream_append,
}
TO_A_TOPIC: dict[str, Way] = {
    "send_batch, blocking": send_batch,
    "topic produce": topic_produce,
    "Kafka's producer": kafka_producer,
    "Kafka's producer with a quota": kafka_producer_with_quota,
    "Spark's sink": spark_sink,
}


def measure(name: str, run: Run) -> None:
    site = Site(run)
    way = (TO_A_STREAM | TO_A_TOPIC)[name]
    against = "append_many, blocking" if name in TO_A_STREAM else "append_many to each partition"
    way(site, drawn(run, "values", "small"))()  # pays for imports and connections
    for given, plain in with_plain(run):
        site.compare(name, against, given.label, partial(way, site, given), partial(TO_A_STREAM[against], site, plain))


PARTS = {f"write: {name}": partial(measure, name) for name in TO_A_STREAM | TO_A_TOPIC}
