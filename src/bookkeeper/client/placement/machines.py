"""Tracks which bookies share a machine, and so fail together (spec client §11.11).

A bookie's machine is the `machineId` in its registration, or while it is down, in its record. Without one, it is the
id that the other bookies of its host agree on, or else the host itself (`host_of`).

An ensemble has one bookie per machine. Only if a bookie publishes `allowTooFewMachines`, the limit rises as far as the
cluster's machines require. Those are counted by their cookies, so an outage never raises it. A machine that is
down stops counting once an operator begins to remove one of its bookies, because that waits for repair.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from fractions import Fraction

from ...errors import CorruptMetadata, MetadataError
from ...metadata.api import BookieDirectory, BookieServiceInfo
from ...metadata.cluster_state.bookie_records import MachineRecord
from ...metadata.values import MACHINE_ID, TOO_FEW_MACHINES
from ...types import BookieId
from .topology import host_of

log = logging.getLogger(__name__)

MachineOf = Callable[[BookieId], str]

Recorded = Callable[[Sequence[BookieId]], Awaitable[Mapping[BookieId, MachineRecord]]]
"""Reads the machine records of these bookies. Raises `MetadataError`."""


def usable(bookies: Iterable[BookieId], machine_of: MachineOf, limit: int) -> int:
    """Return the size of the largest ensemble of these bookies that has at most `limit` on one machine."""
    return sum(min(count, limit) for count in Counter(map(machine_of, bookies)).values())


def mostly_absent(members: Collection[BookieId], available: Collection[BookieId], machine_of: MachineOf) -> bool:
    """Whether more than half of the bookies are absent, and also more than half of the machines.

    A machine counts by the fraction of its bookies that are absent.
    """
    absent = [bookie for bookie in members if bookie not in available]
    sizes = Counter(map(machine_of, members))
    machines = sum(Fraction(1, sizes[machine_of(bookie)]) for bookie in absent)
    return 2 * len(absent) > len(members) and 2 * machines > len(sizes)


def _address(bookie: BookieId) -> str:
    return bookie.rpartition(":")[0]


class Machines:
    """The machine of each bookie, as far as it has been looked up."""

    def __init__(self, discovery: BookieDirectory, recorded: Recorded | None = None) -> None:
        self._discovery = discovery
        self._recorded = recorded
        self._ids: dict[BookieId, str] = {}  # of every bookie that was looked up; empty if it has none
        self._read: set[BookieId] = set()  # the bookies whose registration has been read
        self._allowing: set[BookieId] = set()  # these publish `allowTooFewMachines`
        self._members: frozenset[BookieId] | None = None  # the bookies that count for the limit, if they were needed
        self._members_read = 0
        self._machines: dict[BookieId, str] = {}  # this and the next three are derived in `_changed`
        self._by_address: dict[str, set[str]] = {}
        self._sizes: Counter[str] = Counter()
        self._limits: dict[int, int] = {}
        self.unread: set[BookieId] = set()
        """Bookies whose registration could not be read yet, or ended after they were listed. Placement leaves them out,
        because one that registers again stays in the list, and would count as a machine of its own."""
        self.version = 0
        """Incremented whenever a machine, a limit or `unread` may have changed."""

    def of(self, bookie: BookieId) -> str:
        """Return a bookie's machine. For one that this client never saw registered, call `locate` first."""
        if (machine := self._machines.get(bookie)) is not None:
            return machine
        ids = self._by_address.get(_address(bookie), ())
        return self._ids.get(bookie) or (next(iter(ids)) if len(ids) == 1 else host_of(bookie))

    def count(self, bookies: Iterable[BookieId]) -> int:
        """Return the number of machines that these bookies are on."""
        return len(set(map(self.of, bookies)))

    def are_known(self, bookies: Iterable[BookieId]) -> bool:
        """Return False if one of these bookies may have a machine id that could not be read so far."""
        return self._members is not None or not self._by_address or all(each in self._ids for each in bookies)

    def has_siblings(self, bookie: BookieId) -> bool:
        """Whether another known bookie is on this bookie's machine."""
        return self._sizes[self.of(bookie)] > (bookie in self._machines)

    @property
    def any_shared(self) -> bool:
        """Whether some machine is known to have several bookies."""
        return len(self._sizes) < len(self._machines)

    @property
    def may_be_shared(self) -> bool:
        """Whether a bookie has published `allowTooFewMachines`."""
        return bool(self._allowing)

    def limit(self, ensemble_size: int) -> int:
        """Return the most bookies that an ensemble of this size may have on one machine."""
        if not self._allowing or self._members is None:
            return 1
        if ensemble_size not in self._limits:
            members = self._members
            enough = (each for each in range(1, ensemble_size) if usable(members, self.of, each) >= ensemble_size)
            self._limits[ensemble_size] = next(enough, ensemble_size)
        return self._limits[ensemble_size]

    async def learn(self, registered: Collection[BookieId], new: Collection[BookieId]) -> None:
        """Read the registrations of the `new` bookies, and of those `registered` that could not be read before.

        A failure of the metadata store is logged, and the next call tries again.
        """
        wanted = sorted(self.unread.intersection(registered).union(new))
        found = await asyncio.gather(*map(self._registration, wanted)) if wanted else []
        before = dict(self._ids), set(self._allowing), set(self.unread)
        for bookie, info in zip(wanted, found, strict=True):
            self.unread.discard(bookie)
            if isinstance(info, BookieServiceInfo):
                self._read.add(bookie)
                self._ids[bookie] = info.properties.get(MACHINE_ID, "")
                (self._allowing.add if TOO_FEW_MACHINES in info.properties else self._allowing.discard)(bookie)
            elif bookie not in self._read and not self._ids.get(bookie) and not isinstance(info, CorruptMetadata):
                log.info("cannot look up the machine of bookie %s: %s", bookie, info)
                self.unread.add(bookie)
        if before != (self._ids, self._allowing, self.unread):
            self._changed()
        if self._allowing or (self._members is None and self._by_address):
            try:
                await self._read_members(registered)
            except MetadataError as error:
                log.info("cannot look up the machines of the bookies that are down: %s", error)
                if wanted:  # one of them may be on a further machine
                    self._members = None
                    self._changed()

    async def _registration(self, bookie: BookieId) -> BookieServiceInfo | MetadataError:
        try:
            return await self._discovery.info(bookie)
        except MetadataError as error:
            return error

    async def _read_members(self, registered: Collection[BookieId]) -> None:
        self._members_read = number = self._members_read + 1
        members = (await self._discovery.list_all()).value.union(registered)
        absent = sorted(members.difference(registered))
        await self.locate(absent)
        if absent and self._allowing and self._recorded is not None:
            leaving = {self.of(bookie) for bookie, record in (await self._recorded(absent)).items() if record.leaving}
            leaving -= set(map(self.of, registered))
            members = frozenset(bookie for bookie in members if self.of(bookie) not in leaving)
        if number != self._members_read and self._members is not None:  # a later listing may have come first
            members |= self._members
        if members != self._members:
            self._members = members
            self._changed()

    async def locate(self, absent: Iterable[BookieId]) -> None:
        """Read the recorded machines of those bookies that were never looked up. Raises `MetadataError`."""
        wanted = sorted(bookie for bookie in absent if bookie not in self._ids)
        if wanted and self._recorded is not None:
            found = await self._recorded(wanted)
            for bookie in wanted:
                self._ids.setdefault(bookie, found[bookie].machine if bookie in found else "")
            self._changed()

    def _changed(self) -> None:
        self._machines, self._by_address, self._limits = {}, {}, {}
        for bookie, machine in self._ids.items():
            if machine:
                self._by_address.setdefault(_address(bookie) or bookie, set()).add(machine)
        self._machines = {bookie: self.of(bookie) for bookie in self._ids}
        self._sizes = Counter(self._machines.values())
        self.version += 1
