"""Plans and executes moves in passes, until a new plan is empty.

Nothing is remembered between runs: each plan is derived from the ledger metadata, which records every finished move. A
lock keeps a second process from working towards the same goal twice; safety rests on the ledgers' own locks.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from ...client.client import BookKeeper
from ...client.placement.resolver import SCRIPT
from ...config import ClientConfiguration, ServerConfiguration
from ...errors import BKError, BookieNotFoundError, BookKeeperError, IllegalOpError, MetadataError, ReadError
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.rebalance_status import RebalanceStatus, status_path
from ...metadata.cluster_state.restores import RestoreRecords
from ...metadata.tree import EphemeralNode
from ...runtime import TaskScope, guarded
from ...types import BookieId
from ..repair import repair_with
from .defaults import DEFAULT_RATE, DEFAULT_TOLERANCE
from .inventory import read_inventory
from .mover import PlannedMoves
from .plan import OPEN, Move, Plan, make_plan
from .throttle import Throttle

log = logging.getLogger(__name__)


POLL_SECONDS = 1.0
STATUS_SECONDS = 5.0
RETRY_SECONDS = 5.0

PASS_SECONDS = 600.0
"""The time after which a plan is renewed, so that it reflects deleted ledgers and current free space."""
PLANNING_SHARE = 0.05
"""The largest fraction of the time that is spent on renewing the plan."""

MAX_PASSES = 10
"""The limit on completed passes, which is needed because writers can keep upsetting the balance."""
MAX_IDLE_PASSES = 4
MAX_FAILURES_IN_A_ROW = 20
"""This many consecutive failed moves end a pass, so that the next plan omits an unresponsive bookie."""
MAX_ATTEMPTS = 3
"""The attempts to move one ledger, after which other ledgers are moved instead."""
MAX_LOCKS = 2000

Release = Callable[[Collection[int]], Awaitable[bool]]
"""Tries to get these open ledgers off the drained bookies, and returns whether any can move now."""


@dataclass(frozen=True, slots=True)
class Goal:
    """The target and the rate limit of a rebalancing run."""

    tolerance: float = DEFAULT_TOLERANCE
    """How far a bookie's usage may be below that of the fullest one, as a fraction of the latter."""
    drain: Collection[BookieId] = ()
    """Empty these bookies instead of balancing."""
    rate: int = DEFAULT_RATE
    """Bytes per second; 0 for no limit."""


def has_rack_source(config: ClientConfiguration) -> bool:
    """Return whether the settings name a script or a resolver that gives the bookies' racks."""
    return bool(config.networkTopologyScriptFileName) or config.reppDnsResolverClass.rpartition(".")[2] != SCRIPT


