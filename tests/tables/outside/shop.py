"""A seeded workload that changes the rows and the schema of a PostgreSQL table.

python -m tests.tables.outside.shop    # captures the events that test_captured.py replays
"""

import json
import lzma
import random
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

from confluent_kafka.schema_registry import SchemaRegistryClient

import bookkeeper.sync
from bookkeeper.testing import EmbeddedCluster
from tests.support.apicurio import apicurio

from .debezium import FLATTENED, Debezium, avro_settings
from .postgres import postgres

TOPIC = "shop.public.items"
CAPTURED = Path(__file__).parents[2] / "data" / "debezium"
ENCODINGS = ("json", "avro", "flattened")

SHORT = {
    "name": ("text", "'tea {n}'", "''", "'naïve \"☕\" {n}'", "'{n}'"),
    "stock": ("int", "{n}", "-2147483648"),
    "price": ("numeric(10,2)", "12.50", "-{n}.01", "0"),
    "rate": ("numeric", "0.1250", "{n}e40", "-{n}.5"),
    "weight": ("float8", "{n}.1", "'NaN'", "'-Infinity'", "1e-300"),
    "organic": ("boolean", "true", "false"),
    "placed": ("timestamptz", "'2026-03-01 23:30:00.{n}-02'", "'2026-03-01 10:00Z'", "'1969-12-31 23:59:59.5Z'"),
    "packed": ("timestamp", "'2026-03-01 10:00:00.123{n}'", "'9999-12-31'"),
    "seen": ("timestamp(3)", "'2026-03-01 10:00:00.{n}'"),
    "due": ("date", "date '2026-03-31' + {n}", "'1900-01-01'"),
    "opens": ("time", "'08:30:00.{n}'", "'00:00'"),
    "token": ("uuid", "md5('{n}')::uuid"),
    "sizes": ("numeric(6,1)[]", "array[{n}.5, null]", "'{{}}'"),
}
LONG = {
    "body": ("text", "repeat('text {n} ', 500)"),
    "image": ("bytea", "decode(repeat(md5('{n}'), 200), 'hex')"),
    "tags": ("text[]", "array_fill(md5('{n}'), array[80])"),
    "counts": ("int[]", "array_fill({n}, array[600])"),
    "totals": ("bigint[]", "array_fill({n}::bigint << 53, array[300])"),
    "tokens": ("uuid[]", "array_fill(md5('{n}')::uuid, array[150])"),
    "details": ("jsonb", "jsonb_build_object('text', repeat('{n} ', 1500))"),
    "labels": ("hstore", "hstore('text', repeat('{n} ', 1500))"),
}
"""PostgreSQL stores these values outside the row, and omits them from an update that leaves them unchanged."""


