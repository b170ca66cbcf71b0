"""Formats metrics as Prometheus's text exposition (spec autorecovery-admin §10.1).

Names and layout follow Java's exporter: a TYPE line per name, no HELP, and latencies in milliseconds as summaries with
seven quantiles, failures first. Quantiles cover the last complete window; sums and counts cover the process's lifetime.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence

from ...bookie.stats import OpStats
from ...histogram import Histogram

METRICS = "text/plain; version=0.0.4; charset=utf-8"
"""The content type of a page of metrics."""

QUANTILES = (0.5, 0.75, 0.95, 0.99, 0.999, 0.9999, 1.0)

Labels = Mapping[str, str]

NO_LABELS: Labels = {}

_ILLEGAL = re.compile(r"[^a-zA-Z0-9_:]")


class Windows:
    """Divides cumulative histograms into time windows, so that quantiles reflect only recent values."""

    def __init__(self, now: Callable[[], float], seconds: float) -> None:
        self._now = now
        self._seconds = seconds
        self._began = now()
        self._seen: dict[tuple[str, str], Histogram] = {}
        self._shown: dict[tuple[str, str], Histogram] = {}
        self._rolls = False

    def begin(self) -> None:
        """Start a new window if the current one has expired. Call this before rendering each page."""
        self._rolls = self._now() - self._began >= self._seconds
        if self._rolls:
            self._began = self._now()

    def since(self, key: tuple[str, str], histogram: Histogram) -> Histogram:
        """Return the values that a histogram recorded in the last complete window."""
        if self._rolls:
            self._shown[key] = histogram.since(self._seen.get(key) or Histogram())
            self._seen[key] = histogram.copy()
        return self._shown.get(key) or Histogram()


class Exposition:
    """Builds one page of metrics in Prometheus's text format."""

    def __init__(self, windows: Windows) -> None:
        self._windows = windows
        self._families: dict[tuple[str, str], list[str]] = {}
        windows.begin()

    def counter(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        self._simple("counter", name, value, labels)

    def gauge(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        self._simple("gauge", name, value, labels)

    def process(self, name: str, kind: str, value: float) -> None:
        """Add a process metric in Java's layout: empty braces, and a TYPE line without `_total`."""
        self._family(name.removesuffix("_total"), kind).append(f"{name}{{}} {_text(float(value))}")

    def latency(self, name: str, stats: OpStats, labels: Labels = NO_LABELS) -> None:
        """Add an operation's latencies in milliseconds, as summaries of its failures and successes."""
        name, more = legal(name), _labels(labels)
        recent = self._windows.since((name, more), stats.latency)
        self._summary(name, more, "false", [math.nan] * len(QUANTILES), stats.failed, stats.failed_seconds * 1000)
        self._summary(name, more, "true", _quantiles(recent, 1000), stats.succeeded, stats.seconds * 1000)

    def values(self, name: str, stats: Histogram, labels: Labels = NO_LABELS) -> None:
        """Add a histogram of sizes or counts as a summary."""
        name, more = legal(name), _labels(labels)
        self._summary(name, more, "false", [math.nan] * len(QUANTILES), 0, 0.0)
        self._summary(name, more, "true", _quantiles(stats, 1), stats.count, float(stats.total))

    def page(self) -> str:
        """Return the page's text."""
        lines = []
        for (name, kind), samples in self._families.items():
            lines.append(f"# TYPE {name} {kind}")
            lines += samples
        return "\n".join(lines) + "\n"

    def _family(self, name: str, kind: str) -> list[str]:
        return self._families.setdefault((name, kind), [])

    def _simple(self, kind: str, name: str, value: float, labels: Labels) -> None:
        name, more = legal(name), _labels(labels)
        self._family(name, kind).append(f"{name}{{{more}}} {_text(value)}" if more else f"{name} {_text(value)}")

    def _summary(self, name: str, more: str, success: str, found: Sequence[float], count: int, total: float) -> None:
        lines, rest = self._family(name, "summary"), f", {more}" if more else ""
        for share, value in zip(QUANTILES, found, strict=True):
            lines.append(f'{name}{{success="{success}",quantile="{share}"{rest}}} {_text(value)}')
        lines.append(f'{name}_count{{success="{success}"{rest}}} {count}')
        lines.append(f'{name}_sum{{success="{success}"{rest}}} {_text(float(total))}')


def legal(name: str) -> str:
    """Replace the characters that Prometheus forbids in a metric name with underscores."""
    return _ILLEGAL.sub("_", name)


def _quantiles(histogram: Histogram, scale: float) -> list[float]:
    return [float(value * scale) if histogram.count else math.nan for value in histogram.quantiles(QUANTILES)]


def _labels(labels: Labels) -> str:
    return ",".join(f'{key}="{_escaped(value)}"' for key, value in labels.items())


def _escaped(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


def _text(value: float) -> str:
    if isinstance(value, int):
        return str(int(value))
    if math.isnan(value):
        return "NaN"
    return repr(float(value))
