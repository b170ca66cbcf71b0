"""Runs the job that writes tables: the loop over topics and batches, retries, and progress."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

from pyspark.sql import SparkSession

from .... import Namespace, SchemaError
from ....errors import BookieRequestError, BookKeeperError
from ....streams.rows.ddl import parse_columns
from ....streams.rows.types import DataType
from ....streams.rows.vectors import arrow_type
from ....streams.topics.catalog import Topics
from ....streams.topics.errors import TopicNotFoundError
from ...errors import JobError, OptionError, ReplicasUnavailableError, StreamLossError, is_outage
from ...session import Connected, namespace_session
from ...streaming.subscription import Subscription
from ...typed import stored_type
from ..running import dataframe_job, map_tasks, spark_errors
from .columns import NO_FIELDS, RECORD_COLUMNS, column_type
from .formats import CommitConflictError
from .pipeline import Pipeline
from .plan import TablePlan, TableReport
from .registry import Registry, RegistryUnavailableError
from .source import Source, read_options

log = logging.getLogger(__name__)

T = TypeVar("T")
R = TypeVar("R")
OnReport = Callable[[TableReport], None]

RETRY_ONCE, RETRY_FOLLOWING = 300.0, 86_400.0
"""The default seconds for which a job retries without any success."""
FIRST_PAUSE, LONGEST_PAUSE = 0.5, 30.0
SPARK_ATTEMPTS = 5
"""How often tasks are run that fail for an unknown reason, such as a killed worker."""
_TOTALS = ("records", "dead_letters", "batches", "lag", "files", "unavailable_values", "doubtful_nulls")


@dataframe_job
def to_table(
    spark: SparkSession | None,
    plan: TablePlan,
    on_progress: OnReport | None = None,
    stop: threading.Event | None = None,
) -> TableReport:
    """Run the job until it has read what the source had at its start, or with `plan.follow` until `stop` is set."""
    try:
        return _Job(spark, plan, on_progress, stop or threading.Event()).run()
    except OSError as error:
        raise JobError(f"table {plan.table}: {error}") from error


def check_source(plan: TablePlan) -> None:
    """Raise what the job would for an unreachable store or a missing source, without starting Spark."""
    options = read_options(plan)
    if not options.wait_for_streams:
        reads = options.reads
        with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as connected:
            if plan.pattern:
                _matching_topics(connected, plan)
            else:
                Source(connected, options).end(acknowledged=False)


def _matching_topics(connected: Connected[Namespace], plan: TablePlan) -> list[str]:
    topics = Topics(connected.client)
    names = list(filter(Subscription(pattern=plan.source).has_topic, connected.run(topics.names())))
    found = sorted(topic.name for topic in connected.run(topics.find(names)))
    if not (found or plan.follow):
        raise TopicNotFoundError(f"no topic matches {plan.source}; the pattern must match a whole name")
    return found


class _Job:
    def __init__(
        self, spark: SparkSession | None, plan: TablePlan, on_progress: OnReport | None, stop: threading.Event
    ) -> None:
        self._plan, self._on_progress, self._stop = plan, on_progress, stop
        self._started, self._reads = time.monotonic(), read_options(plan).reads
        self._failing_since: float | None = None
        if plan.registry is not None:
            Registry(plan.registry).close()  # fails now for invalid settings
        with spark_errors():
            self._declared, self._run = _declared(spark, plan.schema), partial(_run_tasks, spark)
        self._pipelines = {} if plan.pattern else {plan.source: self._pipeline(plan)}
        self._due: dict[str, float] = {}
        """When each source gets its next step. It is infinite once a single run has finished with it."""

    def _pipeline(self, plan: TablePlan) -> Pipeline:
        return Pipeline(plan, self._declared, self._run, self._notify, shared=self._plan.pattern)

    def run(self) -> TableReport:
        with ExitStack() as stack:
            if self._plan.metrics is not None:
                from .metrics import serving

                stack.enter_context(serving(self._plan.metrics, self._measurements))
            self._run_with_retries()
        return self._report()

    def _run_with_retries(self) -> None:
        plan, reads, connected_once = self._plan, self._reads, False
        default = RETRY_FOLLOWING if plan.follow else RETRY_ONCE
        timeout = default if plan.retry_timeout is None else plan.retry_timeout
        while True:
            try:
                with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as connected:
                    connected_once = True
                    return self._run_rounds(connected)
            except (BookKeeperError, OSError) as error:
                self._failing_since = self._failing_since or time.monotonic()
                waited = time.monotonic() - self._failing_since
                if not (connected_once and _is_transient(error)) or waited >= timeout:
                    raise
                log.warning("retrying: %s", error)
                for pipeline in self._pipelines.values():
                    pipeline.reset()
                if self._stop.wait(min(FIRST_PAUSE + waited, LONGEST_PAUSE, timeout - waited)):
                    return None

    def _run_rounds(self, connected: Connected[Namespace]) -> None:
        while True:
            if self._plan.pattern and (self._plan.follow or not self._due):
                self._discover(connected)
            self._round(connected)
            self._failing_since = None
            pause = min(self._due.values(), default=time.monotonic() + self._plan.interval) - time.monotonic()
            if pause == math.inf or self._stop.wait(pause):
                return

    def _discover(self, connected: Connected[Namespace]) -> None:
        for topic in _matching_topics(connected, self._plan):
            if topic not in self._pipelines:
                plan = self._plan.for_topic(topic)
                for other in (each.plan for each in self._pipelines.values()):
                    if same := {plan.table, plan.dead_letters} & {other.table, other.dead_letters} - {None}:
                        raise OptionError(
                            f"the topics {other.source} and {topic} would share {same.pop()}; change the pattern"
                        )
                self._pipelines[topic] = self._pipeline(plan)

    def _round(self, connected: Connected[Namespace]) -> None:
        """Give a step to each source that is due. A failure is raised after the others have had theirs."""
        started, failures = time.monotonic(), []
        for name, pipeline in self._pipelines.items():
            if self._due.setdefault(name, started) > started:
                continue
            try:
                more = pipeline.step(connected)
                pipeline.clean(now=self._stop.is_set() or not (more or self._plan.follow))
                self._due[name] = started + (0 if more else self._plan.interval if self._plan.follow else math.inf)
            except (BookKeeperError, OSError) as error:
                failures.append(error)
                if self._plan.pattern:
                    log.warning("topic %s: %s", name, error)
            if self._stop.is_set():
                break
        if failures:
            raise min(failures, key=_is_transient)

    def _measurements(self) -> dict[str, tuple[TableReport, float]]:
        return {name: (each.report, each.succeeded) for name, each in self._pipelines.copy().items()}

    def _report(self) -> TableReport:
        seconds, tables = (
            time.monotonic() - self._started,
            {name: each.report for name, each in self._pipelines.items()},
        )
        if not self._plan.pattern:
            return replace(tables[self._plan.source], seconds=seconds)
        totals: dict[str, Any] = {name: sum(getattr(each, name) for each in tables.values()) for name in _TOTALS}
        changes = tuple(f"{name}: {change}" for name, each in tables.items() for change in each.schema_changes)
        return TableReport(seconds=seconds, schema_changes=changes, tables=tables, **totals)

    def _notify(self) -> None:
        if self._on_progress is not None:
            self._on_progress(self._report())


def _declared(spark: SparkSession | None, schema: str | None) -> DataType:
    if not schema:
        return NO_FIELDS
    try:
        given = parse_columns(schema) if spark is None else stored_type(spark.createDataFrame([], schema).schema)
    except SchemaError as error:
        raise OptionError(f"invalid schema: {error}") from None
    row = column_type(arrow_type(given))
    if reserved := [name for name, _ in row.fields if name.lower() in RECORD_COLUMNS]:
        raise OptionError(f"the column {reserved[0]} describes the record, and cannot be declared")
    return row


class _TransientError(JobError):
    """A task has failed for a reason that may pass."""


def _is_transient(error: BaseException) -> bool:
    kinds = (
        _TransientError,
        CommitConflictError,
        RegistryUnavailableError,
        ReplicasUnavailableError,
        BookieRequestError,
    )
    if isinstance(error, OSError):
        return not isinstance(error, PermissionError | NotADirectoryError | FileExistsError)
    return isinstance(error, kinds) or is_outage(error)


class _Failure(NamedTuple):
    error: BookKeeperError


def _attempt(work: Callable[[T], R], unit: T) -> R | _Failure:
    """Run a task and return its error, which Spark would reduce to text after repeating the task in vain."""
    try:
        return work(unit)
    except (BookKeeperError, OSError) as error:
        if _is_transient(error):
            return _Failure(_TransientError(str(error)))
        return _Failure(error if isinstance(error, OptionError | StreamLossError) else JobError(str(error)))


def _run_tasks(spark: SparkSession | None, units: Sequence[T], work: Callable[[T], R]) -> list[R]:
    results = [_attempt(work, unit) for unit in units] if spark is None or not units else _on_spark(spark, units, work)
    if failures := [each.error for each in results if isinstance(each, _Failure)]:
        raise min(failures, key=_is_transient)
    return [each for each in results if not isinstance(each, _Failure)]


def _on_spark(spark: SparkSession, units: Sequence[T], work: Callable[[T], R]) -> list[R | _Failure]:
    for remaining in reversed(range(SPARK_ATTEMPTS)):
        try:
            with spark_errors():
                return map_tasks(spark, units, partial(_attempt, work))
        except JobError as error:
            if not remaining:
                raise
            log.warning("running the tasks again: %s", error)
    raise AssertionError("unreachable")
