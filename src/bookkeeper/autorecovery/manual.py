"""Manual repair: `recover` and `decommission` (spec autorecovery-admin §7.1, §7.2).

`Recovery` replaces the source bookies in every fragment, whether they are running or not. Each ledger is moved under
its lock (`mover`). While one ledger waits for its lock or for a Java target, the next one is copied. An open ledger
with a source in its current ensemble is first fenced and closed, but only if replacement bookies exist.

`decommission` leaves the copying to autorecovery: it triggers an audit, and waits until no ledger stores entries on the
bookie. Only then may the bookie's cookie be deleted.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Collection
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress

from ..client.client import BookKeeper
from ..errors import (
    BKError,
    BookKeeperError,
    CookieNotFound,
    CorruptMetadata,
    IllegalOpError,
    LockHeld,
    MetadataError,
    NoSuchLedger,
    NoSuchLedgerOnMetadataError,
    ServiceUnavailable,
    SessionLost,
    UnsafeOperationError,
)
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.bookie_records import BookieRecords
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.walking import records
from ..runtime import TaskScope
from ..runtime.concurrency import AT_ONCE
from ..types import BookieId, LedgerState
from .blockers import Blockers
from .checker import Damage
from .fragments import Fragment, bookies_of, fragments_of
from .locks import LockLostError
from .mover import CopyMissingError, Mover
from .repair import Repair

FIRST_WAIT_SECONDS = 1.0
"""The shortest interval between two checks of a decommission's progress."""
LONGEST_WAIT_SECONDS = 10.0
"""The longest interval between those checks, which applies when many ledgers are left."""
CHECKED_PER_SECOND = 500
"""The interval grows by one second for this many remaining ledgers."""
STALLED_SECONDS = 5.0
"""Time without progress after which the remaining ledgers are diagnosed."""
UNEXPLAINED_SECONDS = 30.0
"""Time without progress after which a ledger is reported even if no cause was found."""
DIAGNOSED_AT_ONCE = 20

LOCK_SECONDS = 60.0
"""How long `Recovery` waits for a ledger's lock. By default, a worker keeps that of an open ledger for half as long."""
MAX_WAITING = 1000
"""Ledgers that `Recovery` has started and not yet reported."""


@dataclass(frozen=True, slots=True)
class Move:
    """The completed or planned replacement of bookies in one fragment."""

    first: int
    last: int
    """The ids of the fragment's first and last entries."""
    old: tuple[BookieId, ...]
    new: tuple[BookieId, ...] | None
    """The new ensemble, or None if the fragment could not be moved."""
    copies: int = 0
    """The number of entry replicas written."""
    bytes: int = 0
    """The stored size of those replicas."""


@dataclass(frozen=True, slots=True)
class LedgerOutcome:
    """The result of recovering one ledger, or the plan in a dry run."""

    ledger_id: int
    fenced: bool = False
    """Whether the ledger was open, and had to be fenced and closed first."""
    moves: tuple[Move, ...] = ()
    error: str = ""
    """The reason why the ledger was not fully recovered, or empty."""
    locked: bool = False
    """Whether it failed because another process holds the ledger's lock."""
    seconds: float = 0.0


@dataclass(slots=True)
class _Attempt:
    """The state of one ledger's recovery while it runs."""

    ledger_id: int
    fenced: bool = False
    moves: list[Move] = field(default_factory=list)
    error: str = ""


async def ledgers_of(
    driver: MetadataDriver, sources: Collection[BookieId], unreadable: list[int] | None = None
) -> AsyncGenerator[LedgerMetadata, None]:
    """Yield the metadata of the ledgers with one of these bookies in an ensemble. Raises `MetadataError`.

    A record that cannot be parsed raises only after all others, or else is added to `unreadable`.
    """
    corrupt = [] if unreadable is None else unreadable
    async with aclosing(records(driver.ledgers)) as found:
        async for ledger_id, record in found:
            if isinstance(record, CorruptMetadata):
                corrupt.append(ledger_id)
            elif bookies_of(record).intersection(sources):
                yield record
    if corrupt and unreadable is None:
        raise CorruptMetadata(
            f"the metadata of ledger {corrupt[0]} cannot be parsed, and may name {', '.join(sources)}; restore or "
            "delete it as `bookkeeper doctor` advises"
        )


