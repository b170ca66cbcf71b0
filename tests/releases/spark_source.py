"""Calls the Spark data source as Spark does, without a JVM.

As a script it serves one JSON request per line, so that a test can drive the code of another release.
"""

import json
import pickle
import sys

import bookkeeper
from bookkeeper.errors import BookKeeperError
from bookkeeper.spark.session import close_idle
from bookkeeper.spark.source import BookKeeperDataSource


def rows_of(reader, partitions):
    reader, partitions = pickle.loads(pickle.dumps((reader, partitions)))
    rows = [row for each in partitions for batch in reader.read(each) for row in batch.to_pylist()]
    return sorted([row.pop("payload").decode(), *row.values()] for row in rows)


class Source:
    """Calling it returns the result of the named method, or the name of its error."""

    def __init__(self):
        self.queries = {}

    def __call__(self, method, *arguments):
        try:
            return getattr(self, method)(*arguments)
        except BookKeeperError as error:
            self.queries.clear()
            return type(error).__name__

    def query(self, options):
        if (key := json.dumps(options)) not in self.queries:
            source = BookKeeperDataSource(options)
            self.queries[key] = source.streamReader(source.schema())
        return self.queries[key]

    def path(self):
        return bookkeeper.__file__

    def restart(self):
        self.queries.clear()
        close_idle()

    def read(self, options):
        source = BookKeeperDataSource(options)
        reader = source.reader(source.schema())
        return rows_of(reader, reader.partitions())

    def initial_offset(self, options):
        return self.query(options).initialOffset()

    def latest_offset(self, options, start):
        return self.query(options).latestOffset(start, self.query(options).getDefaultReadLimit())

    def batch(self, options, start, end):
        return rows_of(self.query(options), self.query(options).partitions(start, end))


if __name__ == "__main__":
    serve = Source()
    for line in sys.stdin:
        print(json.dumps(serve(*json.loads(line))), flush=True)
