"""`Admin.repair`: controls autorecovery, and re-replicates a bookie's data (spec autorecovery-admin §7, §8.3)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass

from ..autorecovery import manual
from ..autorecovery.manual import LedgerOutcome
from ..errors import AlreadyDisabled, AlreadyEnabled, IncorrectParameterError, NotInitialized
from ..metadata.api import UnderreplicatedLedger
from ..metadata.ledger_metadata import LedgerMetadata
from ..types import BookieId
from .context import Operations, bookie_ids, check_range, operation
from .progress import Progress, ProgressCallback, ignore

MAX_DELAY_SECONDS = 2**31 - 1


@dataclass(frozen=True, slots=True)
class RepairMark:
    """The mark of an under-replicated ledger, which waits for a replication worker."""

    ledger_id: int
    missing: tuple[str, ...]
    """The bookies whose replicas must be replaced."""
    created_ms: int | None
    """When the ledger was marked, in epoch milliseconds, if that was recorded."""
    worker: str | None
    """The replication worker that is repairing the ledger now, if any."""


@dataclass(frozen=True, slots=True)
class RepairStatus:
    """The state of autorecovery in the whole cluster."""

    paused: bool
    auditor: BookieId | None
    """The elected auditor, or None if no autorecovery process is running."""
    delay_seconds: int | None
    """How long a lost bookie may stay away before its data is re-replicated. None until an auditor has run."""
    under_replicated: int
    """The number of ledgers that are marked for repair."""


class Repairs(Operations):
    """Controls autorecovery, and re-replicates a bookie's data manually."""

    @operation
    async def status(self) -> RepairStatus:
        """Return whether repair is paused, the auditor, the delay, and the number of under-replicated ledgers."""
        delay = None
        with suppress(NotInitialized):
            delay = await self.delay()
        count = len(await self.under_replicated(workers=False))
        return RepairStatus(await self.is_paused(), await self.auditor(), delay, count)

    @operation
    async def is_paused(self) -> bool:
        """Return whether autorecovery is paused."""
        return not await self._driver.underreplication.is_enabled()

    @operation
    async def pause(self) -> bool:
        """Pause autorecovery in the whole cluster until `resume`. Returns False if it was already paused."""
        with suppress(AlreadyDisabled):
            await self._driver.underreplication.disable()
            return True
        return False

    @operation
    async def resume(self) -> bool:
        """Resume autorecovery. Returns False if it was not paused."""
        with suppress(AlreadyEnabled):
            await self._driver.underreplication.enable()
            return True
        return False

    @operation
    async def auditor(self) -> BookieId | None:
        """Return the elected auditor, or None if no autorecovery process is running."""
        return await self._driver.auditor.current()

    @operation
    async def audit(self) -> None:
        """Make the auditor mark the ledgers of absent bookies now, regardless of the delay. Does not wait for it.

        Raises `IllegalOpError` if repair is paused or no auditor is elected.
        """
        await manual.trigger_audit(self._driver)

    @operation
    async def delay(self) -> int:
        """Return how many seconds the auditor waits for a lost bookie. Raises `NotFoundError` if it was never set."""
        return await self._driver.underreplication.get_lost_bookie_recovery_delay()

    @operation
    async def set_delay(self, seconds: int) -> None:
        """Set how long the auditor waits for a lost bookie. Setting 0 or the current value also triggers an audit."""
        check_range("the delay in seconds", seconds, 0, MAX_DELAY_SECONDS)
        await self._driver.underreplication.set_lost_bookie_recovery_delay(seconds)

    @operation
    async def under_replicated(
        self, *, missing: str | None = None, excluding: str | None = None, workers: bool = True
    ) -> list[RepairMark]:
        """List the ledgers that are marked for repair.

        `missing` keeps only those that lack this bookie's replicas, and `excluding` omits them. `workers=False` leaves
        `RepairMark.worker` unset, which saves a read per ledger.
        """

        def wanted(replicas: Sequence[str]) -> bool:
            return (not missing or missing in replicas) and (not excluding or excluding not in replicas)

        async with aclosing(self._driver.underreplication.list(wanted)) as marks:
            return [await self._described(mark, workers) async for mark in marks]

    @operation
    async def mark_of(self, ledger_id: int) -> RepairMark | None:
        """Return a ledger's repair mark, or None if it is not under-replicated."""
        check_range("the ledger id", ledger_id)
        mark = await self._driver.underreplication.info(ledger_id)
        return None if mark is None else await self._described(mark, True)

    async def _described(self, mark: UnderreplicatedLedger, with_worker: bool) -> RepairMark:
        worker = await self._driver.underreplication.lock_owner(mark.ledger_id) if with_worker else None
        return RepairMark(mark.ledger_id, tuple(mark.replicas), mark.ctime if mark.ctime >= 0 else None, worker)

    @operation
    async def affected_ledgers(self, bookies: Collection[str]) -> list[LedgerMetadata]:
        """Return the metadata of the ledgers that have one of these bookies in an ensemble."""
        async with aclosing(manual.ledgers_of(self._driver, bookie_ids(bookies))) as found:
            return [record async for record in found]

    @operation
    async def recover(
        self,
        bookies: Collection[str],
        *,
        ledger_id: int | None = None,
        skip_open: bool = False,
        dry_run: bool = False,
        delete_cookies: bool = False,
        rate: int | None = None,
        missing_ok: bool = False,
        on_ledger: Callable[[LedgerOutcome], None] = ignore,
        progress: ProgressCallback = ignore,
    ) -> list[LedgerOutcome]:
        """Re-replicate the data of running or stopped bookies from this process, and remove them from all ensembles.

        Returns an outcome for each affected ledger: check its `error`. `on_ledger` receives each one without delay.

        - `ledger_id`: recover only this ledger.
        - `skip_open`: leave open ledgers alone. Otherwise those being written to the bookies are fenced and closed.
        - `dry_run`: change nothing, and return the planned moves.
        - `delete_cookies`: if every ledger succeeds, delete the bookies' cookies.
        - `rate`: bytes per second, or -1 for no limit. Defaults to `replicationRateByBytes`.

        Raises `BookieNotFoundError` for a bookie that neither the cluster nor a ledger knows, unless `missing_ok`.
        """
        sources, context = bookie_ids(bookies), self._context
        if not sources:
            raise IncorrectParameterError("there is nothing to recover: name at least one bookie")
        if ledger_id is not None:
            check_range("the ledger id", ledger_id)
        if rate is not None:
            check_range("the rate", rate, -(2**63))
        repair = context.repair() if rate is None else context.repair(replicationRateByBytes=rate)
        progress(Progress("reading the ledger metadata"))
        affected, unreadable = await self._find(sources, ledger_id, missing_ok)
        outcomes: list[LedgerOutcome] = []

        def finished(outcome: LedgerOutcome) -> None:
            outcomes.append(outcome)
            on_ledger(outcome)
            progress(Progress("re-replicating ledgers", len(outcomes), len(affected) + len(unreadable)))

        recovery = manual.Recovery(context.client, repair, sources, skip_open=skip_open, dry_run=dry_run)
        async with aclosing(recovery.recover_all(_each(affected))) as recovered:
            async for outcome in recovered:
                finished(outcome)
        for each in unreadable:
            finished(LedgerOutcome(each, error="its metadata cannot be parsed; see `bookkeeper doctor`"))
        if delete_cookies and not dry_run and not any(outcome.error for outcome in outcomes):
            for bookie in sources:
                await manual.remove_cookie(self._driver, bookie)
        return outcomes

    async def _find(self, sources: list[BookieId], only: int | None, missing_ok: bool) -> tuple[list[int], list[int]]:
        """Return the ids of the ledgers that name these bookies, and of those whose metadata cannot be parsed."""
        affected: list[int] = []
        unreadable: list[int] = []
        unused = set(sources)
        async with aclosing(manual.ledgers_of(self._driver, sources, unreadable)) as found:
            async for record in found:
                affected.append(record.ledger_id)
                unused.difference_update(*record.ensembles.values())
        for bookie in () if missing_ok else sorted(unused):
            await self._context.require_known(bookie)
        return [each for each in affected if only in (None, each)], [
            each for each in unreadable if only in (None, each)
        ]


async def _each(ledger_ids: list[int]) -> AsyncIterator[int]:
    for ledger_id in ledger_ids:
        yield ledger_id