class Recovery:
    """Moves the replicas on the source bookies to other bookies."""

    def __init__(
        self,
        client: BookKeeper,
        repair: Repair,
        sources: Collection[BookieId],
        *,
        skip_open: bool,
        dry_run: bool,
        lock_seconds: float = LOCK_SECONDS,
    ) -> None:
        """Prepare to move the replicas off `sources`. `skip_open` skips open ledgers, and `dry_run` only plans."""
        self._client = client
        self._repair = repair
        self._sources = frozenset(sources)
        self._skip_open = skip_open
        self._dry_run = dry_run
        self._lock_seconds = lock_seconds
        self._runtime = client.context.runtime
        self._copying = asyncio.Lock()  # many ledgers may wait for their locks, and get them together

    async def recover_all(self, ledger_ids: AsyncIterable[int]) -> AsyncGenerator[LedgerOutcome, None]:
        """Recover these ledgers, and yield the outcomes of the affected ones in order. Raises `MetadataError`."""
        tasks = TaskScope(self._runtime, "recovery", lambda *_: None)  # each task's error is awaited
        started: deque[asyncio.Task[LedgerOutcome | None]] = deque()
        unreadable = None
        if not self._dry_run:
            await self._repair.announce_leaving(self._sources)
        try:
            try:
                async for ledger_id in ledger_ids:
                    idle = asyncio.Event()
                    started.append(tasks.spawn(self.recover(ledger_id, idle.set), name=f"ledger {ledger_id}"))
                    await idle.wait()
                    while started and (started[0].done() or len(started) >= MAX_WAITING):
                        if outcome := await started.popleft():
                            yield outcome
            except CorruptMetadata as error:  # it must not cancel the other ledgers
                unreadable = error
            for task in started:
                if outcome := await task:
                    yield outcome
            if unreadable is not None:
                raise unreadable
        finally:
            await tasks.close()

    async def recover(self, ledger_id: int, idle: Callable[[], None] = lambda: None) -> LedgerOutcome | None:
        """Move one ledger's replicas off the source bookies. Returns None if the ledger is not affected.

        `idle` is called when it starts to wait, and when it ends. Raises `MetadataError`; other failures are reported
        in the outcome.
        """
        outcome, started, locked = _Attempt(ledger_id), self._runtime.now(), False
        try:
            if not await self._prepare(outcome):
                return None
            await (self._move_all(outcome, idle, None) if self._dry_run else self._move_locked(outcome, idle))
        except (NoSuchLedgerOnMetadataError, NoSuchLedger):
            return None
        except (LockHeld, LockLostError, SessionLost):
            locked = True
            outcome.error = "another process is repairing the ledger, or its lock was lost; try again later"
        except ServiceUnavailable:
            raise
        except (BKError, CopyMissingError) as error:
            outcome.error = str(error)
            outcome.moves = [replace(move, new=None) for move in outcome.moves]  # none is confirmed
        finally:
            idle()
        seconds = self._runtime.now() - started
        return LedgerOutcome(ledger_id, outcome.fenced, tuple(outcome.moves), outcome.error, locked, seconds)

    async def _prepare(self, outcome: _Attempt) -> bool:
        """Return whether a ledger has replicas to move. Close it first if its current ensemble has a source bookie."""
        ledger_id = outcome.ledger_id
        record = await self._client.get_ledger_metadata(ledger_id, fresh=True)
        if (self._skip_open and record.state is LedgerState.OPEN) or not bookies_of(record) & self._sources:
            return False
        if not record.closed and self._sources.intersection(record.last_ensemble[1]):
            record, last_confirmed = await self._repair.read(ledger_id)
            if (damage := self._damage(fragments_of(record, last_confirmed)[-1])).bad:
                await self._repair.targets(record, damage, self._sources)
                outcome.fenced = True
        if outcome.fenced and not self._dry_run:
            async with self._client.open_ledger_as_admin(ledger_id, recover=True):
                pass
        return True

    async def _move_locked(self, outcome: _Attempt, idle: Callable[[], None]) -> None:
        deadline = self._runtime.now() + self._lock_seconds
        while True:
            try:
                await self._repair.locked(outcome.ledger_id, partial(self._move_all, outcome, idle))
                break
            except LockHeld:
                if self._runtime.now() >= deadline:
                    raise
            record, last_confirmed = await self._repair.read(outcome.ledger_id)
            for fragment in fragments_of(record, last_confirmed):  # without a spare, waiting is pointless
                await self._repair.targets(record, self._damage(fragment), self._sources)
            idle()
            await asyncio.sleep(FIRST_WAIT_SECONDS)
        if not outcome.error:
            await self._repair.settle(outcome.ledger_id)

    def _damage(self, fragment: Fragment) -> Damage:
        bad = (index for index, bookie in enumerate(fragment.ensemble) if bookie in self._sources)
        return Damage(fragment, frozenset(bad))

    async def _move_all(self, outcome: _Attempt, idle: Callable[[], None], mover: Mover | None) -> None:
        """Move the ledger's affected fragments. Without a `mover`, only choose the targets."""
        async with self._copying:
            await self._move_fragments(outcome, mover)
        if mover is not None and mover.unstable_seconds:
            idle()

    async def _move_fragments(self, outcome: _Attempt, mover: Mover | None) -> None:
        record, last_confirmed = await self._repair.read(outcome.ledger_id)
        for fragment in fragments_of(record, last_confirmed):
            damage = self._damage(fragment)
            if not damage.bad:
                continue
            stats = self._repair.stats
            copies, size = stats.NUM_ENTRIES_WRITTEN, stats.NUM_BYTES_WRITTEN.total
            new = None
            try:
                if not (fragment.settled or (self._dry_run and outcome.fenced)):
                    outcome.error = f"the fragment at entry {fragment.first} is still being written"
                elif mover is None:
                    new = fragment.with_bookies(await self._repair.targets(record, damage, self._sources)).ensemble
                else:
                    record = await self._repair.repair_fragment(mover, record, damage, sorted(self._sources))
                    new = record.ensembles[fragment.first]
            except BookKeeperError as error:
                if isinstance(error, MetadataError):
                    raise
                outcome.error = outcome.error or str(error)
            copies, size = stats.NUM_ENTRIES_WRITTEN - copies, stats.NUM_BYTES_WRITTEN.total - size
            outcome.moves.append(Move(fragment.first, fragment.last, fragment.ensemble, new, copies, int(size)))


