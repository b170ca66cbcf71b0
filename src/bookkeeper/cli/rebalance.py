"""The `rebalance` command, which evens out disk usage or drains bookies."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Annotated, Any

import typer

from ..autorecovery.rebalancing.plan import OPEN, Plan
from ..autorecovery.rebalancing.rebalancer import DEFAULT_RATE, DEFAULT_TOLERANCE, Goal, Rebalancer
from ..client.context import Placement
from ..client.placement.mapping import read_assignments
from ..client.placement.pulsar import RESOLVERS
from ..client.placement.resolver import SCRIPT
from ..config import ClientConfiguration
from ..errors import ConfigurationError, MetadataError
from ..metadata.rebalance_status import RebalanceStatus
from ..runtime import Runtime
from ..types import BookieId, parse_bookie_id
from ..units import parse_rate
from .options import JsonOption, grouped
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
from .session import Access, Session, run_on_cluster
from .settings import ClusterOptions

MIN_RATE = 1000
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


@grouped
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
    goal, address = options.goal(), cluster.target() if apply else cluster.address()
    resolver = run_on_cluster(cluster, partial(_rack_resolver, cluster.client_settings()))
    config = cluster.settings(reppDnsResolverClass=resolver)

    async def work(session: Session) -> bool:
        runtime, driver, client = session.runtime, session.driver, session.client
        rebalancer, report = Rebalancer(config, driver, client, goal), _Report(goal, client.context.placement)
        if not apply:
            with activity("reading the ledger metadata"):
                plan = await rebalancer.plan()
            report.plan(plan, as_json)
            if plan.moves and not as_json:
                print_notice("nothing was changed; add --apply to move the data")
            return True
        print_notice(f"target: the cluster at {address} (instance id {await driver.admin.instance_id()})")
        with activity("planning") as show:
            plan = await rebalancer.run(lambda first: report.start(first, as_json), _progress(runtime, show))
        return report.result(plan, rebalancer.status, rebalancer.failed, as_json)

    if not run_on_cluster(cluster, work, Access.ADMIN, reppDnsResolverClass=resolver):
        raise typer.Exit(EXIT_ERROR)


async def _rack_resolver(settings: ClientConfiguration, session: Session) -> str | None:
    """Return the name of the resolver that reads racks from the metadata store, so that a rebalance respects racks even
    without --conf. Return None if no racks are stored, or the settings already choose a resolver."""
    if settings.networkTopologyScriptFileName or settings.reppDnsResolverClass.rpartition(".")[2] != SCRIPT:
        return None
    try:
        if (await read_assignments(session.driver.tree)).racks:
            return RESOLVERS[-1]
    except MetadataError as error:
        print_notice(f"warning: cannot read the stored racks: {error}")
    print_notice("note: no racks are known; if the clients use a topology script, pass their settings with --conf")
    return None


def _progress(runtime: Runtime, show: Callable[[str], None]) -> Callable[[RebalanceStatus], None]:
    due = runtime.now() + LOG_SECONDS

    def report(status: RebalanceStatus) -> None:
        nonlocal due
        total = status.copied_bytes + status.remaining_bytes
        text = (
            f"copied {human_bytes(status.copied_bytes)} of about {human_bytes(total)} "
            f"({status.copied_bytes / total:.0%}), {counted(status.moved_ledgers, 'ledger')} moved"
            if total
            else "planning"
        ) + ("; paused while autorecovery repairs ledgers" if status.paused else "")
        show(text)
        if not notes.is_terminal and runtime.now() >= due:
            due = runtime.now() + LOG_SECONDS
            print_notice(text)

    return report


class _Report:
    """Prints the plan and the result of a rebalance, as text or JSON."""

    def __init__(self, goal: Goal, placement: Placement) -> None:
        self._goal = goal
        self._placement = placement

    def start(self, plan: Plan, as_json: bool) -> None:
        if plan.moves and not as_json:
            self._table(plan)
            self._summary(plan)

    def plan(self, plan: Plan, as_json: bool) -> None:
        if as_json:
            print_json(self._document(plan))
            return
        self._table(plan)
        self._summary(plan)
        self._limits(plan)

    def result(self, plan: Plan, status: RebalanceStatus, failed: Mapping[int, str], as_json: bool) -> bool:
        """Print the outcome of a rebalance, and return whether it reached its goal."""
        done = not plan.moves and not (plan.blocked if self._goal.drain else failed and not plan.balanced)
        if as_json:
            counts = {"moved_ledgers": status.moved_ledgers, "copied_bytes": status.copied_bytes}
            print_json(self._document(plan) | counts | {"failed": failed, "done": done})
            return done
        self._table(plan)
        print_line(f"moved {counted(status.moved_ledgers, 'ledger')} and copied {human_bytes(status.copied_bytes)}")
        self._limits(plan)
        if status.moved_ledgers:
            print_line("the old copies are freed by garbage collection and compaction; back up the metadata again now")
        for ledger_id, error in [*failed.items()][:EXAMPLES]:
            print_notice(f"warning: ledger {ledger_id} was not moved: {error}")
        if plan.moves:
            print_error(f"{counted(len(plan.moves), 'ledger')} should still move; run the command again")
        elif self._goal.drain:
            names = ", ".join(self._goal.drain)
            if done:
                print_line(f"no ledger uses {names}")
            else:
                print_error(f"some ledgers still use {names}")
        return done

    def _state(self, plan: Plan, bookie: BookieId) -> str:
        found = plan.bookies[bookie]
        return "refilling" if found.refilling else "writable" if found.writable else "read-only"

    def _table(self, plan: Plan) -> None:
        rows = []
        for bookie, each in plan.bookies.items():
            sizes = [plan.before[bookie], plan.after[bookie]] if plan.moves else [plan.before[bookie]]
            cells = [f"{human_bytes(size)} ({round(100 * size / each.capacity, 4):.3g}%)" for size in sizes]
            location = self._placement.location(bookie)
            rows.append([bookie, self._state(plan, bookie), location, human_bytes(each.capacity), *cells])
        print_table(None, ["bookie", "state", "rack", "capacity", "stored", *["planned"] * bool(plan.moves)], rows)

    def _summary(self, plan: Plan) -> None:
        if not plan.moves:
            print_line("nothing to move")
            return
        rate = self._goal.rate
        time = f", about {_duration(plan.size / rate)} at {human_bytes(rate)}/s" if rate else ""
        print_line(f"plan: move {human_bytes(plan.size)} of {counted(len(plan.moves), 'ledger')}{time}")

    def _limits(self, plan: Plan) -> None:
        """Explain what a rebalance plan does not achieve: ledgers that cannot move, and remaining imbalance."""
        by_reason: dict[str, list[int]] = defaultdict(list)
        for each in plan.blocked:
            by_reason[each.reason].append(each.ledger_id)
        for reason, ids in by_reason.items():
            some = ", ".join(map(str, ids[:EXAMPLES])) + (", ..." if len(ids) > EXAMPLES else "")
            advice = "; wait for its writer, or close it with `bookkeeper ledger read --recover`" * (reason == OPEN)
            print_line(f"{counted(len(ids), 'ledger')} ({some}) cannot leave: {reason}{advice}")
        if not plan.balanced:
            reasons = " or ".join(reason for reason, _ in plan.refusals.most_common())
            cause = (
                f"each emptier bookie {reasons}" if reasons else "the ledgers are too large, open or awaiting repair"
            )
            print_line(
                f"usage cannot be brought within {100 * self._goal.tolerance:g}% of the fullest bookie's: {cause}"
            )
        for bookie in self._goal.drain:
            if plan.bookies[bookie].writable:
                print_notice(
                    f"warning: {bookie} is writable, so it keeps getting new ledgers; make it read-only with "
                    f"`bookkeeper bookies readonly {bookie}`, or restart it with --readOnly"
                )

    def _document(self, plan: Plan) -> dict[str, Any]:
        return {
            "bookies": [
                {
                    "bookie": bookie,
                    "state": self._state(plan, bookie),
                    "rack": self._placement.location(bookie),
                    "capacity_bytes": each.capacity,
                    "stored_bytes": plan.before[bookie],
                    "planned_bytes": plan.after[bookie],
                }
                for bookie, each in plan.bookies.items()
            ],
            "moves": [{"ledger": each, **asdict(move)} for each, moves in plan.moves.items() for move in moves],
            "blocked": [{"ledger": each.ledger_id, "reason": each.reason} for each in plan.blocked],
            "balanced": None if self._goal.drain else plan.balanced,
        }


def _duration(seconds: float) -> str:
    size, unit = next(((s, u) for s, u in ((3600, "hour"), (60, "minute")) if seconds >= 2 * s), (1, "second"))
    return counted(max(1, round(seconds / size)), unit)
