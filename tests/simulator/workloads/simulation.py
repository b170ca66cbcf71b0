"""The harness for all simulation tests: simulated machines, a cluster on them, and invariant checkers."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

from bookkeeper.bookie.deleted_fences import NOT_SAVED
from bookkeeper.client.adds.states import WriterState
from bookkeeper.client.client import BookKeeper
from bookkeeper.client.writable import WritableLedger

from ..checkers.durability import check_bookie
from ..checkers.history import History, Violation
from ..checkers.metadata_states import MetadataChecker
from ..checkers.quorums import QuorumChecker
from ..checkers.wire import WireTap
from ..faults.plan import Fault
from ..world.cluster import SimulatedCluster
from ..world.disk import MachineCrashed
from ..world.loop import MACHINE
from ..world.trace import LogListener
from ..world.world import World
from .options import Options

T = TypeVar("T")

SHORT_TIMEOUTS: Mapping[str, Any] = {
    "addEntryTimeoutSec": 1,
    "readEntryTimeoutSec": 1,
    "clientConnectTimeoutMillis": 500,
}


@dataclass
class Report:
    """The result and statistics of one run."""

    seed: int
    violation: str | None = None
    description: str = ""
    """The configuration that the seed chose."""
    trace_hash: str = ""
    virtual_seconds: float = 0.0
    steps: int = 0
    ledgers: int = 0
    appended: int = 0
    reads: int = 0
    recoveries: int = 0
    under_replicated: int = 0
    """The number of entries that had fewer replicas than the write quorum at the end of the run."""
    compared: int = 0
    """The number of entries that were verified on a bookie after it restarted."""
    counts: Counter[str] = field(default_factory=Counter)
    """Counts of workload-specific events in this run, such as "produce retries"."""
    cancelled: Counter[str] = field(default_factory=Counter)
    """The number of cancellations, by operation and the `await` at which the operation was suspended."""
    injected: Counter[str] = field(default_factory=Counter)
    """Injected faults, by kind."""
    seen: dict[str, int] = field(default_factory=dict)
    """How often each coverage event (see `World.sometimes`) occurred."""
    features: frozenset[str] = frozenset()
    """The workloads, procedures and faults that took effect (see `World.feature`)."""
    plan: list[Fault] = field(default_factory=list)
    """All faults planned for the run, including those omitted with `--skip`, which takes indexes into this list."""


class Died(Exception):
    """A machine went down before its task finished."""


class Simulation:
    """One simulated run: its cluster, checkers and report. Test code runs outside the simulated machines, so that it
    survives their crashes, and uses `on` or `begin` to run code on them."""

    def __init__(self, seed: int, options: Options | None = None) -> None:
        self.options = options or Options()
        self.report = Report(seed)
        self.world = World(seed)
        self.history = History(bytes_only=self.options.corrupt_network)
        self.time_limit = 660.0
        """Virtual seconds after which the run counts as hung."""
        self.on_log: Callable[[logging.LogRecord], None] = lambda _: None
        self._failure: asyncio.Future[None] = self.world.loop.create_future()
        self._deaths: dict[asyncio.Task[Any], asyncio.Future[None]] = {}
        self._writers: list[WritableLedger] = []
        self.world.loop.set_exception_handler(self._on_loop_error)

    def create_cluster(
        self,
        bookies: int,
        settings: Mapping[str, Any] | None = None,
        client_settings: Mapping[str, Any] = SHORT_TIMEOUTS,
        *,
        checked: bool = True,
    ) -> None:
        """Create `self.cluster`. If `checked`, invariant checkers observe its network traffic and metadata changes."""
        self.cluster = SimulatedCluster(self.world, bookies, settings=settings, client_settings=client_settings)
        self.checked = checked
        if checked:
            self.tap = self.world.tap = WireTap(self.cluster.names, self.world.sometimes, self.fail)
            self.metadata = MetadataChecker(self.cluster.store, self.history, self.fail)
            QuorumChecker(self.history, self.tap, self.metadata)

    def execute(self, main: Callable[[], Awaitable[T]], until: float | None = None) -> T | None:
        """Start the bookies, run `main` and fill in `report`. Returns `main`'s result, or raises the first violation.

        If `until` is given, the run stops at that virtual time and returns None.
        """

        async def start_and_run() -> T:
            await self.cluster.start()
            return await self.world.loop.create_task(_await(main()), name="workload")

        async def supervise() -> T | None:
            task = self.world.loop.create_task(start_and_run(), name="main")
            timeout = self.time_limit if until is None else until
            await asyncio.wait([task, self._failure], return_when=asyncio.FIRST_COMPLETED, timeout=timeout)  # type: ignore[type-var]
            if self._failure.done():
                self._failure.result()
            if not task.done() and until is None:
                raise Violation(f"the run did not finish within {timeout:.0f} virtual seconds")
            return task.result() if task.done() else None

        try:
            with LogListener(self.world, self._logged, self.world.observer):
                return self.world.run(supervise())
        finally:
            self._fill_report()
            for writer in self._writers:
                writer._state = WriterState.WITHDRAWN
            self.world.close()

    def fail(self, error: BaseException) -> None:
        """End the run with `error`. Callbacks use this because the code under test might catch what they raise."""
        if not self._failure.done():
            self._failure.set_exception(error if isinstance(error, Exception) else RuntimeError(repr(error)))

    def _logged(self, record: logging.LogRecord) -> None:
        if record.msg == NOT_SAVED and self.checked and (process := MACHINE.get()) is not None:
            self.tap.promises[process.name.partition("#")[0]].fences_unsaved()
        self.on_log(record)

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, BaseException) and not isinstance(error, MachineCrashed):
            self.fail(error)

    def _fill_report(self) -> None:
        report, loop, history = self.report, self.world.loop, self.history
        report.trace_hash, report.virtual_seconds, report.steps = loop.trace_hash(), loop.time(), loop.steps
        report.ledgers, report.appended = len(history.ledgers), history.appended
        report.reads, report.recoveries = history.reads, history.recoveries
        report.seen, report.features = dict(self.world.seen), frozenset(self.world.features)

    # --- clients ---

    async def on(self, name: str, work: Awaitable[T]) -> T:
        """Run `work` on a machine, and return its result. Raises `Died` if the machine goes down first."""
        return await self.wait(self.begin(name, work))

    def begin(self, name: str, work: Awaitable[T]) -> asyncio.Task[T]:
        """Start `work` on the machine `name`, booting it if it is down. Pass the task to `wait` for the result."""
        task = self.world.spawn_on(self.cluster.client_runtime(name).incarnation, _await(work), "step")
        self._deaths[task] = self.cluster.machine(name).death()
        return task

    async def wait(self, task: asyncio.Task[T]) -> T:
        """Await a task that `begin` started on a simulated machine, and return its result. Raises `Died` if the machine
        goes down first."""
        await asyncio.wait([task, self._deaths[task]], return_when=asyncio.FIRST_COMPLETED)  # type: ignore[type-var]
        if not task.done():
            raise Died
        return task.result()

    async def connect(self, name: str, **settings: Any) -> BookKeeper:
        """Connect a client on the machine `name`."""
        return await self.on(name, self.cluster.client(self.cluster.client_runtime(name), **settings))

    def allow_unclosed(self, writer: WritableLedger) -> None:
        """Suppress the `ResourceWarning` of a ledger writer that may still be open when its machine dies."""
        self._writers.append(writer)

    async def until(self, condition: Callable[[], object], seconds: float = 60.0) -> None:
        """Wait until `condition` is true. Raises `Violation` after `seconds` of virtual time."""
        deadline = self.world.loop.time() + seconds
        while not condition():
            if self.world.loop.time() >= deadline:
                raise Violation(f"the condition did not hold within {seconds:g} virtual seconds")
            await asyncio.sleep(0.01)

    # --- bookies and faults ---

    async def start(self, *names: str) -> None:
        """Start the named bookies, which must be down, and check that none has lost acknowledged data."""
        for name in names:
            assert await self.cluster.start_bookie(name), f"{name} does not start"
            await self.check(name)

    async def check(self, name: str) -> None:
        """Check that a running bookie has everything that it acknowledged."""
        incarnation = self.cluster.machine(name).incarnation
        assert incarnation is not None
        check = check_bookie(name, self.cluster.bookies[name], self.tap.promises[name], self.history, lambda: False)
        await self.world.spawn_on(incarnation, check, "check")

    def mute(self, source: str, target: str, muted: bool = True) -> None:
        """Block or unblock the traffic from one machine to another."""
        self.world.set_blocked(source, target, muted)

    def cut(self, one: str, other: str, cut: bool = True) -> None:
        """Block or unblock the traffic between two machines, in both directions."""
        self.mute(one, other, cut)
        self.mute(other, one, cut)

    def allow_fault(self, kind: str, target: str) -> bool:
        """Add a fault to the report's plan, and return whether the caller should inject it (see `Options.skip`)."""
        number, fault = len(self.report.plan), Fault(self.world.loop.time(), kind, target)
        self.report.plan.append(fault)
        if number in self.options.skip:
            return False
        self.world.note("nemesis", f"{number}: {kind}: {target}")
        self.report.injected[kind] += 1
        return True


async def _await(work: Awaitable[T]) -> T:
    return await work