def stores_entries(metadata: LedgerMetadata, bookie: BookieId) -> bool:
    """Whether the ledger stores entries on the bookie, or may still write some to it."""
    for fragment in fragments_of(metadata, metadata.last_entry_id):
        for index, member in enumerate(fragment.ensemble):
            if member == bookie and (fragment.ends(index) is not None or not _ended(metadata, fragment.first)):
                return True
    return False


def _ended(metadata: LedgerMetadata, first: int) -> bool:
    return metadata.closed or first < metadata.last_ensemble[0]


async def trigger_audit(driver: MetadataDriver) -> None:
    """Request an immediate audit. Raises `IllegalOpError` if repair is paused or no auditor is elected."""
    marks = driver.underreplication
    if not await marks.is_enabled():
        raise IllegalOpError("Autorecovery is disabled. So giving up!")
    if await driver.auditor.current() is None:
        raise IllegalOpError("No auditor elected, though Autorecovery is enabled. So giving up.")
    await marks.set_lost_bookie_recovery_delay(await marks.get_lost_bookie_recovery_delay())


async def decommission(
    driver: MetadataDriver,
    repair: Repair,
    bookie: BookieId,
    waits: Callable[[int, float], None],
    blocked: Callable[[int, str], None] = lambda *_: None,
) -> None:
    """Wait until autorecovery has re-replicated every ledger of a permanently stopped bookie.

    `waits(ledgers, seconds)` is called when the number of remaining ledgers changes, and `blocked(ledger_id, reason)`
    for ledgers that make no progress. Raises `IllegalOpError` if the bookie runs or there is no auditor;
    `MetadataError`.
    """
    await _require_stopped(repair, bookie)
    await BookieRecords(driver).withdraw_stop(bookie)
    await repair.announce_leaving([bookie])
    await trigger_audit(driver)
    blockers = Blockers(driver, repair, bookie)
    reasons: dict[int, str] = {}
    while left := await dependent_ledgers(driver, bookie):  # only a full listing proves the end
        count, stalled = 0, 0.0
        while left:
            await _require_stopped(repair, bookie)
            seconds = min(max(FIRST_WAIT_SECONDS, len(left) / CHECKED_PER_SECOND), LONGEST_WAIT_SECONDS)
            if len(left) != count:
                count, stalled = len(left), 0.0
                waits(count, seconds)
            if stalled >= STALLED_SECONDS:
                for ledger_id in left[:DIAGNOSED_AT_ONCE]:
                    if await driver.underreplication.info(ledger_id) is None:  # the audit missed it
                        await driver.underreplication.mark(ledger_id, [bookie])
                    reason = await blockers.reason(ledger_id)
                    if not reason and stalled >= UNEXPLAINED_SECONDS:
                        reason = await blockers.unexplained(ledger_id)
                    if reason and reason != reasons.get(ledger_id):
                        reasons[ledger_id] = reason
                        blocked(ledger_id, reason)
                left = left[DIAGNOSED_AT_ONCE:] + left[:DIAGNOSED_AT_ONCE]
            await asyncio.sleep(seconds)
            stalled += seconds
            left = await _still_dependent(driver, bookie, left)
    await _require_stopped(repair, bookie)


