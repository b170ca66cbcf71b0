"""The membership of one consumer group, by Kafka's classic protocol (spec broker §5.2).

    Empty -> PreparingRebalance -> CompletingRebalance -> Stable -> PreparingRebalance ...

While a rebalance is prepared, the members' JoinGroup requests wait until all have come. The leader then computes the
assignments, and the members' SyncGroup requests wait until these are stored. Eager and cooperative assignment differ
only in the clients.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial

from ...runtime import Runtime, TimerHandle
from ...topics.groups import StoredGroup, StoredMember
from ..config import BrokerConfiguration
from ..encoding import wire
from ..errors import CloseConnection, Code, KafkaError
from ..network.messages import Message, Request, subscribed_topics

MAX_CLIENT_ID = 200
FIRST_VERSION_WITH_ID_REQUIRED = 4
FIRST_VERSION_WITH_SKIP = 9

JoinRequest = Request[wire.JoinGroupRequest]
Response = asyncio.Future[Message]


class GroupState(StrEnum):
    EMPTY = "Empty"
    PREPARING = "PreparingRebalance"
    COMPLETING = "CompletingRebalance"
    STABLE = "Stable"


@dataclass(slots=True)
class Member:
    id: str
    instance_id: str | None
    """Set for a static member, which keeps its partitions while it restarts."""
    client_id: str = ""
    client_host: str = ""
    session_timeout_ms: int = 0
    rebalance_timeout_ms: int = 0
    protocols: dict[str, bytes] = field(default_factory=dict)
    """The subscription for each assignment strategy that it supports, in its order of preference."""
    assignment: bytes = b""
    joining: Response | None = None
    syncing: Response | None = None
    session: TimerHandle | None = None
    connected_at: float = 0.0
    """When the connection that obtained its id was opened, or else when the group was loaded."""

    def respond(self, response: Message) -> None:
        """Complete the member's pending JoinGroup or SyncGroup request, if any."""
        for waiting in (self.joining, self.syncing):
            if waiting is not None and not waiting.done():
                waiting.set_result(response)
        self.joining = self.syncing = None


