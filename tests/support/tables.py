"""Writes records for the job `to_table`, and reads its tables with DuckDB, which shares no code with the writers."""

import json
import sys
import threading
from collections import Counter
from functools import cache
from importlib.resources import files
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import DeltaTable

import bookkeeper.spark
from bookkeeper import KeyedRecord

FORMATS = ("delta", "iceberg")
UPDATES = ("copy-on-write", "merge-on-read")


@cache
def engine():
    duckdb = pytest.importorskip("duckdb", reason="DuckDB has its table readers only for Python 3.11 to 3.14")
    connection = duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1})
    for name in ("avro", "delta", "iceberg"):
        (extension,) = Path(str(files(f"duckdb_extension_{name}"))).rglob("*.duckdb_extension")
        connection.execute(f"load '{extension}'")
    connection.execute("set TimeZone = 'UTC'")
    return connection


def query(table, select="*", rest=""):
    """Return the result of a query on the table in a folder, as an Arrow table."""
    scan = "delta_scan" if Path(table, "_delta_log").exists() else "iceberg_scan"
    return engine().execute(f"select {select} from {scan}(?) {rest}", [str(table)]).to_arrow_table()


def rows(table, select="*", rest="order by _txid, columns('^(_record)?_partition$'), _offset"):
    """Return a table's rows as tuples."""
    return list(zip(*(column.to_pylist() for column in query(table, select, rest).columns), strict=True))


def has_rows(table):
    """Return whether a table exists and is not empty. Until then, it lacks the columns of the records' values."""
    marks = "_delta_log/*.json", "metadata/version-hint.text"
    return any(path for mark in marks for path in table.glob(mark)) and bool(rows(table, "1", "limit 1"))


def enable_feed(table):
    """Turn on Delta's change feed, and return the version from which it starts."""
    DeltaTable(table).alter.set_table_properties({"delta.enableChangeDataFeed": "true"})
    return DeltaTable(table).version()


def feed(table, start, *columns):
    """Return Delta's change feed as sorted tuples of the version, the type of change and these columns."""
    found = pa.table(DeltaTable(table).load_cdf(starting_version=start).read_all())
    changes = (tuple(row.values()) for row in found.select(["_commit_version", "_change_type", *columns]).to_pylist())
    return sorted(changes, key=lambda each: (each[0], repr(each[1:])))


def replayed(changes):
    """Apply a feed to an empty table. It must remove only present rows, and never report a row as its own change."""
    table, seen = Counter(), set()
    for version, kind, *row in changes:
        table[tuple(row)] += 1 if kind in ("insert", "update_postimage") else -1
        assert table[tuple(row)] in (0, 1), (version, kind, row)
        assert (version, *row) not in seen, (version, kind, row)
        seen.add((version, *row))
    return set(+table)


def encoded(key, value, headers=(), time=None):
    """Return the payload of a record. A value is bytes, None, or anything that JSON can express."""
    data = value if value is None or isinstance(value, bytes) else json.dumps(value).encode()
    return KeyedRecord(data, key.encode() if isinstance(key, str) else key, headers, time).encode()


def job_command(*arguments, **options):
    call = "a, o = json.loads(sys.argv[1]); bookkeeper.spark.to_table(None, *a, **o)"
    return [
        sys.executable,
        "-c",
        f"import bookkeeper.spark, json, sys; {call}",
        json.dumps([arguments, options], default=str),
    ]


class Pipeline:
    """A topic, and the table that `run` writes it to."""

    def __init__(self, namespace, uri, topic, table, format="delta", spark=None):
        self.namespace, self.uri, self.topic, self.table = namespace, uri, topic, table
        self.format, self.spark = format, spark
        self.letters = table.with_name("letters")
        namespace.topics.create(topic, 2)

    def send(self, *records, partition=0, txid=None):
        """Append pairs of key and value, which headers and a time may follow."""
        with self.namespace.open_writer(f"{self.topic}/{partition}", keyed=True) as writer:
            writer.append_batch([encoded(*record) for record in records], txid=txid)

    def send_values(self, *values, partition=0):
        self.send(*(("key", value) for value in values), partition=partition)

    def run(self, **options):
        options = {"format": self.format, "retry_timeout": 0, **options}
        if self.spark is not None:  # otherwise a test's few records would never reach Spark
            options.setdefault("minPartitions", 1)
        return bookkeeper.spark.to_table(self.spark, self.uri, self.topic, self.table, **options)

    def follow(self, *steps, **options):
        """Run a following job. Each time that it has caught up, call the next step, and after the last one stop it."""
        stop, rest = threading.Event(), [lambda: None, *steps]  # a first batch is reported before its commit

        def on_progress(report):
            if not (report.lag and len(rest) <= len(steps)):
                rest.pop(0)() if rest else stop.set()

        options = {"retry_timeout": 600, "interval": 0.001, **options}
        return self.run(follow=True, stop=stop, on_progress=on_progress, **options)

    def command(self, **options):
        """Return the command that runs the job in a process of its own."""
        return job_command(self.uri, self.topic, self.table, format=self.format, **options)

    def rows(self, select="*"):
        return rows(self.table, select)

    def causes(self):
        """Return the offset and cause of each dead letter."""
        return rows(self.letters, "_offset, cause")