class Rebalancer:
    """Runs one rebalance or drain. The caller owns the open `driver` and `client`."""

    def __init__(
        self,
        config: ServerConfiguration,
        driver: MetadataDriver,
        client: BookKeeper,
        goal: Goal,
        release: Release | None = None,
    ) -> None:
        self._release = release
        self._runtime = runtime = client.context.runtime
        self._config = config
        self._driver = driver
        self._client = client
        self._goal = goal
        self._tasks = TaskScope(runtime, "rebalancer", lambda *_: None)  # each task's error is awaited
        self._throttle = Throttle(runtime, driver, goal.rate)
        self._repair = repair_with(runtime, config, driver, client, pace=self._throttle)
        self._mover = PlannedMoves(driver, client, self._repair, self._throttle)
        self._run_lock: EphemeralNode | None = None
        self._moving: dict[int, asyncio.Task[None]] = {}
        self._attempts: Counter[int] = Counter()
        self._failed_targets: dict[int, set[BookieId]] = {}
        self._failures_in_a_row = 0
        self._expected_bytes = 0
        self.failed: dict[int, str] = {}
        """The ledgers whose last attempt failed, with the error."""
        self.status = RebalanceStatus(runtime.hostname(), drain=[*goal.drain])

    async def plan(self, *, resume: bool = False) -> Plan:
        """Plan the moves, and change nothing. Raises `BookieNotFoundError` if a bookie to drain is down."""
        excluded = {each: error for each, error in self.failed.items() if self._attempts[each] >= MAX_ATTEMPTS}
        inventory = await read_inventory(self._driver, self._client, self._config.diskUsageWarnThreshold, excluded)
        for bookie in self._goal.drain:
            if bookie not in inventory.bookies:
                raise BookieNotFoundError(
                    f"{bookie} is not a running bookie of this cluster, or does not respond: check `bookkeeper bookies "
                    "list`. For a stopped bookie, use `bookkeeper bookies decommission`"
                )
        inventory.failed_targets = self._failed_targets
        placement = self._client.context.placement
        return await make_plan(inventory, placement, self._goal.tolerance, self._goal.drain, resume=resume)

    async def run(
        self,
        planned: Callable[[Plan], None] = lambda _: None,
        progress: Callable[[RebalanceStatus], None] = lambda _: None,
    ) -> Plan:
        """Move replicas, and return the last plan, whose moves are those left undone. May be cancelled at any point.

        `planned` receives the first plan before anything moves, and `progress` is called every second. Raises as
        `plan`; `IllegalOpError` while another process rebalances, and after a restore of the metadata store.
        """
        try:
            await self._lock()
            self._tasks.spawn(self._yield_to_repair(), name="marks")
            self._tasks.spawn(self._report(progress), name="progress")
            plan = await self._passes(planned)
            self.status.finished, self._expected_bytes = True, 0
            with suppress(MetadataError):
                await self._publish()
            return plan
        finally:
            await self._tasks.close()
            if self._run_lock is not None:
                with suppress(MetadataError):  # it ends with the session
                    await self._run_lock.release()

    async def _passes(self, planned: Callable[[Plan], None] | None) -> Plan:
        passes = idle = 0
        resume = False
        while True:
            moved = self.status.moved_ledgers
            try:
                await self._prepare()
                started = self._runtime.now()
                plan = await self.plan(resume=resume)
                if planned is not None:
                    planned(plan)
                    planned = None
                if passes >= MAX_PASSES or idle >= MAX_IDLE_PASSES:
                    return plan
                if not plan.moves:
                    if not await self._release_open(plan):
                        return plan
                    passes += 1
                    continue
                seconds = max(PASS_SECONDS, (self._runtime.now() - started) / PLANNING_SHARE)
                resume = await self._execute(plan, self._runtime.now() + seconds)
                passes += not resume
            except (MetadataError, BKError) as error:
                if isinstance(error, IllegalOpError) or idle >= MAX_IDLE_PASSES:
                    raise
                log.warning("rebalancing was interrupted, and will be retried: %s", error)
            idle = idle + 1 if moved == self.status.moved_ledgers else 0
            if idle:
                await asyncio.sleep(RETRY_SECONDS)

    async def _release_open(self, plan: Plan) -> bool:
        blocked = [each.ledger_id for each in plan.blocked if each.reason == OPEN]
        return bool(blocked and self._goal.drain) and self._release is not None and await self._release(blocked)

    async def _prepare(self) -> None:
        await self._throttle.poll()
        await self._throttle.wait()
        await self._lock()
        if await RestoreRecords(self._driver, await self._driver.admin.instance_id()).hold() is not None:
            raise IllegalOpError(
                "the metadata store was restored, so it may not show what the bookies store; follow the advice of "
                "`bookkeeper doctor` first"
            )
        if self._throttle.marked:
            await self._mover.finish_interrupted()
            await self._throttle.poll()

    async def _lock(self) -> None:
        """Take the cluster's rebalancing lock, waiting long enough for a killed holder's session to expire."""
        if self._run_lock is not None and not self._run_lock.lost.is_set():
            return
        tree, path = self._driver.tree, await status_path(self._driver)
        await tree.make(path)
        lock = self._run_lock = await tree.create_ephemeral(
            path, lambda session: f"run-{session:x}-", self.status.host.encode()
        )
        deadline = self._runtime.now() + 2 * self._config.zkTimeout / 1000
        try:
            while (first := await self._lock_holder(path)) != lock.path:
                if self._runtime.now() >= deadline:
                    node = await tree.get(first)
                    host = node.data.decode(errors="replace") if node else "another host"
                    raise IllegalOpError(f"the cluster is already being rebalanced from {host}; wait, or stop that run")
                await asyncio.sleep(POLL_SECONDS / 4)
        except BaseException:
            self._run_lock = None
            with suppress(MetadataError):
                await lock.release()
            raise

    async def _lock_holder(self, path: str) -> str:
        listing = await self._driver.tree.children(path, fresh=True)
        return f"{path}/{min(listing.names if listing else (), key=lambda name: name[-10:], default='none')}"

    async def _execute(self, plan: Plan, deadline: float) -> bool:
        """Execute the moves of one plan, and return whether the deadline cut it short."""
        assert self._run_lock is not None
        self._expected_bytes, self._failures_in_a_row = self._copied_bytes() + plan.size, 0
        slots, late = asyncio.Semaphore(self._config.rwLedgersAtOnce), False
        for ledger_id, moves in plan.moves.items():
            await self._throttle.wait()
            await slots.acquire()
            while len(self._moving) >= MAX_LOCKS:
                await asyncio.wait(self._moving.values(), return_when=asyncio.FIRST_COMPLETED)
            late = self._runtime.now() >= deadline
            if late or self._run_lock.lost.is_set() or self._failures_in_a_row >= MAX_FAILURES_IN_A_ROW:
                break
            self._start(ledger_id, moves, slots)
        while self._moving:
            await asyncio.wait(self._moving.values())
        return late

    def _start(self, ledger_id: int, moves: Sequence[Move], slots: asyncio.Semaphore) -> None:
        """Start a ledger's moves in a task, which releases its slot when it has finished copying or ends."""
        held = [slots]

        def release() -> None:
            if held:
                held.pop().release()

        def ended(_: asyncio.Task[None]) -> None:
            del self._moving[ledger_id]
            release()

        task = self._moving[ledger_id] = self._tasks.spawn(self._move(ledger_id, moves, release), name="move")
        task.add_done_callback(ended)

    async def _move(self, ledger_id: int, moves: Sequence[Move], copied: Callable[[], None]) -> None:
        try:
            if await self._mover.move(ledger_id, moves, copied):
                self.status.moved_ledgers += 1
                self._failures_in_a_row = 0
            self.failed.pop(ledger_id, None)
        except Exception as error:  # a placement policy may raise anything
            log.warning(
                "ledger %d was not moved: %s", ledger_id, error, exc_info=not isinstance(error, BookKeeperError)
            )
            self.failed[ledger_id] = str(error)
            self._attempts[ledger_id] += 1
            self._failed_targets.setdefault(ledger_id, set()).update(move.target for move in moves)
            self._failures_in_a_row += not isinstance(error, ReadError)

    # --- background tasks ---

    async def _yield_to_repair(self) -> None:
        """Pause while autorecovery has work, and cancel the move of any ledger whose lock a worker needs."""
        while True:
            started = self._runtime.now()
            with guarded("check for repairs"), suppress(MetadataError):
                await self._throttle.poll()
            for ledger_id, task in self._moving.items():
                if ledger_id in self._throttle.marked and not task.cancelling():
                    task.cancel()
            await asyncio.sleep(max(POLL_SECONDS, 4 * (self._runtime.now() - started)))

    async def _report(self, progress: Callable[[RebalanceStatus], None]) -> None:
        due = self._runtime.now()
        while True:
            if self._runtime.now() >= due and self._run_lock is not None:
                due = self._runtime.now() + STATUS_SECONDS
                with suppress(MetadataError):
                    await self._publish()
            with guarded("progress report"):
                progress(self._updated_status())
            await asyncio.sleep(POLL_SECONDS)

    def _copied_bytes(self) -> int:
        return int(self._repair.stats.NUM_BYTES_WRITTEN.total)

    def _updated_status(self) -> RebalanceStatus:
        status = self.status
        status.time_ms, status.paused = self._runtime.wall_ms(), self._throttle.paused
        status.copied_bytes, status.failed_ledgers = self._copied_bytes(), len(self.failed)
        status.remaining_bytes = max(0, self._expected_bytes - status.copied_bytes)
        return status

    async def _publish(self) -> None:
        await self._driver.tree.write(await status_path(self._driver), self._updated_status().encode())
