"""Gives the ledgers of a site that has started from the bucket to that site's bookies (spec sites §5).

The ledgers come with stand-ins for their bookies, so that no request can reach the earlier site. Bookies serve them
from the bucket, so this copies nothing. With fewer bookies than a ledger had, its quorums shrink.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial

from ...client.context import Placement
from ...errors import BucketError, NoSuchLedger
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.tier_record import is_tiered
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.update import update_ledger
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ...types import BookieId
from .context import TierContext

STAND_IN = "unplaced-"
"""The start of a stand-in's id. It is no address, and no bookie registers under it."""


class BookiesAwaited(BucketError):
    """Too few of a new site's machines run."""


def unplaced(metadata: LedgerMetadata) -> LedgerMetadata:
    """Return a closed ledger's metadata with stand-ins for its bookies."""
    assert metadata.closed
    stand_ins = tuple(BookieId(f"{STAND_IN}{index}") for index in range(metadata.ensemble_size))
    return replace(metadata, ensembles={0: stand_ins})


async def place_ledgers(tier: TierContext, machines: int) -> None:
    """Replace all stand-ins, once bookies run on this many machines. Raises `BookiesAwaited` and `MetadataError`."""
    by_machine = _bookies_by_machine(tier.client.context.placement)
    if len(by_machine) < machines:
        raise BookiesAwaited(f"the new site waits for bookies on {machines} machines, and has {len(by_machine)}")

    async with aclosing(tier.driver.ledgers.scan()) as pages:
        async for page in pages:
            ledger_ids = [stored.ledger_id for stored in page if STAND_IN.encode() in stored.data]
            await gather_bounded(partial(_place, tier.driver, by_machine), ledger_ids, AT_ONCE)


def _bookies_by_machine(placement: Placement) -> list[list[BookieId]]:
    """Group the running bookies. Those of a local cluster each count as a machine."""
    found: dict[str, list[BookieId]] = {}
    for bookie in sorted({*placement.writable, *placement.read_only}):
        found.setdefault(placement.machines.of(bookie), []).append(bookie)
    return [*found.values()]


async def _place(driver: MetadataDriver, by_machine: Sequence[Sequence[BookieId]], ledger_id: int) -> None:
    with suppress(NoSuchLedger):
        stored = await driver.ledgers.read(ledger_id)
        placed = await update_ledger(driver.ledgers, ledger_id, stored, _is_unplaced, partial(_placed, by_machine))
        if not is_tiered(placed.value) and placed.value.last_entry_id >= 0:  # it is pinned, or its upload is damaged
            await driver.underreplication.mark(ledger_id, placed.value.ensemble_at(0))


def _is_unplaced(metadata: LedgerMetadata) -> bool:
    return metadata.closed and any(bookie.startswith(STAND_IN) for bookie in metadata.ensemble_at(0))


def _placed(by_machine: Sequence[Sequence[BookieId]], metadata: LedgerMetadata) -> LedgerMetadata:
    size = min(metadata.ensemble_size, len(by_machine))
    turn, first = divmod(metadata.ledger_id, len(by_machine))
    machines = [by_machine[(first + index) % len(by_machine)] for index in range(size)]
    return replace(
        metadata,
        ensemble_size=size,
        write_quorum=min(metadata.write_quorum, size),
        ack_quorum=min(metadata.ack_quorum, size),
        ensembles={0: tuple(bookies[turn % len(bookies)] for bookies in machines)},
    )
