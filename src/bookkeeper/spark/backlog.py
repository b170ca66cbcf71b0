"""Reports streaming queries' unread record counts as metrics, which a Python source cannot add to Spark's own."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from typing import Any

from pyspark.sql import SparkSession
from pyspark.sql.streaming import listener

from ..errors import BookKeeperError
from .metrics_server import MetricsServer

log = logging.getLogger(__name__)

METRIC = "bookkeeper_spark_backlog_records"


class BacklogListener(listener.StreamingQueryListener):
    """Counts each query's unread records after every batch. Returned by `bookkeeper.spark.watch_backlog`."""

    def __init__(
        self, spark: SparkSession, count: Callable[[Any], dict[str, int]], address: tuple[str, int] | None
    ) -> None:
        self._spark, self._count = spark, count
        self._queries: dict[str, tuple[str, dict[str, int]]] = {}
        self._server = None if address is None else MetricsServer(*address, lambda: self.metrics().encode())
        spark.streams.addListener(self)

    @property
    def backlog(self) -> dict[str, dict[str, int]]:
        """The unread record counts of the running queries, as `{query name or id: {stream: count}}`."""
        return dict(self._queries.copy().values())

    @property
    def port(self) -> int | None:
        """The port of the metrics endpoint."""
        return None if self._server is None else self._server.port

    def metrics(self) -> str:
        """Return the backlog in Prometheus's text format."""
        samples = (
            f"{METRIC}{{query={_label(query)},stream={_label(stream)}}} {records}\n"
            for query, streams in self.backlog.items()
            for stream, records in streams.items()
        )
        return f"# HELP {METRIC} Records that a query has not read yet.\n# TYPE {METRIC} gauge\n{''.join(samples)}"

    def close(self) -> None:
        """Remove this listener from the Spark session, and stop its metrics server."""
        self._spark.streams.removeListener(self)
        if self._server is not None:
            self._server.close()

    def onQueryStarted(self, event: listener.QueryStartedEvent) -> None:  # noqa: N802
        """Do nothing: a query has no backlog before its first batch."""

    def onQueryProgress(self, event: listener.QueryProgressEvent) -> None:  # noqa: N802
        progress: Mapping[str, Any] = json.loads(event.progress.json)
        try:
            if streams := self._count(progress):
                self._queries[progress["runId"]] = progress.get("name") or progress["id"], streams
        except BookKeeperError as error:
            self._queries.pop(progress["runId"], None)  # a stale value would hide a growing backlog
            log.warning("cannot count the backlog of query %s: %s", progress["id"], error)

    def onQueryTerminated(self, event: listener.QueryTerminatedEvent) -> None:  # noqa: N802
        self._queries.pop(str(event.runId), None)


def _label(value: str) -> str:
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") + '"'
