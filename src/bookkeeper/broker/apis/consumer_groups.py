"""The APIs that only groups with `group.protocol=consumer` have."""

from __future__ import annotations

from contextlib import suppress

from ...errors import BookKeeperError
from ...topics.acls import Operation
from ...topics.errors import TopicLimitError
from ...topics.group_members import Consumer
from ...topics.topic import is_topic_name
from ..access.authorizer import GROUP, TOPIC
from ..encoding import wire
from ..errors import Code, KafkaError
from ..groups.assignors import ASSIGNORS
from ..groups.consumer_group import JOIN, LEAVE_TEMPORARILY, ConsumerGroup, Heartbeat, assignment_message
from ..groups.coordinator import Coordinators
from ..groups.patterns import matching
from ..network.messages import Message, Request
from ..network.pacing import paced
from ..partitions.shared import Shared
from .groups import MAX_GROUP_ID, MAX_SUBSCRIPTION_BYTES, for_groups

_CONSUMER_MEMBER_TYPE = 1


class ConsumerGroupApis:
    def __init__(self, shared: Shared, coordinators: Coordinators) -> None:
        self._cluster = shared.cluster
        self._coordinators = coordinators

    async def consumer_group_heartbeat(self, request: Request[wire.ConsumerGroupHeartbeatRequest]) -> Message:
        try:
            return await self._heartbeat(request)
        except KafkaError as error:
            return error.fields()
        except BookKeeperError:
            return {"error_code": Code.NOT_COORDINATOR}

    async def _heartbeat(self, request: Heartbeat) -> Message:
        group_id, names = request.body["group_id"], request.body["subscribed_topic_names"] or ()
        request.access.check(Operation.READ, GROUP, group_id)
        await paced(lambda name: request.access.check(Operation.DESCRIBE, TOPIC, name), names)
        _validate(request)
        coordinator, joins = await self._coordinators.of(group_id), request.body["member_epoch"] == JOIN
        if unknown := [name for name in names if name not in self._cluster.topics and is_topic_name(name)]:
            with suppress(TopicLimitError):
                await self._cluster.catalog.adopt(unknown)
            await self._cluster.refresh()
        if joins:
            await coordinator.confirm()  # a former coordinator could return partitions that have moved since
        await coordinator.loaded()
        try:
            creator = request.access.principal if joins else None
            response = coordinator.consumer_group(group_id, creator=creator).heartbeat(request)
        except KafkaError as error:
            if error.error_code is Code.FENCED_INSTANCE_ID:  # it ends a consumer
                await coordinator.confirm()
            raise
        await coordinator.durable()
        return response

    async def consumer_group_describe(self, request: Request[wire.ConsumerGroupDescribeRequest]) -> Message:
        async def describe(group_id: str) -> Message:
            request.access.check(Operation.DESCRIBE, GROUP, group_id)
            if not group_id:
                raise KafkaError(Code.INVALID_GROUP_ID)
            if not isinstance(group := (await self._coordinators.of(group_id)).group(group_id), ConsumerGroup):
                raise KafkaError(Code.GROUP_ID_NOT_FOUND)  # clients then use DescribeGroups
            for name in sorted({one[0] for each in group.members.values() for one in each.held | each.target}):
                request.access.check(Operation.DESCRIBE, TOPIC, name)
            result: Message = {"group_state": group.state, "assignor_name": group.assignor}
            result["group_epoch"] = result["assignment_epoch"] = group.epoch
            if request.body["include_authorized_operations"]:
                result["authorized_operations"] = request.access.authorized_operations(GROUP, group_id)
            return result | {"members": await paced(lambda item: _describe(*item), [*group.members.items()])}

        return {"groups": await for_groups(request.body["group_ids"], describe)}


def _validate(request: Heartbeat) -> None:
    body, epoch = request.body, request.body["member_epoch"]
    names, pattern = body["subscribed_topic_names"], body["subscribed_topic_regex"]
    member_id = body["member_id"] if request.version or epoch != JOIN else body["member_id"] or None
    ids = (each for each in (body["group_id"], member_id, body["instance_id"], body["rack_id"]) if each is not None)
    faults = {
        f"an id is empty, or longer than {MAX_GROUP_ID}": not all(0 < len(each) <= MAX_GROUP_ID for each in ids),
        "the member epoch is invalid": epoch < LEAVE_TEMPORARILY + (body["instance_id"] is None),
        "a join needs a rebalance timeout": epoch == JOIN and body["rebalance_timeout_ms"] < 0,
        "a join needs an empty list of partitions": epoch == JOIN and body["topic_partitions"] != [],
        "a join needs topics or a pattern": epoch == JOIN and names is None and pattern is None,
        f"the topics exceed {MAX_SUBSCRIPTION_BYTES} bytes": sum(map(len, names or ())) > MAX_SUBSCRIPTION_BYTES,
    }
    if fault := next(filter(faults.get, faults), None):
        raise KafkaError(Code.INVALID_REQUEST, fault)
    if body["server_assignor"] not in (None, *ASSIGNORS):
        raise KafkaError(Code.UNSUPPORTED_ASSIGNOR, f"group.remote.assignor must be {' or '.join(ASSIGNORS)}")
    matching(pattern or "", ())


def _describe(member_id: str, member: Consumer) -> Message:
    return {
        "member_id": member_id,
        "instance_id": member.instance_id,
        "rack_id": member.rack,
        "member_epoch": member.epoch,
        "client_id": member.client_id,
        "client_host": member.client_host,
        "subscribed_topic_names": sorted(member.names),
        "subscribed_topic_regex": member.pattern,
        "assignment": assignment_message(member.held),
        "target_assignment": assignment_message(member.target),
        "member_type": _CONSUMER_MEMBER_TYPE,
    }
