"""The APIs of consumer groups and their committed offsets."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from functools import partial, wraps
from typing import Any

from ...errors import BookKeeperError
from ...runtime.shielding import shielded
from ...runtime.steps import one_by_one
from ...streams.formats.transactions import Participant, TransactionKey
from ...topics.acls import Operation, ResourceType
from ...topics.group_members import Partition
from ...topics.groups import (
    CommittedOffset,
    StoredGroup,
    TopicPartition,
    commit_change,
    partition_of_group,
    pending_change,
    removal_change,
)
from ...topics.offsets import resume_offset
from ...topics.topic import OFFSETS_TOPIC, Topic, is_topic_name
from ...topics.transactions.rules import Producer, Reason, Refused, admit
from ..access.authorizer import CLUSTER, GROUP, TOPIC, Access
from ..encoding import wire
from ..errors import Code, KafkaError, kafka_error
from ..groups.consumer_group import ConsumerGroup
from ..groups.coordinator import Coordinator, Coordinators
from ..groups.group import Group, GroupState
from ..network.messages import Message, Request
from ..network.pacing import gather_paced, paced
from ..partitions.shared import Shared
from .topics import reachable_brokers

MAX_SUBSCRIPTION_BYTES = 1 << 20
MAX_PROTOCOLS = 100
MAX_GROUP_ID = 1000

_KEY_TYPES = {0: GROUP, 1: ResourceType.TRANSACTIONAL_ID}
_FIRST_VERSION_WITH_BATCHED_LEAVE = 3
_FIRST_VERSION_WITH_BATCHED_FIND = 4
_FIRST_VERSION_WITH_BATCHED_FETCH = 8
_FIRST_COMMIT_VERSION_WITH_NOT_FOUND = 9
_FIRST_TXN_COMMIT_VERSION_WITH_ABORTABLE = 4

_Api = Callable[["GroupApis", Request[Any]], Awaitable[Message]]
_Commits = dict[TopicPartition, wire.TxnOffsetCommitRequestPartition]


def _partitions(offsets: Mapping[TopicPartition, CommittedOffset]) -> Iterator[Partition]:
    return ((name, committed.topic_id, index) for (name, index), committed in offsets.items())


def _code(error: BookKeeperError) -> Code:
    """Return the Kafka error code for a failed group request. Storage errors become `NOT_COORDINATOR`."""
    return (
        kafka_error(error, Code.NOT_COORDINATOR).error_code
        if isinstance(error, KafkaError | Refused)
        else Code.NOT_COORDINATOR
    )


def _top_level_error(api: _Api) -> _Api:
    """Decorate a request handler so that it reports errors in the response's top-level `error_code`."""

    @wraps(api)
    async def serve(self: GroupApis, request: Request[Any]) -> Message:
        try:
            return await api(self, request)
        except BookKeeperError as error:
            return {"error_code": await self._refusal(request, error), "member_id": request.body.get("member_id", "")}

    return serve


async def _by_topic(keys: Iterable[TopicPartition], result: Callable[[TopicPartition], Message]) -> list[Message]:
    topics: dict[str, list[Message]] = {}
    await paced(lambda key: topics.setdefault(key[0], []).append({"partition_index": key[1], **result(key)}), keys)
    return [{"name": name, "partitions": partitions} for name, partitions in topics.items()]


async def _denied(access: Access, operation: Operation, keys: Collection[TopicPartition]) -> dict[TopicPartition, Code]:
    """Return an error code for each partition on whose topic the client may not perform the operation."""
    denials = await paced(lambda key: access.denial(operation, TOPIC, key[0]), keys)
    return {key: denial.error_code for key, denial in zip(keys, denials, strict=True) if denial}


