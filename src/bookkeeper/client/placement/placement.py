"""Applies a placement policy to the current state of the cluster.

The topology is updated before each decision. If the policy finds too few bookies, it may also use bookies that
unregistered within `networkTopologyStabilizePeriodSeconds`, and then quarantined ones (spec client §12.3). A ledger
that is confined to bookie groups exhausts these options in its primary groups before it uses its fallback groups.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import cached_property
from itertools import chain, combinations, islice
from typing import TypeVar

from ...config import ClientConfiguration
from ...errors import ConfigurationError, IncorrectParameterError, NotEnoughBookiesError
from ...metadata.api import BookieDirectory
from ...metadata.tree import RecordTree
from ...runtime import Runtime, TaskScope
from ...types import BookieId, Quorums
from ..stats import ClientStats
from .adhering import windows
from .bookie_watcher import BookieWatcher
from .default import DefaultEnsemblePlacementPolicy
from .draw import Draw
from .exclusion import Exclusion
from .groups import BookieGroups, default_groups, groups_of
from .locations import Locations, start_resolver
from .machines import MachineOf, Machines, Recorded, usable
from .mapping import BookieMapping
from .moves import Obstacle, location_obstacle
from .policy import Adherence, EnsemblePlacementPolicy
from .pulsar import PulsarLocations, uses_pulsar_racks
from .rackaware import RackawareEnsemblePlacementPolicy
from .read_order import ReadOrder, ReplicaClass
from .regionaware import RegionAwareEnsemblePlacementPolicy
from .resolver import load_class, make_resolver
from .striping import confined, confined_with, interleavings
from .topology import Topology, host_of, region_of
from .zoneaware import ZoneawareEnsemblePlacementPolicy

log = logging.getLogger(__name__)

T = TypeVar("T")

MAX_DEGRADED_ATTEMPTS = 64
"""The most sets of absent bookies that are offered to the policy for one ensemble."""

MAX_CACHED_GROUPS = 1024
"""The most combinations of bookie groups whose members are cached."""

POLICIES: Mapping[str, type[EnsemblePlacementPolicy]] = {
    "DefaultEnsemblePlacementPolicy": DefaultEnsemblePlacementPolicy,
    "RackawareEnsemblePlacementPolicy": RackawareEnsemblePlacementPolicy,
    "RegionAwareEnsemblePlacementPolicy": RegionAwareEnsemblePlacementPolicy,
    "ZoneawareEnsemblePlacementPolicy": ZoneawareEnsemblePlacementPolicy,
    "IsolatedBookieEnsemblePlacementPolicy": RackawareEnsemblePlacementPolicy,  # Pulsar's; groups apply to any policy
    "ZkIsolatedBookieEnsemblePlacementPolicy": RackawareEnsemblePlacementPolicy,
}
"""The built-in policies by the name of their Java class."""


def policy_class(config: ClientConfiguration) -> type[EnsemblePlacementPolicy]:
    """The policy that `ensemblePlacementPolicy` names. Raises `ConfigurationError`."""
    name = config.ensemblePlacementPolicy
    if ":" in name:
        return load_class("ensemblePlacementPolicy", name, EnsemblePlacementPolicy)  # type: ignore[type-abstract]
    found = POLICIES.get(name.rpartition(".")[2])
    if found is None:
        raise ConfigurationError(
            f"ensemblePlacementPolicy={name}: give one of {', '.join(POLICIES)}, or module:Class for a custom class"
        )
    return found


async def check_placement(runtime: Runtime, config: ClientConfiguration) -> None:
    """Raise `ConfigurationError` for placement settings that no client can start with. Needs no metadata store."""
    draw = Draw(runtime.random("placement"), config.bookieMaxMultipleForWeightBasedPlacement)
    _Placed(policy_class(config), draw, config)
    default_groups(config)
    if not uses_pulsar_racks(config):
        await start_resolver(make_resolver(runtime, config), config)


def _worse_replacements(
    policy: EnsemblePlacementPolicy,
    quorums: Quorums,
    ensemble: Sequence[BookieId],
    index: int,
    excluded: Collection[BookieId],
) -> list[BookieId]:
    """List the candidates to avoid when replacing `ensemble[index]`, because another fits the policy better."""
    places = [policy.topology.last_rack(bookie) for bookie in ensemble]

    def rate(location: str | None) -> list[Adherence]:
        write_sets = windows([*places[:index], location, *places[index + 1 :]], quorums.write_quorum)
        return sorted(policy.write_set_adherence(write_set, quorums) for write_set in write_sets)

    candidates = {bookie: policy.topology.rack(bookie) for bookie in policy.candidates({*excluded, *ensemble})}
    ratings = {location: rate(location) for location in dict.fromkeys(candidates.values())}
    best = max(ratings.values(), default=[])
    return [bookie for bookie, location in candidates.items() if ratings[location] < best]


class _Placed:
    """A placement policy instance, together with the topology of bookies from which it chooses."""

    def __init__(
        self,
        policy: type[EnsemblePlacementPolicy],
        draw: Draw,
        config: ClientConfiguration,
        machine_of: MachineOf = host_of,
    ) -> None:
        self.topology = Topology(machine_of)
        self.policy = policy(self.topology, draw, config)

    def follow(
        self, bookies: Collection[BookieId], read_only: Collection[BookieId], location_of: Callable[[BookieId], str]
    ) -> None:
        """Sync the policy's topology with the eligible `bookies`. The `read_only` bookies cannot be chosen, but their
        locations are recorded because they still hold replicas."""
        present = set(bookies)
        self.topology.regroup()
        self.topology.read_only = {bookie: location_of(bookie) for bookie in read_only if bookie not in present}
        for bookie in [bookie for bookie in self.topology.bookies if bookie not in present]:
            self.topology.remove(bookie)
        for bookie in bookies:
            location = location_of(bookie)
            if self.topology.rack(bookie) != location:
                try:
                    self.topology.add(bookie, location)
                except ConfigurationError as error:
                    log.warning("%s", error)


class EnsemblePlacement:
    """Chooses the bookies for a client's ledgers, and the order in which replicas are read. Implements
    `context.Placement`. Call `start` first."""

    def __init__(
        self,
        runtime: Runtime,
        config: ClientConfiguration,
        discovery: BookieDirectory,
        *,
        stats: ClientStats,
        quarantined: Container[BookieId] = (),
        avoided: Callable[[BookieId], bool] = lambda _bookie: False,
        pending: Callable[[BookieId], int] = lambda _bookie: 0,
        tree: RecordTree | None = None,
        recorded_machines: Recorded | None = None,
    ) -> None:
        """Set up the configured placement policy. Raises `ConfigurationError`.

        Bookies for which `avoided` is true are treated as quarantined. `pending` counts a bookie's requests in flight.
        Bookie groups are read from `tree`; without it, no bookie is in a group.
        """
        self._runtime = runtime
        self._config = config
        self._stats = stats
        self._quarantined = quarantined
        self._avoided = avoided
        self._pending = pending
        policy = policy_class(config)
        self._mapping = BookieMapping(tree)
        self._default_groups = default_groups(config)
        self._groups_refused = False  # since the last `refresh`
        self._tasks: TaskScope | None = None
        self._locations: Locations | PulsarLocations
        if uses_pulsar_racks(config):
            self._locations = PulsarLocations(runtime, config, discovery, self._mapping, policy.default_location)
        else:
            resolver = make_resolver(runtime, config)
            self._locations = Locations(runtime, config, discovery, resolver, policy.default_location)
        self.machines = Machines(discovery, recorded_machines)
        self.bookies = BookieWatcher(runtime, config, discovery, self._prepare)
        self.draw = Draw(runtime.random("placement"), config.bookieMaxMultipleForWeightBasedPlacement)
        self._now = _Placed(policy, self.draw, config, self.machines.of)
        self._share_hosts = config.allowCopiesOnOneHost
        self._stable_seconds = config.networkTopologyStabilizePeriodSeconds
        self._stable = _Placed(policy, self.draw, config, self.machines.of) if self._stable_seconds > 0 else None
        self._left: dict[BookieId, float] = {}  # when each bookie left
        self._followed: tuple[Sequence[BookieId], Sequence[BookieId], int] = ((), (), -1)
        self._writable_sizes: dict[int, int] = {}  # see `crowded`
        self._outside: dict[BookieGroups, list[frozenset[BookieId]]] = {}  # see `_outside_of`
        self._outside_version = self._mapping.version
        self._threshold = config.readReorderThresholdPendingRequests
        shuffle = runtime.random("read order") if config.ensembleRandomReadReordering else None
        self._read_order = ReadOrder(shuffle=shuffle, pending_threshold=self._threshold)

    async def start(self, tasks: TaskScope) -> None:
        """Load the bookies and their locations, then follow changes. Raises `MetadataError`, `ConfigurationError`."""
        self._tasks = tasks
        await self._locations.start(tasks)
        await self.load_groups({})
        local = self._locations.local
        for placed in filter(None, (self._now, self._stable)):
            placed.policy.local_location = local
        if self._now.policy.prefers_own_region and local is not None:
            self._read_order = ReadOrder(True, self._read_order.shuffle, self._threshold)
        await self.bookies.start(tasks)
        tasks.spawn(self.bookies.keep_preparing(self._prepare_again), name="locations of bookies")

    async def _prepare(self, bookies: Collection[BookieId], new: Collection[BookieId]) -> None:
        await self.machines.learn({*bookies, *self.bookies.writable, *self.bookies.readonly}, new)
        await self._locations.locate(bookies, new)

    async def _prepare_again(self, bookies: Collection[BookieId]) -> None:
        await self.machines.learn(bookies, bookies)
        await self._locations.locate(bookies)

    @property
    def writable(self) -> tuple[BookieId, ...]:
        return self.bookies.writable

    @property
    def read_only(self) -> tuple[BookieId, ...]:
        return self.bookies.readonly

    @cached_property
    def high_priority(self) -> EnsemblePlacement:
        return _HighPriorityPlacement(self)

    async def changed(self, writable: tuple[BookieId, ...]) -> None:
        await self.bookies.changed(writable)

    async def refresh(self, known: tuple[BookieId, ...] | None = None) -> bool:
        before = self._mapping.version, self._mapping.loaded, self.machines.version
        if self._groups_refused:
            await self._mapping.load(self._tasks)
            self._groups_refused = False
        changed = await self.bookies.refresh(known)
        return changed or before != (self._mapping.version, self._mapping.loaded, self.machines.version)

    # --- groups ---

    async def load_groups(self, custom_metadata: Mapping[str, bytes] | None = None) -> None:
        if not self._mapping.loaded and (custom_metadata is None or self.confinement(custom_metadata)):
            await self._mapping.load(self._tasks)

    def groups(self, bookie: BookieId) -> Collection[str]:
        return self._mapping.groups(bookie)

    def confinement(self, custom_metadata: Mapping[str, bytes]) -> BookieGroups | None:
        return groups_of(custom_metadata, self._default_groups)

    def outsiders(self, custom_metadata: Mapping[str, bytes], bookies: Iterable[BookieId]) -> list[BookieId]:
        groups = self.confinement(custom_metadata)
        if groups is None or not self._mapping.loaded:
            return []
        return [bookie for bookie in bookies if groups.tier(self.groups(bookie)) is None]

    def _within_groups(self, custom_metadata: Mapping[str, bytes], choose: Callable[[Set[BookieId]], T]) -> T:
        """Call `choose(excluded)` with the bookies outside the ledger's primary groups excluded. If too few remain,
        retry with its fallback groups allowed too."""
        self._follow()
        groups = self.confinement(custom_metadata)
        if groups is None:
            return choose(frozenset())
        refusal = "none of their bookies is writable" if self._mapping.loaded else "their members are not known yet"
        for outside in self._outside_of(groups) if self._mapping.loaded else ():
            try:
                return choose(outside)
            except NotEnoughBookiesError as error:
                refusal = str(error)
        self._groups_refused = True
        raise NotEnoughBookiesError(
            f"the ledger is confined to the bookie groups {groups}: {refusal}. "
            "`bookkeeper bookies assign` puts a bookie into a group"
        )

    def _outside_of(self, groups: BookieGroups) -> list[frozenset[BookieId]]:
        """Return the bookies to exclude for each tier of `groups` that has any, best first. The result is cached until
        the bookies or their groups change."""
        if self._outside_version != self._mapping.version or len(self._outside) > MAX_CACHED_GROUPS:
            self._outside, self._outside_version = {}, self._mapping.version
        if groups not in self._outside:
            tiers = {bookie: groups.tier(self.groups(bookie)) for bookie in (*self.writable, *self._left)}
            self._outside[groups] = [
                frozenset(bookie for bookie, tier in tiers.items() if tier is None or tier > worst)
                for worst in sorted({tier for tier in tiers.values() if tier is not None})
            ]
        return self._outside[groups]

    # --- choosing ---

    def new_ensemble(
        self,
        quorums: Quorums,
        custom_metadata: Mapping[str, bytes],
        excluded: Iterable[BookieId] = (),
    ) -> list[BookieId]:
        def ask(policy: EnsemblePlacementPolicy, out: Exclusion) -> list[BookieId]:
            return policy.new_ensemble(quorums, custom_metadata, self._limited(policy, out, quorums))

        refused = set(excluded)
        ensemble = self._within_groups(custom_metadata, lambda outside: self._choose(refused, outside, ask))
        ensemble = self._interleaved(self._now.policy, ensemble, quorums)
        self._note_adherence(ensemble, quorums)
        return ensemble

    def _interleaved(
        self, policy: EnsemblePlacementPolicy, ensemble: list[BookieId], quorums: Quorums
    ) -> list[BookieId]:
        """Reorder an ensemble so that fewer write sets are on one machine, unless that suits the policy less."""
        if not self._repeats_machines(len(ensemble)):
            return ensemble
        orders = [[ensemble[i] for i in order] for order in interleavings([*map(self.machines.of, ensemble)])]
        least = policy.adherence(ensemble, quorums)
        fitting = [each for each in (ensemble, *orders) if policy.adherence(each, quorums) >= least]
        return min(fitting, key=lambda each: confined([*map(self.machines.of, each)], quorums.write_quorum))

    async def locate(self, absent: Collection[BookieId]) -> None:
        """Look up the machines and locations of bookies that this client may never have seen registered. Raises
        `MetadataError`."""
        await self.machines.locate(absent)
        await self._locations.locate(absent)

    def degraded_ensemble(
        self, quorums: Quorums, custom_metadata: Mapping[str, bytes], absent: Sequence[BookieId]
    ) -> list[BookieId] | None:
        """Choose an ensemble with as few `absent` bookies as possible, preferring the first. None if there is none.

        The policy, the groups and the limit per machine apply as if those bookies were writable.
        """
        if not absent or (self.confinement(custom_metadata) and not self._mapping.loaded):
            return None
        outside = set(self.outsiders(custom_metadata, (*self.writable, *absent)))
        writable = [bookie for bookie in self._choosable() if bookie not in outside]
        limit = self.machine_limit(quorums.ensemble_size)
        taken = Counter(map(self.machines.of, writable))
        fewest = max(1, quorums.ensemble_size - usable(writable, self.machines.of, limit))
        eligible = []
        for bookie in absent:
            if bookie not in outside and bookie not in self.writable and taken[self.machines.of(bookie)] < limit:
                taken[self.machines.of(bookie)] += 1
                eligible.append(bookie)
        counts = range(fewest, quorums.ensemble_size - quorums.ack_quorum + 1)
        self._follow()
        placed = _Placed(type(self._now.policy), self.draw, self._config, self.machines.of)
        policy = placed.policy
        policy.local_location = self._locations.local
        for added in islice(chain.from_iterable(combinations(eligible, n) for n in counts), MAX_DEGRADED_ATTEMPTS):
            placed.follow([*self._choosable(), *added], (), self._locations.of)
            with suppress(NotEnoughBookiesError):
                out = Exclusion(policy.topology, self.draw, (), outside.__contains__)
                excluded = self._limited(policy, out, quorums, writable)
                ensemble = self._interleaved(policy, policy.new_ensemble(quorums, custom_metadata, excluded), quorums)
                if self._works_without(added, ensemble, quorums):
                    self._note_adherence(ensemble, quorums)
                    return ensemble
        return None

    def _works_without(self, absent: Collection[BookieId], ensemble: Sequence[BookieId], quorums: Quorums) -> bool:
        """Whether the other members of each write set can both acknowledge an entry and fence the ledger."""
        size, write, ack = quorums
        for first in range(size):
            present = [bookie for bookie in [*ensemble, *ensemble][first : first + write] if bookie not in absent]
            if len(present) < max(ack, write - ack + 1):
                return False
            if self._config.enforceMinNumFaultDomainsForWrite and not self.acks_span_domains(present, write, ack):
                return False
        return True

    def replace(
        self,
        quorums: Quorums,
        custom_metadata: Mapping[str, bytes],
        ensemble: Sequence[BookieId],
        index: int,
        excluded: Iterable[BookieId] = (),
    ) -> BookieId:
        refused = set(excluded)  # may include members that are about to be replaced too
        own = self.machines.of(ensemble[index])
        # A refused member may stay after all, so it counts, except on the machine that loses a member here.
        others = [
            bookie
            for i, bookie in enumerate(ensemble)
            if i != index and (bookie not in refused or self.machines.of(bookie) != own)
        ]
        if not self.machines.are_known(others):
            raise NotEnoughBookiesError("the machines of the ledger's other bookies could not be looked up yet")
        full = self._full_machines(others, len(ensemble))

        def ask(policy: EnsemblePlacementPolicy, exclusion: Exclusion) -> BookieId:
            out = {*exclusion, *chain.from_iterable(map(policy.topology.on_machine, full))}
            close = self._too_close(ensemble, quorums.write_quorum, index)
            worse = _worse_replacements(policy, quorums, ensemble, index, out)
            for avoided in filter(None, (worse and close and worse + close, worse, close)):
                with suppress(NotEnoughBookiesError):
                    return policy.replace(quorums, custom_metadata, ensemble, index, {*out, *avoided})
            return policy.replace(quorums, custom_metadata, ensemble, index, out)

        bookie = self._within_groups(custom_metadata, lambda outside: self._choose(refused, outside, ask))
        self._note_adherence([*ensemble[:index], bookie, *ensemble[index + 1 :]], quorums)
        return bookie

    def replace_to_adhere(
        self, quorums: Quorums, ensemble: Sequence[BookieId], custom_metadata: Mapping[str, bytes] | None = None
    ) -> list[BookieId]:
        def choose(outside: Set[BookieId]) -> list[BookieId]:
            policy, out = self._now.policy, Exclusion(self._now.topology, self.draw, outside, self._in_quarantine)
            return policy.replace_to_adhere(quorums, ensemble, self._limited(policy, out, quorums, ensemble))

        return self._within_groups(custom_metadata or {}, choose)

    def obstacle(
        self,
        quorums: Quorums,
        custom_metadata: Mapping[str, bytes],
        ensemble: Sequence[BookieId],
        index: int,
        target: BookieId,
    ) -> Obstacle | None:
        if target in ensemble:
            return Obstacle.MEMBER
        self._follow()
        policy = self._now.policy
        if target not in policy.topology.bookies:
            return Obstacle.NOT_WRITABLE
        machines, others = self.machines, (*ensemble[:index], *ensemble[index + 1 :])
        if machines.of(target) in self._full_machines(others, len(ensemble)) or not machines.are_known(others):
            return Obstacle.MACHINE
        if target in self._too_close(ensemble, quorums.write_quorum, index):
            return Obstacle.MACHINE
        mild = None
        if (groups := self.confinement(custom_metadata)) is not None:
            tier = groups.tier(self.groups(target))
            if tier is None or not self._mapping.loaded:
                return Obstacle.GROUP
            if tier > (groups.tier(self.groups(ensemble[index])) or 0):
                mild = Obstacle.FALLBACK_GROUP
        found = location_obstacle(policy, quorums, ensemble, index, target)
        if found is Obstacle.POLICY:
            return found
        try:  # a policy has further rules, which it applies only when it chooses
            chosen = policy.replace(quorums, custom_metadata, ensemble, index, policy.topology.bookies - {target})
        except (NotEnoughBookiesError, IncorrectParameterError):
            return Obstacle.POLICY
        return (mild or found) if chosen == target else Obstacle.POLICY

    def _in_quarantine(self, bookie: BookieId) -> bool:
        return (bookie in self._quarantined or self._avoided(bookie)) and bookie not in self._left

    def machine_limit(self, ensemble_size: int) -> int:
        """Return the most bookies that an ensemble may have on one machine."""
        return ensemble_size if self._share_hosts else self.machines.limit(ensemble_size)

    def _limited(
        self, policy: EnsemblePlacementPolicy, out: Exclusion, quorums: Quorums, preferred: Sequence[BookieId] = ()
    ) -> Collection[BookieId]:
        """Return the excluded bookies `out`, extended so that the policy cannot exceed the limit per machine. A custom
        policy gets a plain set, all of whose methods it may use."""
        if (limit := self.machine_limit(quorums.ensemble_size)) < quorums.ensemble_size:
            out.limit_per_machine(limit, preferred)
        return out if type(policy) in POLICIES.values() else set(out)

    def _full_machines(self, members: Sequence[BookieId], ensemble_size: int) -> list[str]:
        """List the machines on which these members of an ensemble leave no room for another."""
        limit, machines = self.machine_limit(ensemble_size), [*map(self.machines.of, members)]
        return machines if limit == 1 else [machine for machine in machines if machines.count(machine) >= limit]

    def _repeats_machines(self, ensemble_size: int) -> bool:
        """Whether an ensemble has several machines, but too few for one bookie on each."""
        return 1 < self.machine_limit(ensemble_size) < ensemble_size

    def _confined_by_target(self, ensemble: Sequence[BookieId], write_quorum: int, index: int) -> dict[BookieId, int]:
        """For each bookie that could replace `ensemble[index]`, count the write sets that would be on one machine."""
        if not self._repeats_machines(len(ensemble)):
            return {}
        topology, machines = self._now.topology, [*map(self.machines.of, ensemble)]
        full = self._full_machines((*ensemble[:index], *ensemble[index + 1 :]), len(ensemble))
        counts = {each: confined_with(machines, write_quorum, index, each) for each in topology.machines()}
        spares = ((bookie, self.machines.of(bookie)) for bookie in topology.members() if bookie not in ensemble)
        return {bookie: counts[machine] for bookie, machine in spares if machine not in full}

    def _too_close(self, ensemble: Sequence[BookieId], write_quorum: int, index: int) -> list[BookieId]:
        """List the replacements that leave more write sets on one machine than another would, or than there are now."""
        if not (counts := self._confined_by_target(ensemble, write_quorum, index)):
            return []
        best = min(confined([*map(self.machines.of, ensemble)], write_quorum), *counts.values())
        return [bookie for bookie, count in counts.items() if count > best]

    def crowded(self, ensemble: Sequence[BookieId], write_quorum: int) -> list[BookieId]:
        machines = [*map(self.machines.of, ensemble)]
        if len(set(machines)) == len(machines):
            return []
        self._follow()
        limit = self.machine_limit(len(ensemble))
        if limit not in self._writable_sizes:
            self._writable_sizes[limit] = usable(self._choosable(), self.machines.of, limit)
        if self._writable_sizes[limit] < len(ensemble):
            return []
        surplus = [bookie for i, bookie in enumerate(ensemble) if machines[:i].count(machines[i]) >= limit]
        if surplus or not self._repeats_machines(len(ensemble)) or not (now := confined(machines, write_quorum)):
            return surplus
        for index, bookie in enumerate(ensemble):
            if min(self._confined_by_target(ensemble, write_quorum, index).values(), default=now) < now:
                return [bookie]
        return []

    def _choose(
        self, never: Set[BookieId], outside: Set[BookieId], ask: Callable[[EnsemblePlacementPolicy, Exclusion], T]
    ) -> T:
        """Ask the policy to choose without the bookies in `never` and `outside`, and if it can, without quarantined
        ones."""

        def unwanted(bookie: BookieId) -> bool:
            return bookie in outside or self._in_quarantine(bookie)

        refusal: NotEnoughBookiesError | None = None
        for refuses in (unwanted if outside else self._in_quarantine, outside.__contains__):
            for placed in filter(None, (self._now, self._stable)):
                try:
                    return ask(placed.policy, Exclusion(placed.topology, self.draw, never, refuses))
                except NotEnoughBookiesError as error:
                    refusal = error
            if not any(map(self._in_quarantine, set(self.writable).difference(never, outside))):
                break
        assert refusal is not None
        writable = self.writable
        if not self._share_hosts and len(writable) > (machines := self.machines.count(writable)):
            raise NotEnoughBookiesError(
                f"{refusal}. The {len(writable)} writable bookies are on {machines} machines, and an ensemble must be "
                "spread over machines; start or add machines. For a cluster that is meant to have so few, set "
                "allowTooFewMachines=true on the bookies and decommission those that are gone, or set "
                "allowCopiesOnOneHost=true on the clients"
            )
        raise refusal

    def _note_adherence(self, ensemble: Sequence[BookieId], quorums: Quorums) -> None:
        if self._now.policy.adherence(ensemble, quorums) is Adherence.FAIL:
            self._stats.ENSEMBLE_NOT_ADHERING_TO_PLACEMENT_POLICY_TOTAL += 1

    def location(self, bookie: BookieId) -> str:
        return self._locations.of(bookie)

    def adherence(self, ensemble: Sequence[BookieId], quorums: Quorums) -> Adherence:
        self._follow()
        return self._now.policy.adherence(ensemble, quorums)

    def acks_span_domains(self, acked: Sequence[BookieId], write_quorum: int, ack_quorum: int) -> bool:
        self._follow()
        return self._now.policy.acked_adheres(acked, Quorums(write_quorum, write_quorum, ack_quorum))

    def _follow(self) -> None:
        """Bring the topology that placement uses up to date with the registered bookies and their locations."""
        writable, read_only = self.writable, self.bookies.readonly
        self._forget_the_long_gone()
        version = self._locations.version + self.machines.version
        if self._followed == (writable, read_only, version):
            self._followed = (writable, read_only, version)  # identical tuples compare at once
            return
        self._outside, self._writable_sizes = {}, {}
        for bookie in self._followed[0]:
            if bookie not in writable:
                self._left[bookie] = self._runtime.now()
        for bookie in writable:
            self._left.pop(bookie, None)
        self._followed = (writable, read_only, version)
        self._now.follow(self._choosable(), read_only, self._locations.of)
        if self._stable is not None:
            left = [bookie for bookie in self._left if bookie not in self.machines.unread]
            self._stable.follow([*self._choosable(), *left], read_only, self._locations.of)

    def _choosable(self) -> list[BookieId]:
        """List the writable bookies whose machine is known."""
        return [bookie for bookie in self.writable if bookie not in self.machines.unread]

    def _forget_the_long_gone(self) -> None:
        if not self._left:
            return
        until = self._runtime.now() - self._stable_seconds
        gone = [bookie for bookie, left in self._left.items() if left <= until]
        for bookie in gone:
            del self._left[bookie]
            self._outside = {}
            if self._stable is not None:
                self._stable.topology.remove(bookie)

    # --- reading ---

    @property
    def version(self) -> int | None:
        if self._threshold > 0 or self._read_order.shuffle is not None:
            return None
        return self.bookies.version + self._locations.version

    def note_slow(self, bookies: Iterable[BookieId]) -> None:
        if self._threshold <= 0:  # otherwise pending requests decide the order
            self.bookies.note_slow(bookies)

    def note_failed(self, bookie: BookieId) -> None:
        self.bookies.note_failed(bookie)

    def reorder_read(self, ensemble: Sequence[BookieId], write_set: Sequence[int]) -> tuple[int, ...]:
        return self._read_order.order(
            write_set,
            lambda index: self._class_of(ensemble[index]),
            lambda index: self._pending(ensemble[index]),
        )

    def _class_of(self, bookie: BookieId) -> ReplicaClass:
        found = self.bookies.read_class(bookie)
        local = self._locations.local
        if not self._read_order.regions or local is None or found > ReplicaClass.LOCAL_FAIL:
            return found
        if region_of(self._locations.of(bookie)) == region_of(local):
            return found
        return ReplicaClass.REMOTE if found is ReplicaClass.LOCAL else ReplicaClass.REMOTE_FAIL


class _HighPriorityPlacement(EnsemblePlacement):
    """Counts read-only bookies as writable if the others do not suffice, because full ones accept high-priority adds.

    It shares the started placement's knowledge of the cluster, and has only a topology of its own.
    """

    def __init__(self, normal: EnsemblePlacement) -> None:
        vars(self).update(vars(normal))
        self._normal = normal
        self._now = _Placed(type(normal._now.policy), self.draw, self._config, self.machines.of)
        self._now.policy.local_location = self._locations.local
        self._stable, self._left, self._followed = None, {}, ((), (), -1)

    @property
    def writable(self) -> tuple[BookieId, ...]:
        return tuple(sorted({*self.bookies.writable, *self.bookies.readonly}))

    def new_ensemble(
        self, quorums: Quorums, custom_metadata: Mapping[str, bytes], excluded: Iterable[BookieId] = ()
    ) -> list[BookieId]:
        excluded = list(excluded)
        with suppress(NotEnoughBookiesError):
            return self._normal.new_ensemble(quorums, custom_metadata, excluded)
        return super().new_ensemble(quorums, custom_metadata, excluded)

    def replace(
        self,
        quorums: Quorums,
        custom_metadata: Mapping[str, bytes],
        ensemble: Sequence[BookieId],
        index: int,
        excluded: Iterable[BookieId] = (),
    ) -> BookieId:
        excluded = list(excluded)
        with suppress(NotEnoughBookiesError):
            return self._normal.replace(quorums, custom_metadata, ensemble, index, excluded)
        return super().replace(quorums, custom_metadata, ensemble, index, excluded)
