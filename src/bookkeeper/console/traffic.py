"""Extracts what the console shows from a bookie's metrics page, ours or Java's. No I/O."""

from __future__ import annotations

import math
import re
from collections.abc import Collection
from dataclasses import dataclass, field

_COUNTERS = {
    "bookkeeper_server_ADD_ENTRY_count": "adds",
    "bookkeeper_server_ADD_ENTRY_sum": "add_ms",
    "bookkeeper_server_READ_ENTRY_count": "reads",
    "bookkeeper_server_READ_ENTRY_sum": "read_ms",
    "bookie_WRITE_BYTES": "write_bytes",
    "bookie_READ_BYTES": "read_bytes",
}
_SUMMARIES = {"bookkeeper_server_ADD_ENTRY": "add_p99", "bookkeeper_server_READ_ENTRY": "read_p99"}
_DISKS = {"bookie_disk_total_bytes": "total", "bookie_disk_usable_bytes": "free", "bookie_disk_full": "full"}
_GAUGES = ("process_start_time_seconds", "metadata_session_connected", "autorecovery_up")

_NAMES = "|".join([*_COUNTERS, *_SUMMARIES, *_DISKS, *_GAUGES])
_SAMPLE = re.compile(rf"^({_NAMES})(?:\{{(.*)\}})? (-?\d+(?:\.\d+)?(?:[eE][-+]?\d+)?)$", re.MULTILINE)
_LABEL = re.compile(r'\b(\w+)="((?:[^"\\]|\\.)*)"')
_ESCAPE = re.compile(r"\\(.)")


@dataclass(slots=True)
class Sample:
    """One scrape of one bookie."""

    time: float
    counters: dict[str, float] = field(default_factory=dict)
    gauges: dict[str, float] = field(default_factory=dict)
    disks: dict[tuple[str, str], dict[str, float]] = field(default_factory=dict)
    """By kind and directory."""


def parse(page: str, time: float) -> Sample:
    sample = Sample(time)
    for name, text, number in _SAMPLE.findall(page):
        labels, value = dict(_LABEL.findall(text)), float(number)
        if labels.get("success") == "false" or not math.isfinite(value):
            continue
        if name in _COUNTERS:
            sample.counters[_COUNTERS[name]] = sample.counters.get(_COUNTERS[name], 0) + value
        elif name in _DISKS:
            directory = _ESCAPE.sub(lambda match: match[1].replace("n", "\n"), labels.get("dir", ""))
            sample.disks.setdefault((labels.get("kind", ""), directory), {})[_DISKS[name]] = value
        elif name in _GAUGES:
            sample.gauges[name] = value
        elif labels.get("quantile") == "0.99":
            sample.gauges[_SUMMARIES[name]] = value
    return sample


def rates(before: Sample, after: Sample) -> dict[str, float]:
    """Counters per second, and the latest quantiles. Empty if the bookie restarted in between."""
    deltas = {name: value - before.counters[name] for name, value in after.counters.items() if name in before.counters}
    started = {sample.gauges.get("process_start_time_seconds") for sample in (before, after)}
    if len(started) > 1 or after.time <= before.time or any(delta < 0 for delta in deltas.values()):
        return {}
    quantiles = {name: after.gauges[name] for name in _SUMMARIES.values() if name in after.gauges}
    return {name: delta / (after.time - before.time) for name, delta in deltas.items()} | quantiles


def combine(bookies: Collection[dict[str, float]]) -> dict[str, float]:
    """Total rates, mean latencies and the worst p99. What no bookie measured is omitted."""
    total: dict[str, float] = {}
    for values in bookies:
        for name, value in values.items():
            known = total.get(name, 0.0)
            total[name] = max(known, value) if name in _SUMMARIES.values() else known + value
    for kind in ("add", "read"):
        spent = total.pop(f"{kind}_ms", None)
        if spent is not None and total.get(f"{kind}s"):
            total[f"{kind}_mean"] = spent / total[f"{kind}s"]
    return {name: round(value, 4) for name, value in total.items()}
