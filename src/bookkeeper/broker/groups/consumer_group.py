"""The membership of one group with `group.protocol=consumer` (spec broker §5.4).

A change of the members, their subscriptions or their topics raises the group's epoch, and gives each member a *target*.
Members approach their targets independently, by heartbeats. A partition goes to its new member only after the old one
has reported its release, or has been removed. The caller responds once the changes are durable.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain

from ...runtime import Runtime, TimerHandle
from ...topics.acls import Operation
from ...topics.group_members import Consumer, Partition, by_topic
from ...topics.groups import StoredGroup
from ...topics.topic import Topic, is_topic_name
from ..access.authorizer import TOPIC
from ..config import BrokerConfiguration
from ..encoding import wire
from ..errors import CloseConnection, Code, KafkaError
from ..network.messages import Message, Request
from .assignors import ASSIGNORS, DEFAULT_ASSIGNOR
from .group import MAX_CLIENT_ID
from .patterns import matching

log = logging.getLogger(__name__)

JOIN, LEAVE, LEAVE_TEMPORARILY = 0, -1, -2
"""The member epochs with a special meaning. The last is a static member's, which keeps its partitions."""

FIRST_EPOCH = 1
"""The epoch of a group before its first member joins, as in Kafka 4.4."""

WAITING_INTERVAL_MS = 500
"""The heartbeat interval of a member that waits for a partition."""

Heartbeat = Request[wire.ConsumerGroupHeartbeatRequest]


@dataclass(slots=True)
class _Contact:
    """What a coordinator knows of a member, and does not store."""

    session: TimerHandle
    revocation: TimerHandle | None = None
    connected_at: float | None = None
    """When the connection of its last heartbeat was opened."""
    matched_with: object = None
    """The topics and permissions with which its pattern was last matched."""

    def cancel(self) -> None:
        for timer in filter(None, (self.session, self.revocation)):
            timer.cancel()


