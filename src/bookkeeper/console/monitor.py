"""The console's view of the cluster, kept up to date in the background.

Five independent loops read the bookies' states, their metrics, the repair queue, all ledger metadata, and the streams
and topics. A failure or a slow step in one does not delay the others, and its last result stays available together with
the error. The costly ones pause in proportion to their duration (`pacing`), and ledgers and streams are checked only
while a page is open. Together they run the same inspections as `Admin.diagnose`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field, replace

from ..administration.admin import Admin, connect_admin
from ..administration.bookies import BookieState
from ..client.client import BookKeeper
from ..config import ServerConfiguration
from ..doctor.checks import run_checks
from ..doctor.findings import Finding
from ..doctor.inspection import inspect_ledgers, inspect_status
from ..doctor.namespaces.space import space_findings
from ..doctor.namespaces.streams import stream_findings
from ..doctor.snapshot import LedgerStats, LedgerTally, Snapshot
from ..doctor.thresholds import Thresholds
from ..errors import BookKeeperError, CorruptMetadata, ServiceUnavailable
from ..http_api.metrics.store import StoreMonitor
from ..metadata.api import BookieServiceInfo
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.uri import gateway_port
from ..runtime import Runtime, TaskScope, guarded
from ..security.access import REFUSAL_PREFIX
from ..types import BookieId
from . import pacing, traffic
from .ledger_index import LedgerIndex
from .parts import reason
from .scrape import ScrapeError, Scraper, metrics_endpoint

log = logging.getLogger(__name__)

HISTORY_POINTS = 720
POLL_TIMEOUT_SECONDS = 30.0
IDLE_SECONDS = 120.0
"""Scans of ledgers and streams stop this long after the last request."""
BUSY_PAUSE_FACTOR = 2
"""The pause after a scan, in multiples of its duration, once the cluster has changed."""
MAX_QUEUE_PAUSE_SECONDS = 60.0


@dataclass(slots=True)
class Pass:
    """One run of a check whose cost grows with the cluster, and the state of the cluster at its start."""

    available: frozenset[BookieId] = frozenset()
    marked: int = 0
    offline: int = 0
    finished: float | None = None
    duration: float = 0.0


@dataclass(slots=True)
class Scan(Pass):
    """One pass over all ledger metadata."""

    index: LedgerIndex = field(default_factory=LedgerIndex)
    snapshot: Snapshot = field(default_factory=Snapshot)

    @property
    def ledgers(self) -> LedgerStats:
        return self.snapshot.ledgers


@dataclass(slots=True)
class BookieMetrics:
    """The outcome of the last scrape."""

    sample: traffic.Sample | None = None
    rates: dict[str, float] = field(default_factory=dict)
    error: str = ""


class Monitor:
    """Polls the metadata store and the bookies in the background, from `start` to `close`."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration, interval: float) -> None:
        self.runtime = runtime
        self.config = config
        self.interval = interval
        self._tasks = TaskScope(runtime, "console")
        self._scraper = Scraper(runtime, config)
        self._admin: Admin | None = None
        self._store = StoreMonitor(runtime, lambda: self._admin.cluster if self._admin else None)
        self._polled = asyncio.Event()
        self._marks_due = -math.inf
        self._poll_pace = pacing.Pace(runtime, interval, pacing.STATUS)
        self.requested_at = runtime.now()
        self.errors: dict[str, str] = {}
        """Why the last step of a loop failed, by the loop's name."""
        self.snapshot: Snapshot | None = None
        """The state of the bookies and of autorecovery, without marks and ledgers."""
        self.services: dict[BookieId, BookieServiceInfo] = {}
        """The last known registration of each bookie, including those that are down."""
        self.racks: dict[BookieId, str] = {}
        self.marks: Snapshot | None = None
        self.peak_marks = 0
        """The longest repair queue since it was last empty."""
        self.scan = Scan()
        """The last complete scan, or the first one while it runs."""
        self.stream_pass = Pass()
        self._stream_findings: list[Finding] = []
        self.offline_partitions: dict[str, int] = {}
        """By namespace, from its census. A change makes the findings of streams outdated."""
        self.metrics: dict[BookieId, BookieMetrics] = {}
        self.history: deque[dict[str, float]] = deque(maxlen=HISTORY_POINTS)

    def start(self) -> None:
        self._tasks.spawn(self._store.run(), name="store")
        steps = {"cluster": self._poll, "metrics": self._scrape, "repair queue": self._count, "ledgers": self._rescan}
        for name, step in (steps | {"streams": self._check_streams}).items():
            self.repeat(name, step)

    def repeat(self, name: str, step: Callable[[], Awaitable[None]]) -> None:
        """Run a step once per interval until `close`. Its failure is reported as "cannot read the `name`"."""
        self._tasks.spawn(self._repeat(name, step), name=name)

    async def close(self) -> None:
        await self._tasks.close()
        if self._admin is not None:
            await self._admin.close()

    @property
    def is_refused(self) -> bool:
        """Whether the console's profile was revoked, or has expired."""
        return REFUSAL_PREFIX in self.errors.get("cluster", "")

    @property
    def store_error(self) -> str:
        """Why the metadata store cannot be read; empty if it can."""
        if self._admin is not None and not self._store.connected and not self.is_refused:
            return f"no connection for {math.ceil(self._store.outage_seconds)} s"
        return self.errors.get("cluster", "")

    @property
    def available(self) -> frozenset[BookieId]:
        return self.snapshot.available if self.snapshot else frozenset()

    @property
    def is_viewed(self) -> bool:
        """Whether a page has been open lately."""
        return self.runtime.now() <= self.requested_at + IDLE_SECONDS

    @property
    def condition(self) -> Hashable:
        """A value that changes whenever a bookie or the store fails or recovers."""
        return self._store.outages, frozenset((bookie, self.state(bookie)) for bookie in self.available)

    async def admin(self) -> Admin:
        """Return the cluster's `Admin` after the first poll. Raises `ServiceUnavailable` during an outage."""
        await self._polled.wait()
        if self._admin is None or self.store_error:
            raise ServiceUnavailable(f"cannot read the metadata store: {self.store_error}")
        return self._admin

    def doctor_findings(self) -> list[Finding]:
        """Return the findings of `doctor`, from the latest result of each loop."""
        if self.snapshot is None:
            return []
        snapshot = replace(self.snapshot, ledgers=self.scan.ledgers, groups=self.scan.snapshot.groups)
        if self.marks is not None:
            snapshot.marked, snapshot.oldest_mark_ms = self.marks.marked, self.marks.oldest_mark_ms
        if self.scan.finished is not None:
            snapshot.drop_finished_refills()
        return [*run_checks(snapshot), *self._stream_findings]

    def state(self, bookie: BookieId) -> str:
        snapshot = self.snapshot
        if snapshot is None or bookie not in snapshot.bookies:
            return "down"
        if bookie in snapshot.health and snapshot.health[bookie].stalled:
            return "disk hangs"
        if snapshot.bookies[bookie].seconds is None:
            return "unresponsive"
        return "read-only" if bookie in snapshot.read_only else "writable"

    async def _repeat(self, name: str, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            with guarded(f"console: {name}"):
                try:
                    await step()
                    self.errors.pop(name, None)
                except (BookKeeperError, OSError) as error:
                    if name not in self.errors and (name == "cluster" or not self.store_error):
                        log.warning("cannot read the %s: %s", name, reason(error))
                    self.errors[name] = reason(error)
                except Exception:
                    self.errors[name] = "unexpected error; see the console's log"
                    raise
            await asyncio.sleep(self.interval)

    async def _poll(self) -> None:
        try:
            async with asyncio.timeout(POLL_TIMEOUT_SECONDS):
                self._admin = self._admin or await connect_admin(config=self.config, runtime=self.runtime)
                signs = await self._signs_of_change(self._admin)
                if "cluster" in self.errors or self._poll_pace.is_due(signs):
                    with self._poll_pace.run(signs):
                        await self._inspect(self._admin.client)
        finally:
            self._polled.set()

    async def _signs_of_change(self, admin: Admin) -> Hashable:
        """Return what two requests and the last scrapes show of the bookies. A full inspection makes dozens."""
        writable = await admin.bookies.ids(BookieState.WRITABLE)
        read_only = await admin.bookies.ids(BookieState.READ_ONLY)
        silent = [bookie for bookie, metrics in self.metrics.items() if metrics.error]
        return tuple(writable), tuple(read_only), tuple(silent)

    async def _inspect(self, client: BookKeeper) -> None:
        self.snapshot = snapshot = await inspect_status(client)
        known = snapshot.cookies | self.available
        self.services = {key: info for key, info in (self.services | snapshot.services).items() if key in known}
        self.racks = {bookie: client.context.placement.location(bookie) for bookie in self.services}

    async def _scrape(self) -> None:
        await self._polled.wait()
        bookies = sorted(self.available & self.services.keys())
        results = await asyncio.gather(*(self._scrape_one(self.services, bookie) for bookie in bookies))
        self.metrics = dict(zip(bookies, results, strict=True))
        self.history.append({"time": self.runtime.wall_ms(), **traffic.combine([each.rates for each in results])})

    async def _scrape_one(self, services: dict[BookieId, BookieServiceInfo], bookie: BookieId) -> BookieMetrics:
        try:
            page = await self._fetch(services, bookie)
        except ScrapeError as error:
            return BookieMetrics(error=str(error))
        sample = traffic.parse(page, self.runtime.now())
        if not sample.counters:
            return BookieMetrics(error="it exports no request metrics; on a Java bookie, set statsProviderClass")
        before = self.metrics.get(bookie, BookieMetrics()).sample
        return BookieMetrics(sample, traffic.rates(before, sample) if before else {})

    async def _fetch(self, services: dict[BookieId, BookieServiceInfo], bookie: BookieId) -> str:
        """On a cluster with join files, ask the bookie's node unless the settings reach the bookie's HTTP API."""
        config, rpc = self.config, services[bookie].bookie_rpc()
        if not (rpc and self.snapshot and self.snapshot.members.is_run_by_nodes):
            return await self._scraper.fetch(metrics_endpoint(config, services, bookie))
        if not config.profileFile:
            with suppress(ScrapeError):
                return await self._scraper.fetch(metrics_endpoint(config, services, bookie))
        return await self._scraper.fetch_through_gateway(rpc, gateway_port(self.snapshot.members.addresses[0]))

    async def _count(self) -> None:
        admin = await self.admin()
        started, marks = self.runtime.now(), Snapshot()
        if started < self._marks_due:
            return
        for mark in await admin.repair.under_replicated(workers=False):
            marks.add_mark(mark.ledger_id, mark.created_ms or 0)
        self.marks = marks
        self.peak_marks = max(self.peak_marks, marks.marked.count) if marks.marked.count else 0
        now = self.runtime.now()
        self._marks_due = now + min(MAX_QUEUE_PAUSE_SECONDS, BUSY_PAUSE_FACTOR * (now - started))

    async def _rescan(self) -> None:
        client, last = (await self.admin()).client, self.scan
        assert self.snapshot is not None
        scan = Scan(snapshot=replace(self.snapshot, ledgers=LedgerStats(), marked=LedgerTally()))
        if last.finished is None:
            self.scan = scan

        def index(ledger_id: int, record: LedgerMetadata | CorruptMetadata) -> None:
            scan.index.add(ledger_id, record, scan.available)

        if await self._run_if_due(lambda: inspect_ledgers(client, scan.snapshot, index), scan, last):
            self.scan = scan

    async def _check_streams(self) -> None:
        client, new = (await self.admin()).client, Pass()
        open_ledgers = self.scan.finished is None or self.scan.ledgers.open.count > 0

        async def run() -> None:
            found = await stream_findings(client, Thresholds().lag, open_ledgers=open_ledgers)
            ledgers = LedgerStats() if self.scan.finished is None else self.scan.ledgers
            found += await space_findings(client, replace(self.snapshot or Snapshot(), ledgers=ledgers))
            self._stream_findings = found

        if await self._run_if_due(run, new, self.stream_pass):
            self.stream_pass = new

    async def _run_if_due(self, run: Callable[[], Awaitable[None]], new: Pass, last: Pass) -> bool:
        """Run a check as the pass `new`, unless `last` is too recent or no page is open. Return whether it ran."""
        started, outages = self.runtime.now(), self._store.outages
        new.available, new.marked = self.available, self.marks.marked.count if self.marks else 0
        new.offline = sum(self.offline_partitions.values())
        if last.finished is not None:
            unchanged = (new.available, new.marked, new.offline) == (last.available, last.marked, last.offline)
            pause = pacing.SCAN.pause(last.duration, self.interval) if unchanged else last.duration * BUSY_PAUSE_FACTOR
            if started < last.finished + pause or not self.is_viewed:
                return False
        await run()
        new.finished = self.runtime.now()
        # Time spent waiting for the store says nothing about the cost of a pass.
        new.duration = new.finished - started if outages == self._store.outages else last.duration
        return True
