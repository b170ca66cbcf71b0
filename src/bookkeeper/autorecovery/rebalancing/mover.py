"""Executes a ledger's planned moves through `autorecovery.mover`, after checking that they are still valid."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial

from ...client.client import BookKeeper
from ...errors import BKError, LockHeld, NoSuchLedger, NoSuchLedgerOnMetadataError
from ...metadata.api import MetadataDriver
from ...metadata.ledger_metadata import LedgerMetadata
from ...types import BookieId
from ..fragments import Fragment, bookies_of, fragments_of
from ..mover import Changes, CopyMissingError, Mover
from ..moves import SupersededError, differences
from ..repair import Repair
from .plan import Move
from .throttle import Throttle

log = logging.getLogger(__name__)


class PlannedMoves:
    """Executes the moves of a rebalancing plan, one ledger per call."""

    def __init__(self, driver: MetadataDriver, client: BookKeeper, repair: Repair, throttle: Throttle) -> None:
        self._driver = driver
        self._client = client
        self._repair = repair
        self._throttle = throttle

    async def move(self, ledger_id: int, moves: Sequence[Move], copied: Callable[[], None]) -> bool:
        """Make all of a ledger's moves or none, and return False if the plan no longer applies to it.

        Calls `copied` once it needs no more bandwidth. Raises `BookKeeperError`.
        """
        try:
            await self._repair.locked(ledger_id, partial(self._move, ledger_id, moves, copied))
        except (LockHeld, SupersededError, NoSuchLedger, NoSuchLedgerOnMetadataError) as error:
            log.info("ledger %d is skipped: %s", ledger_id, error)
            return False
        except (BKError, CopyMissingError):
            try:
                await self._driver.ledgers.read(ledger_id, fresh=True)
            except NoSuchLedger:
                return False
            raise
        finally:
            self._throttle.disown_mark(ledger_id)
        return True

    async def _move(self, ledger_id: int, moves: Sequence[Move], copied: Callable[[], None], mover: Mover) -> None:
        record, changes = await self._check(ledger_id, moves)
        await mover.copy(record, changes)
        copied()
        await asyncio.sleep(mover.unstable_seconds)  # before the commit, so that the ledger is marked only briefly
        self._throttle.own_mark(ledger_id)
        await mover.commit(record, changes)

    async def _check(self, ledger_id: int, moves: Sequence[Move]) -> tuple[LedgerMetadata, Changes]:
        """Check the moves against the ledger's current metadata, and return the changes. Raises `SupersededError`."""
        record, last_confirmed = await self._repair.read(ledger_id)
        placement = self._client.context.placement
        marked = await self._driver.underreplication.info(ledger_id) is not None
        if marked or bookies_of(record) - await self._repair.bookie_cache.available():
            raise SupersededError("it needs repair")
        fragments = {fragment.first: fragment for fragment in fragments_of(record, last_confirmed) if fragment.settled}
        ensembles: dict[Fragment, list[BookieId]] = {}
        for move in moves:
            if (fragment := fragments.get(move.first_entry)) is None:
                raise SupersededError(f"the fragment at entry {move.first_entry} is still being written")
            ensemble = ensembles.setdefault(fragment, [*fragment.ensemble])
            if move.source not in ensemble:
                raise SupersededError(f"the fragment at entry {move.first_entry} has left {move.source}")
            index = ensemble.index(move.source)
            obstacle = placement.obstacle(record.quorums, record.custom_metadata, ensemble, index, move.target)
            if obstacle is not None and not (move.required and obstacle.mild):
                raise SupersededError(f"{move.target} {obstacle.value}")
            ensemble[index] = move.target
        return record, {fragment: differences(fragment, ensemble) for fragment, ensemble in ensembles.items()}

    async def finish_interrupted(self) -> None:
        """Verify and unmark the ledgers of interrupted moves, in case autorecovery is off. Raises `MetadataError`."""
        available = await self._repair.available()
        for ledger_id in sorted(self._throttle.marked):
            mark = await self._driver.underreplication.info(ledger_id)
            if mark is not None and len(mark.replicas) > 1 and available.issuperset(mark.replicas):
                await self._repair.settle(ledger_id)
