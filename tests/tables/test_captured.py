"""Replays what Debezium sent for a real PostgreSQL table. `outside/shop.py` captures the events and the rows."""

import pytest

from tests.support.schema_registry import SchemaRegistry
from tests.support.tables import query

from .outside.postgres import assert_same_rows
from .outside.shop import captured, replay


@pytest.mark.parametrize(
    ("encoding", "format", "updates", "backlog"),
    [
        ("json", "delta", "merge-on-read", False),
        ("avro", "iceberg", "merge-on-read", False),
        ("flattened", "delta", "copy-on-write", False),
        pytest.param("json", "iceberg", "copy-on-write", True, marks=pytest.mark.long),
        pytest.param("avro", "delta", "copy-on-write", True, marks=pytest.mark.long),
        pytest.param("flattened", "iceberg", "merge-on-read", True, marks=pytest.mark.long),
    ],
)
def test_the_table_has_the_rows_of_the_database(delta, encoding, format, updates, backlog):
    events = captured(encoding)
    options = {"format": format, "updates": updates, "mode": "latest", "debezium": encoding != "flattened"}
    if encoding == "flattened":  # nothing marks the snapshot that follows these changes
        options["accept"] = ["added:origin", "added:title", "dropped:name", "dropped:organic"]
    with SchemaRegistry() as registry:
        registry.schemas += [{"schema": events["schemas"].get(str(number))} for number in range(1, 100)]
        for each in events["rounds"]:
            replay(delta, each)
            if not backlog or each is events["rounds"][-1]:
                delta.run(registry=registry.url, maxRecordsPerTrigger=15 if backlog else 1000, **options)
                assert_same_rows(query(delta.table), each["rows"], each["event"])
    assert str(query(delta.table).schema.field("price").type) == "decimal128(14, 4)"
