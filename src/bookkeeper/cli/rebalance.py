"""The `rebalance` command, which evens out disk usage or drains bookies."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from typing import Annotated, Any

import typer

from ..administration import Admin, Progress, RebalancePlan, RebalanceResult
from ..administration.rebalancing import MIN_RATE
from ..autorecovery.rebalancing.defaults import DEFAULT_RATE, DEFAULT_TOLERANCE
from ..autorecovery.rebalancing.plan import OPEN
from ..autorecovery.rebalancing.rebalancer import Goal
from ..errors import ConfigurationError
from ..types import parse_bookie_id
from ..units import parse_rate
from .options import JsonOption
from .output import (
    EXIT_ERROR,
    EXIT_USAGE,
    activity,
    counted,
    fail,
    human_bytes,
    notes,
    print_error,
    print_json,
    print_line,
    print_notice,
    print_table,
)
from .session import Access, administer
from .settings import ClusterOptions

LOG_SECONDS = 10
"""The interval between progress lines when stderr is not a terminal."""
EXAMPLES = 5


@dataclass(frozen=True)
class GoalOptions:
    drain: Annotated[
        list[str] | None,
        typer.Option(
            "--drain",
            metavar="BOOKIE",
            help="Empty this running bookie instead of balancing. First run `bookkeeper bookies readonly`. Repeatable.",
        ),
    ] = None
    tolerance: Annotated[
        float,
        typer.Option("--tolerance", metavar="PERCENT", help="Allowed difference from the fullest bookie's usage."),
    ] = 100 * DEFAULT_TOLERANCE
    rate: Annotated[
        str, typer.Option("--rate", metavar="RATE", help="Bytes to copy per second, such as 50MB; 0 for no limit.")
    ] = f"{DEFAULT_RATE // 10**6}MB"

    def goal(self) -> Goal:
        if not 1 <= self.tolerance < 100:
            fail(f"invalid --tolerance {self.tolerance:g}: expected a percentage from 1 to below 100", EXIT_USAGE)
        try:
            rate = parse_rate(self.rate)
        except ValueError as error:
            fail(f"invalid --rate: {error}", EXIT_USAGE)
        if rate and rate < MIN_RATE:
            fail(f"invalid --rate {self.rate!r}: expected 0, or at least 1KB with a unit such as MB or MiB", EXIT_USAGE)
        try:
            drain = sorted({parse_bookie_id(each.strip()) for some in self.drain or () for each in some.split(",")})
        except ConfigurationError as error:
            fail(f"invalid --drain: {error}", EXIT_USAGE)
        return Goal(self.tolerance / 100, drain, rate)


def rebalance(
    cluster: ClusterOptions,
    options: GoalOptions,
    apply: Annotated[bool, typer.Option("--apply", help="Move the data. Without it, only print the plan.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Move data from full bookies to empty ones, or drain a bookie.

    It fences no writer, pauses for repair, and may be interrupted and run again. Pass the clients' placement settings
    with --conf. With --apply, it exits with 1 if moves are left undone or a drained bookie is not empty.
    """
    goal = options.goal()
    if not apply:
        with activity("reading the ledger metadata"):
            plan = administer(cluster, partial(_plan, goal), Access.ADMIN)
        if as_json:
            print_json(_document(plan, goal))
            return
        _print_plan(plan, goal)
        _print_limits(plan, goal)
        if plan.moves:
            print_notice("nothing was changed; add --apply to move the data")
        return

    def starting(first: RebalancePlan) -> None:
        if first.moves and not as_json:
            _print_plan(first, goal)

    async def run(admin: Admin) -> RebalanceResult:
        print_notice(f"target: {await admin.cluster.identity()}")
        with activity("planning") as show:
            return await admin.rebalancing.run(**asdict(goal), on_plan=starting, progress=_progress(show))

    cluster.target()
    result = administer(cluster, run, Access.ADMIN)
    if as_json:
        counts = {name: getattr(result, name) for name in ("moved_ledgers", "copied_bytes", "failed", "done")}
        print_json(_document(result.remaining, goal) | counts)
    else:
        _print_result(result, goal)
    if not result.done:
        raise typer.Exit(EXIT_ERROR)


async def _plan(goal: Goal, admin: Admin) -> RebalancePlan:
    return await admin.rebalancing.plan(drain=goal.drain, tolerance=goal.tolerance, progress=_progress(lambda _: None))


