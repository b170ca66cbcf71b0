"""The brokers of a namespace: membership, the controller, and producer ids (spec broker §6).

Each broker registers an ephemeral node, and the oldest broker is the *controller*. It writes the leaders into
the topic list, and finishes topic operations that were interrupted. Every broker watches the topic list and the
directory.

This cached metadata only routes requests. Safety rests on the lock and the fencing of each partition's stream.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import chain, count
from typing import NamedTuple

from ... import Namespace
from ...errors import BookKeeperError, MetadataError, StreamMetadataError
from ...metadata.cluster_state.format_level import format_level_path
from ...metadata.stores.id_blocks import LAST_INITIAL_BLOCK
from ...metadata.transactions import MAX_ATTEMPTS, TreeTransaction, transact
from ...metadata.tree import EphemeralNode
from ...metadata.tree import Node as Record
from ...record_format import RecordFormat
from ...runtime import TaskScope, guarded
from ...runtime.tasks import both, first_completed, overlapped
from ...runtime.waiting.backoff import Backoff, Pauses
from ...streams.features import Feature
from ...topics.config_table import STORE_BATCHES
from ...topics.configs import largest_record
from ...topics.errors import OldBrokerError
from ...topics.lists import LargeTable
from ...topics.members import LEVEL, Endpoint, Node, age_rank, read_brokers
from ...topics.requests import TopicRequests
from ...topics.tables import NODE_IDS, Rows, Table
from ...topics.topic import DIRECTORY, NO_LEADER, Topic, when_ready
from ...topics.topic import State as TopicState
from ...topics.upgrade import enable
from ..errors import Code, KafkaError, StartConflictError
from .assignment import assign, with_epochs
from .epochs import AssignmentEpoch, LeaderEpoch, first_assignment_epoch, following

log = logging.getLogger(__name__)

RETRY = Backoff(first=0.1, longest=2.0)

FINISH_AFTER_SECONDS = 10.0
"""The controller joins a topic operation that is pending for this long. Its steps may be repeated harmlessly."""

REMEMBERED_ADDRESSES = 2000

ABSENT_SECONDS = 3600.0
"""How long a stopped broker, which may be of an older release, keeps such releases from being excluded."""

STOP_MARK_SECONDS = 1.0

PRODUCER_ID_BLOCK = 1000
PRODUCER_ID_BLOCK_SECONDS = 1.0
PRODUCER_IDS_PER_MS = 1 << 16


async def repeat(what: str, step: Callable[[], Awaitable[object]], interval: float = 0.0) -> None:
    """Run `step` until cancelled, `interval` seconds apart. After an error, log it and back off."""
    pauses = Pauses(RETRY)
    while True:
        pause = pauses.next()
        with guarded(what):
            try:
                await step()
                pauses.reset()
                pause = 0.0
            except BookKeeperError as error:
                if pauses.failures.bit_count() == 1:  # a thousand partitions may be failing
                    log.warning("%s failed (attempt %d) and will be retried: %s", what, pauses.failures, error)
        await asyncio.sleep(max(pause, interval))


class Cluster:
    """A broker's registration and its cached view of the topics and brokers. Calls `on_change` when these change."""

    def __init__(self, namespace: Namespace, node_id: int | None, on_change: Callable[[], None]) -> None:
        self.catalog: TopicRequests = _Catalog(namespace, self)
        self.topics: Mapping[str, Topic] = {}
        self.brokers: dict[int, Node] = {}
        """The running brokers by node id, oldest first."""
        self.node_id = -1 if node_id is None else node_id
        self.cluster_id = ""
        self.leader_epoch = LeaderEpoch(namespace)
        self.factors: Rows = {}
        """The declared replication factors by topic id."""
        self.names: dict[str, str] = {}
        """The topics' names by id."""
        self.lost_at: float | None = None
        """When this broker lost its registration, until it has a new one."""
        self.aside = False
        """Whether this broker stays unregistered, because it is cut off from the bookies or `demoted`."""
        self.demoted = False
        self.failed_over_at = -math.inf
        """When the partitions of a broker that did not stop cleanly last got new leaders."""
        self._departed: dict[int, Node] = {}
        self._created: set[str] = set()
        """The ids of topics that this broker has made ready since its latest refresh began."""
        self._stops = Table(namespace.context.tree, f"{namespace.path}/{DIRECTORY}/stops")
        self._assignment = AssignmentEpoch()
        """The assignment epoch that belongs to the leaders in `topics`."""
        self._level = LEVEL
        """The lowest feature level among the running brokers."""
        self._allows_batches = False
        """Whether the format level allows stored batches, and the brokers that cannot read them are excluded."""
        self._node_ids = LargeTable(namespace, NODE_IDS)
        self._reading_factors = asyncio.Lock()
        self._namespace = namespace
        self._tree = namespace.context.tree
        self._directory = f"{namespace.path}/{DIRECTORY}/brokers"
        self._fixed_id = node_id is not None
        self._endpoints: dict[str, Endpoint] = {}
        self._enforces_acls = False
        self._tls: list[str] = []
        self._registration: EphemeralNode | None = None
        self._on_change = on_change
        self._changed = asyncio.Event()
        self._refreshing = asyncio.Lock()
        self._refreshes_started = self._refreshes_done = 0
        self._tasks = TaskScope(namespace.context.runtime, "broker cluster")

    @property
    def active(self) -> bool:
        """Whether this broker believes it is registered in the metadata store. Otherwise it serves nothing."""
        own, registration = self.brokers.get(self.node_id), self._registration
        return (
            own is not None
            and registration is not None
            and own.path == registration.path
            and not registration.lost.is_set()
        )

    @property
    def address(self) -> str:
        return Node(-1, self._endpoints).address

    @property
    def controller_id(self) -> int:
        return next(iter(self.brokers), -1)

    def _have(self, feature: Feature) -> bool:
        """Return whether all running brokers have a feature."""
        return feature.suits_brokers(self._level)

    @property
    def largest_record(self) -> int:
        """The size limit in bytes for a stored record, which every running broker must be able to read."""
        return largest_record(self._namespace.client.context.config.nettyMaxFrameSizeBytes, self._level)

    def stores_batches(self, topic: Topic) -> bool:
        """Return whether to store a topic's batches as they came. Java's DistributedLog, which needs ZooKeeper, cannot
        read those."""
        default = "false" if self._namespace.client.service_uri.startswith("zk") else "true"
        return self._allows_batches and (topic.configs.get(STORE_BATCHES) or default) == "true"

    @property
    def epoch(self) -> int:
        """The leader epoch of new records and commits."""
        return self.leader_epoch.value

    @property
    def epochs_rise(self) -> bool:
        """Whether the announced epoch rises with every change of leader."""
        return self._assignment.latest >= 0 and self._have(Feature.RISING_EPOCHS)

    @property
    def highest_epoch(self) -> int:
        """The highest leader epoch that any broker may have announced, as far as this one knows."""
        return max(self.epoch, self._assignment.latest)

    def announced_epoch(self, topic: Topic, partition: int) -> int:
        """Return the leader epoch to report to clients for a partition of one of `topics`. Return -1 (unknown) if its
        leader is of an older release, and would refuse the epoch."""
        level = node.level if (node := self.brokers.get(topic.leaders[partition])) else self._level
        if self._assignment.latest < 0:
            is_accepted = self.epoch <= LAST_INITIAL_BLOCK or Feature.RECORD_EPOCHS.suits_brokers(level)
            return self.epoch if is_accepted else -1
        if self._have(Feature.PARTITION_EPOCHS):
            return self._assignment.epoch_of(topic, partition)
        return self._assignment.latest if Feature.RISING_EPOCHS.suits_brokers(level) else -1

    def check_epoch(self, epoch: int) -> None:
        """Raise `KafkaError` if a client's leader epoch is newer than this broker's, or predates a restore. The latter
        is accepted beside brokers of release 0.2.0, which can report outdated epochs.

        Other old epochs are accepted, because a change of leader loses no record that a client has seen.
        """
        if epoch > self.highest_epoch:
            raise KafkaError(Code.UNKNOWN_LEADER_EPOCH)
        oldest = first_assignment_epoch(self.epoch) if self.epochs_rise else self.epoch
        if 0 <= epoch < oldest and self._have(Feature.RECORD_EPOCHS):
            raise KafkaError(Code.FENCED_LEADER_EPOCH)

    def leads(self, topic: Topic, partition: int) -> bool:
        """Return whether this broker leads a partition. Returns False if the topic has since been recreated."""
        now = self.topics.get(topic.name)
        exists = now is not None and now.id == topic.id and 0 <= partition < now.partitions
        return exists and now is not None and now.leaders[partition] == self.node_id and self.active

    async def confirm(self, topic: Topic, partition: int) -> None:
        """Verify in the metadata store that this broker leads a partition. Raises `KafkaError`, `MetadataError`."""
        await self.refresh()
        if not self.leads(topic, partition):
            raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER)

    async def refresh(self) -> None:
        """Reload the topics and brokers, including all changes before this call. Concurrent callers share the reads."""
        needed = self._refreshes_started + 1
        async with self._refreshing:
            if self._refreshes_done >= needed:
                return
            self._refreshes_started += 1
            self._created.clear()
            topics, assignment, brokers = await self._read_state()
            topics = self._with_created(topics)
            self._refreshes_done = self._refreshes_started
            if topics is not self.topics or brokers != self.brokers or assignment != self._assignment:
                self._assignment = assignment
                self._departed |= {node.id: node for node in self.brokers.values() if brokers.get(node.id) != node}
                self.topics, self.brokers = topics, brokers
                self.names = {topic.id: name for name, topic in topics.items()}
                self._level = min((node.level for node in brokers.values()), default=LEVEL)
                self._notify()

    async def _read_state(self) -> tuple[Mapping[str, Topic], AssignmentEpoch, dict[int, Node]]:
        """Return the topics, their assignment epoch and the brokers.

        The epoch must be the same before and after a moment at which the topics were current. The brokers and the
        replication factors of new topics must be read after that moment, because their watches may lag behind.
        """
        before, known, is_recent = self.leader_epoch.stored, self.catalog.topic_list.cached, False
        for _ in range(MAX_ATTEMPTS):
            others = both(self.leader_epoch.read_assignment(), read_brokers(self._namespace, self.brokers))
            has_new = known is not self.topics and any(topic.id not in self.names for topic in known.values())
            reading = overlapped(self.refresh_factors(), others) if has_new else others
            topics, (after, brokers) = await both(self.catalog.stored(), reading)
            if after == before and (topics is known or is_recent):
                return known, after, brokers
            is_recent = after == before  # `topics` was read after that value
            before, known = after, topics
        raise KafkaError(Code.LEADER_NOT_AVAILABLE, "the leaders keep changing")

    async def refresh_factors(self) -> None:
        async with self._reading_factors:
            self.factors = await self.catalog.factors.read()

    def _notify(self) -> None:
        if self.active:
            self.lost_at = None
        self._on_change()
        self._changed.set()
        self._changed.clear()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._changed.wait()

    async def await_removal(self, name: str) -> None:
        """Wait until a topic is no longer being deleted."""
        await self.refresh()
        await self._until(lambda: name not in self.topics or self.topics[name].state is not TopicState.DELETING)

    async def await_created(self, created: Sequence[Topic]) -> None:
        """Like `await_leaders`, for topics that this broker has just made ready. It may know their leaders already."""
        known = [self.topics.get(topic.name) for topic in created]
        pairs = zip(known, created, strict=True)
        if not all(old and old.id == new.id and self.brokers.keys() >= {*old.leaders} for old, new in pairs):
            await self.await_leaders([topic.name for topic in created])
        elif created:
            self._created.update(topic.id for topic in created)
            self.topics = self._with_created(self.topics)
            self._notify()

    def _with_created(self, topics: Mapping[str, Topic]) -> Mapping[str, Topic]:
        listed = (topics.get(self.names.get(topic_id, "")) for topic_id in self._created)
        new = [each for each in listed if each and each.id in self._created and each.state is TopicState.CHANGING]
        ready = {each.name: when_ready(each) for each in new if not each.partitions}
        return {**topics, **ready} if ready else topics

    async def await_leaders(self, names: Sequence[str]) -> None:
        """Wait briefly until all partitions of these topics have running leaders. Missing topics are ignored."""

        def settled() -> bool:
            topics = (
                topic for topic in map(self.topics.get, names) if topic and topic.state is not TopicState.DELETING
            )
            return all(topic.partitions and self.brokers.keys() >= set(topic.leaders) for topic in topics)

        await self.refresh()
        with suppress(TimeoutError):
            async with asyncio.timeout(2):
                await self._until(settled)

    # --- membership ---

    async def start(self, endpoints: dict[str, Endpoint], enforces_acls: bool, tls: Sequence[str] = ()) -> None:
        """Join the cluster under these advertised addresses. Raises `ConfigurationError` and `MetadataError`."""
        self._endpoints, self._enforces_acls, self._tls = endpoints, enforces_acls, [*tls]
        self.cluster_id = await self._namespace.client.context.driver.instance_id() or "bookkeeper"
        await self._register()
        await self._check_formats()
        factors = self.catalog.factors.path
        steps: dict[str, Callable[[], Awaitable[None]]] = {
            "registering the broker": self._keep_registered,
            "watching the topics": lambda: self._follow(self.catalog.topic_list.watch(), self.refresh),
            "watching the brokers": lambda: self._follow(self._tree.watch_children(self._directory), self.refresh),
            "watching replication factors": lambda: self._follow(self._tree.watch(factors), self.refresh_factors),
            "watching the leader epoch": lambda: self.leader_epoch.follow(self.refresh),
            "watching the format level": self._follow_formats,
            "storing the leader epoch": self.leader_epoch.publish,
            "assigning partitions": self._assign,
            "excluding older brokers": self._exclude_older_brokers,
            "storing the floor of leader epochs": self._store_floor,
            "watching for failovers": self._notice_failover,
            "finishing topic operations": self._finish_operations,
        }
        for what, step in steps.items():
            self._tasks.spawn(repeat(what, step, 0.01), name=what)
        await self.await_leaders(list(self.topics))  # at a new address, the only broker has a new id

    async def stop(self) -> None:
        """Leave the cluster, so that the controller moves the partitions at once."""
        await self._tasks.close()
        if self.active and len(self.brokers) > 1:
            mark = {self.brokers[self.node_id].path.rpartition("/")[2]: self.node_id}

            async def add_mark(stored: Rows) -> Rows:
                return dict([*stored.items()][-len(self.brokers) :]) | mark

            with suppress(BookKeeperError, TimeoutError):  # the others then take the stop for a failure
                async with asyncio.timeout(STOP_MARK_SECONDS):
                    await self._stops.update(add_mark)
        await self._leave()

    def set_aside(self, aside: bool) -> None:
        """Leave the cluster for now, or return to it."""
        if aside != self.aside:
            self.aside = aside
            self._notify()

    async def _notice_failover(self) -> None:
        """Wait until a broker has left and all partitions have leaders again, and note it unless it stopped cleanly."""
        await self._until(
            lambda: bool(self._departed) and not any(t.offline(self.brokers) for t in self.topics.values())
        )
        stops = await self._stops.read()
        departed, self._departed = self._departed.values(), {}
        if any(node.id != self.node_id and node.path.rpartition("/")[2] not in stops for node in departed):
            self.failed_over_at = self._namespace.context.runtime.now()

    async def _leave(self) -> None:
        registration, self._registration = self._registration, None
        self._notify()
        if registration is not None:
            with suppress(MetadataError):  # it then ends with the session
                await registration.release()

    async def _register(self) -> None:
        await self._tree.make(self._directory)
        self.leader_epoch.issued(await self._namespace.context.ledgers.reserve_id())
        await self.leader_epoch.synchronise()
        await self.refresh_factors()
        for _ in range(MAX_ATTEMPTS):
            await self.refresh()
            self.node_id = (await self._node_ids.update(self._claim_id))[self.address]
            machine = self._namespace.client.context.config.machineId or None
            data = Node(
                self.node_id, self._endpoints, level=LEVEL, acls=self._enforces_acls, tls=self._tls, machine=machine
            ).encode()
            self._registration = await self._tree.create_ephemeral(
                self._directory, lambda session: f"broker-{session:x}-", data
            )
            await self.refresh()
            self._notify()
            if self.active:
                return
            await self._leave()  # another broker took the same id at the same time
        raise StartConflictError("could not get a node id: set node.id")

    async def _claim_id(self, stored: Rows) -> Rows:
        """Choose this broker's node id, and return the updated map from broker addresses to node ids. The map includes
        all running brokers, because brokers of release 0.2.0 do not add themselves."""
        running = {str(each): node.id for node in self.brokers.values() for each in node.endpoints.values()}
        running |= dict.fromkeys(map(str, self._endpoints.values()), self._choose_id({**stored, **running}))
        stopped = [row for row in stored.items() if row[0] not in running and row[1] not in running.values()]
        return dict(stopped[-REMEMBERED_ADDRESSES:]) | running

    def _choose_id(self, known: Rows) -> int:
        """Return the node id last used at this broker's address, or a new one: clients keep one connection per id."""
        others = {node.id: node for node in self.brokers.values() if node.endpoints != self._endpoints}
        if not self._fixed_id:
            used = {*known.values(), *others}
            own = [known[each] for each in map(str, self._endpoints.values()) if each in known]
            unused = (each for each in chain([self.node_id], count(1)) if each >= 0 and each not in used)
            return next(each for each in chain(own, unused) if each not in others)
        if self.node_id in others:
            raise StartConflictError(
                f"node.id {self.node_id} belongs to the broker at {others[self.node_id].address}: choose another id, "
                "or if that broker has died, wait for its metadata session to end"
            )
        return self.node_id

    async def _keep_registered(self) -> None:
        if (registration := self._registration) is not None:
            await first_completed([registration.lost.wait(), self._until(lambda: self.aside or not self.active)])
            own = self.brokers.get(self.node_id)
            if not self.aside:
                log.warning("broker %d has lost its registration and serves nothing until it is back", self.node_id)
            self.lost_at = self._namespace.context.runtime.now()
            await self._leave()
            if (
                own is not None
                and own.endpoints == self._endpoints
                and age_rank(own.path) > age_rank(registration.path)
            ):
                log.error("another broker advertises %s: give each broker its own address", own.address)
                await self._until(lambda: self.brokers.get(self.node_id) != own)
        await self._until(lambda: not self.aside)
        await self._register()
        log.info("registered again as broker %d", self.node_id)

    async def _follow(self, watch: AsyncGenerator[object, None], refresh: Callable[[], Awaitable[None]]) -> None:
        async with aclosing(watch):
            async for _ in watch:
                await refresh()

    async def _follow_formats(self) -> None:
        store = self._namespace.client.context.driver
        async with aclosing(store.tree.watch(format_level_path(await store.cluster_directory()))) as changes:
            async for _ in changes:
                while not await self._check_formats():
                    await self.refresh()
                    await self._until(lambda: self._have(Feature.STORED_BATCHES))

    async def _check_formats(self) -> bool:
        """Note whether batches may be stored. Return False if only an older broker prevents that."""
        try:
            allowed, is_final = await enable(self._namespace, Feature.STORED_BATCHES), True
        except OldBrokerError:
            allowed, is_final = False, False
        if allowed != self._allows_batches:
            self._allows_batches = allowed
            self._notify()
        return is_final

    # --- the controller ---

    def _is_controller(self) -> bool:
        return self.active and self.controller_id == self.node_id

    def _assigned(self, topics: Mapping[str, Topic], current: int, names: Iterable[str]) -> dict[str, Topic]:
        """Return those of the named topics whose leaders or leader epochs must change, given the assignment epoch."""
        everything = assign(topics, self.brokers)
        assigned = {name: everything[name] for name in names if name in everything}
        if current >= 0 and self.catalog.topic_list.in_parts:  # the whole form has no room for epochs
            moved = following(current) if self._needs_epoch(topics, assigned) else current
            stamp = partial(with_epochs, current=current, moved=moved)
            assigned = {name: stamp(topics[name], topic) for name, topic in assigned.items()}
        return {name: topic for name, topic in assigned.items() if topic != topics[name]}

    def _needs_epoch(self, old: Mapping[str, Topic], new: Mapping[str, Topic]) -> bool:
        """Return whether new leaders raise the assignment epoch. A lone broker's new partitions do not."""
        if len(self.brokers) == 1:
            return any(_moves(old, new))
        return any(topic.leaders != old[name].leaders for name, topic in new.items())

    async def assign_in(
        self, tx: TreeTransaction, topics: Mapping[str, Topic], names: Iterable[str]
    ) -> dict[str, Topic]:
        """Like `_assigned`, for a transaction that stores the result. It raises the assignment epoch if need be."""
        current = await self.leader_epoch.read_in(tx)
        assigned = self._assigned(topics, current, names) if self.active else {}
        if self._needs_epoch(topics, assigned):
            await self.leader_epoch.advance_in(tx)
        return assigned

    async def _assign(self) -> None:
        async def store(tx: TreeTransaction) -> list[str]:
            await tx.hold(topic_list.updating)
            await tx.prefetch([topic_list.path, self.leader_epoch.path])
            stored = await topic_list.read_in(tx)
            assigned = await self.assign_in(tx, stored.value, stored.value if self._is_controller() else ())
            await topic_list.change_in(tx, stored, assigned)
            return [*_moves(stored.value, assigned)]

        def is_due() -> bool:
            return self._is_controller() and bool(self._assigned(self.topics, self._assignment.latest, self.topics))

        topic_list = self.catalog.topic_list
        await self._until(is_due)
        await self.refresh()
        moves = await transact(self._tree, store)
        await self.refresh()
        for each in moves:
            log.info("leader epoch %d: %s", self.highest_epoch, each)

    async def _store_floor(self) -> None:
        """Let all partitions share one epoch while a broker up to release 0.6.0 is registered, and no longer."""

        def must_share() -> bool:
            return not self._have(Feature.PARTITION_EPOCHS)

        def is_due() -> bool:
            latest, floor = self._assignment
            return self._is_controller() and latest >= 0 and must_share() != (floor is None)

        await self._until(is_due)
        await self.leader_epoch.synchronise(shared=must_share())
        await self.refresh()

    async def _exclude_older_brokers(self) -> None:
        """Start the assignment epoch once no broker of an older release runs, or is expected back."""

        def is_due() -> bool:
            return self._is_controller() and self._have(Feature.RISING_EPOCHS) and self._assignment.latest < 0

        await self._until(is_due)
        is_upgraded = await self._namespace.context.features.allows(Feature.LISTS_IN_PARTS)
        known = set() if is_upgraded else set((await self._node_ids.read()).values())
        with suppress(TimeoutError):
            async with asyncio.timeout(ABSENT_SECONDS):
                await self._until(lambda: not is_due() or known <= self.brokers.keys())
        await self.refresh()
        if is_due():
            await self.leader_epoch.synchronise(count_assignments=True)
            await self.refresh()
            log.info("leader epochs rise with each change of leader, so brokers up to release 0.4.0 can no longer join")

    async def _finish_operations(self) -> None:
        def unfinished() -> dict[tuple[str, TopicState], Topic]:
            topics = self.topics.values() if self._is_controller() else ()
            return {(topic.id, topic.state): topic for topic in topics if topic.state is not TopicState.READY}

        def report(name: str, error: BookKeeperError | None) -> None:
            if error is not None:
                log.warning("cannot finish the change or deletion of topic %s yet: %s", name, error)

        await self._until(lambda: bool(unfinished()))
        before = unfinished()
        await asyncio.sleep(FINISH_AFTER_SECONDS)
        await self.catalog.finish_all([topic for key, topic in unfinished().items() if key in before], report)


