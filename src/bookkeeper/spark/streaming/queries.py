"""Spark's reader interfaces for batch reads of streams and for streaming queries (spec streams §17.3, §17.4).

Some of Spark's processes only create a reader and pickle it. The client is imported lazily, so that they start quickly.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, DataSourceStreamReader, InputPartition
from pyspark.sql.types import StructType

from ...errors import BookKeeperError
from ..compat import SupportsTriggerAvailableNow
from ..errors import plain_errors
from ..rows import adopt_schema
from .offsets import LEDGERS, Offset
from .partitions import Partition
from .stream_options import StreamOptions

if TYPE_CHECKING:
    from pyspark.sql.streaming.datasource import ReadLimit

    from ..session import Connected
    from .planner import Planner

T = TypeVar("T")


class _Driver:
    """Runs a query's asynchronous micro-batch planning for the synchronous calls of Spark's driver."""

    def __init__(self, options: StreamOptions) -> None:
        self._options = options
        self._planner: Planner | None = None
        self._client: object = None

    def run(self, work: Callable[[Planner], Coroutine[Any, Any, T]]) -> T:
        from .ledger_planner import LedgerPlanner
        from .stream_planner import StreamPlanner

        with plain_errors(), _connected(self._options) as connected:
            if self._planner is None or self._client is not connected.client:  # an idle connection was closed
                kind = LedgerPlanner if self._options.kind == LEDGERS else StreamPlanner
                planner = kind(connected.client, self._options)
                planner.target = None if self._planner is None else self._planner.target
                self._planner, self._client = planner, connected.client
            return connected.run(work(self._planner))


def _connected(options: StreamOptions) -> AbstractContextManager[Connected[Any]]:
    from ..session import namespace_session, session

    reads = options.reads
    if options.kind == LEDGERS:
        return session(reads.uri, reads.configuration(), reads.metadata_timeout)
    return namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout)


def _read(options: StreamOptions, partition: InputPartition) -> Iterator[pa.RecordBatch]:
    from .tasks import read_ledgers, read_streams

    if not isinstance(partition, Partition):  # Spark's placeholder for a read without partitions
        return iter(())
    return read_ledgers(options.reads, partition) if options.kind == LEDGERS else read_streams(options, partition)


class RecordReader(DataSourceReader):
    """Reads streams for `spark.read`, between a starting and an ending position."""

    def __init__(self, options: StreamOptions) -> None:
        self._options = options

    def partitions(self) -> list[InputPartition]:
        """Determine which records the read covers, and split them into tasks."""
        from .stream_planner import StreamPlanner

        with plain_errors(), _connected(self._options) as connected:
            return list(connected.run(StreamPlanner(connected.client, self._options).batch_partitions()))

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Return the rows of one partition, on an executor."""
        return _read(self._options, partition)


class _Idle(NamedTuple):
    """The offset at which a query has nothing to read, and until when. Spark asks a hundred times a second."""

    offset: dict[str, Any]
    until: float


class QueryReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads streams or raw ledgers for `spark.readStream`."""

    def __init__(self, options: StreamOptions) -> None:
        self._options = options
        self._driver = _Driver(options)
        self._committed: dict[str, Any] | None = None
        self._idle: _Idle | None = None
        self._latest: dict[str, Any] | None = None
        """The end of each stream or ledger at the last poll, for the progress report."""
        self._resumed = False

    def _resume(self, start: Offset) -> None:
        """Check a restarted query's subscriber, before a commit overwrites the evidence."""
        if not (self._resumed or start.first or self._options.source_id is None):
            self._driver.run(lambda planner: planner.check_subscriber(start))
        self._resumed = True

    def initialOffset(self) -> dict[str, Any]:  # noqa: N802
        """Return where a new query starts."""
        return self._driver.run(lambda planner: planner.initial_offset()).to_json()

    def getDefaultReadLimit(self) -> ReadLimit:  # noqa: N802
        """Return a micro-batch size limit for Spark, which accepts only one. `Planner` enforces all configured ones."""
        from pyspark.sql.streaming.datasource import ReadAllAvailable, ReadMaxBytes, ReadMaxRows, ReadMinRows

        limits = self._options.limits
        if limits.none:
            least = self._options.patience.entries
            return ReadMinRows(least) if least else ReadAllAvailable()
        rows = limits.entries or limits.records
        return ReadMaxRows(rows) if rows is not None else ReadMaxBytes(limits.bytes or 1)

    def prepareForTriggerAvailableNow(self) -> None:  # noqa: N802
        """Make the query stop at the data that exists now."""
        self._idle = None
        self._driver.run(lambda planner: planner.fix_target())

    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> dict[str, Any]:  # noqa: N802
        """Return where the next batch ends, or `start` if there is nothing to read."""
        from pyspark.sql.streaming.datasource import ReadAllAvailable

        if self._idle is not None and self._idle.offset == start and time.monotonic() < self._idle.until:
            return start
        with plain_errors():
            begin = Offset.from_json(start)
        self._resume(begin)

        async def plan(planner: Planner) -> dict[str, Any]:
            self._idle = None
            end = await planner.query_offset(begin, limited=not isinstance(limit, ReadAllAvailable))
            reported, self._latest = await planner.reported(end)
            if end is not begin:
                return reported
            if seconds := planner.idle_seconds(begin):
                self._idle = _Idle(start, time.monotonic() + seconds)
            return start  # Spark compares the text, which another release may have written

        end = self._driver.run(plan)
        if not begin.first:  # Spark plans a batch only after the previous one has succeeded
            self.commit(start)
        return end

    def reportLatestOffset(self) -> dict[str, Any] | None:  # noqa: N802
        """Return the last known end of each stream or ledger, for the query's progress report."""
        if self._latest is not None:
            return self._latest
        return self._driver.run(lambda planner: planner.available_offset()).to_json()

    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> list[InputPartition]:
        """Return the tasks of a batch. The same offsets give the same rows."""
        with plain_errors():
            begin, stop = Offset.from_json(start), Offset.from_json(end)
        self._resume(begin)
        partitions = self._driver.run(lambda planner: planner.partitions(begin, stop))
        self._driver.run(lambda planner: planner.commit(begin.start_for(stop)))
        self._driver.run(lambda planner: planner.check_deletions(begin, stop))  # the commit shows the profile's role
        return list(partitions)

    def commit(self, end: dict[str, Any]) -> None:
        """Store a finished batch's end as the position of the stream subscriber that the option `sourceId` names. Spark
        calls this with a delay, and never for a query's last batch."""
        if self._options.source_id is None or end == self._committed:
            return
        self._committed = end
        with plain_errors():
            reached = Offset.from_json(end)
        self._driver.run(lambda planner: planner.commit(reached))

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Return the rows of one partition, on an executor."""
        return _read(self._options, partition)

    def __getstate__(self) -> dict[str, Any]:
        """Pickle only the options: the planning state and the cluster connection stay on Spark's driver."""
        return {"_options": self._options}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__init__(state["_options"])  # type: ignore[misc]


class RefusedQuery(DataSourceStreamReader):
    """A stand-in reader that raises the error for invalid options, because Spark hides errors from `streamReader`."""

    def __init__(self, error: BookKeeperError) -> None:
        self._error = error

    def initialOffset(self) -> dict[str, Any]:  # noqa: N802
        with plain_errors():
            raise self._error

    def latestOffset(self, start: object = None, limit: object = None) -> dict[str, Any]:  # noqa: N802, ARG002
        return self.initialOffset()

    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> list[InputPartition]:  # noqa: ARG002
        self.initialOffset()
        return []

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:  # noqa: ARG002
        """Raise the error that the query's invalid options caused, instead of reading any rows."""
        with plain_errors():
            raise self._error


def adopt_ledger_schema(options: StreamOptions, schema: StructType) -> StreamOptions:
    """Return streaming options that select the ledger columns given with `.schema(...)`. Raises `OptionError`."""
    reads = adopt_schema(options.reads, schema)
    return replace(options, reads=reads, columns=reads.columns)
