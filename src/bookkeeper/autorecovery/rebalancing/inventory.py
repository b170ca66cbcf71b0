"""Reads what the planner needs to know about bookies and ledgers. Changes nothing."""

from __future__ import annotations

import sys
from array import array
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from ...bookie.host.health import read_health
from ...client.client import BookKeeper
from ...client.placement.groups import METADATA_KEY
from ...client.placement.placement import POLICIES, policy_class
from ...client.placement.usage import capacities, outlined_size, required_sizes, unconfined_outline
from ...config import ClientConfiguration
from ...errors import CorruptMetadata, NoSuchBookie
from ...metadata.api import BookieServiceInfo, MetadataDriver, Mode
from ...metadata.cluster_state.bookie_records import BookieRecords
from ...metadata.formats.ledger import Outline
from ...metadata.ledger_metadata import LedgerMetadata
from ...types import BookieId, LedgerState, Quorums

MAX_REPLICA_BYTES = 2**63 - 1
"""The most that a column holds. Only damaged metadata claims more."""


@dataclass(frozen=True, slots=True)
class Bookie:
    """The capacity and state of a bookie that is registered and responds."""

    capacity: int
    """The bookie's share of the capacity of its file systems, in bytes."""
    headroom: int
    """Bytes that it may receive before its disks count as almost full."""
    writable: bool = True
    refilling: bool = False


class Kind(NamedTuple):
    """The properties that many ledgers have in common."""

    state: LedgerState
    quorums: Quorums
    custom_metadata: Mapping[str, bytes]
    """The part that placement may read."""
    hindrance: str
    """The reason why none of the ledger's replicas may move now, or empty."""


class Ledger(NamedTuple):
    """A ledger's metadata for planning. `firsts`, `sizes` and `ensembles` have an item for each fragment."""

    number: int
    """Its position in `Ledgers`."""
    id: int
    kind: Kind
    firsts: Sequence[int]
    sizes: Sequence[int]
    """Bytes on each bookie of the fragment."""
    ensembles: list[list[BookieId]]


class Ledgers:
    """A list of ledgers, packed into columns: about 70 bytes for a ledger with one ensemble of three."""

    def __init__(self, config: ClientConfiguration) -> None:
        # The built-in placement policies read only a ledger's groups, but another may read all custom metadata.
        self.custom_policy = policy_class(config) not in POLICIES.values()
        self.kinds: list[Kind] = []
        self._known_kinds: dict[tuple[object, ...], Kind] = {}
        self.ids = array("q")
        self._fragment_starts = array("I", [0])  # by ledger
        self._firsts, self._sizes = array("q"), array("q")  # by fragment
        self._member_starts = array("I")  # by ledger
        self._members: list[BookieId] = []

    def __len__(self) -> int:
        return len(self.ids)

    def kind(
        self, state: LedgerState, quorums: tuple[int, int, int], custom: Mapping[str, bytes], hindrance: str
    ) -> Kind:
        """Return the shared `Kind` with these properties."""
        if custom and not self.custom_policy:
            custom = {METADATA_KEY: custom[METADATA_KEY]} if METADATA_KEY in custom else {}
        key = state, quorums, hindrance, *custom.items()
        if (kind := self._known_kinds.get(key)) is None:
            kind = self._known_kinds[key] = Kind(state, Quorums(*quorums), custom, hindrance)
        return kind

    def append(
        self, ledger_id: int, kind: Kind, firsts: Iterable[int], sizes: Iterable[int], members: Iterable[BookieId]
    ) -> None:
        """Add a ledger. `members` has the bookies of all its ensembles in a row."""
        self.kinds.append(kind)
        self.ids.append(ledger_id)
        self._firsts.extend(firsts)
        self._sizes.extend(sizes)
        self._fragment_starts.append(len(self._firsts))
        self._member_starts.append(len(self._members))
        self._members += members

    def shares(self, number: int) -> dict[BookieId, int]:
        """Return the bytes of a ledger on each of its bookies."""
        start, end = self._fragment_starts[number], self._fragment_starts[number + 1]
        width, at = self.kinds[number].quorums.ensemble_size, self._member_starts[number]
        found: dict[BookieId, int] = {}
        for size in self._sizes[start:end]:
            for bookie in self._members[at : at + width]:
                found[bookie] = found.get(bookie, 0) + size
            at += width
        return found

    def __getitem__(self, number: int) -> Ledger:
        kind, start, end = self.kinds[number], self._fragment_starts[number], self._fragment_starts[number + 1]
        width, at = kind.quorums.ensemble_size, self._member_starts[number]
        ensembles = [self._members[at + n * width : at + (n + 1) * width] for n in range(end - start)]
        return Ledger(number, self.ids[number], kind, self._firsts[start:end], self._sizes[start:end], ensembles)

    def replace(self, ledger: Ledger, fragment: int, source: BookieId, target: BookieId) -> None:
        """Replace a bookie of a fragment, both in this list and in `ledger`."""
        ensemble = ledger.ensembles[fragment]
        index = ensemble.index(source)
        ensemble[index] = self._members[self._member_starts[ledger.number] + fragment * len(ensemble) + index] = target