def _progress(show: Callable[[str], None]) -> Callable[[Progress], None]:
    due = time.monotonic() + LOG_SECONDS

    def report(now: Progress) -> None:
        nonlocal due
        text = f"{now.stage}; {now.detail}" if now.detail else now.stage
        if now.total:
            share = now.done / now.total
            text = f"copied {human_bytes(now.done)} of about {human_bytes(now.total)} ({share:.0%}), {now.detail}"
        show(text)
        if now.warning:
            print_notice(now.warning)
        elif not notes.is_terminal and time.monotonic() >= due:
            due = time.monotonic() + LOG_SECONDS
            print_notice(text)

    return report


def _print_plan(plan: RebalancePlan, goal: Goal) -> None:
    _print_usage(plan)
    estimate = f", about {_duration(plan.size / goal.rate)} at {human_bytes(goal.rate)}/s" if goal.rate else ""
    summary = f"plan: move {human_bytes(plan.size)} of {counted(len(plan.moves), 'ledger')}{estimate}"
    print_line(summary if plan.moves else "nothing to move")


def _print_result(result: RebalanceResult, goal: Goal) -> None:
    plan, names = result.remaining, ", ".join(goal.drain)
    _print_usage(plan)
    print_line(f"moved {counted(result.moved_ledgers, 'ledger')} and copied {human_bytes(result.copied_bytes)}")
    _print_limits(plan, goal)
    if result.moved_ledgers:
        print_line("the old copies are freed by garbage collection and compaction; back up the metadata again now")
    for ledger_id, error in [*result.failed.items()][:EXAMPLES]:
        print_notice(f"warning: ledger {ledger_id} was not moved: {error}")
    if plan.moves:
        print_error(f"{counted(len(plan.moves), 'ledger')} should still move; run the command again")
    elif names and result.done:
        print_line(f"no ledger uses {names}")
    elif names:
        print_error(f"some ledgers still use {names}")


def _print_usage(plan: RebalancePlan) -> None:
    rows = []
    for each in plan.bookies:
        sizes = [each.stored_bytes, each.planned_bytes] if plan.moves else [each.stored_bytes]
        cells = [f"{human_bytes(size)} ({round(100 * size / each.capacity_bytes, 4):.3g}%)" for size in sizes]
        rows.append([each.bookie, each.state, each.rack, human_bytes(each.capacity_bytes), *cells])
    print_table(None, ["bookie", "state", "rack", "capacity", "stored", *["planned"] * bool(plan.moves)], rows)


def _print_limits(plan: RebalancePlan, goal: Goal) -> None:
    """Explain what a rebalance plan does not achieve: ledgers that cannot move, and remaining imbalance."""
    by_reason: dict[str, list[int]] = defaultdict(list)
    for each in plan.blocked:
        by_reason[each.reason].append(each.ledger_id)
    for reason, ids in by_reason.items():
        some = ", ".join(map(str, ids[:EXAMPLES])) + (", ..." if len(ids) > EXAMPLES else "")
        advice = "; wait for its writer, or close it with `bookkeeper ledger read --recover`" * (reason == OPEN)
        print_line(f"{counted(len(ids), 'ledger')} ({some}) cannot leave: {reason}{advice}")
    if plan.imbalance:
        print_line(
            f"usage cannot be brought within {100 * goal.tolerance:g}% of the fullest bookie's: {plan.imbalance}"
        )
    for usage in plan.bookies:
        if usage.bookie in goal.drain and usage.writable:
            print_notice(
                f"warning: {usage.bookie} is writable, so it keeps getting new ledgers; make it read-only with "
                f"`bookkeeper bookies readonly {usage.bookie}`, or restart it with --readOnly"
            )


def _document(plan: RebalancePlan, goal: Goal) -> dict[str, Any]:
    return {
        "bookies": [{key: value for key, value in asdict(each).items() if key != "writable"} for each in plan.bookies],
        "moves": [{"ledger": each, **asdict(move)} for each, moves in plan.moves.items() for move in moves],
        "blocked": [{"ledger": each.ledger_id, "reason": each.reason} for each in plan.blocked],
        "balanced": None if goal.drain else not plan.imbalance,
    }


def _duration(seconds: float) -> str:
    size, unit = next(((s, u) for s, u in ((3600, "hour"), (60, "minute")) if seconds >= 2 * s), (1, "second"))
    return counted(max(1, round(seconds / size)), unit)
