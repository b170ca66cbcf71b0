"""Runs the job that writes tables: schedules each table's steps, retries them, and reports progress.

Tables share nothing but the connection, the tasks' runner and their `Siblings`. Each has at most one step in flight,
and only the thread that called the job changes a schedule.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from contextvars import copy_context
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from pyspark.sql import SparkSession

from .. import Namespace, SchemaError
from ..errors import BookKeeperError
from ..spark.errors import JobError, OptionError
from ..spark.jobs.running import dataframe_job, spark_errors
from ..spark.session import Connected, namespace_session
from ..spark.streaming.subscription import Subscription
from ..spark.typed import stored_type
from ..streams.rows.ddl import parse_columns
from ..streams.rows.types import DataType
from ..streams.rows.vectors import arrow_type
from ..topics.catalog import Topics
from ..topics.errors import TopicNotFoundError
from .columns import NO_FIELDS, RECORD_COLUMNS, column_type
from .doubts import ABSENT, DoubtError
from .failures import classified, is_cluster_outage, is_transient
from .pipeline import Pipeline, stored_state
from .plan import REPORTED_TEXTS, TablePlan, TableReport
from .runner import TaskRunner
from .serde.registry import Registry
from .siblings import Siblings
from .source import Source, read_options
from .state import State

log = logging.getLogger(__name__)

OnReport = Callable[[TableReport], None]

RETRY_ONCE, RETRY_FOLLOWING = 300.0, 86_400.0
"""The default seconds for which a job retries without any success."""
FIRST_PAUSE, LONGEST_PAUSE = 0.5, 30.0
FAILED_PAUSE = 300.0
"""The longest pause before a following job tries a failed table again."""
CONCURRENT_TABLES = 8
_TOTALS = (
    "records",
    "dead_letters",
    "batches",
    "lag",
    "files",
    "unavailable_values",
    "doubtful_nulls",
    "blocked_records",
    "duplicate_keys",
)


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


@dataclass
class _Schedule:
    """When a table, or the search for topics, gets its next step, and how the last ones have ended."""

    due: float = 0.0
    """Infinite while a step is in flight, and once a single run has finished with it."""
    error: Exception | None = None
    failing_since: float = math.inf
    failed: bool = False
    """Whether the error is permanent, or has outlasted the retry timeout."""

    def after(self, error: Exception, timeout: float) -> _Schedule:
        now = time.monotonic()
        same_kind = self.error is not None and is_transient(self.error) == is_transient(error)
        waited = now - self.failing_since if same_kind else 0.0
        failed = waited >= timeout or not is_transient(error)
        pause = min(FIRST_PAUSE + waited, FAILED_PAUSE if failed else min(LONGEST_PAUSE, timeout - waited))
        return _Schedule(now + pause, error, now - waited, failed)


class _Job:
    def __init__(
        self, spark: SparkSession | None, plan: TablePlan, on_progress: OnReport | None, stop: threading.Event
    ) -> None:
        self._plan, self._on_progress, self._stop = plan, on_progress, stop
        self._started, self._reads = time.monotonic(), read_options(plan).reads
        default = RETRY_FOLLOWING if plan.follow else RETRY_ONCE
        self._timeout = default if plan.retry_timeout is None else plan.retry_timeout
        if plan.schemas is not None:
            Registry(plan.schemas).close()  # fails now for invalid settings
        with spark_errors():
            self._declared = _declared(spark, plan.schema)
            self._run = TaskRunner(spark, always_spark="minpartitions" in map(str.lower, plan.options))
        self._siblings = Siblings(lambda: list(self._schedules), self._peek) if plan.pattern else None
        self._pipelines = {} if plan.pattern else {plan.source: self._pipeline(plan)}
        self._schedules = {name: _Schedule() for name in self._pipelines}
        self._discovery = _Schedule(0.0 if plan.pattern else math.inf)
        self._owners: dict[str, str] = {}
        """The first topic that was found for each table."""
        self._tried: set[str] = set()
        self._waiting: set[str] = set()
        """The tables that lack an omitted field, and wait until all others have had the chance to find it."""
        self._last_read = -math.inf
        """The start of a recent step that stored records, which shows that the cluster worked then."""
        self._notifying, self._callback_errors = threading.Lock(), list[Exception]()

    def _pipeline(self, plan: TablePlan) -> Pipeline:
        return Pipeline(plan, self._declared, self._run, self._notify, self._siblings)

    def _peek(self, topic: str) -> State | None:
        return stored_state(self._plan.for_topic(topic), self._run)

    def run(self) -> TableReport:
        reads = self._reads
        with ExitStack() as stack:
            if self._plan.metrics is not None:
                from .metrics import serving

                stack.enter_context(serving(self._plan.metrics, self._measurements))
            connected = stack.enter_context(namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout))
            stack.callback(self._close_tables)
            pool = stack.enter_context(ThreadPoolExecutor(CONCURRENT_TABLES, "bookkeeper-table"))
            stack.callback(self._run.close)
            self._run_steps(connected, pool)
            wait([pool.submit(copy_context().run, _conclude, each) for each in self._pipelines.values()])
        if not self._plan.follow and (failures := self._failures()):
            raise failures[0]
        return self._report()

    def _close_tables(self) -> None:
        for pipeline in self._pipelines.values():
            pipeline.close()

    def _run_steps(self, connected: Connected[Namespace], pool: ThreadPoolExecutor) -> None:
        running: dict[Future[float], str] = {}
        while True:
            self._discover(connected)
            for due, name in sorted((each.due, name) for name, each in self._schedules.items()):
                if due > time.monotonic() or len(running) == CONCURRENT_TABLES:
                    break
                self._schedules[name].due, step = math.inf, partial(self._step, connected, name)
                if self._plan.pattern:
                    running[pool.submit(copy_context().run, step)] = name
                else:
                    self._settle(name, step)
            waiting = self._schedules.values() if len(running) < CONCURRENT_TABLES else ()
            pause = min(each.due for each in (self._discovery, *waiting)) - time.monotonic()
            if not running and (pause == math.inf or self._stop.wait(pause)):
                return
            for done in wait(running, min(pause, LONGEST_PAUSE), FIRST_COMPLETED).done:
                self._settle(running.pop(done), done.result)
            if self._stop.is_set():
                break
        for future, name in running.items():
            self._settle(name, future.result)

    def _discover(self, connected: Connected[Namespace]) -> None:
        if self._discovery.due > time.monotonic():
            return
        try:
            topics = [each for each in _matching_topics(connected, self._plan) if each not in self._schedules]
        except Exception as error:
            self._discovery = self._discovery.after(classified(error), self._timeout)
            if self._discovery.failed:
                raise
            log.warning("retrying: %s", error)
            return
        self._discovery = _Schedule(time.monotonic() + self._plan.interval if self._plan.follow else math.inf)
        for topic in () if self._schedules else topics:  # at the start, a conflict is a mistake in the arguments
            self._claim_tables(topic)
        self._schedules = self._schedules | {topic: _Schedule() for topic in topics}

    def _claim_tables(self, topic: str) -> TablePlan:
        plan = self._plan.for_topic(topic)
        for table in filter(None, (plan.table, plan.dead_letters)):
            if (owner := self._owners.setdefault(table, topic)) != topic:
                raise OptionError(f"the topics {owner} and {topic} would share {table}; change the pattern")
        return plan

    def _step(self, connected: Connected[Namespace], name: str) -> float:
        """Advance one table, and return when its next step is due."""
        if name not in self._pipelines:
            self._pipelines[name] = self._pipeline(self._claim_tables(name))
        started, pipeline = time.monotonic(), self._pipelines[name]
        with pipeline.attempt():
            before, more = pipeline.report.records, pipeline.step(connected)
            if pipeline.report.records > before:
                self._last_read = max(self._last_read, started)
            pipeline.clean(last=self._stop.is_set() or not (more or self._plan.follow))
        return time.monotonic() if more else started + self._plan.interval if self._plan.follow else math.inf

    def _settle(self, name: str, result: Callable[[], float]) -> None:
        """Schedule a table after the result of its step. Raises the error that ends the job."""
        before = self._schedules[name].error
        try:
            self._schedules[name] = _Schedule(result())
        except BookKeeperError as error:
            if self._callback_errors:
                raise self._callback_errors[0] from None
            if self._plan.pattern and name not in self._tried and _lacks_omitted_field(error):
                self._waiting.add(name)
            else:
                self._record_failure(name, error)
        self._tried.add(name)
        while self._waiting and self._tried.issuperset(self._schedules):
            self._schedules[self._waiting.pop()] = _Schedule()
        if self._plan.pattern and self._schedules[name].error is not before:
            if self._schedules[name].error is None:
                log.warning("topic %s: its table works again", name)
            self._notify()

    def _record_failure(self, name: str, error: Exception) -> None:
        plan = self._plan
        schedule = self._schedules[name] = self._schedules[name].after(error, self._timeout)
        if not schedule.failed:
            is_bug = isinstance(error.__cause__, AssertionError | LookupError | TypeError | AttributeError)
            log.warning("%sretrying: %s", f"topic {name}: " * plan.pattern, error, exc_info=is_bug)
            return
        if plan.pattern:
            log.error("topic %s: its table has failed: %s", name, error)
        if not plan.follow:
            schedule.due = math.inf
        elif is_cluster_outage(error) and self._last_read < schedule.failing_since:
            raise error
        elif len(failures := self._failures()) == len(self._schedules):
            raise failures[0]

    def _failures(self) -> list[Exception]:
        """Return the errors of the failed tables, permanent ones first."""
        return sorted((each.error for each in self._schedules.values() if each.failed and each.error), key=is_transient)

    def _measurements(self) -> dict[str, tuple[TableReport, float]]:
        found = {}
        for name, schedule in self._schedules.items():
            pipeline = self._pipelines.get(name)
            report, succeeded = (pipeline.report, pipeline.succeeded) if pipeline else (TableReport(), 0.0)
            found[name] = report if schedule.error is None else replace(report, error=str(schedule.error)), succeeded
        return found

    def _report(self) -> TableReport:
        seconds = time.monotonic() - self._started
        tables = {name: report for name, (report, _) in self._measurements().items()}
        if not self._plan.pattern:
            return replace(tables[self._plan.source], seconds=seconds)
        totals: dict[str, Any] = {name: sum(getattr(each, name) for each in tables.values()) for name in _TOTALS}
        for texts in REPORTED_TEXTS:
            totals[texts] = tuple(f"{name}: {text}" for name, each in tables.items() for text in getattr(each, texts))
        totals["holds_retention"] = all(each.holds_retention for each in tables.values())
        return TableReport(seconds=seconds, tables=tables, **totals)

    def _notify(self) -> None:
        if self._on_progress is not None:
            with self._notifying:
                try:
                    self._on_progress(self._report())
                except Exception as error:
                    self._callback_errors.append(error)
                    raise


def _lacks_omitted_field(error: Exception) -> bool:
    return isinstance(error, DoubtError) and any(each.kind == ABSENT for each in error.doubts)


def _conclude(pipeline: Pipeline) -> None:
    try:
        with pipeline.attempt():
            pipeline.conclude()
    except BookKeeperError as error:
        log.warning("the next run advances the subscriber, because this one has failed to: %s", error)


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
