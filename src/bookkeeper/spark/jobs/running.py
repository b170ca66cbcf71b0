"""Runs jobs on Spark: distributes units of work, reports progress and converts errors.

A job plans on the driver, gives each unit to one task, and gets the results as a DataFrame. Tasks count their progress
in accumulators, which the driver polls.
"""

from __future__ import annotations

import pickle
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Any, TypeVar, cast

import pyarrow as pa
from py4j.protocol import Py4JError
from pyspark import RDD, StorageLevel
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from ..errors import JobError, from_spark, plain_errors
from ..files import HADOOP, storage_settings
from ..options import ReadOptions
from ..session import Session, session, session_once

T = TypeVar("T")
R = TypeVar("R")
Job = TypeVar("Job", bound=Callable[..., Any])

POLL_SECONDS = 0.25
_STORE_KEYS = (
    r"^(spark\.hadoop\.)?fs\.(s3a\.(bucket\..+\.)?(endpoint|access\.|secret\.|session\.|aws\.|connection\.ssl)"
    r"|azure\.account\.key\.)"
)


@dataclass(frozen=True)
class JobProgress:
    """The progress of a running job."""

    rows: int
    total_rows: int
    bytes: int
    total_bytes: int
    seconds: float

    @property
    def eta(self) -> float | None:
        """The estimated seconds remaining at the average rate, or None before any progress."""
        done, total = (self.bytes, self.total_bytes) if self.total_bytes else (self.rows, self.total_rows)
        if not done:
            return None
        return max(0.0, self.seconds * (total - done) / done)


OnProgress = Callable[[JobProgress], None]
"""Called with a job's progress a few times a second, on a thread of its own."""


def spark_job(job: Job) -> Job:
    """Decorate a job whose first argument is the Spark session, or None to run without Spark.

    Refuses Spark Connect before the job changes anything, activates the session in the calling thread, and gives the
    session's S3 settings to the driver and the tasks.
    """

    @wraps(job)
    def run(spark: SparkSession | None, *arguments: Any, **options: Any) -> Any:
        if spark is None:
            return job(spark, *arguments, **options)
        if is_connect(spark):
            raise JobError("this job cannot run on Spark Connect: use a classic Spark session or `bookkeeper spark`")
        with _activated(spark):
            return job(spark, *arguments, **options)

    return cast(Job, run)


def dataframe_job(job: Job) -> Job:
    """Decorate a job so that it uses the session's S3 settings. Unlike `spark_job`, this allows Spark Connect."""

    @wraps(job)
    def run(spark: SparkSession, *arguments: Any, **options: Any) -> Any:
        if not is_connect(spark):
            return spark_job(job)(spark, *arguments, **options)
        with spark_errors():
            settings = {key: value for key, value in spark.conf.getAll.items() if re.match(_STORE_KEYS, key)}
        with storage_settings(settings):  # Spark itself passes those that start with `spark.` to the tasks
            return job(spark, *arguments, **options)

    return cast(Job, run)


def parallelism(spark: SparkSession) -> int:
    """Return Spark's default parallelism. Spark Connect does not expose it, so there a small job measures it."""
    if is_connect(spark):
        return int(spark.range(1).selectExpr("spark_partition_id()").collect()[0][0]) + 1  # the last one has the row
    return spark.sparkContext.defaultParallelism


