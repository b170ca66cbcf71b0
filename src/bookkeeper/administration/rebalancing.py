"""`Admin.rebalancing`: moves replicas from full bookies to empty ones, or off a bookie that is being drained."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass

from ..autorecovery.rebalancing.defaults import DEFAULT_RATE, DEFAULT_TOLERANCE
from ..autorecovery.rebalancing.plan import Blocked, Move, Plan
from ..autorecovery.rebalancing.rebalancer import Goal, Rebalancer, has_rack_source
from ..client.client import BookKeeper, connect
from ..client.context import Placement
from ..client.placement.mapping import read_assignments
from ..client.placement.pulsar import RESOLVERS
from ..errors import CorruptMetadata, IncorrectParameterError
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.rebalance_status import RebalanceStatus
from ..types import BookieId
from .context import Operations, bookie_ids, check_range, operation
from .progress import Progress, ProgressCallback, ignore

MIN_RATE = 1000


@dataclass(frozen=True, slots=True)
class BookieUsage:
    """The data that the ledger metadata assigns to a bookie, before and after a plan's moves."""

    bookie: BookieId
    state: str
    """One of "writable", "read-only" and "refilling"."""
    rack: str
    capacity_bytes: int
    stored_bytes: int
    planned_bytes: int
    writable: bool
    """Whether it accepts new ledgers, which a refilling bookie may do too."""


@dataclass(frozen=True, slots=True)
class RebalancePlan:
    """The moves that would balance the cluster or drain the given bookies."""

    bookies: tuple[BookieUsage, ...]
    moves: Mapping[int, tuple[Move, ...]]
    """The moves by ledger id, in order of execution."""
    size: int
    """The bytes to copy."""
    blocked: tuple[Blocked, ...]
    """The ledgers that must leave a bookie, but cannot."""
    imbalance: str
    """The reason why the moves do not bring usage within the tolerance, or empty if they do."""


@dataclass(frozen=True, slots=True)
class RebalanceResult:
    """The outcome of rebalancing or draining."""

    done: bool
    """Whether nothing is left to move. After a drain, this means that no ledger uses the bookie."""
    moved_ledgers: int
    copied_bytes: int
    failed: Mapping[int, str]
    """The error of each ledger whose last move failed."""
    remaining: RebalancePlan
    """The final usage, and the moves and ledgers that are left."""


class Rebalancing(Operations):
    """Evens out the disk usage of the bookies. It fences no writer, and pauses while autorecovery has work."""

    @operation
    async def plan(
        self, *, drain: Collection[str] = (), tolerance: float = DEFAULT_TOLERANCE, progress: ProgressCallback = ignore
    ) -> RebalancePlan:
        """Return the moves that `run` would start with, and change nothing. Arguments and errors are as for `run`."""
        async with self._rebalancer(_goal(drain, tolerance, 0), progress) as (rebalancer, placement):
            return _described(await rebalancer.plan(), placement)

    @operation
    async def run(
        self,
        *,
        drain: Collection[str] = (),
        tolerance: float = DEFAULT_TOLERANCE,
        rate: int = DEFAULT_RATE,
        on_plan: Callable[[RebalancePlan], None] = ignore,
        progress: ProgressCallback = ignore,
    ) -> RebalanceResult:
        """Move replicas until usage is even, and report the progress in bytes. Check the result's `done`.

        - `drain`: empty these running bookies instead of balancing.
        - `tolerance`: the fraction by which a bookie's usage may stay below that of the fullest one.
        - `rate`: bytes per second, or 0 for no limit.
        - `on_plan`: receives the first plan before anything moves.

        Raises `BookieNotFoundError` if a bookie to drain is not running, and `IllegalOpError` while another process
        rebalances or after a restore of the metadata.
        """
        goal = _goal(drain, tolerance, rate)
        if not all([await self._driver.registration.is_registered(each) for each in goal.drain]):
            await self.plan(drain=goal.drain)  # raises before a run is recorded
        async with self._rebalancer(goal, progress) as (rebalancer, placement):
            last = await rebalancer.run(
                lambda first: on_plan(_described(first, placement)), lambda status: progress(_progress(status))
            )
            status, failed = rebalancer.status, dict(rebalancer.failed)
            done = not last.moves and not (last.blocked if goal.drain else failed and not last.balanced)
            return RebalanceResult(done, status.moved_ledgers, status.copied_bytes, failed, _described(last, placement))

    @asynccontextmanager
    async def _rebalancer(self, goal: Goal, progress: ProgressCallback) -> AsyncIterator[tuple[Rebalancer, Placement]]:
        """Yield a rebalancer that respects the racks in the metadata store, even if this client's settings do not."""
        from .draining import OpenSegments

        context, client = self._context, self._context.client
        await context.require_cluster()

        def rebalancer(driver: MetadataDriver, bk: BookKeeper) -> tuple[Rebalancer, Placement]:
            segments = OpenSegments(bk, goal.drain, lambda text: progress(Progress("planning", warning=text)))
            return Rebalancer(context.settings, driver, bk, goal, segments.release), bk.context.placement

        if not await self._ignores_stored_racks(progress):
            yield rebalancer(self._driver, client)
            return
        config = client.context.config.model_copy(update={"reppDnsResolverClass": RESOLVERS[-1]})
        async with connect(context.uri, config=config, runtime=context.runtime) as aware:
            yield rebalancer(aware.context.driver.unwrapped, aware)

    async def _ignores_stored_racks(self, progress: ProgressCallback) -> bool:
        """Return whether the store has racks although the settings name no source of racks. Warns if neither has."""
        if has_rack_source(self._context.client.context.config):
            return False
        try:
            if (await read_assignments(self._driver.tree)).racks:
                return True
        except CorruptMetadata as error:
            progress(Progress("planning", warning=f"warning: cannot read the stored racks: {error}"))
        note = "note: no racks are known; if the clients use a topology script, pass their settings (--conf, config=)"
        progress(Progress("planning", warning=note))
        return False


def _goal(drain: Collection[str], tolerance: float, rate: int) -> Goal:
    if not isinstance(tolerance, int | float) or not 0.01 <= tolerance < 1:
        raise IncorrectParameterError(f"the tolerance must be a fraction from 0.01 to below 1, not {tolerance!r}")
    if rate != 0:
        check_range("a rate other than 0", rate, MIN_RATE)
    return Goal(tolerance, sorted(bookie_ids(drain)), rate)


def _progress(status: RebalanceStatus) -> Progress:
    total, moved = status.copied_bytes + status.remaining_bytes, status.moved_ledgers
    details = [f"{moved:,} ledger{'s' * (moved != 1)} moved"] if total else []
    if status.paused:
        details.append("paused while autorecovery repairs ledgers")
    return Progress("copying bytes" if total else "planning", status.copied_bytes, total or None, "; ".join(details))


def _described(plan: Plan, placement: Placement) -> RebalancePlan:
    usage = []
    for bookie, each in plan.bookies.items():
        state = "refilling" if each.refilling else "writable" if each.writable else "read-only"
        sizes = each.capacity, plan.before[bookie], plan.after[bookie]
        usage.append(BookieUsage(bookie, state, placement.location(bookie), *sizes, each.writable))
    reasons = " or ".join(reason for reason, _ in plan.refusals.most_common())
    cause = f"each emptier bookie {reasons}" if reasons else "the ledgers are too large, open or awaiting repair"
    moves = {ledger_id: tuple(some) for ledger_id, some in plan.moves.items()}
    return RebalancePlan(tuple(usage), moves, plan.size, tuple(plan.blocked), "" if plan.balanced else cause)