@dataclass(slots=True)
class Inventory:
    """A snapshot of the bookies and ledgers, from which moves are planned."""

    bookies: dict[BookieId, Bookie]
    ledgers: Ledgers
    stored: Counter[BookieId] = field(default_factory=Counter)
    """Bytes that the metadata assigns to each bookie."""
    corrupt: list[int] = field(default_factory=list)
    """Ledgers whose metadata cannot be parsed."""
    failed_targets: Mapping[int, Collection[BookieId]] = field(default_factory=dict)
    """By ledger, the bookies to which an earlier move has failed."""

    def add(self, record: LedgerMetadata, hindrance: str = "") -> None:
        """Add a ledger. `hindrance` is the reason why it must not move, if any."""
        sizes = [min(size, MAX_REPLICA_BYTES) for size in required_sizes(record)]
        for ensemble, size in zip(record.ensembles.values(), sizes, strict=True):
            hindrance = self._assign(ensemble, size) or hindrance
        kind = self.ledgers.kind(record.state, record.quorums, record.custom_metadata, hindrance)
        members = [BookieId(sys.intern(bookie)) for ensemble in record.ensembles.values() for bookie in ensemble]
        self.ledgers.append(record.ledger_id, kind, record.ensembles, sizes, members)

    def add_outline(self, ledger_id: int, outline: Outline, hindrance: str) -> None:
        """Like `add`, for a ledger whose custom metadata does not matter."""
        ensemble, size = outline.ensemble, min(outlined_size(outline), MAX_REPLICA_BYTES)
        quorums = len(ensemble), outline.write_quorum, outline.ack_quorum
        kind = self.ledgers.kind(LedgerState.CLOSED, quorums, {}, self._assign(ensemble, size) or hindrance)
        self.ledgers.append(ledger_id, kind, (0,), (size,), ensemble)

    def _assign(self, ensemble: Sequence[BookieId], size: int) -> str:
        """Count a fragment's bytes on its bookies. Returns a hindrance if one of them is down."""
        hindrance = ""
        for bookie in ensemble:
            self.stored[bookie] += size
            if bookie not in self.bookies:
                hindrance = f"its bookie {bookie} is down"
        return hindrance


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
    inventory = Inventory(await read_bookies(driver, client, max_usage), Ledgers(client.context.config))
    marked = await read_marks(driver)
    outlines_suffice = not inventory.ledgers.custom_policy and client.context.placement.confinement({}) is None
    async with aclosing(driver.ledgers.scan()) as pages:
        async for page in pages:
            for stored in page:
                ledger_id = stored.ledger_id
                hindrance = "it awaits repair" if ledger_id in marked else excluded.get(ledger_id, "")
                if outlines_suffice and (outline := unconfined_outline(stored)) is not None:
                    inventory.add_outline(ledger_id, outline, hindrance)
                elif isinstance(record := stored.decode_or_error(), CorruptMetadata):
                    inventory.corrupt.append(ledger_id)
                else:
                    await client.context.placement.load_groups(record.custom_metadata)
                    inventory.add(record, hindrance)
    return inventory