class _Catalog(TopicRequests):
    """Gives new topics their leaders in the transaction that creates them."""

    def __init__(self, namespace: Namespace, cluster: Cluster) -> None:
        super().__init__(namespace)
        self._cluster = cluster

    async def _with_leaders(
        self, tx: TreeTransaction, stored: Mapping[str, Topic], new: dict[str, Topic]
    ) -> dict[str, Topic]:
        return new and new | await self._cluster.assign_in(tx, {**stored, **new}, new)

    def _paths_for_leaders(self) -> Sequence[str]:
        return [self._cluster.leader_epoch.path]


def _moves(old: Mapping[str, Topic], new: Mapping[str, Topic]) -> Iterator[str]:
    """Describe the changes of leader in each topic, apart from first assignments."""
    for name, topic in new.items():
        pairs = enumerate(zip(old[name].leaders, topic.leaders, strict=True))
        if moved := [f"{index} from broker {a} to {b}" for index, (a, b) in pairs if a not in (b, NO_LEADER)]:
            yield f"{name} moves partition {', '.join(moved)}"


class _Counter(NamedTuple):
    next: int
    token: str
    """Distinguishes this write from an equal one by another broker if the response is lost."""


_COUNTER = RecordFormat(_Counter, "producer id counter", error=StreamMetadataError)


