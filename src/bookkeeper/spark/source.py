"""The data source behind `spark.read.format("bookkeeper")`, which PySpark discovers through `pyspark_bookkeeper`.

Every method runs in one of Spark's Python workers: `read` on the executors, the others on the driver's machine. Most of
those processes only ask for a schema or create a reader, so the client is imported lazily.

There is no `pushFilters`; the module `where` explains why.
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
from .metadata_tables.schemas import TableOptions, selects_table
from .option_table import Operation
from .options import ReadOptions
from .rows import adopt_schema, spark_schema
from .streaming.partitions import Partition
from .streaming.queries import QueryReader, RecordReader, RefusedQuery, adopt_ledger_schema
from .streaming.stream_options import StreamOptions, row_mode, selects_streams
from .streaming.typed_rows import Schemas, default_schema, read_options, stored_schemas
from .writing.sink_options import SinkOptions


class BatchReader(DataSourceReader):
    """Reads raw ledgers for `spark.read`."""

    def __init__(self, options: ReadOptions) -> None:
        self._options = options

    def partitions(self) -> list[InputPartition]:
        """Determine which entries the read covers, and split them into tasks."""
        from .planning import plan_read
        from .session import session

        options = self._options
        with plain_errors(), session(options.uri, options.configuration(), options.metadata_timeout) as connected:
            plan = connected.run(plan_read(connected.client, options, keep_snapshots=False))
        return [Partition(ranges) for ranges in plan.partitions]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one partition, on an executor."""
        from .streaming.tasks import read_ledgers

        if isinstance(partition, Partition):  # else Spark's placeholder for a read without partitions
            yield from read_ledgers(self._options, partition)


class BookKeeperDataSource(DataSource):
    """The Spark source and sink, with one row per ledger entry or stream record. See docs/spark-options.md."""

    _schemas: Schemas | None = None
    """The streams' schemas, as `schema()` looked them up. Spark pickles this object and calls `reader` on a copy."""

    @classmethod
    def name(cls) -> str:
        """Return the name for `spark.read.format`."""
        return "bookkeeper"

    def schema(self) -> StructType:
        """Return the columns of a read that declares no schema."""
        with plain_errors():
            if selects_table(self.options):
                return TableOptions.parse(self.options).spark_schema
            if selects_streams(self.options):
                # Batch or streaming is not known yet, so the options of only one of them are checked later.
                self._schemas = stored_schemas(self.options, wait=row_mode(self.options) == "typed")
                return default_schema(self.options, self._schemas)
            return spark_schema(ReadOptions.parse(self.options, Operation.LEDGERS).columns)

    def reader(self, schema: StructType) -> DataSourceReader:
        """Return the reader for `spark.read`."""
        with plain_errors():
            if selects_table(self.options):
                from .metadata_tables.scanning import TableReader

                return TableReader(TableOptions.parse(self.options).adopt(schema))
            if selects_streams(self.options):
                return RecordReader(self._stream_options(schema, streaming=False))
            return BatchReader(adopt_schema(ReadOptions.parse(self.options), schema))

    def streamReader(self, schema: StructType) -> DataSourceStreamReader:  # noqa: N802
        """Return the reader for `readStream`. Option errors are left for the reader to raise: Spark hides them here."""
        try:
            require_streaming_source()
            if selects_streams(self.options):
                return QueryReader(self._stream_options(schema, streaming=True))
            return QueryReader(adopt_ledger_schema(StreamOptions.parse(self.options, streaming=True), schema))
        except BookKeeperError as error:
            return RefusedQuery(error)

    def _stream_options(self, schema: StructType, *, streaming: bool) -> StreamOptions:
        if self._schemas is None:  # Spark does not call `schema()` for a read with `.schema(...)`
            return read_options(self.options, schema, stored_schemas(self.options), streaming=streaming, declared=True)
        return read_options(self.options, schema, self._schemas, streaming=streaming)

    def writer(self, schema: StructType, overwrite: bool) -> DataSourceWriter:
        """Return the writer for `df.write`."""
        from .writing.writers import RecordWriter, plan

        with plain_errors():
            options = SinkOptions.parse(self.options, streaming=False)
            return RecordWriter(options, plan(options, schema, overwrite), overwrite)

    def streamWriter(self, schema: StructType, overwrite: bool) -> DataSourceStreamWriter:  # noqa: N802
        """Return the writer for `writeStream`."""
        from .session import freeze_imports
        from .writing.writers import QueryWriter, plan

        freeze_imports()
        with plain_errors():
            options = SinkOptions.parse(self.options, streaming=True)
            return QueryWriter(options, plan(options, schema, overwrite), overwrite)
