"""The registry of fault kinds, and the random plan of faults for one run.

A plan is plain data that is generated before the run: which fault, when, where and for how long. Omitting one fault
does not change the others, so a failing run can be shrunk.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, TypeVar

TRIGGERS = ("recovery begins", "ensemble changes", "ledger is closed", "fence is acknowledged", "force is acknowledged")
"""Protocol events that can trigger a planned fault. Bugs are most likely just after these events."""

COPY_STORED = "a copy is acknowledged"
MORE_TRIGGERS = (COPY_STORED, COPY_STORED, COPY_STORED)
"""Further triggers of the combined workload. A bookie fault that waits for a copy hits the bookie that stored it."""

COMPACTION_STEP = "compaction adds or drops a ledger"
"""A further trigger of the runs that compact keyed streams."""


@dataclass(frozen=True)
class Fault:
    """One planned fault: its kind, time, target machine and duration."""

    at: float
    """Seconds after the start of the plan."""
    kind: str
    target: str
    other: str = ""
    """The machine at the other end, if the fault affects a network link."""
    duration: float = 0.0
    amount: int = 0
    """A random number from 1 to 60. Each kind of fault uses it in its own way, for example as a latency or a seed."""
    trigger: str = ""
    """An event from `TRIGGERS`, such as the start of a recovery, that the fault waits for once it is due. Empty if the
    fault does not wait."""
    delay: float = 0.0
    """Seconds between the trigger and the fault."""

    def __str__(self) -> str:
        when = f", {self.delay * 1000:g} ms after: {self.trigger}" if self.trigger else ""
        return f"{self.kind}: {self.target} ({self.other}, {self.duration:.2f} s, {self.amount}{when})"


class Group(Enum):
    """When a kind of fault is enabled: by default (`BASIC`), with `--hardening`, or only on request."""

    BASIC = auto()
    HARDENING = auto()
    """Faults injected only in `--hardening` runs, which add small resource limits and misbehaving clients."""
    ON_REQUEST = auto()
    """The fault is injected only in runs whose configuration names it."""


class Target(Enum):
    """The machines from which a fault's target is chosen."""

    BOOKIE = auto()
    CLIENT = auto()
    ANY = auto()
    VICTIM = auto()
    """The target is the same bookie for the whole run, so that destroying its data leaves a good replica elsewhere."""


@dataclass(frozen=True)
class FaultKind:
    """Describes one kind of fault: how to inject it, when it is enabled, and which failures it may cause."""

    inject: Callable[[Any, Fault], bool]
    """Called with the `Nemesis` and the `Fault` to inject. Returns False if the fault does not apply right now."""
    group: Group = Group.BASIC
    target: Target = Target.BOOKIE
    fatal: bool = False
    """Whether the fault may make a bookie exit. If no enabled fault may, an exit fails a `--hardening` run."""
    calm: bool = False
    """Whether the fault causes only delays, which must not fail any operation. `--calm` injects only such faults."""
    lossless: bool = False
    """Whether the fault leaves all bookies running, and so loses no data. Runs that destroy data add such faults."""


KINDS: dict[str, FaultKind] = {}
"""All fault kinds, by the name that `--fault` takes."""

Inject = TypeVar("Inject", bound=Callable[[Any, Fault], bool])


def fault(
    name: str, group: Group = Group.BASIC, target: Target = Target.BOOKIE, **traits: bool
) -> Callable[[Inject], Inject]:
    """Register the decorated function to inject the fault `name`. The other arguments are fields of `FaultKind`.

    The function must take all randomness from its `Fault` argument. The fault must end when `Nemesis.stop` is called.
    """

    def register(inject: Inject) -> Inject:
        assert name not in KINDS, f"the fault {name!r} is registered twice"
        KINDS[name] = FaultKind(inject, group, target, **traits)
        return inject

    return register


def kinds_where(condition: Callable[[FaultKind], bool]) -> tuple[str, ...]:
    """Return the names of the fault kinds that meet a condition, sorted so that import order does not affect seeds."""
    return tuple(name for name in sorted(KINDS) if condition(KINDS[name]))


def draw_plan(
    rng: random.Random,
    bookies: list[str],
    clients: list[str],
    seconds: float,
    kinds: Sequence[str],
    count: int,
    triggers: Sequence[str] = TRIGGERS,
) -> list[Fault]:
    """Generate `count` random faults of the given kinds within `seconds`, sorted by time."""
    plan = []
    victim = rng.choice(bookies)
    for _ in range(count):
        kind = rng.choice(kinds)
        target = rng.choice(clients if KINDS[kind].target is Target.CLIENT else bookies)
        if KINDS[kind].target is Target.ANY:
            target = rng.choice([*bookies, *clients])
        elif KINDS[kind].target is Target.VICTIM:
            target = victim
        trigger = rng.choice(triggers) if rng.random() < 0.5 else ""
        if COPY_STORED in triggers and KINDS[kind].group is Group.ON_REQUEST and rng.random() < 0.5:
            trigger = COPY_STORED  # most of these kinds destroy data, and copies are too brief to be hit by chance
        plan.append(
            Fault(
                at=rng.random() * (seconds / 2 if trigger == COPY_STORED else seconds),
                kind=kind,
                target=target,
                other=rng.choice([name for name in [*bookies, *clients] if name != target]),
                duration=rng.choice((0.05, 0.5, 2.0, 8.0)) * (0.5 + rng.random()),
                amount=rng.randint(1, 60),
                trigger=trigger,
                delay=rng.choice((0.0, 0.001, 0.005, 0.02)),
            )
        )
    return sorted(plan, key=lambda planned: planned.at)
