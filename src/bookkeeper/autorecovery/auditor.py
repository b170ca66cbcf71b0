"""The auditor, which detects lost bookies and marks under-replicated ledgers (spec autorecovery-admin §3).

One autorecovery process per cluster is elected auditor. It runs one task at a time, and none while re-replication is
disabled.

- When bookies register or leave, `audit_schedule` decides whether a bookie audit is due at once or after
  `lostBookieRecoveryDelay`. A term begins with an audit, so nothing that happened without an auditor is missed.
- The delay also covers a single machine that is absent when the term begins (the previous auditor may be restarting),
  and bookies that do not respond to the check of all ledgers. That check is repeated when their delay is over.
- Under a delay, the bookies that an audit finds absent are declared lost, so that workers stop waiting for them.
- Without a delay, a cleanly stopped bookie gets a grace period (`restarts`), and the audit is repeated at its end.
- Operators trigger an audit by writing the delay again with the same value.
- The audit and the three checks also repeat at their configured intervals. The store keeps the time of each last
  completed check, so a new auditor continues the schedule.
- An audit that fails, or is skipped because most bookies seem to be gone, is retried after `RETRY_SECONDS`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import aclosing
from functools import partial
from typing import Any

from ..client.client import BookKeeper
from ..config import ServerConfiguration
from ..errors import BKError, MetadataError
from ..metadata.api import CheckKind, MetadataDriver, Mode
from ..metadata.cluster_state.bookie_records import BookieRecords
from ..metadata.cluster_state.restores import RestoreRecords
from ..runtime import Runtime, TaskScope
from ..runtime.tasks import guarded
from ..types import BookieId
from .audit_schedule import AuditSchedule, Due, count_absences
from .audits import AuditReport, ReplicasReport, audit_bookies, check_all_ledgers, check_replicas, unneeded
from .placement import PlacementReport, check_placement
from .priority import OrderPublisher
from .repair import Repair
from .restarts import Restarts
from .stats import AuditorStats

log = logging.getLogger(__name__)

RETRY_SECONDS = 10.0
"""The pause before a failed audit, watch or election is retried."""


class Auditor:
    """Schedules the audits and periodic checks for one term as the elected auditor."""

    def __init__(
        self,
        runtime: Runtime,
        config: ServerConfiguration,
        driver: MetadataDriver,
        client: BookKeeper,
        repair: Repair,
    ) -> None:
        self._runtime = runtime
        self._config = config
        self._driver = driver
        self._client = client
        self._repair = repair
        self._machines = client.context.placement.machines
        self._restarts = Restarts(runtime, config, driver, client.context.placement)
        self._lost: frozenset[BookieId] = frozenset()  # as declared in the store
        self._wake = asyncio.Event()
        self._bookies_changed = True
        self._delays: list[int] = []  # written and not processed yet
        self._audit_at = 0.0  # the first audit is due at once
        self._asked = False
        """Whether an operator triggered the next audit, which then runs however many bookies are absent."""
        self._checks: dict[CheckKind, float] = {}  # when they are due
        self.replicas = ReplicasReport()
        """The result of the last replicas check."""
        self.placement = PlacementReport()
        """The result of the last placement check."""
        self._schedule = AuditSchedule((), 0)
        self._first_audit = True
        self._departed: set[BookieId] = set()  # absent, and found in no ledger
        self._silent_since: dict[BookieId, float] = {}  # bookies that did not respond to the last check
        self.stats = AuditorStats()

    async def run(self) -> None:
        """Run audits and periodic checks as they become due, until cancelled."""
        tasks = TaskScope(self._runtime, "auditor")
        try:
            await self._begin()
            for mode in Mode:
                bookies = partial(self._driver.discovery.watch, mode)
                tasks.spawn(self._follow(bookies, self._on_bookies), name=mode.value)
            tasks.spawn(self._follow(self._written_delays, self._on_delay), name="lostBookieRecoveryDelay")
            while True:
                done = False
                with guarded("auditor"):
                    done = await self._step()
                await (self._wait_until_due() if done else asyncio.sleep(RETRY_SECONDS))
        finally:
            await tasks.close()

    async def _begin(self) -> None:
        marks = self._driver.underreplication
        while True:
            try:
                if await self._awaits_placement():
                    await asyncio.sleep(RETRY_SECONDS)
                    continue
                await marks.init_lost_bookie_recovery_delay(self._config.lostBookieRecoveryDelay)
                delay = await marks.get_lost_bookie_recovery_delay()
                members = (await self._driver.discovery.list_all()).value
                self._lost = await BookieRecords(self._driver).lost()
                self._checks = {kind: await self._first(kind) for kind in self._intervals}
                break
            except MetadataError as error:
                log.warning("cannot start the auditor: %s; retrying", error)
                await asyncio.sleep(RETRY_SECONDS)
        self._schedule = AuditSchedule(members, delay, self._machines.of)

    async def _awaits_placement(self) -> bool:
        """Return whether a site that has started from the bucket has yet to give its ledgers to bookies."""
        records = RestoreRecords(self._driver, await self._driver.admin.instance_id())
        tier = await records.tier.read()
        return tier is not None and tier.recovery is not None and await records.awaits_import()

    @property
    def _intervals(self) -> dict[CheckKind, int]:
        config = self._config
        return {
            CheckKind.ALL_LEDGERS: config.auditorPeriodicCheckInterval,
            CheckKind.PLACEMENT_POLICY: config.auditorPeriodicPlacementPolicyCheckInterval,
            CheckKind.REPLICAS: config.auditorReplicasCheckInterval,
        }

    async def _first(self, kind: CheckKind) -> float:
        """Return when a periodic check is first due in this term."""
        interval = self._intervals[kind]
        if interval <= 0:
            return math.inf
        last = await self._driver.underreplication.get_check_time(kind)
        passed = max(0.0, (self._runtime.wall_ms() - last) / 1000) if last >= 0 else math.inf
        return self._runtime.now() + max(0.0, interval - passed)

    # --- watches ---

    async def _follow(self, watch: Callable[[], AsyncGenerator[Any, None]], handle: Callable[[Any], None]) -> None:
        """Pass each update of a watch to `handle`, and restart the watch if it ends."""
        while True:
            with guarded("auditor's watch"):
                try:
                    async with aclosing(watch()) as following:
                        async for item in following:
                            handle(item)
                            self._wake.set()
                except MetadataError as error:
                    log.warning("the auditor cannot watch the metadata store: %s", error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _written_delays(self) -> AsyncGenerator[int, None]:
        """Yield `lostBookieRecoveryDelay` whenever it is written. Skips the watch's initial value if unchanged."""
        first = True
        async with aclosing(self._driver.underreplication.watch_lost_bookie_recovery_delay()) as delays:
            async for seconds in delays:
                if not first or seconds != self._schedule.delay:
                    yield seconds
                first = False

    def _on_bookies(self, _bookies: object) -> None:
        self._bookies_changed = True

    def _on_delay(self, seconds: int) -> None:
        self._delays.append(seconds)
        del self._delays[:-2]  # the last one counts, and whether it was written again

    # --- scheduling ---

    async def _wait_until_due(self) -> None:
        """Wait for a watch event, or until an audit or check is due."""
        checks = () if self._schedule.planned else self._checks.values()  # they wait for a delayed audit
        left = min((self._audit_at, *checks)) - self._runtime.now()
        if left <= 0 or self._bookies_changed or self._delays:
            return
        self._wake.clear()
        try:
            async with asyncio.timeout(left if left < math.inf else None):
                await self._wake.wait()
        except TimeoutError:
            return

    async def _step(self) -> bool:
        """Run the audit or check that is due. Returns False if it failed and must be retried."""
        try:
            await self._driver.underreplication.wait_enabled()
            if self._bookies_changed:
                self._bookies_changed = False
                available = await self._repair.available()
                self._departed.difference_update(available)
                await self._declare_lost(self._lost - available)
                await self._machines.locate(absent := self._schedule.absent(available))
                if self._schedule.delay and self._machines.count(absent) > 1:
                    await self._find_departed(absent)
                waited = self._schedule.planned
                self._plan(self._schedule.changed(available, self._runtime.now()), waited)
            while self._delays:
                waited = self._schedule.planned
                due = self._schedule.delay_set(self._delays.pop(0))
                self._asked = self._asked or due is Due.NOW
                self._plan(due, waited)
            if self._runtime.now() >= self._audit_at:
                await self._audit()
            elif not self._schedule.planned:
                for kind, due_at in self._checks.items():
                    if self._runtime.now() >= due_at:
                        await self._check(kind)
                        break
        except (MetadataError, BKError) as error:
            log.warning("the audit failed and will be retried: %s", error)
            self._bookies_changed = True
            return False
        return True

    def _plan(self, due: Due, waited: bool) -> None:
        """Schedule the next bookie audit. `waited` says whether a delayed audit was pending."""
        now = self._runtime.now()
        self.stats.NUM_BOOKIE_AUDITS_DELAYED += due is Due.LATER
        self.stats.NUM_DELAYED_BOOKIE_AUDITS_CANCELLED += waited and due is not Due.NOTHING
        match due:
            case Due.NOW:
                self._audit_at = now
            case Due.LATER:
                self._audit_at = now + self._schedule.delay
                log.info(
                    "waiting up to %d s for bookies that may be starting or restarting: %s",
                    *(self._schedule.delay, ", ".join(sorted(self._schedule.missed))),
                )
            case Due.NEVER:
                self._audit_at = self._next_periodic()
            case Due.NOTHING:
                pass

    def _next_periodic(self) -> float:
        interval = self._config.auditorPeriodicBookieCheckInterval
        return self._runtime.now() + interval if interval > 0 else math.inf

    async def _find_departed(self, absent: Collection[BookieId]) -> None:
        """Stop tracking absent bookies that no ledger names, such as replaced machines whose cookies remain."""
        self._departed |= await unneeded(self._driver, set(absent) - self._departed)
        self._schedule.forget(self._departed)

    async def _audit(self) -> None:
        available = await self._repair.available()
        members = (await self._driver.discovery.list_all()).value | available
        self._schedule.begun()
        self._departed.difference_update(available)
        await self._machines.locate(members - available)
        seen = count_absences(members, available, self._machines.of)
        may_wait = self._first_audit and self._schedule.delay and not self._asked
        if (not self._asked and not seen.plausible) or (may_wait and seen.machines > 1):
            await self._find_departed(members - available)
        members -= self._departed
        seen = count_absences(members, available, self._machines.of)
        if not seen.plausible and not self._asked:
            log.warning(
                "%d of %d bookies are unavailable, which suggests a network partition, so no ledgers are marked; "
                "run `bookkeeper repair audit` to mark them anyway",
                *(seen.absent, seen.members),
            )
            self._schedule.declined()
            self._audit_at = self._runtime.now() + RETRY_SECONDS
            return
        if may_wait and seen.machines == 1:
            available, self._bookies_changed = members, True  # its delay starts with the next step
        elif self._schedule.delay:
            await self._declare_lost(members - available)
        if self._asked or self._schedule.delay:
            await self._restarts.end(members - available)
        order = OrderPublisher(self._runtime, self._driver.underreplication)
        with self.stats.AUDIT_BOOKIES_TIME.timed(self._runtime.now):
            report = await audit_bookies(self._driver, available, self._restarts, order.update)
        await order.finish(report.ranking)
        audit_at = await self._next_audit(report.restarting)
        self.stats.audited(report.marked, report.bytes)
        self._schedule.audited(available | report.restarting)  # restarting bookies stay under watch
        self._asked = self._first_audit = False
        self._audit_at = audit_at
        _log_report("bookie audit", report)

    async def _declare_lost(self, bookies: frozenset[BookieId]) -> None:
        if bookies != self._lost:
            await BookieRecords(self._driver).declare_lost(bookies)
            self._lost = bookies

    async def _next_audit(self, restarting: Collection[BookieId]) -> float:
        due = self._next_periodic()
        for bookie in sorted(restarting):
            seconds = await self._restarts.remaining([bookie])
            log.info("%s was stopped cleanly; its data will be moved in %.0f s unless it returns", bookie, seconds)
            due = min(due, self._runtime.now() + seconds)
        return due

    async def _check(self, kind: CheckKind) -> None:
        interval = self._intervals[kind]
        match kind:
            case CheckKind.REPLICAS:
                with self.stats.REPLICAS_CHECK_TIME.timed(self._runtime.now):
                    self.replicas = await check_replicas(self._driver, self._client)
                log.info("%s", self.replicas)
            case CheckKind.PLACEMENT_POLICY:
                with self.stats.PLACEMENT_POLICY_CHECK_TIME.timed(self._runtime.now):
                    self.placement = await self._check_placement()
                log.info("%s", self.placement)
            case CheckKind.ALL_LEDGERS:
                with self.stats.CHECK_ALL_LEDGERS_TIME.timed(self._runtime.now):
                    report = await self._check_all_ledgers()
                self.stats.checked(report.shapes)
                _log_report("check of all ledgers", report)
                now = self._runtime.now()
                self._silent_since = {bookie: self._silent_since.get(bookie, now) for bookie in report.silent}
                if report.silent - report.lost:
                    interval = min(interval, self._schedule.delay)
        await self._driver.underreplication.set_check_time(kind, self._runtime.wall_ms())
        self._checks[kind] = self._runtime.now() + interval

    async def _check_all_ledgers(self) -> AuditReport:
        return await check_all_ledgers(
            self._driver,
            self._client,
            self._repair,
            percentage=self._config.auditorLedgerVerificationPercentage,
            at_once=self._config.auditorMaxNumberOfConcurrentOpenLedgerOperations,
            in_grace=self._in_grace,
        )

    def _in_grace(self, bookie: BookieId) -> bool:
        """Whether a bookie that does not respond is still within `lostBookieRecoveryDelay`."""
        now = self._runtime.now()
        delay = self._delays[-1] if self._delays else self._schedule.delay
        return now < self._silent_since.get(bookie, now) + delay

    async def _check_placement(self) -> PlacementReport:
        grace = self._config.underreplicatedLedgerRecoveryGracePeriod
        return await check_placement(
            self._driver,
            self._client.context.placement,
            mark=self._config.repairedPlacementPolicyNotAdheringBookieEnabled,
            overdue_before=self._runtime.wall_ms() - grace * 1000 if grace > 0 else None,
        )


def _log_report(what: str, report: AuditReport) -> None:
    lost = f"; copies are missing on {', '.join(sorted(report.lost))}" if report.lost else ""
    log.info("%s: %d ledgers, %d marked%s", what, report.ledgers, report.marked, lost)