async def _require_stopped(repair: Repair, bookie: BookieId) -> None:
    if bookie in await repair.available():
        raise UnsafeOperationError(f"Bookie: {bookie} is not shutdown yet: stop it first")


async def dependent_ledgers(driver: MetadataDriver, bookie: BookieId) -> list[int]:
    """Return the ids of the ledgers that store, or may still write, entries on a bookie. Raises `MetadataError`."""
    async with aclosing(ledgers_of(driver, [bookie])) as ledgers:
        return [metadata.ledger_id async for metadata in ledgers if stores_entries(metadata, bookie)]


async def _still_dependent(driver: MetadataDriver, bookie: BookieId, ledger_ids: list[int]) -> list[int]:
    async def depends(ledger_id: int) -> bool:
        try:
            return stores_entries((await driver.ledgers.read(ledger_id)).value, bookie)
        except NoSuchLedger:
            return False

    left: list[int] = []
    for start in range(0, len(ledger_ids), AT_ONCE):
        group = ledger_ids[start : start + AT_ONCE]
        left += compress(group, await asyncio.gather(*map(depends, group)))
    return left


async def remove_cookie(driver: MetadataDriver, bookie: BookieId) -> bool:
    """Delete a bookie's cookie, and return whether it had one.

    Raises `UnsafeOperationError` while a ledger stores entries on the bookie, which cannot restart without a cookie.
    """
    try:
        cookie = await driver.cookies.read(bookie)
    except CookieNotFound:
        cookie = None
    if left := await dependent_ledgers(driver, bookie):
        raise UnsafeOperationError(
            f"the cookie of {bookie} was kept, because {len(left)} ledgers still store entries on it "
            f"(first: {left[0]}); recover them first"
        )
    await BookieRecords(driver).free_id(bookie)
    try:
        if cookie is None:
            return False
        if await driver.cookies.read(bookie) != cookie:
            raise IllegalOpError(f"the cookie of {bookie} was kept, because it changed meanwhile; check that bookie")
        await driver.cookies.remove(bookie, cookie.version)
    except CookieNotFound:
        return False
    return True
