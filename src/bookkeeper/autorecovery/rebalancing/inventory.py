"""Reads what the planner needs to know about bookies and ledgers. Changes nothing."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

from ...bookie.node.health import read_health
from ...client.client import BookKeeper
from ...client.placement.usage import capacities, replica_sizes
from ...errors import CorruptMetadata, NoSuchBookie
from ...metadata.api import BookieServiceInfo, MetadataDriver, Mode
from ...metadata.bookie_records import BookieRecords
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.walking import records
from ...types import BookieId, LedgerState, Quorums


@dataclass(frozen=True, slots=True)
class Bookie:
    """The capacity and state of a bookie that is registered and responds."""

    capacity: int
    """The bookie's share of the capacity of its file systems, in bytes."""
    headroom: int
    """Bytes that it may receive before its disks count as almost full."""
    writable: bool = True
    refilling: bool = False


@dataclass(slots=True)
class Ledger:
    """A ledger's metadata for planning. `firsts`, `sizes` and `ensembles` have an item for each fragment."""

    id: int
    state: LedgerState
    quorums: Quorums
    custom_metadata: Mapping[str, bytes]
    firsts: tuple[int, ...]
    sizes: tuple[int, ...]
    """Bytes on each bookie of the fragment."""
    ensembles: tuple[tuple[BookieId, ...], ...]
    hindrance: str = ""
    """The reason why none of the ledger's replicas may move now, or empty."""


@dataclass(slots=True)
class Inventory:
    """A snapshot of the bookies and ledgers, from which moves are planned."""

    bookies: dict[BookieId, Bookie]
    ledgers: list[Ledger] = field(default_factory=list)
    stored: Counter[BookieId] = field(default_factory=Counter)
    """Bytes that the metadata assigns to each bookie."""
    corrupt: list[int] = field(default_factory=list)
    """Ledgers whose metadata cannot be parsed."""
    failed_targets: Mapping[int, Collection[BookieId]] = field(default_factory=dict)
    """By ledger, the bookies to which an earlier move has failed."""
    _custom: dict[tuple[tuple[str, bytes], ...], Mapping[str, bytes]] = field(default_factory=dict)

    def add(self, record: LedgerMetadata, hindrance: str = "") -> None:
        """Add a ledger. Equal bookie ids and custom metadata are shared, because all ledgers are kept in memory."""
        ensembles = tuple(tuple(BookieId(sys.intern(each)) for each in some) for some in record.ensembles.values())
        sizes = tuple(replica_sizes(record))
        for ensemble, size in zip(ensembles, sizes, strict=True):
            for bookie in ensemble:
                self.stored[bookie] += size
                if bookie not in self.bookies:
                    hindrance = f"its bookie {bookie} is down"
        custom = self._custom.setdefault(tuple(record.custom_metadata.items()), record.custom_metadata)
        firsts = tuple(record.ensembles)
        self.ledgers.append(
            Ledger(record.ledger_id, record.state, record.quorums, custom, firsts, sizes, ensembles, hindrance)
        )


async def read_bookies(driver: MetadataDriver, client: BookKeeper, max_usage: float) -> dict[BookieId, Bookie]:
    """Read the capacity and state of each responding bookie. Raises `BKError`, `MetadataError`.

    `max_usage` is the fraction of a disk that moves may fill.
    """
    space = {bookie: info for bookie, info in (await client.bookie_info()).items() if info.total > 0}
    writable, refilling = (await driver.discovery.list(Mode.WRITABLE)).value, await BookieRecords(driver).refilling()
    stuck = {bookie for bookie, health in (await read_health(driver, refilling)).items() if health.unrestored_count}
    services: dict[BookieId, BookieServiceInfo] = {}
    for bookie in space:
        with suppress(NoSuchBookie, CorruptMetadata):
            services[bookie] = await driver.discovery.info(bookie)
    shares = capacities({bookie: info.total for bookie, info in space.items()}, services)
    return {
        bookie: Bookie(
            capacity=max(shares[bookie], 1),
            headroom=max(0, round((info.free / info.total - (1 - max_usage)) * shares[bookie])),
            writable=bookie in writable,
            refilling=bookie in refilling and bookie not in stuck,  # such a refill has copied all that it can
        )
        for bookie, info in space.items()
    }


async def read_marks(driver: MetadataDriver) -> Collection[int]:
    """Return the ids of the ledgers that are marked for repair. Raises `MetadataError`."""
    async with aclosing(driver.underreplication.list()) as marks:
        return {mark.ledger_id async for mark in marks}


async def read_inventory(
    driver: MetadataDriver, client: BookKeeper, max_usage: float, excluded: Mapping[int, str]
) -> Inventory:
    """Read all bookies and ledgers for planning. Raises `BKError`, `MetadataError`.

    `excluded` maps the ledgers that must not move to the reason.
    """
    await client.context.placement.refresh()
    inventory = Inventory(await read_bookies(driver, client, max_usage))
    marked = await read_marks(driver)
    async with aclosing(records(driver.ledgers)) as found:
        async for ledger_id, record in found:
            if isinstance(record, CorruptMetadata):
                inventory.corrupt.append(ledger_id)
                continue
            await client.context.placement.load_groups(record.custom_metadata)
            inventory.add(record, "it awaits repair" if ledger_id in marked else excluded.get(ledger_id, ""))
    return inventory
