"""Each way of reading records, against a blocking reader of plain payloads. Also seeks, compaction and typed rows."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from confluent_kafka import Consumer, TopicPartition

import bookkeeper
import bookkeeper.spark
from bookkeeper import Codec, CompactionPolicy, KeyedRecord, StreamPolicy

from ..kafka import topics
from ..run import Run
from ..tiering import Tiered
from .inputs import Input, order, sizes, with_plain
from .site import Side, Site, Work, exactly
from .writes import append_many

SEEKS = 10
START_MS = 1_700_000_000_000
RECORDS_PER_MS = 100
COLUMNS = (
    "id bigint, customer string, status string, cents bigint, weight double, quantity int, note string, gift boolean"
)


class Stored(NamedTuple):
    """An input as a stream that Python has written, and as a topic that Kafka's producer has."""

    site: Site
    given: Input
    stream: str
    topic: str

    def side(self, way: Callable[[Stored], int]) -> Side:
        return exactly(len(self.given.records), partial(way, self))


def stored(site: Site, given: Input) -> Stored:
    append_many(site, given, stream := site.name())()
    return Stored(site, given, stream, site.filled(given, given.partitions))


def payloads(data: Stored) -> int:
    with data.site.namespace.open_reader(data.stream, tail=False) as reader:
        return sum(record.payload is not None for record in reader)


def payloads_of_each(data: Stored) -> int:
    return sum(payloads(data._replace(stream=f"{data.topic}/{index}")) for index in range(data.given.partitions))


def fields(data: Stored) -> int:
    with data.site.namespace.open_reader(data.stream, tail=False) as reader:
        return sum(bool((record.key, record.value, record.headers)) for record in reader)


def async_fields(data: Stored) -> int:
    async def read(namespace: bookkeeper.Namespace) -> int:
        count = 0
        async with namespace.open_reader(data.stream, tail=False) as reader:
            async for record in reader:
                count += bool((record.key, record.value, record.headers))
        return count

    return data.site.with_asyncio(read)


def subscriber(data: Stored) -> int:
    count = 0
    with data.site.namespace.open_reader(data.stream, subscriber=data.site.name(), tail=False) as reader:
        for record in reader:
            reader.ack_nowait(record)
            count += 1
    return count


def topic_read(data: Stored) -> int:
    return sum(1 for _ in data.site.namespace.topics.read(data.topic))


def async_topic_read(data: Stored) -> int:
    async def read(namespace: bookkeeper.Namespace) -> int:
        count = 0
        async for _ in namespace.topics.read(data.topic):
            count += 1
        return count

    return data.site.with_asyncio(read)


def stream_read(option: str, data: Stored) -> int:
    return data.site.command("stream", "read", data.stream, option).count(b"\n")


def topic_consume(option: str, data: Stored) -> int:
    return data.site.command("topic", "consume", data.topic, option).count(b"\n")


def kafka_consumer(data: Stored) -> int:
    return data.site.consume(data.topic, data.given, data.given.partitions)


def kafka_consumer_of_stream(data: Stored) -> int:
    return data.site.consume(data.stream, data.given, 1)


def kafka_consumer_with_quota(data: Stored) -> int:
    return data.site.consume(data.topic, data.given, data.given.partitions, **{"client.id": "limited"})


def spark_topic(data: Stored) -> int:
    return data.site.spark_read(subscribe=data.topic, includeHeaders="true")


def spark_stream(data: Stored) -> int:
    return data.site.spark_read(stream=data.stream)


Way = Callable[[Stored], int]

OF_A_STREAM: dict[str, Way] = {
    "A reader's fields, blocking": fields,
    "A reader's fields, asyncio": async_fields,
    "A reader of each partition": payloads_of_each,
    "A subscriber with ack_nowait": subscriber,
    "stream read --keys": partial(stream_read, "--keys"),
    "stream read --json": partial(stream_read, "--json"),
    "Kafka's consumer of a stream": kafka_consumer_of_stream,
    "Spark's source of a stream": spark_stream,
}
OF_A_TOPIC: dict[str, Way] = {
    "topics.read, blocking": topic_read,
    "topics.read, asyncio": async_topic_read,
    "topic consume --keys": partial(topic_consume, "--keys"),
    "topic consume --json": partial(topic_consume, "--json"),
    "Kafka's consumer": kafka_consumer,
    "Kafka's consumer with a quota": kafka_consumer_with_quota,
    "Spark's source of a topic": spark_topic,
}
MOVED_WAYS = {"Python": fields, "Kafka's consumer": kafka_consumer_of_stream, "Spark": spark_stream}


def _all_stored(run: Run) -> list[tuple[Stored, Stored]]:
    site = Site(run)
    site.namespace.quotas.set(client_id="limited", consumer_byte_rate=1 << 40, request_percentage=1e6)
    found = {given.label: (stored(site, given), plain.label) for given, plain in with_plain(run)}
    return [(data, found[plain][0]) for data, plain in found.values()]


def measure(name: str, run: Run) -> None:
    """The neighbour of a topic's reader reads the same topic, whose keys decide how many partitions have records."""
    way = (OF_A_STREAM | OF_A_TOPIC)[name]
    for data, plain in run.shared(_all_stored):
        way(data)  # pays for imports, connections and the loading of partitions
        if name in OF_A_TOPIC:
            against, neighbour = "a reader of each partition", data.side(payloads_of_each)
        else:
            against, neighbour = "a reader's payloads", plain.side(payloads)
        data.site.compare(name, against, data.given.label, data.side(way), neighbour)


def _written(site: Site, given: Input) -> Stored:
    append_many(site, given, stream := site.name())()
    return Stored(site, given, stream, stream)


