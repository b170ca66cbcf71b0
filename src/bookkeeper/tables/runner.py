"""Runs a batch's tasks, in the driver or on Spark."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import NamedTuple, TypeVar

from pyspark.sql import SparkSession

from ..errors import BookKeeperError
from ..spark.errors import JobError, OptionError, StreamLossError
from ..spark.jobs.running import dataframe_job, is_connect, map_tasks, parallelism, spark_errors
from .failures import (
    ClusterError,
    RefusalError,
    RegistryUnavailableError,
    TransientError,
    classified,
    is_cluster_outage,
    is_transient,
)

log = logging.getLogger(__name__)

T = TypeVar("T")
R = TypeVar("R")

DRIVER_BYTES = 4 << 20
"""The input up to which tasks cost less than starting a Spark job for them."""
SPARK_ATTEMPTS = 5
"""How often tasks are run that fail for an unknown reason, such as a killed worker."""
_INHERITED = ("jobGroup.id", "job.description", "job.interruptOnCancel", "job.tags", "scheduler.pool")


class TaskRunner:
    """Implements `RunTasks` for any thread. Spark's jobs get the group and the pool of the thread that creates it."""

    def __init__(self, spark: SparkSession | None, *, always_spark: bool) -> None:
        self._spark, self._always_spark = spark, always_spark
        self._closed, self._memory = False, threading.Lock()
        self._properties = {}
        if spark is not None and not is_connect(spark):
            found = {f"spark.{name}": spark.sparkContext.getLocalProperty(f"spark.{name}") for name in _INHERITED}
            self._properties = {name: value for name, value in found.items() if value is not None}

    def close(self) -> None:
        """Start no more tasks, so that the batches in flight end soon."""
        self._closed = True

    def __call__(self, units: Sequence[T], work: Callable[[T], R], size: float) -> list[R]:
        if self._spark is None or not units:
            with self._memory if size > DRIVER_BYTES else nullcontext():
                return self._in_driver(units, work)
        if size <= DRIVER_BYTES and not self._always_spark:
            with suppress(RegistryUnavailableError):  # perhaps only the executors can reach it
                return self._in_driver(units, work)
        return _results(dataframe_job(self._on_spark)(self._spark, units, work))

    def parallelism(self) -> int:
        """Return the session's present parallelism, which grows with its executors."""
        if self._spark is None:
            return 1
        with self._spark_errors():
            return parallelism(self._spark)

    def _check_open(self) -> None:
        if self._closed:
            raise JobError("the job is ending")

    def _in_driver(self, units: Sequence[T], work: Callable[[T], R]) -> list[R]:
        results: list[R] = []
        for unit in units:
            self._check_open()
            results += _results([_attempt(work, unit)])
        return results

    def _on_spark(self, spark: SparkSession, units: Sequence[T], work: Callable[[T], R]) -> list[R | _Failure]:
        for remaining in reversed(range(SPARK_ATTEMPTS)):
            self._check_open()
            try:
                return self._map(spark, units, work)
            except JobError as error:
                if not remaining:
                    self._map(spark, [0], abs)  # a session that can run no task at all needs a restart, not a retry
                    raise TransientError(str(error)) from error
                log.warning("running the tasks again: %s", error)
        raise AssertionError("unreachable")

    def _map(self, spark: SparkSession, units: Sequence[T], work: Callable[[T], R]) -> list[R | _Failure]:
        with self._spark_errors():
            for name, value in self._properties.items():
                spark.sparkContext.setLocalProperty(name, value)
            return map_tasks(spark, units, partial(_attempt, work))

    @contextmanager
    def _spark_errors(self) -> Iterator[None]:
        try:
            with spark_errors():
                yield
        except (OSError, AttributeError) as error:  # the JVM has ended, or the context was stopped
            raise JobError(f"Spark has stopped: {error}") from error


class _Failure(NamedTuple):
    error: BookKeeperError


def _attempt(work: Callable[[T], R], unit: T) -> R | _Failure:
    """Run a task and return its error, which Spark would reduce to text after repeating the task in vain."""
    try:
        return work(unit)
    except Exception as raised:
        error = classified(raised)
        if is_cluster_outage(error):
            return _Failure(ClusterError(str(error)))
        if not isinstance(raised, BookKeeperError | OSError):
            log.warning("a task has failed", exc_info=True)
        portable = isinstance(error, OptionError | StreamLossError | TransientError | RefusalError)
        return _Failure(error if portable else JobError(str(error)))


def _results(results: Sequence[R | _Failure]) -> list[R]:
    if failures := [each.error for each in results if isinstance(each, _Failure)]:
        raise min(failures, key=is_transient)
    return [each for each in results if not isinstance(each, _Failure)]
