"""Writes records for the job `to_table`, and reads its tables with DuckDB, which shares no code with the writers."""

import json
import sys
from functools import cache
from importlib.resources import files
from pathlib import Path

import duckdb

import bookkeeper.spark
from bookkeeper import KeyedRecord

FORMATS = ("delta", "iceberg")
UPDATES = ("copy-on-write", "merge-on-read")


@cache
def engine():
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
        return bookkeeper.spark.to_table(self.spark, self.uri, self.topic, self.table, **options)

    def command(self, **options):
        """Return the command that runs the job in a process of its own."""
        return job_command(self.uri, self.topic, self.table, format=self.format, **options)

    def rows(self, select="*"):
        return rows(self.table, select)

    def causes(self):
        """Return the offset and cause of each dead letter."""
        return rows(self.letters, "_offset, cause")