class ProducerIds:
    """Issues Kafka producer ids from blocks that it reserves in the metadata store.

    A reused id would make new records look like duplicates. A metadata restore can set the stored counter back, so each
    block also starts above a value derived from the clock. Blocks expire quickly to keep ids increasing across brokers:
    a partition recognises a new producer by an id higher than those of all producers that it may have forgotten.
    """

    def __init__(self, namespace: Namespace) -> None:
        self._tree = namespace.context.tree
        self._runtime = namespace.context.runtime
        self._path = f"{namespace.path}/{DIRECTORY}/producer-ids"
        self._next = self._block_end = 0
        self._block_expiry = 0.0
        self._reserving = asyncio.Lock()

    async def next(self) -> int:
        """Return a new producer id. Raises `MetadataError`, `StreamMetadataError` and `KafkaError`."""
        async with self._reserving:
            for _ in range(MAX_ATTEMPTS):  # `highest` may pass a block while it is being reserved
                if self._next < self._block_end and self._runtime.now() < self._block_expiry:
                    self._next += 1
                    return self._next - 1
                first = await transact(self._tree, self._reserve)
                self._next, self._block_end = max(self._next, first), first + PRODUCER_ID_BLOCK
                self._block_expiry = self._runtime.now() + PRODUCER_ID_BLOCK_SECONDS
        raise KafkaError(Code.COORDINATOR_LOAD_IN_PROGRESS)

    async def _reserve(self, tx: TreeTransaction) -> int:
        counter = self._decode(await tx.get(self._path))
        first = max(counter, self._next, self._runtime.wall_ms() * PRODUCER_IDS_PER_MS)
        tx.put(self._path, _COUNTER.encode(_Counter(first + PRODUCER_ID_BLOCK, self._runtime.uuid())))
        return first

    async def highest(self) -> int:
        """Return an upper bound of all producer ids issued so far. This broker then issues only ids above the bound."""
        counter = self._decode(await self._tree.get(self._path, fresh=True))
        self._next = max(self._next, counter)
        return counter - 1

    def _decode(self, node: Record | None) -> int:
        return _COUNTER.decode(node.data, self._path).next if node and node.data else 0