class ConsumerGroup:
    """`store` gets the group's state with the members that have changed, and None for those that are gone."""

    protocol_type = "consumer"

    def __init__(
        self,
        runtime: Runtime,
        config: BrokerConfiguration,
        topics: Callable[[], Mapping[str, Topic]],
        stored: StoredGroup,
        store: Callable[[StoredGroup, Mapping[str, Consumer | None]], object],
    ) -> None:
        self.epoch, self.assignor = stored.generation, stored.protocol or DEFAULT_ASSIGNOR
        self.members = dict(stored.consumers or {})
        self._runtime, self._config, self._topics, self._store = runtime, config, topics, store
        self._loaded_at = runtime.now()
        self._assigned_topics: Mapping[str, Topic] | None = None
        self._unstored: dict[str, Consumer | None] = {}
        self._contacts: dict[str, _Contact] = {}
        for member_id in self.members:
            self._renew_timers(member_id)

    @property
    def is_unused(self) -> bool:
        return not self.members

    @property
    def state(self) -> str:
        if not self.members:
            return "Empty"
        settled = all(each.epoch == self.epoch and each.assigned == each.target for each in self.members.values())
        return "Stable" if settled else "Reconciling"

    def close(self, _code: Code) -> None:
        for contact in self._contacts.values():
            contact.cancel()

    def subscriptions(self) -> set[str]:
        return set[str]().union(*(each.topics for each in self.members.values()))

    def topics_left(self, topics: set[str]) -> set[str]:
        """Return those of the topics that no member consumes, if there are members."""
        return topics - self.subscriptions() if self.members else set()

    # --- requests ---

    def heartbeat(self, request: Heartbeat) -> Message:
        """Handle ConsumerGroupHeartbeat. Raises `KafkaError` and `CloseConnection`, and then changes nothing."""
        body, epoch = request.body, request.body["member_epoch"]
        member_id = body["member_id"] or self._runtime.uuid()
        former_id = self._identify(member_id, body["instance_id"], epoch)
        before = self.members[former_id] if former_id else Consumer(body["instance_id"])
        kept = _kept(before, body)
        is_same_connection = former_id == member_id and self._check_order(request, kept != before.held and epoch >= 0)
        if epoch < JOIN:
            self._leave(member_id, temporarily=epoch == LEAVE_TEMPORARILY)
            return {"member_id": member_id, "member_epoch": epoch}
        if epoch not in (JOIN, before.epoch) and not _has_missed_a_response(before, body):
            raise KafkaError(Code.FENCED_MEMBER_EPOCH, "the member's epoch is outdated: it must join again")
        member = self._subscribed(member_id, before, request)
        if former_id and former_id != member_id:
            self._remove(former_id)
        self._set(member_id, member)
        self._update_targets(force=not former_id or _interest(member) != _interest(before))
        self._set(member_id, member := self._reconciled(member_id, kept))
        self._flush()
        self._renew_timers(member_id, is_new_revocation=member.revoking != before.revoking)
        contact = self._contacts[member_id]
        contact.connected_at, contact.matched_with = request.connected_at, (self._topics(), request.access.version)
        config = self._config
        interval = min(config.group_consumer_heartbeat_interval_ms, config.group_consumer_session_timeout_ms // 3)
        interval = min(interval, WAITING_INTERVAL_MS) if member.target - member.assigned else interval
        response: Message = {"member_id": member_id, "member_epoch": member.epoch, "heartbeat_interval_ms": interval}
        if member.assigned != before.assigned or body["rebalance_timeout_ms"] != -1 or not is_same_connection:
            response["assignment"] = assignment_message(member.assigned)
        return response

    def leave(self, member_id: str, instance_id: str | None) -> None:
        """Remove a member for an administrator. The instance id alone identifies a static one. Raises `KafkaError`."""
        self._leave(self._identify(member_id or self._static_member(instance_id), instance_id, LEAVE))

    def check_commit(
        self, member_id: str, _instance_id: str | None, epoch: int, partitions: Iterable[Partition]
    ) -> None:
        """Raise `KafkaError` unless this client may commit these offsets. If the group has no members, anyone may."""
        if (epoch >= 0 or self.members) and not self._may_commit(member_id, epoch, partitions):
            raise KafkaError(Code.STALE_MEMBER_EPOCH)

    def check_transaction(
        self, member_id: str, instance_id: str | None, epoch: int, partitions: Iterable[Partition]
    ) -> None:
        """Like `check_commit`, for a producer. Older ones name no member."""
        names_member = epoch >= 0 or (self.members and (member_id or instance_id is not None))
        if names_member and not self._may_commit(member_id, epoch, partitions):
            raise KafkaError(Code.ILLEGAL_GENERATION)

    def _may_commit(self, member_id: str, epoch: int, partitions: Iterable[Partition]) -> bool:
        """An earlier epoch is valid for the partitions that the member has held ever since, as in KIP-1251."""
        member = self._member(member_id)
        if epoch >= member.epoch:
            return epoch == member.epoch
        return all(member.held_since.get(each, member.epoch) <= epoch for each in partitions)

    def check_fetch(self, member_id: str, epoch: int) -> None:
        """Raise `KafkaError` unless this is a member's current epoch."""
        if epoch != self._member(member_id).epoch:
            raise KafkaError(Code.STALE_MEMBER_EPOCH)

    # --- members ---

    def _member(self, member_id: str) -> Consumer:
        if member_id not in self.members:
            raise KafkaError(Code.UNKNOWN_MEMBER_ID)
        return self.members[member_id]

    def _static_member(self, instance_id: str | None) -> str:
        members = () if instance_id is None else self.members.items()
        return next((member_id for member_id, each in members if each.instance_id == instance_id), "")

    def _identify(self, member_id: str, instance_id: str | None, epoch: int) -> str:
        """Return the id under which a request's member is stored. It is empty for a new member."""
        if member_id in self.members and instance_id in (None, self.members[member_id].instance_id):
            return member_id
        holder = self._static_member(instance_id)
        if epoch != JOIN or member_id in self.members:
            raise KafkaError(Code.FENCED_INSTANCE_ID if holder else Code.UNKNOWN_MEMBER_ID)
        if holder and self.members[holder].epoch != LEAVE_TEMPORARILY:
            message = (
                "another consumer has this group.instance.id: stop it, or if it has died, wait for its session to end"
            )
            raise KafkaError(Code.UNRELEASED_INSTANCE_ID, message)
        if not holder and len(self.members) >= self._config.group_max_size:
            raise KafkaError(Code.GROUP_MAX_SIZE_REACHED, f"the group has {len(self.members)} members (group.max.size)")
        return holder

    def _check_order(self, request: Heartbeat, releases: bool) -> bool:
        """Return whether the member's last heartbeat came on this connection.

        TCP can deliver a request long after the client has abandoned it. That must not release a partition which the
        member has got since. A live client connects again.
        """
        last = self._contacts[request.body["member_id"]].connected_at
        if (releases or last is not None) and request.connected_at < (self._loaded_at if last is None else last):
            raise CloseConnection("the member may have sent a later heartbeat on a newer connection")
        return request.connected_at == last

    def _subscribed(self, member_id: str, before: Consumer, request: Heartbeat) -> Consumer:
        """Apply the fields of a heartbeat. An absent one is unchanged, unless the member joins."""
        body, access, topics = request.body, request.access, self._topics()
        names, pattern = body["subscribed_topic_names"], body["subscribed_topic_regex"]
        known = Consumer() if body["member_epoch"] == JOIN else before
        member = before._replace(
            client_id=request.client_id[:MAX_CLIENT_ID],
            client_host=f"/{request.client_host}",
            rack=body["rack_id"] or known.rack,
            rebalance_timeout_ms=known.rebalance_timeout_ms if (ms := body["rebalance_timeout_ms"]) < 0 else ms,
            assignor=body["server_assignor"] or known.assignor,
            pattern=known.pattern if pattern is None else pattern,
            names=known.names if names is None else frozenset(names),
        )
        contact = self._contacts.get(member_id)
        if member == before and contact is not None and contact.matched_with == (topics, access.version):
            return member
        matched = (each for each in matching(member.pattern, topics) if access.allows(Operation.DESCRIBE, TOPIC, each))
        return member._replace(topics=member.names.union(matched))

    def _leave(self, member_id: str, *, temporarily: bool = False) -> None:
        if temporarily:
            member = self.members[member_id]
            member = member._replace(epoch=LEAVE_TEMPORARILY, previous_epoch=0, revoking=frozenset())
            self._set(member_id, member._replace(held_since=dict.fromkeys(member.assigned, 0)))  # for its successor
            self._renew_timers(member_id)
        else:
            self._remove(member_id)
            self._update_targets(force=True)
        self._flush()

    def _expire(self, member_id: str, reason: str) -> None:
        member = self.members[member_id]
        log.info("removing consumer %r at %s from its group: %s", member.client_id, member.client_host, reason)
        self._leave(member_id)

    def _renew_timers(self, member_id: str, *, is_new_revocation: bool = True) -> None:
        member, later = self.members[member_id], self._runtime.call_later
        seconds = self._config.group_consumer_session_timeout_ms / 1000
        session = later(seconds, self._expire, member_id, "its session has timed out")
        if (contact := self._contacts.setdefault(member_id, _Contact(session))).session is not session:
            contact.session.cancel()
            contact.session = session
        if is_new_revocation and contact.revocation is not None:
            contact.revocation.cancel()
        if is_new_revocation and member.revoking:
            reason = "it has not released its partitions within max.poll.interval.ms"
            contact.revocation = later(member.rebalance_timeout_ms / 1000, self._expire, member_id, reason)

    def _set(self, member_id: str, member: Consumer) -> None:
        if member != self.members.get(member_id):
            self.members[member_id] = self._unstored[member_id] = member

    def _remove(self, member_id: str) -> None:
        del self.members[member_id]
        self._unstored[member_id] = None
        self._contacts.pop(member_id).cancel()

    def _flush(self) -> None:
        changed, self._unstored = self._unstored, {}
        if changed:
            self._store(StoredGroup(self.protocol_type, self.assignor, self.epoch), changed)

    # --- assignment ---

    def _update_targets(self, *, force: bool) -> None:
        """Start a new epoch if forced to, or if the targets no longer cover exactly the subscribed partitions."""
        topics, members = self._topics(), self.members.values()
        if topics is self._assigned_topics and not force:
            return
        self._assigned_topics = topics
        subscribed = [topics[name] for name in sorted(self.subscriptions()) if name in topics and is_topic_name(name)]
        partitions = {each.name: [(each.name, each.id, n) for n in range(each.partitions)] for each in subscribed}
        if not force and {*chain(*partitions.values())} == {*chain(*(each.target for each in members))}:
            return
        votes = Counter(each.assignor for each in members if each.assignor)
        self.epoch, self.assignor = self.epoch + 1, max(votes, key=votes.__getitem__, default=DEFAULT_ASSIGNOR)
        for member_id, target in ASSIGNORS[self.assignor](self.members, partitions).items():
            self._set(member_id, self.members[member_id]._replace(target=frozenset(target)))

    def _reconciled(self, member_id: str, kept: frozenset[Partition]) -> Consumer:
        """Move a member one step towards its target. `kept` are the partitions that it may still be reading."""
        member = self.members[member_id]
        if member.revoking & kept:
            return member
        staying, leaving = member.assigned & member.target, member.assigned - member.target
        if leaving & kept:
            if member.revoking:  # every release outdates the commits that were sent before it
                member = member._replace(epoch=member.epoch + 1, previous_epoch=member.epoch)
            since = {each: member.held_since[each] for each in member.assigned}
            return member._replace(assigned=staying, revoking=leaving, held_since=since)
        if wanted := member.target - staying:
            wanted = wanted.difference(*(each.held for each in self.members.values() if each is not member))
        since = {each: member.held_since[each] for each in staying} | dict.fromkeys(wanted, self.epoch)
        previous = member.previous_epoch if member.epoch == self.epoch else member.epoch
        return member._replace(
            epoch=self.epoch, previous_epoch=previous, assigned=staying | wanted, revoking=frozenset(), held_since=since
        )


def assignment_message(partitions: frozenset[Partition]) -> Message:
    topics = by_topic(partitions)
    rows = [
        {"topic_name": name, "topic_id": bytes.fromhex(id_), "partitions": indexes} for name, id_, indexes in topics
    ]
    return {"topic_partitions": rows}


def _interest(member: Consumer) -> object:
    return member.topics, member.pattern, member.assignor


def _kept(member: Consumer, body: wire.ConsumerGroupHeartbeatRequest) -> frozenset[Partition]:
    """Return the member's partitions, without those that a heartbeat reports as released."""
    if (topics := body["topic_partitions"]) is None:
        return member.held
    owned = {(each["topic_id"].hex(), index) for each in topics for index in each["partitions"]}
    return frozenset(each for each in member.held if each[1:] in owned)


def _has_missed_a_response(member: Consumer, body: wire.ConsumerGroupHeartbeatRequest) -> bool:
    """Return whether a heartbeat has the previous epoch, and claims no partition that is no longer assigned."""
    if body["member_epoch"] != member.previous_epoch or (topics := body["topic_partitions"]) is None:
        return False
    return len(_kept(member, body) & member.assigned) == sum(len(each["partitions"]) for each in topics)
