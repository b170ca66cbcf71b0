"""The replication worker, which re-replicates the ledgers marked as under-replicated (spec autorecovery-admin §4).

A worker locks a marked ledger, finds its under-replicated fragments, repairs them (`repair`), checks again, and removes
the mark if nothing is missing. The store removes it only if nobody has marked the ledger again since it was locked.

- *Concurrency.* A small ledger costs mostly round trips to the metadata store, so `rwLedgersAtOnce` ledgers are
  repaired concurrently. They are locked one at a time, and share the throttles.
- *Placement.* With `repairedPlacementPolicyNotAdheringBookieEnabled`, a closed ledger that violates the placement
  policy is moved too, after its missing entries have been copied as far as possible.
- *Open ledgers.* Gaps are filled in place, but a fragment that is being written is not moved: its writer replaces a
  lost bookie with the next entry. The lock is kept for `openLedgerRereplicationGracePeriod`. If the same bookie is bad
  before and after that, and a spare exists both times, the ledger is recovered, which fences the writer. Without a
  spare, fencing would gain no copy. The mark stays, and whoever takes it next finds a closed ledger. No ledger is
  recovered between a metadata restore and `resume-gc`, because its ensemble may be outdated.
- *Ledgers that cannot be repaired now.* The lock is kept for a time that doubles with every failure, up to a minute or
  `lockReleaseOfFailedLedgerGracePeriod`, or until a bookie becomes writable. The worker continues with the next ledger
  at once. It pauses only when the metadata store or the worker itself fails.
- *Ledgers without a target* are not retried, and keep no lock. They wait for a change in the cluster (`waiting`).
- *Restarts.* A ledger that lacks only bookies of a restarting machine waits for them, for a limited time (`restarts`).
- *Slow bookies.* Ledgers that lack copies only on slow bookies take turns in the background, because those copies
  yield to writers (`copying.yielding`).
- *Moves* add their bookies to the mark, so the second examination confirms them (`mover`).
- *A lost lock* ends the work on its ledger at once, because another worker may have it.

Deferred ledgers delay no others until there are `MAX_DEFERRED` of them.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any

from ..client.client import BookKeeper
from ..config import ServerConfiguration
from ..errors import (
    BKError,
    BookKeeperError,
    CorruptMetadata,
    MetadataError,
    NoSuchLedger,
    NoSuchLedgerOnMetadataError,
    ServiceUnavailable,
    SessionLost,
)
from ..metadata.api import LedgerLock, MetadataDriver, Mode
from ..metadata.cluster_state.bookie_records import BookieRecords
from ..metadata.cluster_state.restores import RestoreRecords
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime import Runtime, TaskScope
from ..runtime.tasks import guarded
from ..types import BookieId, LedgerState
from .checker import Damage
from .fragments import bookies_of, open_end, open_end_at_risk
from .locks import LockLostError, while_held
from .priority import RepairQueue
from .repair import Repair
from .restarts import POLL_SECONDS, Restarts
from .waiting import WaitingLedgers

log = logging.getLogger(__name__)


PAUSE_LOG_SECONDS = 30.0

MAX_DEFERRED = 2000
"""The most locks held for deferred ledgers, and the most ledgers whose failures are remembered."""

FIRST_WAIT_SHARE = 32
"""After a ledger's first failure, its lock is kept for the longest wait divided by this."""

DEFAULT_LONGEST_WAIT_SECONDS = 55.0
"""Applies unless `lockReleaseOfFailedLedgerGracePeriod` is set. Most causes of a failure end without an event."""

QUIET_SECONDS = 10.0
"""Longer than the interval at which a writer that skips a bookie renews its ledger's mark."""

SLOW_POLL_SECONDS = 2.0

DEFERRED_AT_ONCE = 16
"""Bounds concurrent deferred work, because the grace periods of a lost bookie's open ledgers all end together."""

SHORTEST_WAIT_SECONDS = 0.1
"""A grace period of 0 must not turn retries into a busy loop."""