def task_rows(
    spark: SparkSession, units: Sequence[T], work: Callable[[T], Iterable[pa.RecordBatch]], schema: StructType | str
) -> DataFrame:
    """Run `work` on each item of `units` in its own task, and return the rows in order as a DataFrame. Needs no RDD."""
    packed = list(map(pickle.dumps, units))  # every task receives all units, and unpacks only its own

    def run(numbers: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        with plain_errors():
            for number in [number for batch in numbers for number in batch.column(0).to_pylist()]:
                yield from work(pickle.loads(packed[number]))

    return spark.range(0, len(units), 1, len(units)).mapInArrow(run, schema)


def map_tasks(spark: SparkSession, units: Sequence[T], work: Callable[[T], R]) -> list[R]:
    """Run `work` on each item of `units` in a Spark task of its own, and return the results in order."""
    rows = task_rows(spark, units, lambda unit: [pa.record_batch({"r": [pickle.dumps(work(unit))]})], "r binary")
    return [pickle.loads(row[0]) for row in rows.collect()]


def is_connect(spark: SparkSession) -> bool:
    """Whether the session is a Spark Connect client."""
    return type(spark).__module__.startswith("pyspark.sql.connect")


@contextmanager
def _activated(spark: SparkSession) -> Iterator[None]:
    context, session = spark.sparkContext, spark._jsparkSession
    sessions = getattr(spark._jvm, "org.apache.spark.sql.SparkSession")
    active, settings = sessions.getActiveSession(), _store_settings(session)
    before: dict[str, Any] = {key: context.getLocalProperty(key) for key in settings}
    sessions.setActiveSession(session)  # Spark finds Python data sources only through the thread's active session
    try:
        for key, value in settings.items():
            context.setLocalProperty(key, value)
        with storage_settings(settings):
            yield
    finally:
        for key, value in before.items():
            context.setLocalProperty(key, value)
        if active.isDefined():
            sessions.setActiveSession(active.get())


def _store_settings(session: Any) -> dict[str, str]:
    """Collect the stores' settings of core-site.xml and of Spark's context and session, under `spark.hadoop.` keys."""
    found = dict(session.sessionState().newHadoopConf().getValByRegex(_STORE_KEYS))
    # Spark's own readers use the unprefixed key, so it wins.
    return {HADOOP + key.removeprefix(HADOOP): found[key] for key in sorted(found, reverse=True)}


class Counter:
    """Counts a job's rows and bytes across all its tasks."""

    def __init__(self, spark: SparkSession) -> None:
        context = spark.sparkContext
        self._rows = context.accumulator(0)
        self._bytes = context.accumulator(0)

    def add(self, rows: int, size: int) -> None:
        """Add processed rows and bytes. Called in tasks."""
        self._rows.add(rows)
        self._bytes.add(size)

    @property
    def rows(self) -> int:
        """The rows processed so far. Readable only on Spark's driver."""
        return int(self._rows.value)

    @property
    def bytes(self) -> int:
        """The bytes processed so far. Readable only on Spark's driver."""
        return int(self._bytes.value)


def connected(options: ReadOptions) -> AbstractContextManager[Session]:
    """Connect a ledger client on Spark's driver for the duration of a `with` block."""
    return session_once(options.uri, options.configuration(), options.metadata_timeout)


def on_units(
    spark: SparkSession,
    units: Sequence[T],
    work: Callable[[Session, T], Iterator[tuple[Any, ...]]],
    options: ReadOptions,
    schema: StructType | str,
) -> DataFrame:
    """Return a lazy DataFrame that runs `work` on each item of `units` in its own task, and has the rows yielded."""
    if not units:
        return spark.createDataFrame([], schema)

    def run(here: Session, mine: Iterable[T]) -> Iterator[tuple[Any, ...]]:
        for unit in mine:
            yield from work(here, unit)

    return on_parts(spark, spark.sparkContext.parallelize(list(units), len(units)), run, options, schema)


def on_parts(
    spark: SparkSession,
    parts: RDD[T],
    work: Callable[[Session, Iterable[T]], Iterator[tuple[Any, ...]]],
    options: ReadOptions,
    schema: StructType | str,
) -> DataFrame:
    """Return a lazy DataFrame of the rows that `work(session, elements)` yields for each RDD partition."""

    def run(mine: Iterable[T]) -> Iterator[tuple[Any, ...]]:
        with plain_errors(), session(options.uri, options.configuration(), options.metadata_timeout) as here:
            yield from work(here, mine)

    return spark.createDataFrame(parts.mapPartitions(run), schema, verifySchema=False)


def materialize(frame: DataFrame) -> DataFrame:
    """Compute a DataFrame now and cache its rows."""
    kept = frame.persist(StorageLevel.MEMORY_AND_DISK)
    kept.count()
    return kept


@contextmanager
def watched(counter: Counter, total_rows: int, total_bytes: int, on_progress: OnProgress | None) -> Iterator[None]:
    """Report the progress of the Spark job in the `with` block, and convert its errors to `JobError`."""
    done = threading.Event()
    started = time.monotonic()

    def report() -> None:
        assert on_progress is not None
        rows, size = counter.rows, counter.bytes
        on_progress(JobProgress(rows, total_rows, size, total_bytes, time.monotonic() - started))

    def watch() -> None:
        while not done.wait(POLL_SECONDS):
            report()
        report()

    watcher = threading.Thread(target=watch, name="bookkeeper-progress", daemon=True) if on_progress else None
    if watcher is not None:
        watcher.start()
    try:
        with spark_errors():
            yield
    finally:
        done.set()
        if watcher is not None:
            watcher.join()


@contextmanager
def spark_errors() -> Iterator[None]:
    """Convert Spark's exceptions on the driver to a `JobError` that names the root cause."""
    try:
        yield
    except (PySparkException, Py4JError) as error:
        raise from_spark(error) from error
