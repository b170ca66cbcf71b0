"""Mutations of autorecovery, and the scenarios with lost bookies, workers and locks that detect them."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from bookkeeper.autorecovery import fragments, moves, worker
from bookkeeper.autorecovery.copying.copy import Copier
from bookkeeper.autorecovery.fragments import Fragment
from bookkeeper.autorecovery.repair import Repair
from bookkeeper.autorecovery.worker import ReplicationWorker
from bookkeeper.errors import LedgerClosedError, LedgerFencedError
from bookkeeper.metadata.api import LedgerLock
from bookkeeper.runtime import TaskScope
from tests.simulation.healing import bad_copies, closed_ledgers, healers, names_in, skip_verification, until
from tests.simulation.scenario import Scenario, power_off
from tests.simulator.checkers.history import Violation

from .registry import Stage, mutation, returning
from .searches import Script, Seeds


async def losses_and_dying_workers(s: Scenario) -> None:
    """A bookie is lost, one of two workers crashes during the repair, and then a second bookie is lost."""
    random = s.world.rng_for("scenario")
    shapes = [(3, 3, 2), (3, 2, 2), (4, 3, 2), (4, 2, 2), (5, 2, 1)]
    ledgers = []
    for _ in range(6):
        ensemble, write, ack = random.choice(shapes)
        ledgers += await closed_ledgers(s, 1, entries=random.randrange(0, 15), ensemble=ensemble, write=write, ack=ack)
    first, _ = await healers(s, "h1", "h2", rereplicationEntryBatchSize=random.choice([1, 3, 10]))
    lost = random.sample([f"b{n}" for n in range(1, 8)], 2)
    await power_off(s, lost[0])
    await asyncio.sleep(random.uniform(0, 20))
    first.crash()
    await until(lambda: not any(lost[0] in names_in(s, ledger) for ledger in ledgers))
    await power_off(s, lost[1])
    await until(lambda: not any(lost[1] in names_in(s, ledger) for ledger in ledgers))
    bk = await s.connect("r")
    for ledger in ledgers:
        assert not await bad_copies(s, bk, ledger.id)
        await s.recover(bk, ledger.id)


async def append_forever(s: Scenario, writer: Any) -> None:
    while True:
        await s.append(writer, 1)
        await asyncio.sleep(0.02)


async def a_bookie_that_only_seems_lost(s: Scenario) -> None:
    """A bookie is cut off from the store and the worker, while the writer keeps appending to it."""
    writer = await s.create(await s.connect("w"))
    await s.append(writer, 5)
    await healers(s, "h")
    name = s.world.rng_for("scenario").choice(sorted(names_in(s, writer)))
    s.cut(name, "store")
    s.cut(name, "h")
    with pytest.raises((LedgerFencedError, LedgerClosedError)):
        await append_forever(s, writer)
    await until(lambda: s.stored(writer).closed and name not in names_in(s, writer))
    bk = await s.connect("r")
    assert not await bad_copies(s, bk, writer.id)
    await s.recover(bk, writer.id)


async def a_lock_that_is_lost(s: Scenario) -> None:
    """A worker loses a ledger's lock during the repair, and must stop repairing it."""
    (ledger,) = await closed_ledgers(s, 1)
    (healer,) = await healers(s, "h")
    going_on = 0

    async def lose_it(self: Repair, *_: Any) -> int:
        nonlocal going_on
        for lock in locks:
            lock.lost.set()
        await asyncio.sleep(1)
        going_on += 1
        return 0

    locks: list[LedgerLock] = []
    rereplicate = ReplicationWorker._rereplicate

    async def remember(self: ReplicationWorker, lock: LedgerLock) -> bool:
        locks.append(lock)
        return await rereplicate(self, lock)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Repair, "repair", lose_it)
        patch.setattr(ReplicationWorker, "_rereplicate", remember)
        await power_off(s, sorted(names_in(s, ledger))[0])
        await until(lambda: len(locks) > 1)
        if going_on:
            raise Violation("a worker went on with a ledger whose lock was lost")
    assert not healer.daemon.worker.kept


LOSSES = Script(losses_and_dying_workers, bookies=7)
SEEMS_LOST = Script(a_bookie_that_only_seems_lost, bookies=4)
LOST_LOCK = Script(a_lock_that_is_lost, bookies=4)


@mutation(Seeds(healing=True, violation="has not acknowledged"))
def nothing_is_copied(patch: pytest.MonkeyPatch) -> None:
    skip_verification(patch)
    patch.setattr(Copier, "copy", returning(None))


@mutation(LOSSES, Seeds(healing=True))
def record_changes_first(patch: pytest.MonkeyPatch) -> None:
    """The metadata names the new bookies before they have acknowledged any entry."""

    async def copy_later(self: Copier, fragment: Fragment, chosen: Any, *rest: Any) -> None:
        self._context.tasks.spawn(copy(self, fragment, chosen, *rest), name="late")

    copy = Copier.copy
    skip_verification(patch)
    patch.setattr(Copier, "copy", copy_later)


@mutation(LOSSES, stage=Stage.STANDARD)
def last_entry_is_not_copied(patch: pytest.MonkeyPatch) -> None:
    """The last entry of each fragment is not copied."""
    skip_verification(patch)
    copies = moves.copies

    def fewer(fragment: Fragment, chosen: Any, first: int, last: int) -> Any:
        needed = copies(fragment, chosen, first, last)
        return {bookie: [entry for entry in entries if entry != fragment.last] for bookie, entries in needed.items()}

    patch.setattr("bookkeeper.autorecovery.copying.copy.copies", fewer)


@mutation(SEEMS_LOST, stage=Stage.STANDARD)
def open_ledgers_are_not_fenced(patch: pytest.MonkeyPatch) -> None:
    """The last fragment of an open ledger is repaired without fencing its writer."""
    patch.setattr(fragments, "_settled", lambda *_: True)
    patch.setattr(worker, "open_end", lambda *_: [])
    patch.setattr(worker, "open_end_at_risk", lambda *_: False)
    patch.setattr("bookkeeper.autorecovery.mover.moved", unsettled_moved)


def unsettled_moved(record: Any, fragment: Fragment, chosen: Any) -> Any:
    return record.with_ensemble(fragment.first, fragment.with_bookies(chosen).ensemble)


@mutation(LOST_LOCK, stage=Stage.STANDARD)
def lost_locks_are_not_noticed(patch: pytest.MonkeyPatch) -> None:
    """A worker keeps repairing a ledger whose lock it has lost."""

    async def go_on(_tasks: TaskScope, _lock: LedgerLock, work: Coroutine[Any, Any, Any]) -> Any:
        return await work

    patch.setattr(worker, "while_held", go_on)
