"""A broker's cached view of its namespace's topics, brokers and leader epochs (spec broker §6).

This cache only routes requests. Safety rests on the lock and the fencing of each partition's stream.
`membership.Membership` keeps it current.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from ... import Namespace
from ...metadata.transactions import MAX_ATTEMPTS
from ...metadata.tree import EphemeralNode
from ...metadata.uri import is_zookeeper
from ...runtime.tasks import both, overlapped
from ...topics.config_table import STORE_BATCHES
from ...topics.configs import largest_record
from ...topics.members import Endpoint, Node, read_brokers
from ...topics.tables import Rows
from ...topics.topic import State, Topic, when_ready
from ..errors import Code, KafkaError
from .catalog import BrokerCatalog
from .epochs import AssignmentEpoch, LeaderEpoch, first_assignment_epoch

NO_BROKER = -1

LEADER_WAIT_SECONDS = 2.0


class _Snapshot(NamedTuple):
    """What a refresh reads from the metadata store."""

    topics: Mapping[str, Topic]
    assignment_epoch: AssignmentEpoch
    brokers: dict[int, Node]


class Cluster:
    """What a broker knows about its cluster and its own place in it. Calls `on_change` when that changes."""

    def __init__(self, namespace: Namespace, on_change: Callable[[], None]) -> None:
        self.leader_epoch = LeaderEpoch(namespace)
        """Tracks the two counters behind Kafka's leader epochs: the record epoch and the assignment epoch."""
        self.catalog = BrokerCatalog(namespace, self.leader_epoch, self._leader_candidates)

        # The cluster, as last read from the metadata store.
        self.cluster_id = ""
        self.topics: Mapping[str, Topic] = {}
        self.names: dict[str, str] = {}
        """The topics' names by id."""
        self.factors: Rows = {}
        """The declared replication factors by topic id."""
        self.assignment_epoch = AssignmentEpoch()
        """The assignment epoch that belongs to the leaders in `topics`."""
        self.brokers: dict[int, Node] = {}
        """The running brokers by node id, oldest first."""
        self.departed: dict[int, Node] = {}
        """The registrations that have ended, by node id. `Failovers` checks whether they failed, and clears this."""

        # This broker.
        self.node_id = NO_BROKER
        self.endpoints: dict[str, Endpoint] = {}
        """This broker's advertised addresses, by listener name."""
        self.registration: EphemeralNode | None = None
        self.lost_at: float | None = None
        """When this broker lost its registration, or None once it has a new one. If that takes too long, the broker
        resets the client connections that it had at this time."""
        self.withdrawn = False
        """Whether this broker stays unregistered, because it is cut off from the bookies or `demoted`."""
        self.demoted = False
        """Whether the other machines have found this broker's machine slow."""

        # Refreshing the view, and reporting its changes.
        self._namespace = namespace
        self._on_change = on_change
        self._changed = asyncio.Event()
        """Wakes the callers of `until`."""
        self._just_created: set[str] = set()
        """The ids of the topics that this broker has created since its latest refresh began."""
        self._reading_factors = asyncio.Lock()
        self._refreshing = asyncio.Lock()
        """These locks let only one `refresh_factors` and one `refresh` run at a time."""
        self._refreshes_started = 0
        """Refreshes are numbered from 1, in the order in which they start."""
        self._refreshes_done = 0
        """The number of the latest refresh that has succeeded."""

    # --- this broker ---

    @property
    def active(self) -> bool:
        """Whether this broker believes it is registered in the metadata store. Otherwise it serves nothing."""
        registration = self.registration
        if registration is None or registration.lost.is_set():
            return False
        holder_of_id = self.brokers.get(self.node_id)  # another broker may have registered under the same id
        return holder_of_id is not None and holder_of_id.path == registration.path

    @property
    def address(self) -> str:
        """The advertised `HOST:PORT` of this broker's first listener."""
        return Node(self.node_id, self.endpoints).address

    @property
    def controller_id(self) -> int:
        """The node id of the oldest running broker."""
        return next(iter(self.brokers), NO_BROKER)

    @property
    def is_controller(self) -> bool:
        return self.active and self.controller_id == self.node_id

    def set_withdrawn(self, withdrawn: bool) -> None:
        """Make this broker leave the cluster for now, or return to it."""
        if withdrawn != self.withdrawn:
            self.withdrawn = withdrawn
            self.notify()

    def leads(self, topic: Topic, partition: int) -> bool:
        """Return whether this broker leads a partition. Returns False if the topic has since been recreated."""
        current = self.topics.get(topic.name)
        if current is None or current.id != topic.id:
            return False
        if not 0 <= partition < current.partitions:
            return False
        return current.leaders[partition] == self.node_id and self.active

    async def confirm(self, topic: Topic, partition: int) -> None:
        """Verify in the metadata store that this broker leads a partition. Raises `KafkaError`, `MetadataError`."""
        await self.refresh()
        if not self.leads(topic, partition):
            raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER)

    def _leader_candidates(self) -> Collection[int]:
        """Return the node ids of the running brokers. An unregistered broker knows none, because it may be cut off."""
        return self.brokers if self.active else ()

    # --- stored records ---

    @property
    def largest_record(self) -> int:
        """The size limit in bytes for a stored record."""
        return largest_record(self._namespace.client.context.config.nettyMaxFrameSizeBytes)

    def stores_batches(self, topic: Topic) -> bool:
        """Return whether to store a topic's record batches as the producers sent them.

        The topic's own setting decides, if it has one. Otherwise the answer is True, except on ZooKeeper: Java's
        DistributedLog runs only there, and cannot read such batches.
        """
        configured = topic.configs.get(STORE_BATCHES)
        if configured:
            return configured == "true"
        return not is_zookeeper(self._namespace.client.service_uri)

    # --- leader epochs ---

    @property
    def epoch(self) -> int:
        """The record epoch: the leader epoch of new records and commits."""
        return self.leader_epoch.value

    @property
    def highest_epoch(self) -> int:
        """The highest leader epoch that any broker may have announced, as far as this one knows."""
        return max(self.epoch, self.assignment_epoch.latest)

    def announced_epoch(self, topic: Topic, partition: int) -> int:
        """Return the leader epoch to report to clients for a partition of one of `topics`."""
        return self.assignment_epoch.epoch_of(topic, partition)

    def check_epoch(self, epoch: int) -> None:
        """Raise `KafkaError` if a client's leader epoch is newer than this broker's, or predates a metadata restore.

        Other old epochs are accepted, because a change of leader loses no record that a client has seen.
        """
        if epoch < 0:  # the client knows no epoch
            return
        if epoch > self.highest_epoch:
            raise KafkaError(Code.UNKNOWN_LEADER_EPOCH)
        # A restore raises the record epoch, and makes all leader epochs skip to a value that derives from it.
        if epoch < first_assignment_epoch(self.epoch):
            raise KafkaError(Code.FENCED_LEADER_EPOCH)

    # --- refreshing ---

    async def refresh(self) -> None:
        """Reload the topics and brokers, including all changes before this call. Concurrent callers share the reads."""
        first_refresh_after_call = self._refreshes_started + 1  # one that is in flight already may miss a change
        async with self._refreshing:
            if self._refreshes_done >= first_refresh_after_call:
                return  # another caller has made that refresh while this one waited for the lock
            self._refreshes_started += 1
            self._just_created.clear()  # those topics are ready in the store by now, so this refresh reads them as such
            snapshot = await self._read_snapshot()
            self._refreshes_done = self._refreshes_started
            self._apply(snapshot)

    async def refresh_factors(self) -> None:
        """Reload the replication factors. Reads take turns, so that an older result never replaces a newer one."""
        async with self._reading_factors:
            self.factors = await self.catalog.factors.read()

    def _apply(self, snapshot: _Snapshot) -> None:
        """Replace the cached state, and notify the waiters if it differs."""
        topics = self._with_created_ready(snapshot.topics)
        same_topics = topics is self.topics  # the topic list returns the same object until it changes
        same_brokers = snapshot.brokers == self.brokers
        same_epoch = snapshot.assignment_epoch == self.assignment_epoch
        if same_topics and same_brokers and same_epoch:
            return
        for node in self.brokers.values():
            has_departed = snapshot.brokers.get(node.id) != node  # also if its id has a new registration
            if has_departed:
                self.departed[node.id] = node
        self.topics = topics
        self.names = {topic.id: name for name, topic in topics.items()}
        self.brokers = snapshot.brokers
        self.assignment_epoch = snapshot.assignment_epoch
        self.notify()

    async def _read_snapshot(self) -> _Snapshot:
        """Return the topics together with the assignment epoch that belongs to their leaders, and the brokers.

        If topics were paired with the epoch of another moment, one leader epoch could be announced with two leaders.
        But they are separate records, which a round reads concurrently. So a round's result is only a *candidate* pair,
        which the next round must verify. The first candidate is the cached pair.

        A candidate is verified in either of two ways:

        - The next round finds the same epoch and the same topics. This is the usual case: nothing has changed.
        - Its epoch was also read both before and after its round. The epoch then did not change while the topics were
          read, whatever has happened to them since. So a refresh ends even while the topics keep changing.

        The brokers come from the last round. Being newer than the topics, they include every running leader.
        """
        candidate_topics = self.catalog.topic_list.cached
        candidate_epoch = self.leader_epoch.stored
        epoch_preceded_topics = False  # whether `candidate_epoch` was also read before the candidate's round
        for _ in range(MAX_ATTEMPTS):
            latest = await self._read_round(with_factors=self._has_new_topic(candidate_topics))
            same_epoch = latest.assignment_epoch == candidate_epoch
            same_topics = latest.topics is candidate_topics  # the topic list returns the same object until it changes
            if same_epoch and (same_topics or epoch_preceded_topics):
                return _Snapshot(candidate_topics, candidate_epoch, latest.brokers)
            candidate_topics = latest.topics
            candidate_epoch = latest.assignment_epoch
            # An unchanged epoch was known before this round. A changed one was read concurrently with the topics.
            epoch_preceded_topics = same_epoch
        raise KafkaError(Code.LEADER_NOT_AVAILABLE, "the leaders keep changing")

    async def _read_round(self, *, with_factors: bool) -> _Snapshot:
        """Read the topics, the assignment epoch and the brokers concurrently, so they may be from different moments.

        `with_factors` also reloads the replication factors. A new topic needs that, because their watch may lag.
        """
        # Given the known brokers, `read_brokers` reads only the registrations that are new.
        epoch_and_brokers = both(self.leader_epoch.read_assignment(), read_brokers(self._namespace, self.brokers))
        if with_factors:  # `overlapped` runs both at once, and returns only the second one's result
            epoch_and_brokers = overlapped(self.refresh_factors(), epoch_and_brokers)
        topics, (epoch, brokers) = await both(self.catalog.stored(), epoch_and_brokers)
        return _Snapshot(topics, epoch, brokers)

    def _has_new_topic(self, topics: Mapping[str, Topic]) -> bool:
        """Return whether any of `topics` is missing from this view."""
        if topics is self.topics:
            return False
        return any(topic.id not in self.names for topic in topics.values())

    def _with_created_ready(self, topics: Mapping[str, Topic]) -> Mapping[str, Topic]:
        """Return `topics`, with those in `_just_created` marked as ready.

        Their creation is complete, but `topics` may have been read while it was still in progress. A topic then has
        the state `CHANGING`, and its `partitions`, the number in service, is 0. `when_ready` sets both final values.
        """
        ready = {}
        for topic_id in self._just_created:
            name = self.names.get(topic_id, "")
            topic = topics.get(name)
            if topic is None or topic.id != topic_id:  # it was deleted since, or its name has passed to another
                continue
            is_being_created = topic.state is State.CHANGING and topic.partitions == 0
            if is_being_created:
                ready[topic.name] = when_ready(topic)
        return {**topics, **ready} if ready else topics

    # --- waiting for changes ---

    def notify(self) -> None:
        """Report a change of this view to `on_change`, and wake the callers of `until`.

        The change may be that this broker is registered again, in which case this first clears `lost_at`.
        """
        if self.active:
            self.lost_at = None
        self._on_change()
        self._changed.set()  # wakes those that wait now, although the event is cleared at once
        self._changed.clear()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition on this view holds."""
        while not condition():
            await self._changed.wait()

    async def await_removal(self, name: str) -> None:
        """Wait until a topic is no longer being deleted."""

        def is_removed() -> bool:
            topic = self.topics.get(name)
            return topic is None or topic.state is not State.DELETING

        await self.refresh()
        await self.until(is_removed)

    async def await_leaders(self, names: Sequence[str]) -> None:
        """Wait briefly until all partitions of these topics have running leaders. Missing topics are ignored."""

        def is_settled(name: str) -> bool:
            topic = self.topics.get(name)
            if topic is None or topic.state is State.DELETING:
                return True  # there are no leaders to wait for
            is_created = topic.partitions > 0  # partitions count only once they are ready
            return is_created and self._has_running_leaders(topic)

        await self.refresh()
        with suppress(TimeoutError):
            async with asyncio.timeout(LEADER_WAIT_SECONDS):
                await self.until(lambda: all(map(is_settled, names)))

    async def await_created(self, created: Sequence[Topic]) -> None:
        """Like `await_leaders`, for topics that this broker has just created.

        A creation first stores a topic with its leaders, then creates the streams, and then stores the topic as ready.
        If the view has seen the first of these writes, this applies the last one to it, without reading the store.
        """
        if not created:
            return
        if not all(map(self._knows_leaders_of, created)):
            await self.await_leaders([topic.name for topic in created])
            return
        # A refresh that is in flight may have read the topics before they were ready. `_just_created` makes it mark
        # them as ready too.
        self._just_created.update(topic.id for topic in created)
        self.topics = self._with_created_ready(self.topics)
        self.notify()

    def _knows_leaders_of(self, topic: Topic) -> bool:
        """Return whether this view has the topic, with a running leader for each partition."""
        cached = self.topics.get(topic.name)
        if cached is None or cached.id != topic.id:
            return False
        return self._has_running_leaders(cached)

    def _has_running_leaders(self, topic: Topic) -> bool:
        return all(leader in self.brokers for leader in topic.leaders)
