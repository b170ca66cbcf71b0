"""The console's view of the cluster, kept up to date in the background.

Four independent loops read the bookies' states, their metrics, the repair queue and all ledger metadata. A failure or a
slow step in one does not delay the others, and its last result stays available together with the error. The last two
grow with the cluster, so they pause in proportion to their duration, and ledgers are scanned only while a page is open.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, field

from ..admin.api.access import Access
from ..admin.metrics.store import StoreMonitor
from ..client.client import BookKeeper
from ..config import ServerConfiguration
from ..doctor.inspection import classify, inspect_repair_queue, inspect_status
from ..doctor.misplacement import Misplacement
from ..doctor.snapshot import LedgerStats, Snapshot
from ..errors import BookKeeperError, ServiceUnavailable
from ..metadata.api import BookieServiceInfo, MetadataDriver
from ..metadata.walking import records
from ..runtime import Runtime, TaskScope, guarded
from ..types import BookieId
from . import traffic
from .ledger_index import LedgerIndex, terms_of
from .scrape import ScrapeError, Scraper, metrics_endpoint

log = logging.getLogger(__name__)

HISTORY_POINTS = 720
POLL_TIMEOUT_SECONDS = 30.0
IDLE_SECONDS = 120.0
"""Ledger scans stop this long after the last request."""
SCAN_PAUSE_FACTOR = 20
"""The pause after a scan, in multiples of its duration, unless the bookies or the repair queue change."""
BUSY_PAUSE_FACTOR = 2
MAX_QUEUE_PAUSE_SECONDS = 60.0


@dataclass(slots=True)
class Scan:
    """One pass over all ledger metadata, and the state of the cluster at its start."""

    available: frozenset[BookieId] = frozenset()
    marked: int = 0
    index: LedgerIndex = field(default_factory=LedgerIndex)
    ledgers: LedgerStats = field(default_factory=LedgerStats)
    finished: float | None = None
    duration: float = 0.0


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
        self._access = Access(runtime, config)
        self._scraper = Scraper(runtime, config)
        self._opened: tuple[MetadataDriver, BookKeeper] | None = None
        self._store = StoreMonitor(runtime, lambda: self._opened[0] if self._opened else None)
        self._polled = asyncio.Event()
        self._marks_due = -math.inf
        self.requested_at = runtime.now()
        self.errors: dict[str, str] = {}
        """Why the last step of a loop failed, by the loop's name."""
        self.snapshot: Snapshot | None = None
        """Without marks and ledgers."""
        self.services: dict[BookieId, BookieServiceInfo] = {}
        """The last known registration of each bookie, including those that are down."""
        self.racks: dict[BookieId, str] = {}
        self.marks: Snapshot | None = None
        self.peak_marks = 0
        """The longest repair queue since it was last empty."""
        self.scan = Scan()
        """The last complete scan, or the first one while it runs."""
        self.metrics: dict[BookieId, BookieMetrics] = {}
        self.history: deque[dict[str, float]] = deque(maxlen=HISTORY_POINTS)

    def start(self) -> None:
        self._tasks.spawn(self._store.run(), name="store")
        steps = {"cluster": self._poll, "metrics": self._scrape, "repair queue": self._count, "ledgers": self._rescan}
        for name, step in steps.items():
            self._tasks.spawn(self._repeat(name, step), name=name)

    async def close(self) -> None:
        await self._tasks.close()
        await self._access.close()

    @property
    def store_error(self) -> str:
        """Why the metadata store cannot be read; empty if it can."""
        if self._opened is not None and not self._store.connected:
            return f"no connection for {math.ceil(self._store.outage_seconds)} s"
        return self.errors.get("cluster", "")

    @property
    def available(self) -> frozenset[BookieId]:
        return self.snapshot.writable | self.snapshot.read_only if self.snapshot else frozenset()

    async def connection(self) -> tuple[MetadataDriver, BookKeeper]:
        """Return the driver and the client after the first poll. Raises `ServiceUnavailable` during an outage."""
        await self._polled.wait()
        if self._opened is None or self.store_error:
            raise ServiceUnavailable(f"cannot read the metadata store: {self.store_error}")
        return self._opened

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
                    reason = str(error) or "the request timed out"
                    if name not in self.errors and (name == "cluster" or not self.store_error):
                        log.warning("cannot read the %s: %s", name, reason)
                    self.errors[name] = reason
                except Exception:
                    self.errors[name] = "unexpected error; see the console's log"
                    raise
            await asyncio.sleep(self.interval)

    async def _poll(self) -> None:
        try:
            async with asyncio.timeout(POLL_TIMEOUT_SECONDS):
                self._opened = _, client = await self._access.open()
                self.snapshot = snapshot = await inspect_status(client)
        finally:
            self._polled.set()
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
            page = await self._scraper.fetch(metrics_endpoint(self.config, services, bookie))
        except ScrapeError as error:
            return BookieMetrics(error=str(error))
        sample = traffic.parse(page, self.runtime.now())
        if not sample.counters:
            return BookieMetrics(error="it exports no request metrics; on a Java bookie, set statsProviderClass")
        before = self.metrics.get(bookie, BookieMetrics()).sample
        return BookieMetrics(sample, traffic.rates(before, sample) if before else {})

    async def _count(self) -> None:
        driver, _ = await self.connection()
        started, marks = self.runtime.now(), Snapshot()
        if started < self._marks_due:
            return
        await inspect_repair_queue(driver, marks)
        self.marks = marks
        self.peak_marks = max(self.peak_marks, marks.marked.count) if marks.marked.count else 0
        now = self.runtime.now()
        self._marks_due = now + min(MAX_QUEUE_PAUSE_SECONDS, BUSY_PAUSE_FACTOR * (now - started))

    async def _rescan(self) -> None:
        driver, client = await self.connection()
        started, last = self.runtime.now(), self.scan
        scan = Scan(self.available, self.marks.marked.count if self.marks else 0)
        if last.finished is None:
            self.scan = scan
        else:
            unchanged = (scan.available, scan.marked) == (last.available, last.marked)
            pause = last.duration * (SCAN_PAUSE_FACTOR if unchanged else BUSY_PAUSE_FACTOR)
            if started < last.finished + pause or started > self.requested_at + IDLE_SECONDS:
                return
        outages, misplaced = self._store.outages, Misplacement(client.context.placement, scan.available)
        async with aclosing(records(driver.ledgers)) as found:
            async for ledger_id, record in found:
                classify(scan.ledgers, ledger_id, record, scan.available, misplaced)
                scan.index.add(ledger_id, terms_of(record, scan.available))
        scan.finished = self.runtime.now()
        # Time spent waiting for the store says nothing about the cost of a scan.
        scan.duration = scan.finished - started if outages == self._store.outages else last.duration
        self.scan = scan
