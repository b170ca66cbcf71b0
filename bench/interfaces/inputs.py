"""The records of a run. Its seed decides their sizes, keys, headers, nulls, codec and number of partitions."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from typing import Any, NamedTuple

from bookkeeper import KeyedRecord

from ..run import Run

SMALL = 10_000
GROWTH = 10
SHAPES = ("values", "keys", "everything")
"""Values alone; with keys and tombstones; and also with headers, null keys and compression."""


class Input(NamedTuple):
    shape: str
    size: str
    records: list[KeyedRecord]
    codec: str
    """Kafka's name. Native writers have only LZ4, which they use instead of any."""
    partitions: int

    @property
    def label(self) -> str:
        return f"({self.shape}, {self.size})"

    @property
    def is_keyed(self) -> bool:
        return self.shape != "values"


def sizes(run: Run, small: int = SMALL) -> dict[str, int]:
    return {"small": run.scaled(small), "large": run.scaled(small) * GROWTH}


def order(rng: random.Random, number: int) -> dict[str, Any]:
    return {
        "id": number,
        "customer": f"c-{rng.randrange(100_000)}",
        "status": rng.choice(["created", "paid", "shipped"]),
        "cents": rng.randrange(100_000),
        "weight": rng.randrange(10_000) / 100,
        "quantity": rng.randrange(1, 5),
        "note": rng.choice([None, None, f"note {number}"]),
        "gift": rng.random() < 0.2,
    }


def drawn(run: Run, shape: str, size: str) -> Input:
    """Return an input. Those of one seed have the same values."""
    rng = random.Random(run.options.seed)
    padding = rng.randrange(200)
    null_share = rng.uniform(0.01, 0.2)
    header_names = ["traceparent", "tenant", "type"][: rng.randint(1, 3)]
    codec = rng.choice(["gzip", "snappy", "lz4", "zstd"])
    partitions = rng.choice([3, 12, 24, 48])
    count = sizes(run)[size]
    records = []
    for number in range(count):
        value = json.dumps(order(rng, number) | {"cart": rng.randbytes(rng.randint(0, padding)).hex()}).encode()
        key = b"order-%d" % rng.randrange(count)
        headers = [(name, b"%032x" % rng.getrandbits(128)) for name in header_names]
        chance = rng.random()
        is_tombstone = chance < null_share
        if shape == "values":
            records.append(KeyedRecord(value))
        elif shape == "keys":
            records.append(KeyedRecord(None if is_tombstone else value, key))
        else:
            records.append(
                KeyedRecord(None if is_tombstone else value, None if chance > 1 - null_share else key, headers)
            )
    return Input(shape, size, records, codec if shape == "everything" else "none", partitions)


def with_plain(run: Run) -> Iterator[tuple[Input, Input]]:
    """Yield each input with that of the same size which has only values."""
    for size in sizes(run):
        plain = drawn(run, "values", size)
        for shape in SHAPES:
            yield plain if shape == "values" else drawn(run, shape, size), plain
