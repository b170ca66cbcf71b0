"""Checks of the machines' clocks, by whose majority data expires."""

from __future__ import annotations

from ..findings import Finding, Severity
from ..snapshot import Snapshot
from ..wording import counted, duration, examples

MAX_SKEW_MS = 5000
"""The smallest difference that is reported. It exceeds the error of a measurement."""


def clock_skew(snapshot: Snapshot) -> Finding | None:
    clocks = {machine: each for machine, each in sorted(snapshot.clocks.offsets.items()) if each is not None}
    if not clocks:
        return None
    times, local = sorted(each.low for each in clocks.values()), snapshot.local_offset
    median = min(times[(len(times) - 1) // 2], times[len(times) // 2], key=lambda each: abs(each - local))
    skews = {machine: max(each.low, min(median, each.high)) - median for machine, each in clocks.items()}
    wrong = [
        f"{machine} is {duration(abs(skew) / 1000)} {'ahead' if skew > 0 else 'behind'}"
        for machine, skew in (*skews.items(), ("the machine that runs this check", local - median))
        if abs(skew) >= MAX_SKEW_MS
    ]
    if not wrong:
        return None
    return Finding(
        "clock-skew",
        Severity.WARNING,
        f"clocks differ from the cluster's time: {examples(wrong)}",
        "synchronise them, for example with NTP. Data may expire late meanwhile, and early if most clocks are wrong",
    )


def time_unknown(snapshot: Snapshot) -> Finding | None:
    votes = snapshot.clocks
    if not votes.offsets or votes.bounds(snapshot.local_offset) is not None:  # other checks report a total outage
        return None
    return Finding(
        "time-unknown",
        Severity.NOTE,
        f"only {len(votes.offsets)} of {counted(votes.machines, 'machine')} responded, too few to confirm the time: "
        "nothing expires by age or is compacted",
        "start the other machines, or decommission their bookies if they are gone for good",
    )