class GroupApis:
    """Handlers for the group and offset commit APIs. `ConsumerGroupApis` has those of the consumer protocol."""

    def __init__(self, shared: Shared, coordinators: Coordinators) -> None:
        self._namespace = shared.namespace
        self._config = shared.config
        self._cluster = shared.cluster
        self._coordinators = coordinators

    async def find_coordinator(self, request: Request[wire.FindCoordinatorRequest]) -> Message:
        if request.version < _FIRST_VERSION_WITH_BATCHED_FIND:
            return await self._find(request, request.body["key"])
        return {"coordinators": await gather_paced(partial(self._find, request), request.body["coordinator_keys"], 1)}

    async def _find(self, request: Request[wire.FindCoordinatorRequest], key: str) -> Message:
        cluster, failed = self._cluster, {"key": key, "node_id": -1, "port": -1}
        if (kind := _KEY_TYPES.get(request.body["key_type"])) is None:
            message = "this broker supports only transactions and consumer groups"
            return failed | KafkaError(Code.INVALID_REQUEST, message).fields()
        if denial := request.access.denial(Operation.DESCRIBE, kind, key):
            return failed | denial.fields()
        reachable_brokers(cluster, request.listener)
        if (topic := cluster.topics.get(OFFSETS_TOPIC)) is None or not topic.partitions:
            if topic is None:
                await cluster.catalog.create_offsets_topic(self._config.offsets_topic_num_partitions)
            await cluster.await_leaders([OFFSETS_TOPIC])
        topic, brokers = cluster.topics.get(OFFSETS_TOPIC), reachable_brokers(cluster, request.listener)
        if topic is not None and topic.partitions:
            leader = topic.leaders[partition_of_group(key, topic.partitions)]
            if leader in brokers:
                return brokers[leader] | {"key": key, "error_message": None}
        return failed | KafkaError(Code.COORDINATOR_NOT_AVAILABLE).fields()

    # --- membership ---

    async def _coordinator(self, access: Access, group_id: str) -> Coordinator:
        access.check(Operation.READ, GROUP, group_id)
        if not group_id:
            raise KafkaError(Code.INVALID_GROUP_ID)
        return await self._coordinators.of(group_id)

    async def _group(self, access: Access, group_id: str) -> Group:
        return (await self._coordinator(access, group_id)).classic_group(group_id)

    async def _refusal(self, request: Request[Any], error: BookKeeperError) -> Code:
        """Return the error code for a failed request. `FENCED_INSTANCE_ID` ends a consumer, so it is returned only if
        another client obtained the newer id, and no later coordinator can have issued the request's id."""
        if (code := _code(error)) is not Code.FENCED_INSTANCE_ID:
            return code
        group_id, instance_id = request.body["group_id"], request.body["group_instance_id"]
        try:
            coordinator = await self._coordinators.of(group_id)
            if coordinator.classic_group(group_id).joined_on(instance_id, request.connected_at):
                return Code.UNKNOWN_MEMBER_ID
            await coordinator.confirm()
        except BookKeeperError:
            return Code.NOT_COORDINATOR
        return code

    @_top_level_error
    async def join_group(self, request: Request[wire.JoinGroupRequest]) -> Message:
        body, config = request.body, self._config
        request.access.check(Operation.READ, GROUP, body["group_id"])
        if not 0 < len(body["group_id"]) <= MAX_GROUP_ID:
            raise KafkaError(Code.INVALID_GROUP_ID)
        if not config.group_min_session_timeout_ms <= body["session_timeout_ms"] <= config.group_max_session_timeout_ms:
            raise KafkaError(Code.INVALID_SESSION_TIMEOUT)
        if len(body["protocols"]) > MAX_PROTOCOLS:
            raise KafkaError(Code.MESSAGE_TOO_LARGE)
        if sum(len(each["name"]) + len(each["metadata"]) for each in body["protocols"]) > MAX_SUBSCRIPTION_BYTES:
            raise KafkaError(Code.MESSAGE_TOO_LARGE)
        coordinator = await self._coordinators.of(body["group_id"])
        if body["group_instance_id"] is not None and not body["member_id"]:
            await coordinator.confirm()  # a later coordinator would fence the id that this one issues
        creator = None if body["member_id"] else request.access.principal
        response = coordinator.classic_group(body["group_id"], creator=creator).join(request)
        if body["group_instance_id"] is not None:
            await coordinator.durable()  # its new id
        return response if isinstance(response, dict) else await response

    @_top_level_error
    async def sync_group(self, request: Request[wire.SyncGroupRequest]) -> Message:
        response = (await self._group(request.access, request.body["group_id"])).sync(request.body)
        return response if isinstance(response, dict) else await response

    @_top_level_error
    async def heartbeat(self, request: Request[wire.HeartbeatRequest]) -> Message:
        (await self._group(request.access, request.body["group_id"])).heartbeat(request.body)
        return {}

    @_top_level_error
    async def leave_group(self, request: Request[wire.LeaveGroupRequest]) -> Message:
        group_id = request.body["group_id"]
        group = (await self._coordinator(request.access, group_id)).group(group_id)
        if request.version < _FIRST_VERSION_WITH_BATCHED_LEAVE:
            group.leave(request.body["member_id"], None)

        async def leave(member: wire.MemberIdentity) -> Message:
            try:
                current = (await self._coordinator(request.access, group_id)).group(group_id)
                current.leave(member["member_id"], member["group_instance_id"])
            except KafkaError as error:
                if error.error_code not in (Code.UNKNOWN_MEMBER_ID, Code.FENCED_INSTANCE_ID):
                    raise
                return {**member, "error_code": error.error_code}
            return {**member}

        return {"members": await gather_paced(leave, request.body["members"], 1)}

    # --- offsets ---

    def _topic(self, key: TopicPartition) -> Topic | None:
        topic = self._cluster.topics.get(key[0])
        return topic if topic is not None and is_topic_name(key[0]) and 0 <= key[1] < topic.partitions else None

    async def offset_commit(self, request: Request[wire.OffsetCommitRequest]) -> Message:
        return await self._store_offsets(request, partial(self._commit, request))

    async def txn_offset_commit(self, request: Request[wire.TxnOffsetCommitRequest]) -> Message:
        return await self._store_offsets(request, partial(self._hold, request), request.body["transactional_id"])

    async def _store_offsets(
        self,
        request: Request[wire.OffsetCommitRequest | wire.TxnOffsetCommitRequest],
        store: Callable[[_Commits, dict[TopicPartition, Code]], Awaitable[None]],
        transactional_id: str | None = None,
    ) -> Message:
        group_id, topics, codes = request.body["group_id"], request.body["topics"], dict[TopicPartition, Code]()
        wanted: _Commits = {
            (one["name"], each["partition_index"]): each for one in topics for each in one["partitions"]
        }
        try:
            if transactional_id is not None:
                request.access.check(Operation.WRITE, ResourceType.TRANSACTIONAL_ID, transactional_id)
            request.access.check(Operation.READ, GROUP, group_id)
            if len(group_id) > MAX_GROUP_ID:
                raise KafkaError(Code.INVALID_GROUP_ID)
            codes = await _denied(request.access, Operation.READ, wanted)
            if unknown := await self._unknown([key for key in wanted if key not in codes]):
                await self._cluster.catalog.adopt(list(dict.fromkeys(name for name, _ in unknown)))
                await self._cluster.refresh()
                codes = await self._unknown(wanted) | codes
            if any(each["committed_leader_epoch"] > self._cluster.epoch for each in wanted.values()):
                await self._cluster.leader_epoch.synchronise()
            if known := {key: each for key, each in wanted.items() if key not in codes}:
                if await self._moves_without_epoch(group_id, known):
                    await self._cluster.leader_epoch.catch_up()
                await store(known, codes)
        except BookKeeperError as error:
            codes = dict.fromkeys(wanted, await self._refusal(request, error)) | codes
        return {"topics": await _by_topic(wanted, lambda key: {"error_code": codes.get(key, Code.NONE)})}

    async def _moves_without_epoch(self, group_id: str, wanted: _Commits) -> bool:
        """Return whether an OffsetCommit changes an offset without giving a leader epoch.

        Such an offset gets the broker's epoch, which must be updated first: an outdated epoch causes an offset reset.
        """
        stored = (await self._coordinators.of(group_id)).stored.get(group_id, StoredGroup()).offsets
        return any(
            key not in stored or stored[key].offset != each["committed_offset"]
            for key, each in wanted.items()
            if each["committed_leader_epoch"] < 0
        )

    async def _unknown(self, keys: Collection[TopicPartition]) -> dict[TopicPartition, Code]:
        topics = zip(keys, await paced(self._topic, keys), strict=True)
        return dict.fromkeys((key for key, topic in topics if topic is None), Code.UNKNOWN_TOPIC_OR_PARTITION)

    async def _commit(
        self, request: Request[wire.OffsetCommitRequest], wanted: _Commits, codes: dict[TopicPartition, Code]
    ) -> None:
        """Store the valid offsets of an OffsetCommit request, and put each rejected partition's error in `codes`."""
        body = request.body
        group_id, generation = body["group_id"], body["generation_id_or_member_epoch"]
        coordinator = await self._coordinators.of(group_id)
        if generation >= 0 and not coordinator.exists(group_id):
            known = request.version >= _FIRST_COMMIT_VERSION_WITH_NOT_FOUND
            raise KafkaError(Code.GROUP_ID_NOT_FOUND if known else Code.ILLEGAL_GENERATION)
        group = coordinator.group(group_id, creator=request.access.principal if generation < 0 else None)
        offsets, with_epoch, refused = self._valid_offsets(wanted, coordinator.now_ms())
        group.check_commit(body["member_id"], body["group_instance_id"], generation, _partitions(offsets))
        codes |= refused
        if offsets:
            await shielded(coordinator.append(commit_change(group_id, offsets, with_epoch)))

    async def _hold(
        self, request: Request[wire.TxnOffsetCommitRequest], wanted: _Commits, codes: dict[TopicPartition, Code]
    ) -> None:
        """Like `_commit`, for offsets that count only if their transaction commits."""
        body, group_id = request.body, request.body["group_id"]
        producer = Producer(body["transactional_id"], body["producer_id"], body["producer_epoch"])
        coordinator = await self._coordinators.of(group_id)
        notices = await coordinator.apply_outcomes([group_id], producer.id)
        try:
            key = TransactionKey(producer.id, admit(notices[producer.id], producer, Participant(group_id)))
        except Refused as error:
            if error.reason is Reason.WRONG_STATE and request.version >= _FIRST_TXN_COMMIT_VERSION_WITH_ABORTABLE:
                raise KafkaError(Code.TRANSACTION_ABORTABLE) from error  # the other code ends Java's producer
            raise
        if body["generation_id"] >= 0 and not coordinator.exists(group_id):
            raise KafkaError(Code.ILLEGAL_GENERATION)
        group = coordinator.group(group_id, creator=request.access.principal if body["generation_id"] < 0 else None)
        offsets, with_epoch, refused = self._valid_offsets(wanted, coordinator.now_ms())
        group.check_transaction(
            body["member_id"], body["group_instance_id"], body["generation_id"], _partitions(offsets)
        )
        codes |= refused
        if pending := {(key, partition): (each, partition in with_epoch) for partition, each in offsets.items()}:
            await shielded(coordinator.append(pending_change(group_id, pending)))

    def _valid_offsets(
        self, wanted: _Commits, now_ms: int
    ) -> tuple[dict[TopicPartition, CommittedOffset], set[TopicPartition], dict[TopicPartition, Code]]:
        """Return the offsets to store, those of them that came with a leader epoch, and the errors of the others."""
        offsets, codes = {}, {}
        for key, each in wanted.items():
            if (topic := self._topic(key)) is None:
                codes[key] = Code.UNKNOWN_TOPIC_OR_PARTITION
            elif len(each["committed_metadata"] or "") > self._config.offset_metadata_max_bytes:
                codes[key] = Code.OFFSET_METADATA_TOO_LARGE
            else:
                offsets[key] = self._committed(each, topic, now_ms)
        with_epoch = {key for key in offsets if 0 <= wanted[key]["committed_leader_epoch"] <= self._cluster.epoch}
        return offsets, with_epoch, codes

    def _committed(self, wanted: wire.TxnOffsetCommitRequestPartition, topic: Topic, now_ms: int) -> CommittedOffset:
        epoch = wanted["committed_leader_epoch"]
        epoch = epoch if 0 <= epoch < self._cluster.epoch else self._cluster.epoch
        return CommittedOffset(wanted["committed_offset"], topic.id, epoch, wanted["committed_metadata"] or "", now_ms)

    async def offset_fetch(self, request: Request[wire.OffsetFetchRequest]) -> Message:
        if request.version < _FIRST_VERSION_WITH_BATCHED_FETCH:
            return await self._offsets(request, request.body)
        groups = {each["group_id"]: each for each in request.body["groups"]}

        async def fetch(group: wire.OffsetFetchRequestGroup) -> Message:
            return await self._offsets(request, group, group["member_id"], group["member_epoch"])

        return {"groups": await gather_paced(fetch, groups.values(), 1)}

    async def _offsets(
        self,
        request: Request[wire.OffsetFetchRequest],
        body: wire.OffsetFetchRequest | wire.OffsetFetchRequestGroup,
        member_id: str | None = None,
        epoch: int = -1,
    ) -> Message:
        access, group_id, topics = request.access, body["group_id"], body["topics"]
        wanted = [(topic["name"], index) for topic in topics or () for index in topic["partition_indexes"]]
        none: Message = {"committed_offset": -1}
        try:
            access.check(Operation.DESCRIBE, GROUP, group_id)
            denied = await _denied(access, Operation.DESCRIBE, wanted)
            coordinator = await self._coordinators.of(group_id)
            await coordinator.apply_outcomes([group_id])
            await coordinator.confirm()
            if (member_id is not None or epoch >= 0) and isinstance(live := coordinator.group(group_id), ConsumerGroup):
                live.check_fetch(member_id or "", epoch)
            group = coordinator.stored.get(group_id, StoredGroup())
            unstable = {key for _, key in group.pending} if request.body["require_stable"] else set()
            offsets, with_epoch = dict(group.offsets), set(group.with_epoch)
            await coordinator.durable()
            if offsets:
                await self._cluster.leader_epoch.catch_up()  # a segment may just have been dropped
            if not all(self._is_valid(key, committed) for key, committed in offsets.items()):
                await self._cluster.refresh()  # an offset that only looks void would reset the consumer
            results = dict.fromkeys(wanted, none) | {key: none | {"error_code": code} for key, code in denied.items()}
            if topics is None:
                keys = [
                    key for key in sorted(offsets.keys() | unstable) if access.allows(Operation.DESCRIBE, TOPIC, key[0])
                ]
            else:
                keys = [key for key in results if key not in denied]
            for key in keys:
                if key in unstable:
                    results[key] = none | {"error_code": Code.UNSTABLE_OFFSET_COMMIT}
                elif key in offsets and self._is_valid(key, offsets[key]):
                    results[key] = await self._fetched_offset(key, offsets[key], key in with_epoch)
        except BookKeeperError as error:
            failed = {"group_id": group_id, "error_code": _code(error)}
            return failed | {"topics": await _by_topic(wanted, lambda _: none | failed)}
        return {"group_id": group_id, "topics": await _by_topic(results, results.__getitem__)}

    def _is_valid(self, key: TopicPartition, committed: CommittedOffset) -> bool:
        return (topic := self._topic(key)) is not None and topic.id == committed.topic_id

    async def _fetched_offset(self, key: TopicPartition, committed: CommittedOffset, with_epoch: bool) -> Message:
        """Return one partition's OffsetFetch result. A leader epoch is included only if the consumer committed one,
        because an epoch makes Java's consumer treat an offset past the log's end as truncation and skip to the end."""
        stream, epoch = self._cluster.topics[key[0]].stream(key[1]), self._cluster.epoch
        offset = await resume_offset(self._namespace, stream, committed, epoch)
        epoch = epoch if with_epoch else -1
        return {"committed_offset": offset, "committed_leader_epoch": epoch, "metadata": committed.metadata}

    @_top_level_error
    async def offset_delete(self, request: Request[wire.OffsetDeleteRequest]) -> Message:
        group_id, topics = request.body["group_id"], request.body["topics"]
        wanted = {(topic["name"], each["partition_index"]): None for topic in topics for each in topic["partitions"]}
        request.access.check(Operation.DELETE, GROUP, group_id)
        codes = await self._unknown(wanted) | await _denied(request.access, Operation.READ, wanted)
        coordinator = await self._existing(group_id)
        if (subscribed := coordinator.group(group_id).subscriptions()) is None:
            raise KafkaError(Code.NON_EMPTY_GROUP)
        codes = {key: Code.GROUP_SUBSCRIBED_TO_TOPIC for key in wanted if key[0] in subscribed} | codes
        await shielded(coordinator.append(removal_change(group_id, [key for key in wanted if key not in codes])))
        return {"topics": await _by_topic(wanted, lambda key: {"error_code": codes.get(key, Code.NONE)})}

    # --- administration ---

    async def _existing(self, group_id: str) -> Coordinator:
        coordinator = await self._coordinators.of(group_id)
        if not coordinator.exists(group_id):
            raise KafkaError(Code.GROUP_ID_NOT_FOUND)
        return coordinator

    @_top_level_error
    async def list_groups(self, request: Request[wire.ListGroupsRequest]) -> Message:
        states = {each.lower() for each in request.body["states_filter"]}
        types = {each.lower() for each in request.body["types_filter"]}
        found, sees_all = [], request.access.allows(Operation.DESCRIBE, CLUSTER)
        for coordinator in list(self._coordinators.open.values()):
            await asyncio.sleep(0)
            try:
                await coordinator.loaded()
            except KafkaError:
                raise KafkaError(Code.COORDINATOR_LOAD_IN_PROGRESS) from None
            async for name in one_by_one(coordinator.stored | coordinator.groups):
                if not coordinator.exists(name):
                    continue  # it was deleted during the listing
                if not (sees_all or request.access.allows(Operation.DESCRIBE, GROUP, name)):
                    continue
                group = coordinator.group(name)
                kind = "classic" if isinstance(group, Group) else "consumer"
                if (not states or group.state.lower() in states) and (not types or kind in types):
                    found.append({"group_id": name, "group_type": kind, **_summary(group)})
            if not coordinator.is_loaded:  # the listing may be incomplete
                raise KafkaError(Code.COORDINATOR_LOAD_IN_PROGRESS)
        return {"groups": found}

    async def describe_groups(self, request: Request[wire.DescribeGroupsRequest]) -> Message:
        async def describe(group_id: str) -> Message:
            request.access.check(Operation.DESCRIBE, GROUP, group_id)
            result: Message = {}
            if request.body["include_authorized_operations"]:
                result["authorized_operations"] = request.access.authorized_operations(GROUP, group_id)
            coordinator = await self._coordinators.of(group_id)
            if not coordinator.exists(group_id) or not isinstance(group := coordinator.group(group_id), Group):
                return result | {"group_state": "Dead"}
            stable = group.state is GroupState.STABLE
            members = [
                {
                    "member_id": member.id,
                    "group_instance_id": member.instance_id,
                    "client_id": member.client_id,
                    "client_host": member.client_host,
                    "member_metadata": member.protocols[group.protocol] if stable else b"",
                    "member_assignment": member.assignment,
                }
                for member in group.members.values()
            ]
            return result | {**_summary(group), "protocol_data": group.protocol if stable else "", "members": members}

        return {"groups": await for_groups(request.body["groups"], describe)}

    async def delete_groups(self, request: Request[wire.DeleteGroupsRequest]) -> Message:
        async def delete(group_id: str) -> Message:
            request.access.check(Operation.DELETE, GROUP, group_id)
            coordinator = await self._existing(group_id)
            if coordinator.group(group_id).members:
                raise KafkaError(Code.NON_EMPTY_GROUP)
            await shielded(coordinator.delete(group_id))
            return {}

        return {"results": await for_groups(request.body["groups_names"], delete)}


def _summary(group: Group | ConsumerGroup) -> Message:
    return {"protocol_type": group.protocol_type, "group_state": str(group.state)}


async def for_groups(group_ids: Iterable[str], serve: Callable[[str], Awaitable[Message]]) -> list[Message]:
    results = []
    for group_id in dict.fromkeys(group_ids):
        await asyncio.sleep(0)
        try:
            results.append({"group_id": group_id, **await serve(group_id)})
        except BookKeeperError as error:
            results.append({"group_id": group_id, "error_code": _code(error)})
    return results
