"""The table job on each encoding of the same orders, against plain JSON in the same mode."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import bookkeeper.spark
from bookkeeper import KeyedRecord
from tests.support.schema_registry import SchemaRegistry

from ..run import Run
from . import encodings
from .encodings import KEY, LOGICAL_ORDER, ORDER, Encode, Fields, envelope, plain_json
from .inputs import Input, drawn, order, sizes
from .site import Side, Site, exactly

SPARSE_FIELDS = 200

Row = dict[str, Any]


class Case(NamedTuple):
    encoding: str = "json"
    fields: Fields = ORDER
    vary: Callable[[random.Random, Row], Row] = lambda _, row: row
    options: dict[str, Any] = {}  # noqa: RUF012
    is_traced: bool = False
    """Whether the records have headers, and are compressed."""


def _sparse(rng: random.Random, row: Row) -> Row:
    first = rng.sample(range(0, SPARSE_FIELDS, len(row)), len(row))
    return {f"f{start + index}": value for index, (start, value) in enumerate(zip(first, row.values(), strict=True))}


def _tagged(rng: random.Random, row: Row) -> Row:
    return row | {"tags": {f"tag {rng.randrange(10_000)}": row["status"] for _ in range(3)}}


def _logical(_: random.Random, row: Row) -> Row:
    return encodings.with_logical_values(row)


_CHANGES = {"debezium": True, "mode": "latest"}
CASES = {
    "JSON with headers": Case(is_traced=True),
    "JSON with a map": Case(vary=_tagged, options={"schema": "tags map<string,string>"}),
    "sparse JSON": Case(vary=_sparse),
    "JSON to Iceberg": Case(options={"format": "iceberg"}),
    "Connect's JSON": Case("connect"),
    "Avro": Case("avro"),
    "Protobuf": Case("protobuf"),
    "Debezium in JSON": Case(options=_CHANGES, is_traced=True),
    "Debezium in Connect's JSON": Case("connect", LOGICAL_ORDER, _logical, _CHANGES, is_traced=True),
    "Debezium in Avro": Case("avro", LOGICAL_ORDER, _logical, _CHANGES, is_traced=True),
}


def _encoder(registry: SchemaRegistry, encoding: str, fields: Fields) -> Encode:
    if encoding == "json":
        return plain_json
    if encoding == "connect":
        return encodings.connect_json(fields)
    return (encodings.avro if encoding == "avro" else encodings.protobuf)(registry, fields)


def _input(run: Run, registry: SchemaRegistry, case: Case, size: str) -> Input:
    """Change events insert, update and delete rows, and a tombstone follows each deletion."""
    rng = random.Random(run.options.seed)
    like = drawn(run, "everything" if case.is_traced else "values", size)
    are_changes = "debezium" in case.options
    encode = _encoder(registry, case.encoding, envelope(case.fields) if are_changes else case.fields)
    encode_key = _encoder(registry, case.encoding, KEY)
    records = []
    operation = None
    for number, each in enumerate(like.records):
        if operation == "d":
            operation = None
            records.append(KeyedRecord(None, records[-1].key, each.headers))
            continue
        row = order(rng, rng.randrange(len(like.records)))
        value = case.vary(rng, row)
        if are_changes:
            (operation,) = rng.choices("cud", [5, 4, 1])
            value = encodings.change_event(number, operation, value)
        records.append(KeyedRecord(encode(value), encode_key({"id": row["id"]}), each.headers))
    return like._replace(records=records)


def _job(site: Site, registry: SchemaRegistry, case: Case, size: str) -> Side:
    given = _input(site.run, registry, case, size)
    topic = site.filled(given, 1)
    options = case.options | ({"registry": {"url": registry.url}} if case.encoding in ("avro", "protobuf") else {})

    def load() -> int:
        table = str(site.directory / site.name())
        return bookkeeper.spark.to_table(None, uri=site.uri, source=topic, table=table, **options).records

    return exactly(len(given.records), load)


def measure(name: str, run: Run) -> None:
    site = Site(run)
    registry = run.hold(SchemaRegistry())
    case = CASES[name]
    plain = Case(options={"mode": case.options.get("mode", "append")})
    for size in sizes(run):
        subject, neighbour = _job(site, registry, case, size), _job(site, registry, plain, size)
        if size == "small":  # pays for imports
            subject()()
            neighbour()()
        site.compare(f"The table job on {name}", "plain JSON", f"(rows, {size})", subject, neighbour)


PARTS = {f"table: {name}": partial(measure, name) for name in CASES}