class ReplicationWorker:
    """Locks under-replicated ledgers and repairs them, `rwLedgersAtOnce` at a time."""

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
        self._restarts = Restarts(runtime, config, driver, client.context.placement)
        self._tasks = _task_scope(runtime)
        self._taking = asyncio.Lock()  # one task polls at a time, since all would see the same marks
        self._checking_restarts = asyncio.Lock()  # waiting ledgers share one refresh of the bookies
        self.lock_changes = 0
        """How often it has taken or released a lock."""
        self._queue = RepairQueue(runtime, driver.underreplication, config.zkReplicationTaskRateLimit)
        self.waiting = WaitingLedgers(runtime, driver.underreplication, client, repair, self._queue.search_again)
        self._arrival = asyncio.Event()  # set, and replaced, when a bookie becomes writable
        self._deferred_slots = asyncio.Semaphore(DEFERRED_AT_ONCE)
        self._slow_turn = asyncio.Lock()
        self._kept: dict[int, LedgerLock] = {}
        self._fewer_kept = asyncio.Event()
        self._quiet_until = float("-inf")
        self._failures: OrderedDict[int, int] = OrderedDict()  # ledger -> how often it could not be repaired

    @property
    def kept(self) -> int:
        """The number of locks held for ledgers whose repair is deferred."""
        return len(self._kept)

    async def run(self) -> None:
        """Repair under-replicated ledgers until cancelled. It can then run again."""
        try:
            self._tasks.spawn(self._watch_arrivals(), name="bookies")
            self._tasks.spawn(self._sweep_waiting(), name="waiting ledgers")
            at_once = range(self._config.rwLedgersAtOnce)
            await asyncio.gather(*(self._tasks.spawn(self._work(), name="worker") for _ in at_once))
        finally:
            await self._tasks.close()
            self.waiting.resume_all()  # no arrival is noticed until the next run
            self._tasks = _task_scope(self._runtime)

    async def _work(self) -> None:
        while True:
            with guarded("replication worker"):
                try:
                    await self.next()
                    continue
                except (MetadataError, BKError, LockLostError) as error:
                    self._report_pause(error)
            await asyncio.sleep(self._config.rwRereplicateBackoffMs / 1000)

    async def _sweep_waiting(self) -> None:
        while True:
            with guarded("replication worker"):
                try:
                    await self.waiting.sweep()
                    continue
                except (MetadataError, BKError) as error:
                    self._report_pause(error)
            await asyncio.sleep(self._config.rwRereplicateBackoffMs / 1000)

    def _report_pause(self, error: Exception) -> None:
        """Log a pause at a limited rate, because all concurrent repairs keep hitting the same error."""
        now = self._runtime.now()
        if now >= self._quiet_until:
            log.warning("re-replication paused: %s", error)
            self._quiet_until = now + PAUSE_LOG_SECONDS

    async def _watch_arrivals(self) -> None:
        known: frozenset[BookieId] | None = None
        while True:
            with guarded("replication worker"):
                try:
                    async with aclosing(self._driver.discovery.watch(Mode.WRITABLE)) as changes:
                        async for writable in changes:
                            self._repair.bookie_cache.invalidate()
                            self._restarts.follow(known or (), writable.value)
                            if known is not None and writable.value - known:
                                self._arrival.set()
                                self._arrival = asyncio.Event()
                                self.waiting.resume_all()
                            known = writable.value
                except MetadataError as error:
                    log.warning("cannot watch the bookies: %s; retrying", error)
            await asyncio.sleep(self._config.rwRereplicateBackoffMs / 1000)

    async def _take(self) -> LedgerLock:
        """Wait for an under-replicated ledger, and lock it. Raises `MetadataError`."""
        async with self._taking:
            while len(self._kept) >= MAX_DEFERRED:
                self._fewer_kept.clear()
                await self._fewer_kept.wait()
            lock = await self._queue.take(self.waiting.ids)
            self.lock_changes += 1
            return lock

    async def next(self) -> bool:
        """Wait for an under-replicated ledger, repair it, and return whether it is now fully replicated.

        Raises `MetadataError`, `BKError`, `LockLostError`.
        """
        lock = await self._take()
        stats, started = self._repair.stats, self._runtime.now()
        replicated = False
        try:
            replicated = await while_held(self._tasks, lock, self._rereplicate(lock))
            return replicated
        except BookKeeperError as error:
            stats.exceptions[type(error).__name__] += 1
            raise
        finally:
            (stats.rereplicate.ok if replicated else stats.rereplicate.fail)(self._runtime.now() - started)
            if self._kept.get(lock.ledger_id) is not lock:
                await self._release(lock)

    async def _release(self, lock: LedgerLock) -> None:
        try:
            await lock.release()
        finally:
            self.lock_changes += 1

    async def _rereplicate(self, lock: LedgerLock) -> bool:
        ledger_id, arrival = lock.ledger_id, self._arrival
        mark_version = lock.mark_version
        mover = self._repair.mover(lock)
        recheck_after = 0.0
        try:
            if (record := await self._lacking_only_slow_copies(ledger_id)) is not None:
                self._keep(lock, partial(self._fill_in_turn, record))
                return False
            record, last_confirmed, damages = await self._examine(ledger_id)
            if await self._defer_for_restart(lock, record, damages, arrival):
                return False
            if damages and await self._repair.repair(mover, record, damages):
                recheck_after = mover.unstable_seconds
                record, last_confirmed, damages = await self._examine(ledger_id)
            if suspects := await self._needing_recovery(record, last_confirmed, damages):
                self._keep(lock, partial(self._recover_after_grace, ledger_id, suspects))
                return False
            writable = await self._repair.bookie_cache.writable()
            if await self._repair.may_be_skipping(record):
                recheck_after = max(recheck_after, QUIET_SECONDS)
            replicated = not damages and not open_end_at_risk(record, last_confirmed, writable)
            if self._config.repairedPlacementPolicyNotAdheringBookieEnabled and record.closed:
                replicated, recheck_after = await self._repair.adhere(mover, record), mover.unstable_seconds
                replicated = replicated and not (await self._examine(ledger_id))[2]
            may_wait = not replicated and not arrival.is_set()
            if may_wait and await self.waiting.add_if_stuck(record, last_confirmed, damages, mark_version):
                return False
        except (NoSuchLedgerOnMetadataError, NoSuchLedger):
            replicated = True
        except (ServiceUnavailable, SessionLost):
            raise
        except (BKError, CorruptMetadata) as error:
            self._repair.stats.exceptions[type(error).__name__] += 1
            log.warning("ledger %d cannot be repaired now: %s", ledger_id, error)
            replicated = False
        if not replicated:
            self._repair.stats.NUM_DEFER_LEDGER_LOCK_RELEASE_OF_FAILED_LEDGER += 1
            self._keep(lock, partial(_wait, arrival, self._wait_after_failure(ledger_id)))
            return False
        self._failures.pop(ledger_id, None)
        if recheck_after:
            self._keep(lock, partial(self._stays_replicated, ledger_id, recheck_after))
        else:
            await lock.mark_replicated()
        return True

    async def _examine(self, ledger_id: int) -> tuple[LedgerMetadata, int, list[Damage]]:
        """Copy a ledger's missing entries in place. Returns its metadata, last add confirmed and remaining damage."""
        metadata, last_confirmed = await self._repair.read(ledger_id)
        percentage = self._config.auditorLedgerVerificationPercentage
        return metadata, last_confirmed, await self._repair.fill_gaps(metadata, last_confirmed, percentage)

    async def _needing_recovery(
        self, record: LedgerMetadata, last_confirmed: int, damages: Sequence[Damage]
    ) -> set[BookieId]:
        """Return the bad bookies that justify fencing and closing an open ledger, unless its writer replaces them
        first. A slow one does not: the writer has chosen not to wait for it, and slowness must stop no writer."""
        if record.state is LedgerState.IN_RECOVERY:  # no writer is left to protect, and the recovery may be abandoned
            return set(record.last_ensemble[1])
        writable = await self._repair.bookie_cache.writable()
        at_risk = [damage for damage in damages if not damage.fragment.settled]
        at_risk += [Damage(fragment, fragment.gone(writable)) for fragment in open_end(record, last_confirmed)]
        bad = {bookie for damage in at_risk for bookie in await self._repair.replaceable(record, damage)}
        return bad.difference(await BookieRecords(self._driver).slow(bad & writable, self._runtime.wall_ms()))

    # --- deferred ledgers ---

    def _wait_after_failure(self, ledger_id: int) -> float:
        """Return the seconds for which to keep a ledger's lock after a failed repair."""
        failures = self._failures.pop(ledger_id, 0)
        self._failures[ledger_id] = failures + 1
        while len(self._failures) > MAX_DEFERRED:
            self._failures.popitem(last=False)
        longest = self._config.lockReleaseOfFailedLedgerGracePeriod
        seconds = float(min(longest, longest // FIRST_WAIT_SHARE << min(failures, 5))) / 1000
        is_set = "lockReleaseOfFailedLedgerGracePeriod" in self._config.model_fields_set
        return seconds if is_set else min(seconds, DEFAULT_LONGEST_WAIT_SECONDS)

    def _keep(self, lock: LedgerLock, work: Callable[[], Coroutine[Any, Any, bool | None]]) -> None:
        """Keep a ledger's lock while `work` runs in the background, then release it. If `work` returns True, also clear
        the under-replication mark."""
        self._kept[lock.ledger_id] = lock
        self._tasks.spawn(self._hold(lock, work), name=f"kept lock of ledger {lock.ledger_id}")

    async def _hold(self, lock: LedgerLock, work: Callable[[], Coroutine[Any, Any, bool | None]]) -> None:
        """Run deferred work under a lock. A lost lock is dropped at once, as this worker may lock the ledger again."""
        with guarded("deferred repair"):
            try:
                if await while_held(self._tasks, lock, work()):
                    await lock.mark_replicated()
            except (NoSuchLedgerOnMetadataError, NoSuchLedger):
                pass  # it was deleted, and the next attempt clears its mark
            except (MetadataError, BKError, LockLostError) as error:
                log.warning("the deferred repair of ledger %d failed: %s", lock.ledger_id, error)
            finally:
                if self._kept.get(lock.ledger_id) is lock:
                    del self._kept[lock.ledger_id]
                self._fewer_kept.set()
                try:
                    await self._release(lock)
                except MetadataError as error:  # the driver deletes it later, or it ends with the session
                    log.warning("cannot release the lock of ledger %d now: %s", lock.ledger_id, error)

    async def _lacking_only_slow_copies(self, ledger_id: int) -> LedgerMetadata | None:
        """Return a ledger's metadata if its mark names only slow bookies, and its other bookies run."""
        if not await self._repair.yielding.slow():
            return None
        mark = await self._driver.underreplication.info(ledger_id)
        record = await self._client.get_ledger_metadata(ledger_id, fresh=True)
        named = set(mark.replicas if mark else ())
        return record if named and named <= await self._spared(record) else None

    async def _spared(self, record: LedgerMetadata) -> frozenset[BookieId]:
        spared, members = await self._repair.yielding.spared(record), bookies_of(record)
        if not spared or record.state is LedgerState.IN_RECOVERY:
            return frozenset()
        return spared & members if members <= await self._repair.bookie_cache.available() else frozenset()

    async def _fill_in_turn(self, record: LedgerMetadata) -> bool:
        """Copy a ledger's entries to slow bookies once no other ledger does, and return whether it is then complete.
        Give up the place in line when the ledger no longer has to wait."""
        spared = await self._spared(record)
        while self._slow_turn.locked():
            await asyncio.sleep(SLOW_POLL_SECONDS)
            if await self._spared(record) != spared:
                return False
        async with self._slow_turn:
            record, _, damages = await self._examine(record.ledger_id)
        if damages or not record.closed:
            await asyncio.sleep(QUIET_SECONDS)  # the others' turn
        return record.closed and not damages

    async def _defer_for_restart(
        self, lock: LedgerLock, record: LedgerMetadata, damages: Sequence[Damage], arrival: asyncio.Event
    ) -> bool:
        """Defer a repair and return True if its bookies are restarting, or may have returned during the check."""
        if await self._may_wait(damages) and await self._restarting(record):
            mark = await self._driver.underreplication.info(lock.ledger_id)
            if await self._restarting(record, marked_ms := mark.ctime if mark else -1):
                self._keep(lock, partial(self._await_restart, record, marked_ms))
                return True
        silent = {bookie for damage in damages for bookie in damage.silent}
        if silent and silent & await self._repair.bookie_cache.available() and arrival.is_set():
            self._keep(lock, partial(asyncio.sleep, POLL_SECONDS))
            return True
        return False

    async def _may_wait(self, damages: Sequence[Damage]) -> bool:
        """Whether the damage is confined to one bookie, or to unavailable ones."""
        bad = {bookie for damage in damages for bookie in damage.bookies}
        return len(bad) == 1 or (len(bad) > 1 and bad.isdisjoint(await self._repair.bookie_cache.available()))

    async def _restarting(self, record: LedgerMetadata, marked_ms: int = -1) -> bool:
        """Whether the ledger's unavailable bookies are on one machine, which still has time to restart."""
        async with self._checking_restarts:
            missing = bookies_of(record) - await self._repair.bookie_cache.available()
            return await self._restarts.remaining(missing) > 0 or await self._restarts.in_delay(missing, marked_ms)

    async def _await_restart(self, record: LedgerMetadata, marked_ms: int) -> None:
        while await self._restarting(record, marked_ms):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def _stays_replicated(self, ledger_id: int, seconds: float) -> bool:
        """Wait `seconds`, and return whether the ledger is still fully replicated.

        The wait gives its writer time to mark it again, or a Java target time to discard its copy.
        """
        await asyncio.sleep(seconds)
        async with self._deferred_slots:
            metadata, _, damages = await self._examine(ledger_id)
        return not damages and metadata.state is not LedgerState.IN_RECOVERY

    async def _recover_after_grace(self, ledger_id: int, suspects: set[BookieId]) -> None:
        """Give the writer its grace period, then recover the ledger if one of these bookies is still bad."""
        end = self._runtime.now() + self._config.openLedgerRereplicationGracePeriod / 1000
        while True:
            arrival = self._arrival
            absent = suspects - await self._repair.bookie_cache.writable()
            await _wait(arrival, end - self._runtime.now())
            suspects -= absent & await self._repair.bookie_cache.writable()
            if not suspects:
                return
            if not arrival.is_set() or self._runtime.now() >= end:
                break
        async with self._deferred_slots:
            if not await self._driver.underreplication.is_enabled():
                return
            if await RestoreRecords(self._driver, await self._driver.admin.instance_id()).hold() is not None:
                log.info("ledger %d stays open after the restore until `bookkeeper metadata resume-gc`", ledger_id)
                return
            self._repair.bookie_cache.invalidate()
            metadata, last_confirmed, damages = await self._examine(ledger_id)
            if still_bad := suspects & await self._needing_recovery(metadata, last_confirmed, damages):
                log.info(
                    "ledger %d: fencing and closing it to repair the copies of %s",
                    ledger_id,
                    ", ".join(sorted(still_bad)),
                )
                async with self._client.open_ledger_as_admin(ledger_id, recover=True):
                    pass


def _task_scope(runtime: Runtime) -> TaskScope:
    return TaskScope(runtime, "replication worker", lambda *_: None)  # each task's error is awaited


async def _wait(event: asyncio.Event, seconds: float) -> None:
    """Wait for the event, or until the time is up."""
    with suppress(TimeoutError):
        async with asyncio.timeout(max(seconds, SHORTEST_WAIT_SECONDS)):
            await event.wait()
