"""`Admin.losses`: finds the ledgers that no repair can complete, and accepts their data loss."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import aclosing
from dataclasses import dataclass

from ..autorecovery.unrecoverable import Loss, Unrecoverable
from ..errors import BKError, MetadataError, NoSuchLedger, ServiceUnavailable
from ..types import BookieId
from .context import Operations, check_range, check_type, listed, operation
from .progress import Progress, ProgressCallback, ignore


@dataclass(frozen=True, slots=True)
class LossPlan:
    """The data that `Losses.accept` will give up."""

    losses: tuple[Loss, ...]
    gone: tuple[str, ...]
    """The bookies and disks that were declared permanently lost."""


class Losses(Operations):
    """Finds the ledgers that no repair can complete, and accepts their data loss."""

    @operation
    async def plan(
        self,
        ledger_ids: Collection[int] | None = None,
        *,
        gone: Collection[str] = (),
        verify: bool = True,
        missing_ok: bool = False,
        progress: ProgressCallback = ignore,
    ) -> LossPlan:
        """Find what each unrecoverable ledger would lose, and change nothing.

        - `ledger_ids`: check only these ledgers. By default the whole cluster is searched.
        - `gone`: the bookies, and disks as `BOOKIE:DIRECTORY`, that will never return. A loss that any other absent
          bookie or disk could undo has `obstacles`, and will not be accepted.
        - `verify`: read every entry of the ledgers that a search finds. False is faster, but can miss damage.

        Raises `IllegalOpError` if a bookie in `gone` is running, or has no such disk, and `BookieNotFoundError` if
        neither the cluster nor a ledger knows it, unless `missing_ok`.
        """
        wanted = None if ledger_ids is None else listed("the ledger ids", ledger_ids)
        for ledger_id in wanted or ():
            check_range("a ledger id", ledger_id)
        await self._context.require_cluster()
        ledgers = await self._ledgers(listed("gone", gone))
        for each in () if missing_ok else gone:
            await self._context.require_known_or_used(BookieId(each.partition(":/")[0]))
        if wanted is None:
            progress(Progress("searching for unrecoverable ledgers"))
            async with aclosing(ledgers.find()) as search:
                found = [loss async for loss in search]
            if not verify:
                return LossPlan(tuple(found), tuple(gone))
        ids = [loss.ledger_id for loss in found] if wanted is None else wanted
        losses = await _each("verifying ledgers", ids, ledgers.examine, progress, missing_ok=wanted is None)
        return LossPlan(tuple(losses), tuple(gone))

    @operation
    async def accept(
        self, plan: LossPlan, *, on_ledger: Callable[[Loss], None] = ignore, progress: ProgressCallback = ignore
    ) -> list[Loss]:
        """Fence and close the planned ledgers, keep every surviving entry, and record the others as lost.

        Each ledger is checked again first. One that has recovered is left out of the result. One that cannot be
        accepted, or would lose more than was planned, is skipped and returned with `obstacles`. `on_ledger` receives
        each result as soon as it is known.
        """
        check_type("the plan", plan, LossPlan)
        ledgers, planned = await self._ledgers(plan.gone), {loss.ledger_id: loss for loss in plan.losses}

        async def accept(ledger_id: int) -> Loss | None:
            loss = planned[ledger_id]
            return loss if loss.obstacles else await ledgers.accept(ledger_id, loss)

        return await _each("accepting losses", [*planned], accept, progress, on_ledger, missing_ok=True)

    async def _ledgers(self, gone: Collection[str]) -> Unrecoverable:
        for each in gone:
            check_type("an item of gone", each, str)
        ledgers = Unrecoverable(self._driver, self._context.client, self._context.repair(), gone)
        await ledgers.check_gone()
        return ledgers


async def _each(
    stage: str,
    ledger_ids: Sequence[int],
    step: Callable[[int], Awaitable[Loss | None]],
    progress: ProgressCallback,
    on_ledger: Callable[[Loss], None] = ignore,
    *,
    missing_ok: bool,
) -> list[Loss]:
    """Apply `step` to each ledger. One ledger's failure becomes its obstacle, so that the others proceed."""
    losses = []
    for done, ledger_id in enumerate(ledger_ids):
        progress(Progress(stage, done, len(ledger_ids)))
        try:
            loss = await step(ledger_id)
        except NoSuchLedger:
            loss = None if missing_ok else Loss(ledger_id, causes=("it does not exist",), obstacles=("check its id",))
        except ServiceUnavailable:
            raise
        except (BKError, MetadataError) as error:
            loss = Loss(ledger_id, causes=(str(error),), obstacles=("remove that cause, and try again",))
        if loss is not None:
            losses.append(loss)
            on_ledger(loss)
    return losses
