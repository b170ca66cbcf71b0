"""Continuous ingest: a background thread repeats the ingest job, and holds the checkpoint's lock throughout."""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import replace
from types import TracebackType
from typing import Self

from pyspark.sql import SparkSession

from ..errors import BookKeeperError
from ..spark.errors import OptionError, is_outage
from ..spark.jobs.running import dataframe_job
from .checkpoint import Checkpoint
from .files.listing import NOT_FOUND
from .job import IngestPlan, IngestReport, Run, checkpoint_of, job_errors
from .parsing.scanning import CHANGED

log = logging.getLogger(__name__)

MAX_FAILURES = 30
"""Consecutive polls that may fail because a file changed or the metadata store was unreachable."""


class ContinuousIngest:
    """A running ingest, returned by `bookkeeper.spark.start_ingest`. Leaving a `with` block stops it."""

    def __init__(self, spark: SparkSession, plan: IngestPlan, interval: float) -> None:
        if plan.format == "jdbc" or not interval > 0:
            raise OptionError("continuous ingest needs files, and an interval of more than 0 seconds")
        self._plan, self._interval, self._started = plan, interval, time.monotonic()
        self._stop, self._error = threading.Event(), list[Exception]()
        self.report = IngestReport(0, 0, 0)
        """The totals since the ingest started, with the skipped files and warnings of its last poll for new files."""
        self._thread = threading.Thread(target=self._main, args=(spark,), name="bookkeeper-ingest", daemon=True)
        self._thread.start()

    @property
    def is_active(self) -> bool:
        return self._thread.is_alive()

    def wait(self, timeout: float | None = None) -> bool:
        """Return whether the ingest has ended within `timeout` seconds. Raises the error that ended it."""
        self._thread.join(timeout)
        if self._error:
            raise self._error[0]
        return not self.is_active

    def stop(self) -> IngestReport:
        """Stop the ingest after its current batch, and return its totals. Raises the error that ended it, if any."""
        self._stop.set()
        self.wait()
        return self.report

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, _error: BaseException | None, _traceback: TracebackType | None) -> None:
        self.stop()

    def _main(self, spark: SparkSession) -> None:
        try:
            dataframe_job(self._follow)(spark)
        except Exception as error:
            log.error("the ingest of %s has stopped: %s", self._plan.source, error)
            self._error.append(error)

    def _follow(self, spark: SparkSession) -> None:
        checkpoint, failures, opened = checkpoint_of(self._plan), 0, False
        with job_errors(), checkpoint.locked():
            while not self._stop.is_set():
                try:
                    self._poll(spark, checkpoint, opened)
                    failures, opened = 0, True
                except BookKeeperError as error:
                    opened = False  # the marker decides what the failed batch has stored
                    if NOT_FOUND not in str(error):  # else the first file is still to come
                        failures += 1
                        if failures > MAX_FAILURES or not (CHANGED in str(error) or is_outage(error)):
                            raise
                        log.warning("retrying: %s", error)
                self._stop.wait(self._interval)

    def _poll(self, spark: SparkSession, checkpoint: Checkpoint, opened: bool) -> None:
        before = self.report
        with job_errors():
            run = Run(spark, self._plan, settle=self._interval)
            run.logged.update(before.notices)
            try:
                run.store_files(
                    checkpoint if opened else run.open(checkpoint), lambda _: self._add(before, run), self._stop
                )
            finally:
                self._add(before, run)
                run.log_notices()

    def _add(self, before: IngestReport, run: Run) -> None:
        now = run.report
        self.report = replace(
            now,
            rows=before.rows + now.rows,
            batches=before.batches + now.batches,
            seconds=time.monotonic() - self._started,
            files=before.files + now.files,
            dead_letters=before.dead_letters + now.dead_letters,
            schema_changes=[*before.schema_changes, *now.schema_changes],
        )
