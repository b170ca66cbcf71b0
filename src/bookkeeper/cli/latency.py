"""Summaries and text charts of latencies, for benchmarks and demos."""

from __future__ import annotations

import math

from ..histogram import BOUNDS, Histogram

_BARS = " ▁▂▃▄▅▆▇█"


class Latencies(Histogram):
    """A histogram of durations in seconds."""

    def summary(self) -> dict[str, float]:
        """Return the median, p99, p99.9 and maximum in milliseconds."""
        shares = {"p50_ms": 0.5, "p99_ms": 0.99, "p999_ms": 0.999, "max_ms": 1.0}
        return {name: round(self.quantile(share) * 1000, 3) for name, share in shares.items()}

    def draw(self, width: int = 48) -> list[str]:
        """Draw the latency distribution as text, on a logarithmic scale."""
        used = sorted(+self.buckets)
        if not used:
            return ["(no samples)"]
        step = math.ceil((used[-1] + 1 - used[0]) / width)
        starts = range(used[0], used[-1] + 1, step)
        columns = [sum(self.buckets[index] for index in range(start, start + step)) for start in starts]
        peak = max(columns)
        bars = "".join(_BARS[math.ceil(count / peak * (len(_BARS) - 1))] for count in columns)
        left, right = (f"{BOUNDS[index] * 1000:.3g} ms" for index in (max(0, used[0] - 1), used[-1]))
        return [bars, left + right.rjust(max(len(bars) - len(left), len(right) + 1))]


def sparkline(values: list[float], height: int = 6, mark: dict[int, str] | None = None) -> list[str]:
    """Return the lines of a text bar chart of `values`. `mark` maps a bar's index to a letter to print below it."""
    peak = max(values, default=0.0) or 1.0
    rows = []
    for level in range(height, 0, -1):
        cells = []
        for value in values:
            filled = value / peak * height - (level - 1)
            cells.append(_BARS[max(0, min(8, round(filled * 8)))])
        label = f"{peak * level / height:>10,.0f} ┤"
        rows.append(label + "".join(cells))
    rows.append(" " * 11 + "└" + "─" * len(values))
    if mark:
        rows.append(" " * 12 + "".join(mark.get(column, " ") for column in range(len(values))))
    return rows
