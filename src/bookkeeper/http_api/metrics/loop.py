"""Metrics of the event loop's delays and stalls. Java has no equivalent."""

from __future__ import annotations

from ...bookie.stats import OpStats
from ...runtime import Runtime
from ...runtime.stalls import STALL_SECONDS, AdaptiveStallMeter
from .exposition import Exposition


class LoopStalls:
    """Records how late the event loop runs its timers, and counts the stalls."""

    def __init__(self, runtime: Runtime) -> None:
        self._meter = AdaptiveStallMeter(runtime, self._record)
        self._late = OpStats()
        self._stalls = 0

    def start(self) -> None:
        self._meter.start()

    def stop(self) -> None:
        """Stop measuring. Idempotent."""
        self._meter.stop()

    def export(self, out: Exposition) -> None:
        """Add the delays and stalls to `out`. The highest quantile is the longest delay of the last window."""
        out.latency("event_loop_late", self._late)
        out.counter("event_loop_stalls", self._stalls)

    def _record(self, late: float) -> None:
        self._late.ok(late)
        if late >= STALL_SECONDS:
            self._stalls += 1