class Group:
    """A consumer group's members and rebalance state. The `store` callback saves the group to the offsets topic."""

    def __init__(
        self,
        runtime: Runtime,
        config: BrokerConfiguration,
        stored: StoredGroup,
        store: Callable[[StoredGroup], asyncio.Future[object]],
    ) -> None:
        self.state = GroupState.STABLE if stored.members else GroupState.EMPTY
        self.generation = stored.generation
        self.protocol_type = stored.protocol_type
        self.protocol = stored.protocol
        self.members: dict[str, Member] = {}
        """The members by id. The first is the group leader."""
        self._runtime = runtime
        self._config = config
        self._store = store
        self._stored = StoredGroup(stored.protocol_type, stored.protocol, stored.generation, stored.members)
        """The generation that a new coordinator would continue."""
        self._pending_ids: dict[str, TimerHandle] = {}
        """Member ids that were issued to clients that have yet to join with them."""
        self._deadline: TimerHandle | None = None
        self._initial_delay: TimerHandle | None = None
        for each in stored.members:
            member = Member(*each[:6], {stored.protocol: each.subscription}, each.assignment)
            self.members[member.id], member.connected_at = member, runtime.now()
            self._renew_session(member)

    @property
    def is_unused(self) -> bool:
        return not self.members and not self._pending_ids

    def close(self, code: Code) -> None:
        """Cancel the group's timers, and fail its waiting JoinGroup and SyncGroup requests with this error code."""
        for member in list(self.members.values()):
            self._remove(member, code)
        for timer in (self._deadline, self._initial_delay, *self._pending_ids.values()):
            if timer is not None:
                timer.cancel()

    def subscriptions(self) -> set[str] | None:
        """Return the topics that the members consume, or None if that is unknown."""
        topics: set[str] = set()
        for member in self.members.values():
            found = subscribed_topics(self.protocol_type, next(iter(member.protocols.values())))
            if found is None:
                return None
            topics |= found
        return topics

    def topics_left(self, topics: set[str]) -> set[str]:
        """Return those of the topics that no member consumes. As in Kafka, only a stable consumer group has any."""
        subscribed = self.subscriptions() if self.state is GroupState.STABLE and self.members else None
        return set() if subscribed is None else topics - subscribed

    # --- requests ---

    def join(self, request: JoinRequest) -> Response | Message:
        """Handle JoinGroup. The result is a future if the member must wait for a rebalance. Raises `KafkaError`."""
        body = request.body
        member_id, instance_id = body["member_id"], body["group_instance_id"]
        protocols = {each["name"]: each["metadata"] for each in body["protocols"]}
        known = self._static_member(instance_id) if not member_id else None
        if known is not None and request.connected_at < known.connected_at:
            # TCP can deliver a request long after the client has closed the connection and joined on a new one.
            raise CloseConnection(f"static member {instance_id!r} may have joined on a newer connection")
        if member_id and not (member_id in self._pending_ids and instance_id is None):
            known = self.member(member_id, instance_id)
        self._check_protocols(body["protocol_type"], protocols, known)
        if known is None:
            return self._join_new(request, protocols)
        changed, same_topics = known.protocols != protocols, self._has_same_topics(known, protocols)
        _update(known, request, protocols)
        if not member_id:
            return self._replace_static(known, request, same_topics)
        leads = known is self._leader
        if not changed and (self.state is GroupState.COMPLETING or (self.state is GroupState.STABLE and not leads)):
            self._renew_session(known)
            return self._join_response(known)
        return self._await_rebalance(known)

    def sync(self, body: wire.SyncGroupRequest) -> Response | Message:
        """Handle SyncGroup. The result is a future until the leader's assignments are stored. Raises `KafkaError`."""
        member = self._current_member(body["member_id"], body["group_instance_id"], body["generation_id"])
        protocol_type, protocol = body["protocol_type"], body["protocol_name"]
        if protocol_type not in (None, self.protocol_type) or protocol not in (None, self.protocol):
            raise KafkaError(Code.INCONSISTENT_GROUP_PROTOCOL)
        if self.state is GroupState.PREPARING:
            raise KafkaError(Code.REBALANCE_IN_PROGRESS)
        if self.state is GroupState.STABLE:
            return self._sync_response(member)
        member.respond({"error_code": Code.REBALANCE_IN_PROGRESS})
        member.syncing = response = asyncio.get_running_loop().create_future()
        if member is self._leader:
            assignments = {each["member_id"]: each["assignment"] for each in body["assignments"]}
            for each in self.members.values():
                each.assignment = assignments.get(each.id, b"")
            self._store_generation().add_done_callback(partial(self._assignments_stored, self.generation))
        return response

    def heartbeat(self, body: wire.HeartbeatRequest) -> None:
        """Handle Heartbeat: renew the member's session. Raises `KafkaError` if it must rejoin."""
        self._current_member(body["member_id"], body["group_instance_id"], body["generation_id"])
        if self.state is GroupState.PREPARING:
            raise KafkaError(Code.REBALANCE_IN_PROGRESS)

    def leave(self, member_id: str, instance_id: str | None) -> None:
        """Remove a member and rebalance. The instance id alone identifies a static member. Raises `KafkaError`."""
        if member_id in self._pending_ids:
            self._remove_pending(member_id)
            return
        static = None if member_id else self._static_member(instance_id)
        self._remove(static or self.member(member_id, instance_id), Code.UNKNOWN_MEMBER_ID)
        self._rebalance()

    def check_commit(self, member_id: str, instance_id: str | None, generation: int, _partitions: object) -> None:
        """Raise `KafkaError` unless this client may commit offsets. If the group has no members, anyone may."""
        if generation < 0 and not self.members:
            return
        self._current_member(member_id, instance_id, generation)
        if self.state is GroupState.COMPLETING:
            raise KafkaError(Code.REBALANCE_IN_PROGRESS)

    def check_transaction(self, member_id: str, instance_id: str | None, generation: int, _partitions: object) -> None:
        """Like `check_commit`, for a producer. Older ones name no member, and a rebalance does not delay any."""
        if generation >= 0 or (self.members and (member_id or instance_id is not None)):
            self.member(member_id, instance_id)
            if generation != self.generation:
                raise KafkaError(Code.ILLEGAL_GENERATION)

    # --- members ---

    @property
    def _leader(self) -> Member | None:
        return next(iter(self.members.values()), None)

    def _static_member(self, instance_id: str | None) -> Member | None:
        if instance_id is None:
            return None
        return next((member for member in self.members.values() if member.instance_id == instance_id), None)

    def member(self, member_id: str, instance_id: str | None) -> Member:
        member = self.members.get(member_id)
        if member is not None and instance_id in (None, member.instance_id):
            return member
        # A client without an id is about to rejoin. Fencing is fatal to it.
        replaced = member_id and self._static_member(instance_id) is not None
        raise KafkaError(Code.FENCED_INSTANCE_ID if replaced else Code.UNKNOWN_MEMBER_ID)

    def joined_on(self, instance_id: str | None, connected_at: float) -> bool:
        """Return whether a static member obtained its id on the connection that was opened at this time."""
        return (member := self._static_member(instance_id)) is not None and member.connected_at == connected_at

    def _current_member(self, member_id: str, instance_id: str | None, generation: int) -> Member:
        """Return a member of the current generation, and count the request as a heartbeat."""
        member = self.member(member_id, instance_id)
        if generation != self.generation:
            raise KafkaError(Code.ILLEGAL_GENERATION)
        self._renew_session(member)
        return member

    def _check_protocols(self, protocol_type: str, protocols: dict[str, bytes], known: Member | None) -> None:
        others = [member for member in self.members.values() if member is not known]
        shared = any(all(name in other.protocols for other in others) for name in protocols)
        if not protocol_type or not shared or (self.members and protocol_type != self.protocol_type):
            raise KafkaError(Code.INCONSISTENT_GROUP_PROTOCOL)

    def _has_same_topics(self, member: Member, protocols: dict[str, bytes]) -> bool:
        old, new = member.protocols.get(self.protocol), protocols.get(self.protocol)
        if old is None or new is None:
            return False
        return subscribed_topics(self.protocol_type, old) == subscribed_topics(self.protocol_type, new)

    def _new_id(self, request: JoinRequest) -> str:
        return f"{(request.body['group_instance_id'] or request.client_id)[:MAX_CLIENT_ID]}-{self._runtime.uuid()}"

    def _join_new(self, request: JoinRequest, protocols: dict[str, bytes]) -> Response | Message:
        body = request.body
        if body["member_id"]:
            self._pending_ids.pop(body["member_id"]).cancel()
        elif len(self.members) + len(self._pending_ids) >= self._config.group_max_size:
            raise KafkaError(Code.GROUP_MAX_SIZE_REACHED)
        member = Member(body["member_id"] or self._new_id(request), body["group_instance_id"])
        member.connected_at = request.connected_at
        if not body["member_id"] and member.instance_id is None and request.version >= FIRST_VERSION_WITH_ID_REQUIRED:
            # A client that retries without knowing its id would otherwise add a member each time.
            seconds = body["session_timeout_ms"] / 1000
            self._pending_ids[member.id] = self._runtime.call_later(seconds, self._remove_pending, member.id)
            return {"error_code": Code.MEMBER_ID_REQUIRED, "member_id": member.id}
        _update(member, request, protocols)
        if not self.members or self._initial_delay is not None:
            self._delay_first_rebalance()
        self.members[member.id], self.protocol_type = member, body["protocol_type"]
        self._store_id(member)
        return self._await_rebalance(member)

    def _remove_pending(self, member_id: str) -> None:
        self._pending_ids.pop(member_id).cancel()
        self._try_complete()

    def _replace_static(self, member: Member, request: JoinRequest, same_topics: bool) -> Response:
        """Fence the previous incarnation of a restarted static member. A stable group needs no rebalance."""
        member.respond({"error_code": Code.FENCED_INSTANCE_ID})
        old_id, member.id, member.connected_at = member.id, self._new_id(request), request.connected_at
        self.members = {each.id: each for each in self.members.values()}
        if self.state is not GroupState.STABLE or not same_topics:
            self._store_id(member)
            return self._await_rebalance(member)
        self._renew_session(member)
        joined = self._join_response(member)
        if member is self._leader and request.version >= FIRST_VERSION_WITH_SKIP:
            joined["skip_assignment"] = True
        elif member is self._leader:
            joined |= {"leader": old_id, "members": []}  # it must not compute assignments that nobody would get
        member.joining = response = asyncio.get_running_loop().create_future()

        def stored(write: asyncio.Future[object]) -> None:
            if member.joining is response and self.state is GroupState.STABLE and write.exception() is None:
                member.respond(joined)

        self._store_generation().add_done_callback(stored)
        return response

    def _renew_session(self, member: Member) -> None:
        if member.session is not None:
            member.session.cancel()
        member.session = self._runtime.call_later(member.session_timeout_ms / 1000, self._session_expired, member)

    def _session_expired(self, member: Member) -> None:
        if member.joining is not None or member.syncing is not None:
            self._renew_session(member)
        else:
            self._remove(member, Code.UNKNOWN_MEMBER_ID)
            self._rebalance()

    def _remove(self, member: Member, code: Code) -> None:
        del self.members[member.id]
        member.respond({"error_code": code})
        if member.session is not None:
            member.session.cancel()

    # --- rebalancing ---

    def _await_rebalance(self, member: Member) -> Response:
        member.respond({"error_code": Code.REBALANCE_IN_PROGRESS})
        member.joining = response = asyncio.get_running_loop().create_future()
        self._renew_session(member)
        self._rebalance()
        return response

    def _rebalance(self) -> None:
        if self.state is not GroupState.PREPARING:
            for member in self.members.values() if self.state is GroupState.COMPLETING else ():
                member.assignment = b""
            self.state = GroupState.PREPARING
            self._start_deadline()
            for member in self.members.values():
                if member.syncing is not None:
                    member.respond({"error_code": Code.REBALANCE_IN_PROGRESS})
        self._try_complete()

    def _delay_first_rebalance(self) -> None:
        """Restart the initial rebalance delay, so that members that start together need only one rebalance."""

        def expire() -> None:
            self._initial_delay = None
            self._try_complete()

        if self._initial_delay is not None:
            self._initial_delay.cancel()
        if seconds := self._config.group_initial_rebalance_delay_ms / 1000:
            self._initial_delay = self._runtime.call_later(seconds, expire)

    def _start_deadline(self) -> None:
        self._cancel_deadline()
        timeout_ms = max((member.rebalance_timeout_ms for member in self.members.values()), default=0)
        self._deadline = self._runtime.call_later(max(timeout_ms, 1) / 1000, self._deadline_passed)

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()

    def _deadline_passed(self) -> None:
        """Handle the rebalance timeout by removing the members that have not sent JoinGroup or SyncGroup in time.
        Static members that have not rejoined are kept until their session expires."""
        preparing = self.state is GroupState.PREPARING
        for member in list(self.members.values()):
            if (member.joining is None and member.instance_id is None) if preparing else member.syncing is None:
                self._remove(member, Code.UNKNOWN_MEMBER_ID)
        if not preparing:
            self._rebalance()
        elif self.members and not any(member.joining for member in self.members.values()):
            self._start_deadline()
        else:
            self._complete()

    def _try_complete(self) -> None:
        waiting = self.members and (self._pending_ids or self._initial_delay is not None)
        if self.state is GroupState.PREPARING and not waiting and all(each.joining for each in self.members.values()):
            self._complete()

    def _complete(self) -> None:
        """End the join phase of a rebalance: start the next generation and answer the waiting JoinGroup requests."""
        if self._initial_delay is not None:
            self._initial_delay.cancel()
        self.generation, self._initial_delay = self.generation + 1, None
        if not self.members:
            self.state, self.protocol = GroupState.EMPTY, ""
            self._cancel_deadline()
            self._store_generation()
            return
        members = sorted(self.members.values(), key=lambda member: member.joining is None)
        self.members = {member.id: member for member in members}
        supported = {name for name in members[0].protocols if all(name in member.protocols for member in members)}
        votes = Counter(next(filter(supported.__contains__, member.protocols)) for member in members)
        self.state, self.protocol = GroupState.COMPLETING, votes.most_common(1)[0][0]
        self._start_deadline()
        for member in members:
            if member.joining is not None:
                member.respond(self._join_response(member))
                self._renew_session(member)

    def _assignments_stored(self, generation: int, write: asyncio.Future[object]) -> None:
        """Finish a rebalance if its assignments were stored: make the group stable and answer SyncGroup requests."""
        if write.exception() is None and self.state is GroupState.COMPLETING and self.generation == generation:
            self.state = GroupState.STABLE
            self._cancel_deadline()
            for member in self.members.values():
                if member.syncing is not None:
                    member.respond(self._sync_response(member))
                    self._renew_session(member)

    def _join_response(self, member: Member) -> Message:
        leader = self._leader
        assert leader is not None
        return {
            "generation_id": self.generation,
            "protocol_type": self.protocol_type,
            "protocol_name": self.protocol,
            "leader": leader.id,
            "member_id": member.id,
            "members": [
                {"member_id": each.id, "group_instance_id": each.instance_id, "metadata": each.protocols[self.protocol]}
                for each in (self.members.values() if member is leader else ())
            ],
        }

    def _sync_response(self, member: Member) -> Message:
        return {"protocol_type": self.protocol_type, "protocol_name": self.protocol, "assignment": member.assignment}

    def _store_generation(self) -> asyncio.Future[object]:
        members = tuple(
            StoredMember(
                each.id,
                each.instance_id,
                each.client_id,
                each.client_host,
                each.session_timeout_ms,
                each.rebalance_timeout_ms,
                each.protocols[self.protocol],
                each.assignment,
            )
            for each in self.members.values()
        )
        self._stored = StoredGroup(self.protocol_type, self.protocol, self.generation, members)
        return self._store(self._stored)

    def _store_id(self, member: Member) -> None:
        """Persist a static member's new member id, so that a later coordinator does not fence the member."""
        members = self._stored.members
        for at, each in enumerate(members if member.instance_id is not None else ()):
            if each.instance_id == member.instance_id:
                self._stored.members = *members[:at], each._replace(member_id=member.id), *members[at + 1 :]
                self._store(self._stored)


def _update(member: Member, request: JoinRequest, protocols: dict[str, bytes]) -> None:
    body = request.body
    member.client_id, member.client_host = request.client_id[:MAX_CLIENT_ID], f"/{request.client_host}"
    member.session_timeout_ms, member.protocols = body["session_timeout_ms"], protocols
    member.rebalance_timeout_ms = body["rebalance_timeout_ms"] if request.version else body["session_timeout_ms"]
