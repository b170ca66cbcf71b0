"""The data source `bookkeeper`: `spark.read.format("bookkeeper")`.

PySpark finds it without a call, because the package `pyspark_bookkeeper` has a `DefaultSource`. Every method here runs
in a Python worker of Spark: the constructor, `schema` and `partitions` on the driver's machine, `read`
on the executors. What a task needs travels in its partition and in the pickled reader.

Of one query Spark starts several such processes, one after the other, of which most ask for a schema or make a reader:
the client, and all that it needs, is imported where it is used.

The reader takes no filters from Spark (`pushFilters`): Spark keeps one plan for each `load()`, and the filters of one
query would decide what another query on the same DataFrame reads. `where` does the same where it is safe, at load time.
"""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa
from pyspark.sql.datasource import (
    DataSource,
    DataSourceReader,
    DataSourceStreamReader,
    DataSourceStreamWriter,
    DataSourceWriter,
    InputPartition,
)
from pyspark.sql.types import StructType

from ..errors import BookKeeperError
from .compat import require_streaming_source
from .errors import plain_errors
from .option_table import Operation
from .options import ReadOptions
from .rows import adopt_schema, spark_schema
from .streaming.partitions import Partition
from .streaming.queries import QueryReader, RecordReader, RefusedQuery, adopt_ledger_schema
from .streaming.stream_options import StreamOptions, is_of_streams, row_mode
from .streaming.typed_rows import Schemas, default_schema, read_options, stored_schemas
from .tables.schemas import TableOptions, is_of_tables
from .writing.sink_options import SinkOptions


class BatchReader(DataSourceReader):
    """Reads ledgers in parallel."""

    def __init__(self, options: ReadOptions) -> None:
        self._options = options

    def partitions(self) -> list[InputPartition]:
        """Plans the read: one partition a task."""
        from .planning import plan_read
        from .session import session

        options = self._options
        with plain_errors(), session(options.uri, options.configuration(), options.metadata_timeout) as connected:
            plan = connected.run(plan_read(connected.client, options, keep_snapshots=False))
        return [Partition(ranges) for ranges in plan.partitions]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """A task's rows."""
        from .streaming.tasks import read_ledgers

        if isinstance(partition, Partition):  # else Spark's placeholder for a read without partitions
            yield from read_ledgers(self._options, partition)


class BookKeeperDataSource(DataSource):
    """Ledgers as rows, an entry each, and streams, a record each. Options: see `options`, and docs/spark.md."""

    _schemas: Schemas | None = None
    """What `schema` has looked up. Spark pickles this object and calls `reader` on a copy."""

    @classmethod
    def name(cls) -> str:
        """What to say to `spark.read.format`."""
        return "bookkeeper"

    def schema(self) -> StructType:
        """The columns asked for."""
        with plain_errors():
            if is_of_tables(self.options):
                return TableOptions.parse(self.options).spark_schema
            if is_of_streams(self.options):
                # Spark does not say yet whether it reads once or on and on: what goes with only one comes out later.
                self._schemas = stored_schemas(self.options, wait=row_mode(self.options) == "typed")
                return default_schema(self.options, self._schemas)
            return spark_schema(ReadOptions.parse(self.options, Operation.LEDGERS).columns)

    def reader(self, schema: StructType) -> DataSourceReader:
        """For a batch read."""
        with plain_errors():
            if is_of_tables(self.options):
                from .tables.scanning import TableReader

                return TableReader(TableOptions.parse(self.options).adopt(schema))
            if is_of_streams(self.options):
                return RecordReader(self._stream_options(schema, streaming=False))
            return BatchReader(adopt_schema(ReadOptions.parse(self.options), schema))

    def streamReader(self, schema: StructType) -> DataSourceStreamReader:  # noqa: N802
        """For `readStream`. What is wrong the reader tells: of an error that is raised here Spark tells another."""
        try:
            require_streaming_source()
            if is_of_streams(self.options):
                return QueryReader(self._stream_options(schema, streaming=True))
            return QueryReader(adopt_ledger_schema(StreamOptions.parse(self.options, streaming=True), schema))
        except BookKeeperError as error:
            return RefusedQuery(error)

    def _stream_options(self, schema: StructType, *, streaming: bool) -> StreamOptions:
        schemas = stored_schemas(self.options) if self._schemas is None else self._schemas
        return read_options(self.options, schema, schemas, streaming=streaming)

    def writer(self, schema: StructType, overwrite: bool) -> DataSourceWriter:
        """For `df.write`."""
        from .writing.writers import RecordWriter, plan

        with plain_errors():
            options = SinkOptions.parse(self.options, streaming=False)
            return RecordWriter(options, plan(options, schema, overwrite), overwrite)

    def streamWriter(self, schema: StructType, overwrite: bool) -> DataSourceStreamWriter:  # noqa: N802
        """For `writeStream`."""
        from .writing.writers import QueryWriter, plan

        with plain_errors():
            options = SinkOptions.parse(self.options, streaming=True)
            return QueryWriter(options, plan(options, schema, overwrite), overwrite)
