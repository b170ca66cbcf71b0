"""Seeded random row types and rows, with each type's extreme values."""

import math
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pyarrow as pa

from bookkeeper.streams.rows.types import SCALARS, DataType, array_of, map_of, struct_of
from bookkeeper.streams.rows.vectors import arrow_type

NAMES = ["id", "value", "timestamp", "Unit price", "1st", "größe", "a.b", "_x0041_", "列😀", "type", "null", "a,b"]
BITS = {"tinyint": 8, "smallint": 16, "int": 32, "bigint": 64}
MICROSECOND = timedelta(microseconds=1)


def row_type(**columns):
    return struct_of((name, DataType(kind) if isinstance(kind, str) else kind) for name, kind in columns.items())


def random_struct(rng, depth=3):
    return struct_of((name, random_type(rng, depth - 1)) for name in rng.sample(NAMES, rng.randint(1, 2 * depth)))


def random_type(rng, depth):
    name = rng.choice([*SCALARS, "decimal", "decimal", *(["struct", "array", "map"] * 3 if depth else [])])
    if name == "struct":
        return random_struct(rng, depth)
    if name == "array":
        return array_of(random_type(rng, depth - 1))
    if name == "map":
        return map_of(DataType(rng.choice(["string", "int", "date"])), random_type(rng, depth - 1))
    if name == "decimal":
        precision = rng.choice([1, 9, 18, 19, 38])
        return DataType(name, (), precision, rng.randint(0, precision))
    return DataType(name)


def random_value(rng, kind, nulls=0.2):
    def nullable(child):
        return None if child.name == "void" or rng.random() < nulls else random_value(rng, child, nulls)

    def between(low, high):
        return rng.choice([low, high, 0, rng.randint(low, high), rng.randint(low, high) >> rng.randrange(64)])

    match kind.name:
        case "struct":
            return {name: nullable(child) for name, child in kind.fields}
        case "array":
            return [nullable(kind.children[0]) for _ in range(rng.randrange(4))]
        case "map":
            return {random_value(rng, kind.children[0]): nullable(kind.children[1]) for _ in range(rng.randrange(4))}
        case "decimal":
            return Decimal(f"{between(1 - 10**kind.precision, 10**kind.precision - 1)}e-{kind.scale}")
        case "boolean":
            return rng.random() < 0.5
        case "float":
            return rng.choice([math.nan, -math.inf, -0.0, 2.0**-149, rng.randrange(1 << 24) / 1024])
        case "double":
            return rng.choice([math.nan, math.inf, -0.0, 5e-324, rng.uniform(-1e300, 1e300), 0.1])
        case "string":
            return "".join(rng.choices('a"\\\n\0é列😀', k=rng.choice([0, 1, 5, 70])))
        case "binary":
            return rng.randbytes(rng.choice([0, 1, 63, 64, 300]))
        case "date":
            return date.min + timedelta(between(0, (date.max - date.min).days))
        case "timestamp" | "timestamp_ntz":
            time = datetime.min + MICROSECOND * between(0, (datetime.max - datetime.min) // MICROSECOND)
            return time.replace(tzinfo=UTC) if kind.name == "timestamp" else time
        case "interval day to second":
            return MICROSECOND * between(-(1 << 62), 1 << 62)
    return between(-(1 << BITS[kind.name] - 1), (1 << BITS[kind.name] - 1) - 1)


def to_batch(kind, rows):
    return pa.RecordBatch.from_struct_array(pa.array(rows, arrow_type(kind)))


def exact(rows):
    """A comparable form in which NaN equals itself and -0.0 differs from 0.0."""
    return [repr(row) for row in (rows if isinstance(rows, list) else rows.to_pylist())]
