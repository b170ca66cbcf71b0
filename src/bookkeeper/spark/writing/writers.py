"""The `DataSourceWriter` classes for `df.write` and `writeStream` (spec streams §17.6).

For each micro-batch, Spark creates a writer and copies it to the tasks, but commits or aborts with a second writer in
another process. So the first writer chooses the name under which the batch's ledgers are tracked, and the commit
messages pass that name to the second. A batch write uses copies of one writer throughout.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from datetime import UTC

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql.datasource import DataSourceArrowWriter, WriterCommitMessage
from pyspark.sql.types import StructType

from ... import Namespace
from ...errors import BookKeeperError
from .. import zones
from ..compat import DataSourceStreamArrowWriter
from ..errors import JobError, OptionError, plain_errors
from ..session import Connected, namespace_session
from ..typed import SOURCE_COLUMN, stored_type
from .appending import TaskAppender
from .committing import TOPIC_OVERWRITE, commit, end_runs
from .fingerprint import read_fingerprint
from .partitioning import Partitioner, listed_topic
from .record_fields import rows_of
from .replay import MicroBatch
from .sink_options import Delivery, Layout, SinkOptions, is_typed, layout, typed_layout
from .tasks import UNCOUNTED, Batch, TaskResult, TaskWriter

log = logging.getLogger(__name__)


class TaskMessage(WriterCommitMessage):
    """Wraps a task's result as Spark's commit message."""

    def __init__(self, written: TaskResult) -> None:
        self.written = written


def plan(options: SinkOptions, schema: StructType, overwrite: bool = False) -> Layout:
    """Map a DataFrame's columns to record fields. Raises `OptionError` if the write is not supported."""
    if overwrite and options.delivery is Delivery.AT_LEAST_ONCE:
        raise OptionError("delivery=at-least-once supports neither overwrite nor outputMode complete")
    if overwrite and options.to_topics:
        raise OptionError(TOPIC_OVERWRITE)
    columns = [(field.name, field.dataType.simpleString()) for field in schema.fields]
    if is_typed(columns, options):
        return typed_layout(stored_type(schema), options)
    found = layout(columns, options)
    if options.row_mode != "kafka":
        _refuse_lost_columns(options, schema)
    if _names_its_source(schema, found.partition):
        found = replace(found, partition=None)
    overridden = options.to_topics or (options.stream and _names_its_source(schema, found.stream))
    return replace(found, stream=None) if overridden else found


def _refuse_lost_columns(options: SinkOptions, schema: StructType) -> None:
    """Raise `OptionError` for a column that would be ignored, although its values may be the user's own."""
    ignored = ("offset", "stream") if options.to_topics else ("offset",)
    for name in ignored:
        if name in schema.names and not _names_its_source(schema, name):
            raise OptionError(f"the column {name} would be lost: drop it, or set rowMode=typed to store it")


def _names_its_source(schema: StructType, column: str | None) -> bool:
    """Whether a column such as `topic` or `offset` says where the rows were read, not where they should go."""
    marked = {field.name for field in schema.fields if (field.metadata or {}).get(SOURCE_COLUMN) == field.name}
    has_kafka_position = not marked and {"partition", "offset"} <= set(schema.names)
    return column in marked or (has_kafka_position and column in ("topic", "partition", "offset"))


def _connected(options: SinkOptions) -> AbstractContextManager[Connected[Namespace]]:
    return namespace_session(options.uri, options.configuration(), options.metadata_timeout)


def _task(
    namespace: Namespace, options: SinkOptions, batch: Batch, partitions: Collection[str]
) -> TaskWriter | TaskAppender:
    if options.delivery is Delivery.AT_LEAST_ONCE:
        return TaskAppender(
            namespace,
            batch,
            compression=options.compression,
            create_streams=options.create_streams,
            max_streams=options.max_ledgers,
            timeout=options.commit_timeout,
            partitions=partitions,
        )
    return TaskWriter(
        namespace,
        batch,
        compression=options.compression,
        create_streams=options.create_streams,
        max_ledgers=options.max_ledgers,
        partitions=partitions,
    )


def _origin(options: SinkOptions, context: TaskContext) -> MicroBatch | None:
    """Return the identity of the task's micro-batch, which `strictReplay=false` needs to recognise a replay. Return
    None without that option, or outside a streaming query."""
    keys = "sql.streaming.queryId", "streaming.sql.batchId", "spark.jobGroup.id"
    query, number, run = map(context.getLocalProperty, keys)
    return MicroBatch(query, number, run) if query and number and run and not options.strict_replay else None


def _write(options: SinkOptions, columns: Layout, batch: Batch, rows: Iterator[pa.RecordBatch]) -> TaskMessage:
    """Write one task's rows and return its commit message. Aborts the task's writer on any error."""
    context = TaskContext.get()
    assert context is not None
    with plain_errors(), _connected(options) as connected:
        zone = zones.zone_named(context.getLocalProperty(zones.SETTING)) if columns.row and columns.timestamp else UTC
        topics = Partitioner(connected.client, only_topics=options.to_topics, create=options.create_streams)
        writer = _task(connected.client, options, batch, topics.partitions)
        connected.run(writer.begin())
        try:
            for some in rows:
                connected.run(writer.add(connected.run(topics.split(rows_of(some, columns, options.stream, zone)))))
            written = connected.run(writer.finish(context.partitionId()))
            origin = _origin(options, context)
            return TaskMessage(replace(written, origin=origin, topics=topics.partitions))
        except BaseException:
            try:
                connected.run(writer.abort())
            except BookKeeperError as error:
                log.warning("cleanup after a failed task is deferred: %s", error)
            raise


