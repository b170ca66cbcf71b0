"""Serves the job's reports as Prometheus metrics."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager

from prometheus_client import CollectorRegistry, Metric, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from ..spark.errors import OptionError
from ..spark.metrics_server import MetricsServer
from .plan import TableReport

Reports = Callable[[], Mapping[str, tuple[TableReport, float]]]
"""Returns each source's report, and the time of its last successful poll."""

_COUNTERS = {
    "records": ("records", "Committed records, including dead letters"),
    "commits": ("batches", "Committed batches"),
    "dead_letters": ("dead_letters", "Records that were set aside"),
    "unavailable_values": ("unavailable_values", "Values that Debezium omitted and the table did not have"),
    "doubtful_nulls": ("doubtful_nulls", "Nulls that Debezium may have sent for unchanged long values"),
}
_FLAGS = {
    "failing": ("error", "1 if the last attempt has failed"),
    "erasure_delayed": ("erasure_delays", "1 if something can keep deleted rows for too long"),
    "doubtful_keys": ("key_warnings", "1 if a key may have several rows"),
}
_GAUGES = {"lag_records": ("lag", "Records not in the table at the last poll"), "files": ("files", "Data files")}


class _Collector(Collector):
    def __init__(self, reports: Reports) -> None:
        self._reports = reports

    def collect(self) -> Iterator[Metric]:
        reports = self._reports()
        for name, (field, text) in (_COUNTERS | _GAUGES).items():
            kind = CounterMetricFamily if name in _COUNTERS else GaugeMetricFamily
            family = kind(f"bookkeeper_table_{name}", text, labels=["topic"])
            for topic, (report, _) in reports.items():
                family.add_metric([topic], getattr(report, field))
            yield family
        for name, (field, text) in _FLAGS.items():
            flag = GaugeMetricFamily(f"bookkeeper_table_{name}", text, labels=["topic"])
            for topic, (report, _) in reports.items():
                flag.add_metric([topic], getattr(report, field) not in (None, ()))
            yield flag
        polled = GaugeMetricFamily(
            "bookkeeper_table_last_success_seconds", "Time of the last complete poll", labels=["topic"]
        )
        for topic, (_, time) in reports.items():
            polled.add_metric([topic], time)
        yield polled


@contextmanager
def serving(address: str, reports: Reports) -> Iterator[None]:
    """Serve `/metrics` at `[HOST:]PORT` within the block. Raises `OptionError`."""
    if not (found := re.fullmatch(r"(?:\[?(.+?)\]?:)?(\d{1,5})", address)) or not 0 < int(found[2]) < 65536:
        raise OptionError(f"the address of the metrics must be PORT or HOST:PORT, not {address!r}")
    registry = CollectorRegistry()
    registry.register(_Collector(reports))
    try:
        server = MetricsServer(
            found[1] or "127.0.0.1", int(found[2]), lambda: generate_latest(registry), ("/metrics", "/")
        )
    except OSError as error:
        raise OptionError(f"cannot serve metrics at {address}: {error.strerror}") from None
    with closing(server):
        yield