def _compare_moved(place: str, moved: Stored, local: Stored) -> None:
    for name, way in MOVED_WAYS.items():
        way(moved)
        way(local)
        moved.site.compare(f"{name}, {place}", "ledgers", moved.given.label, moved.side(way), local.side(way))


def offloaded(run: Run) -> None:
    site = Site(run)
    archive = str(site.directory / "archive")

    def offload(data: Stored, **options: bool) -> int:
        bookkeeper.spark.offload(None, site.uri, archive, stream=data.stream, apply=True, **options)
        return len(data.given.records)

    for given, _ in with_plain(run):
        moved, local = _written(site, given), _written(site, given)
        site.namespace.open_writer(moved.stream).close()
        offload(moved, delete=True)
        _compare_moved("offloaded", moved, local)
        copying = partial(lambda given: partial(offload, _written(site, given)), given)
        site.compare("The job offload", "a reader's fields", given.label, copying, local.side(fields))


def bucket(run: Run) -> None:
    """The bucket is a directory, and the bookies may cache its blocks. The benchmark `tiering` has cold reads."""
    directory = run.directory()
    tiered = Tiered(run, directory / "unused", bucket=directory.as_uri())
    site = Site(run, tiered.cluster)
    evicted = [_written(site, given) for given, _ in with_plain(run)]
    with tiered.autorecovery():
        tiered.evict()
    for moved in evicted:
        _compare_moved("from a bucket", moved, _written(site, moved.given))


def _timed(site: Site, count: int, *, keyed: bool) -> tuple[str, int]:
    """Write a stream whose records arrive quickly, and return its name and a time near its end."""
    with site.namespace.open_writer(name := site.name(), create=True, keyed=keyed) as writer:
        times = [START_MS + number // RECORDS_PER_MS for number in range(count)]
        values = [KeyedRecord(bytes(200), b"key", event_ms=ms).encode() if keyed else bytes(200) for ms in times]
        writer.append_batch(values, txids=times)
    return name, times[count * 9 // 10]


def seeks(run: Run) -> None:
    site = Site(run)
    consumer = Consumer({"bootstrap.servers": site.servers, "group.id": "bench", "log_level": 0})

    def python(name: str, ms: int) -> int:
        for _ in range(SEEKS):
            site.namespace.open_reader(name, datetime.fromtimestamp(ms / 1000, UTC), tail=False).close()
        return SEEKS

    def kafka(name: str, ms: int) -> int:
        asked = [TopicPartition(name, 0, ms)]
        return sum(consumer.offsets_for_times(asked, topics.TIMEOUT_SECONDS)[0].offset >= 0 for _ in range(SEEKS))

    for size, count in sizes(run).items():
        keyed, plain = _timed(site, count, keyed=True), _timed(site, count, keyed=False)
        for name, way in ("Python", python), ("Kafka's consumer", kafka):
            sides = exactly(SEEKS, partial(way, *keyed)), exactly(SEEKS, partial(way, *plain))
            for side in sides:
                side()()
            site.compare(f"A seek by time, {name}", "a plain stream", f"(keys, {size})", *sides)
    consumer.close()


def compaction(run: Run) -> None:
    site = Site(run)

    def compacting(given: Input) -> Work:
        site.namespace.create(name := site.name())
        site.namespace.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy(grace=0)), name)
        append_many(site, given, name)()

        def work() -> int:
            if not site.namespace.compact(name, force=True).bytes_written:
                raise RuntimeError(f"{name} was not compacted")
            return len(given.records)

        return work

    for given, _ in with_plain(run):
        if given.is_keyed:
            keyed = given._replace(records=[each for each in given.records if each.key is not None])
            site.compare(
                "compact", "writing", given.label, partial(compacting, keyed), partial(append_many, site, keyed)
            )


def typed_rows(run: Run) -> None:
    site = Site(run)
    rng = random.Random(run.options.seed)

    def write(name: str, rows: list[dict[str, object]]) -> int:
        site.namespace.create(name, columns=COLUMNS)
        schema = site.namespace.schema(name)
        with site.namespace.open_writer(name) as writer:
            return writer.append_many(list(map(schema.encode, rows)))

    def read(name: str) -> int:
        with site.namespace.open_reader(name, tail=False) as reader:
            return sum(record.row is not None for record in reader)

    def write_json(name: str, rows: list[dict[str, object]]) -> int:
        with site.namespace.open_writer(name, create=True) as writer:
            return writer.append_many([json.dumps(row).encode() for row in rows])

    def read_json(name: str) -> int:
        with site.namespace.open_reader(name, tail=False) as reader:
            return sum(json.loads(record.payload) is not None for record in reader)

    for size, count in sizes(run).items():
        rows, label = [order(rng, number) for number in range(count)], f"(rows, {size})"
        write(typed := site.name(), rows)
        write_json(plain := site.name(), rows)
        writers = (partial(lambda way, rows: partial(way, site.name(), rows), way, rows) for way in (write, write_json))
        site.compare("Writing typed rows", "JSON", label, *writers)
        from_json = exactly(count, partial(read_json, plain))
        site.compare("Reading typed rows", "JSON", label, exactly(count, partial(read, typed)), from_json)
        site.compare(
            "Spark's source of typed rows",
            "JSON",
            label,
            exactly(count, partial(site.spark_read, stream=typed)),
            from_json,
        )


PARTS = {f"read: {name}": partial(measure, name) for name in OF_A_STREAM | OF_A_TOPIC} | {
    "offloaded": offloaded,
    "bucket": bucket,
    "seeks": seeks,
    "compaction": compaction,
    "typed rows": typed_rows,
}