def _results(messages: Sequence[WriterCommitMessage | None]) -> list[TaskResult | None]:
    return [message.written if isinstance(message, TaskMessage) else None for message in messages]


def _log_appended(results: Sequence[TaskResult | None]) -> None:
    log.info("tasks appended %d rows", sum(each.rows for each in filter(None, results)))


async def _commit(
    namespace: Namespace,
    options: SinkOptions,
    columns: Layout,
    overwrite: bool,
    epoch: int,
    fingerprint: str | None,
    results: list[TaskResult | None],
) -> None:
    stream = options.stream if columns.stream is None and not options.to_topics else None
    if stream is not None and await listed_topic(namespace, stream):
        stream = None
    await commit(
        namespace,
        epoch,
        results,
        fingerprint=fingerprint,
        reset=options.reset,
        create_streams=options.create_streams,
        overwrite=overwrite,
        overwrite_unread=options.overwrite_unread,
        merge=options.merge,
        timeout=options.commit_timeout,
        skip=options.skip_epoch == epoch,
        target=None if stream is None else (stream, columns.row),
    )


def _abort(options: SinkOptions, results: list[TaskResult | None], batch: Batch | None = None) -> None:
    if options.delivery is Delivery.AT_LEAST_ONCE:
        return
    try:
        with _connected(options) as connected:
            connected.run(end_runs(connected.client, results, batch))
    except BookKeeperError as error:  # if an abort raises, Spark hides why the write failed
        log.warning("cleanup of unpublished ledgers is deferred: %s", error)


class RecordWriter(DataSourceArrowWriter):
    """The sink of `df.write`, which commits all rows atomically."""

    def __init__(self, options: SinkOptions, columns: Layout, overwrite: bool = False) -> None:
        self._options = options
        self._columns = columns
        self._overwrite = overwrite
        counted = options.epoch is not None
        self._batch = Batch(
            options.sink_id or UNCOUNTED, options.epoch or 0, uuid.uuid4().hex, None, counted, options.reset
        )

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriterCommitMessage:
        """Write one partition, on an executor."""
        return _write(self._options, self._columns, self._batch, iterator)

    def commit(self, messages: list[WriterCommitMessage | None]) -> None:
        """On Spark's driver, make the segments that the tasks wrote visible in their streams."""
        options, results = self._options, _results(messages)
        if options.delivery is Delivery.AT_LEAST_ONCE:
            _log_appended(results)
            return
        with plain_errors(), _connected(options) as connected:
            if self._overwrite and not any(each is None or each.rows or each.skipped for each in results):
                raise JobError("cannot overwrite a stream with no rows; use Namespace.truncate to empty it")
            epoch, fingerprint = self._batch.epoch, options.fingerprint
            connected.run(
                _commit(connected.client, options, self._columns, self._overwrite, epoch, fingerprint, results)
            )

    def abort(self, messages: list[WriterCommitMessage | None]) -> None:
        """After a failed write, delete the ledgers that its tasks wrote but that were not added to a stream."""
        _abort(self._options, _results(messages), self._batch)


class QueryWriter(DataSourceStreamArrowWriter):
    """The sink of a streaming query, which commits each micro-batch exactly once."""

    def __init__(self, options: SinkOptions, columns: Layout, overwrite: bool = False) -> None:
        self._options = options
        self._columns = columns
        self._overwrite = overwrite
        self._run = uuid.uuid4().hex

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriterCommitMessage:
        """Write one partition of a micro-batch, on an executor."""
        context = TaskContext.get()
        query = context.getLocalProperty("sql.streaming.queryId") if context is not None else None
        epoch = context.getLocalProperty("streaming.sql.batchId") if context is not None else None
        with plain_errors():
            if query is None or epoch is None:
                raise JobError("Spark did not pass the query id and batch id to the task")
        batch = Batch(
            self._options.sink_id or query, int(epoch), self._run, query, counted=True, reset=self._options.reset
        )
        return _write(self._options, self._columns, batch, iterator)

    def commit(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:  # noqa: N803
        """Make the segments that a micro-batch's tasks wrote visible to readers, unless the batch is a replay."""
        options, results = self._options, _results(messages)
        if options.delivery is Delivery.AT_LEAST_ONCE:
            _log_appended(results)
            return
        fingerprint = read_fingerprint(options.checkpoint, batchId)
        with plain_errors(), _connected(options) as connected:
            connected.run(
                _commit(connected.client, options, self._columns, self._overwrite, batchId, fingerprint, results)
            )

    def abort(self, messages: list[WriterCommitMessage | None], batchId: int) -> None:  # noqa: ARG002, N803
        """Delete the uncommitted ledgers that a failed batch's tasks reported. The next batch deletes any others."""
        _abort(self._options, _results(messages))