class Shop:
    """The table `items`. Flattened events cannot express a truncation or link a changed key, so it then has neither."""

    def __init__(self, database, seed, flattened):
        self.database, self._dice, self._flattened = database, random.Random(seed), flattened
        self._columns, self._ids = SHORT | LONG, set()
        columns = ", ".join(f"{name} {kind}" for name, (kind, *_) in self._columns.items())
        database(f"create extension hstore; create table items (id int primary key, {columns})")
        database(";".join(f"alter table items alter {name} set storage external" for name in LONG))
        self.change_rows(10)

    def _value(self, name):
        text = self._dice.choice(self._columns[name][1:])
        return "null" if self._dice.random() < 0.2 else text.format(n=self._dice.randrange(1000))

    def _statement(self):
        key, other, chance = self._dice.randrange(25), self._dice.randrange(25), self._dice.random()
        if key not in self._ids:
            self._ids.add(key)
            values = ", ".join(map(self._value, self._columns))
            return f"insert into items (id, {', '.join(self._columns)}) values ({key}, {values})"
        if chance < 0.15:
            self._ids.remove(key)
            return f"delete from items where id = {key}"
        if chance < 0.5 and other not in self._ids and not self._flattened:
            self._ids ^= {key, other}
            return f"update items set id = {other} where id = {key}"
        changes = ", ".join(f"{name} = {self._value(name)}" for name in self._dice.sample(list(self._columns), 3))
        return f"update items set {changes} where id between {key} and {key + other % 3}"

    def change_rows(self, count):
        statements = [self._statement() for _ in range(count)]
        self.database(";".join(["begin", *statements[: count // 2], "commit", *statements[count // 2 :]]))

    def rounds(self, debezium, namespace, statements):
        """Change rows before and after each kind of event, in random order. Yields the event's name after each."""

        def alter(change):
            debezium.catch_up()  # it looks up a table's key and defaults in the present schema
            self.database(f"alter table items {change}")

        def widen():
            alter("alter id type bigint, alter stock type bigint, alter price type numeric(14,4)")
            self._columns |= {"stock": ("bigint", "{n}::bigint << 53"), "price": ("numeric", "0.1250", "{n}")}

        def reshape():
            alter("add origin text default 'Assam', drop organic")
            alter("alter origin drop default; alter table items rename name to title")
            self._columns |= dict.fromkeys(("origin", "title"), self._columns["name"])
            del self._columns["organic"], self._columns["name"]
            debezium.snapshot("items")  # these changes emit no events

        def truncate():
            self.database("delete from items" if self._flattened else "truncate items")
            self._ids.clear()

        def grow():
            namespace.topics.alter(TOPIC, partitions=3)
            debezium.crash()

        for event in self._dice.sample([widen, reshape, truncate, grow], 4):
            self.change_rows(statements)
            event()
            self.change_rows(statements)
            debezium.catch_up()
            yield event.__name__


@contextmanager
def running_shop(directory, seed, encoding):
    """Yield the workload, Debezium, the namespace with its URI, and the URL of the registry if there is one."""
    with ExitStack() as stack:
        cluster = stack.enter_context(EmbeddedCluster(3, brokers=1))
        uri = f"distributedlog-{cluster.uri}?namespace=/streams"
        namespace = stack.enter_context(bookkeeper.sync.open_namespace(uri, create=True))
        namespace.topics.create(TOPIC, 2)
        shop = Shop(stack.enter_context(postgres()), seed, encoding == "flattened")
        registry = stack.enter_context(apicurio(directory)) if encoding == "avro" else None
        settings = avro_settings(registry) if registry else FLATTENED if encoding == "flattened" else {}
        debezium = stack.enter_context(Debezium(directory, shop.database, cluster.bootstrap_servers, settings))
        debezium.catch_up()
        yield shop, debezium, namespace, uri, registry


def capture(directory, seed, encoding):
    """Return each round's records by partition with the database's rows, and the registry's schemas by id."""

    def text(data):
        return None if data is None else bytes(data).decode("latin-1")

    rounds, counts, ids = [], {}, set()
    with running_shop(directory, seed, encoding) as (shop, debezium, namespace, _, registry):
        for event in shop.rounds(debezium, namespace, 20):
            debezium.stop()
            debezium.__enter__()
            debezium.catch_up()
            partitions = []
            for stream in namespace.topics.get(TOPIC).streams:
                with namespace.open_reader(stream, tail=False) as reader:
                    records = list(reader)
                new, counts[stream] = records[counts.get(stream, 0) :], len(records)
                ids |= {int.from_bytes(part[1:5]) for each in new for part in (each.key, each.value) if part}
                partitions.append([text(each.payload) for each in new])
            rounds.append({"event": event, "partitions": partitions, "rows": shop.database.dump("items")})
        if registry is None:
            return {"rounds": rounds, "schemas": {}}
        with SchemaRegistryClient({"url": registry}) as client:
            return {"rounds": rounds, "schemas": {number: client.get_schema(number).schema_str for number in ids}}


def captured(encoding):
    return json.loads(lzma.decompress((CAPTURED / f"{encoding}.json.xz").read_bytes()))


def replay(pipeline, one_round):
    """Append a captured round to a pipeline's topic."""
    if one_round["event"] == "grow":
        pipeline.namespace.topics.alter(pipeline.topic, partitions=3)
    for partition, records in enumerate(one_round["partitions"]):
        with pipeline.namespace.open_writer(f"{pipeline.topic}/{partition}", keyed=True, encoded=True) as writer:
            for data in (record.encode("latin-1") for record in records):
                writer.append(data, txid=bookkeeper.KeyedRecord.decode(data).event_ms)


if __name__ == "__main__":
    for seed, encoding in enumerate(ENCODINGS):
        with tempfile.TemporaryDirectory() as folder:
            found = capture(Path(folder), seed, encoding)
        (CAPTURED / f"{encoding}.json.xz").write_bytes(lzma.compress(json.dumps(found).encode()))
