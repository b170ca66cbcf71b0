"""The APIs that describe the cluster and manage topics. Any broker serves them."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress, cycle, islice
from typing import TypeAlias, TypeVar

from ... import StreamPolicy
from ...errors import BookKeeperError, LockError, NotOwnerError
from ...runtime import TaskScope
from ...runtime.tasks import overlapped
from ...topics.acls import Operation
from ...topics.catalog import MAX_PARTITIONS
from ...topics.config_table import SETTINGS, Kind
from ...topics.configs import checked_configs, config_warnings, default_configs, new_policy
from ...topics.errors import InvalidTopicConfigError, TopicExistsError, TopicLimitError, TopicNotFoundError
from ...topics.offloaded_files import OffloadedTopicError
from ...topics.replicas import DEFAULT_COPIES, MAX_REPLICAS, min_insync
from ...topics.requests import NewTopic
from ...topics.topic import OFFSETS_TOPIC, Configs, Topic, check_topic_name, is_topic_name
from ...topics.topic import State as TopicState
from ..access.authorizer import CLUSTER, TOPIC, Access
from ..cluster.view import Cluster
from ..encoding import wire
from ..errors import CloseConnection, Code, KafkaError, kafka_error
from ..network.messages import Message, Request
from ..network.pacing import gather_paced, paced
from ..partitions.shared import Shared

log = logging.getLogger(__name__)

CONCURRENT_TOPICS = 8
MAX_OPERATIONS = 64
"""The most requests whose creations, growths or deletions of topics are in progress. Further ones wait."""

UNFINISHED = "the operation did not finish within the request's timeout, and continues"

MAX_AUTO_CREATED = 100
"""The most topics that one Metadata request creates. Clients retry for the rest."""

MAX_LISTED_STREAMS = 1000
"""The most streams that a listing of all topics adopts, so that it cannot fill the topic list."""

_TOPIC_RESOURCE, _BROKER_RESOURCE = 2, 4
"""Kafka's resource types in the configuration APIs."""
_TOPIC_CONFIG, _BROKER_CONFIG, _DEFAULT_CONFIG = 1, 4, 5
_BROKER_NAMES = {name: setting.broker_name for name, setting in SETTINGS.items() if setting.broker_name}
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)

_Resource: TypeAlias = wire.DescribeConfigsResource | wire.AlterConfigsResource | wire.IncrementalAlterConfigsResource
T = TypeVar("T")


def reachable_brokers(cluster: Cluster, listener: str) -> dict[int, Message]:
    """Return each broker's address for a listener. Raises `CloseConnection` if this broker is not registered."""
    if not cluster.active:
        raise CloseConnection("this broker is starting or stopping, or has lost its metadata session")
    return {
        node.id: {"node_id": node.id, "broker_id": node.id, "host": endpoint.host, "port": endpoint.port}
        for node in cluster.brokers.values()
        if (endpoint := node.endpoints.get(listener)) is not None
    }


class AdminApis:
    """Handlers for Kafka's admin APIs. Bookies replicate the data, so replicas are nominal and always in sync."""

    def __init__(self, shared: Shared, tasks: TaskScope) -> None:
        self._tasks, self._now = tasks, shared.runtime.now
        self._operations = asyncio.Semaphore(MAX_OPERATIONS)
        self._namespace = shared.namespace
        self._config = shared.config
        self._bucket = shared.bucket
        self._cluster = shared.cluster
        self._catalog = shared.cluster.catalog

    # --- metadata ---

    async def describe_cluster(self, request: Request[wire.DescribeClusterRequest]) -> Message:
        if request.body["endpoint_type"] != 1:
            return KafkaError(Code.MISMATCHED_ENDPOINT_TYPE, "there are only brokers: use bootstrap.servers").fields()
        return self._cluster_fields(request)

    def _cluster_fields(self, request: Request[wire.DescribeClusterRequest | wire.MetadataRequest]) -> Message:
        cluster, brokers = self._cluster, [*reachable_brokers(self._cluster, request.listener).values()]
        fields = {"brokers": brokers, "cluster_id": cluster.cluster_id, "controller_id": cluster.controller_id}
        if request.body["include_cluster_authorized_operations"]:  # kafka-python shortens the response field's name
            fields["authorized_operations"] = request.access.authorized_operations(CLUSTER)
        return fields

    async def metadata(self, request: Request[wire.MetadataRequest]) -> Message:
        cluster, wanted, access = self._cluster, request.body["topics"] or (), request.access
        reachable_brokers(cluster, request.listener)
        everything = request.body["topics"] is None or (not wanted and request.version == 0)
        names, failed = await self._resolve(access, wanted)
        if everything:
            stored = await self._catalog.names()
            names = [*compress(stored, await paced(partial(access.allows, Operation.DESCRIBE, TOPIC), stored))]
        create = not everything and request.body["allow_auto_topic_creation"] and self._config.auto_create_topics_enable
        errors = await self._discover(access, names, create, MAX_LISTED_STREAMS if everything else MAX_PARTITIONS)
        brokers = reachable_brokers(cluster, request.listener)

        def describe(name: str) -> Message:
            topic = self._describe(name, brokers, errors.get(name))
            if request.body["include_topic_authorized_operations"]:
                topic["authorized_operations"] = access.authorized_operations(TOPIC, name)
            return topic

        topics = [topic for topic in await paced(describe, names) if topic["partitions"] or not everything]
        return self._cluster_fields(request) | {"topics": topics + failed}

    async def _resolve(
        self, access: Access, wanted: Sequence[wire.MetadataRequestTopic]
    ) -> tuple[list[str], list[Message]]:
        """Return the names of the requested topics that the client may describe, and error results for the others."""
        names, failed = [], list[Message]()

        def resolve(each: wire.MetadataRequestTopic) -> None:
            if (name := each["name"] or self._cluster.names.get(each["topic_id"].hex(), each["name"])) is None:
                failed.append({**each, "error_code": Code.UNKNOWN_TOPIC_ID})
            elif denial := access.denial(Operation.DESCRIBE, TOPIC, name):
                failed.append({**each, "error_code": denial.error_code})
            else:
                names.append(name)

        await paced(resolve, {each["name"] or each["topic_id"]: each for each in wanted}.values())
        return list(dict.fromkeys(names)), failed

    async def _discover(self, access: Access, names: list[str], create: bool, limit: int) -> dict[str, Code]:
        """Make the topics that a client asks for available: register existing streams as topics and, if `create` is
        set, create the missing ones. Return the error code of each topic that could not be created."""
        cluster = self._cluster
        valid = compress(names, await paced(is_topic_name, names))
        unverified = [name for name in valid if _may_be_outdated(cluster.topics.get(name))]
        if not unverified:
            return {}
        before = cluster.topics
        try:
            await self._catalog.adopt(unverified, limit)
        except TopicLimitError as error:
            log.warning("some streams cannot be served as topics: %s", error)
        await cluster.refresh()
        missing = [name for name in unverified if create and name not in cluster.topics]
        denied = compress(missing, await paced(partial(_creation_denial, access), missing))
        errors = dict.fromkeys(denied, Code.TOPIC_AUTHORIZATION_FAILED)

        def report(name: str, outcome: Topic | BookKeeperError) -> None:
            if isinstance(outcome, Topic):
                log.info("created topic %s on its first use", name)
            elif isinstance(outcome, TopicExistsError):
                log.info("topic %s is not created on its first use: %s", name, outcome)
            else:
                log.warning("cannot create topic %s: %s", name, outcome)
                errors[name] = kafka_error(outcome, Code.LEADER_NOT_AVAILABLE).error_code

        allowed = [name for name in missing if name not in errors][:MAX_AUTO_CREATED]
        wanted = [NewTopic(name, self._config.num_partitions, None, self._new_factor(-1)) for name in allowed]
        await self._catalog.create_all(wanted, report)
        await cluster.await_leaders([name for name in unverified if name not in before])
        return errors

    def _describe(self, name: str, brokers: dict[int, Message], error: Code | None) -> Message:
        topic = self._cluster.topics.get(name) if is_topic_name(name) else None
        if topic is None or not topic.partitions:
            creating = topic is not None and topic.state is TopicState.CHANGING
            code = Code.LEADER_NOT_AVAILABLE if creating else Code.UNKNOWN_TOPIC_OR_PARTITION
            invalid = not is_topic_name(name) and not name.startswith("__")
            return {
                "name": name,
                "error_code": Code.INVALID_TOPIC_EXCEPTION if invalid else error or code,
                "partitions": [],
            }
        partitions, ring, factor = [], sorted(brokers), self._factor(topic)
        replicas_of = {node: [*islice(cycle(ring), at, at + factor)] for at, node in enumerate(ring)}
        for index, leader in enumerate(topic.leaders[: topic.partitions]):
            replicas = replicas_of.get(leader, [])
            partitions.append(
                {
                    "error_code": Code.NONE if replicas else Code.LEADER_NOT_AVAILABLE,
                    "partition_index": index,
                    "leader_id": leader if replicas else -1,
                    "leader_epoch": self._cluster.announced_epoch(topic, index),
                    "replica_nodes": replicas or [*islice(cycle(ring), factor)],
                    "isr_nodes": replicas,
                }
            )
        return {"name": name, "topic_id": bytes.fromhex(topic.id), "partitions": partitions}

    def _factor(self, topic: Topic) -> int:
        """Return a topic's declared replication factor, or else a default that satisfies `min.insync.replicas`."""
        needed = min(min_insync(topic.configs), MAX_REPLICAS)
        default = min(self._config.default_replication_factor, DEFAULT_COPIES)
        return topic.enforced_factor or self._cluster.factors.get(topic.id) or max(needed, default)

    def _new_factor(self, requested: int) -> int | None:
        """Return the factor that a new topic declares. A default that needs more copies must be stored with it."""
        if requested > 0:
            return requested
        default = self._config.default_replication_factor
        return default if default > DEFAULT_COPIES else None

    async def _declare_factor(self, topic: Topic, factor: int) -> None:
        await self._catalog.declare_replication_factor(topic, factor)
        await self._cluster.refresh()
        await self._cluster.refresh_factors()

    # --- topics ---

    async def _for_each(
        self, items: Sequence[T], serve: Callable[[T], Awaitable[Message | None]], identify: Callable[[T], Message]
    ) -> list[Message]:
        """Call `serve` concurrently for each topic or broker in an admin request, and return each result or error."""
        counts = Counter(await paced(lambda item: tuple(identify(item).values()), items))

        async def one(item: T) -> Message:
            identity = identify(item)
            try:
                if counts[tuple(identity.values())] > 1:
                    raise KafkaError(Code.INVALID_REQUEST, "the request names this resource twice")
                return identity | {"error_message": None} | (await serve(item) or {})
            except BookKeeperError as error:
                return identity | kafka_error(error, Code.REQUEST_TIMED_OUT).fields()

        return await gather_paced(one, items, CONCURRENT_TOPICS)

    async def _for_each_topic(
        self, items: Sequence[T], serve: Callable[[T], Awaitable[Message | None]], identify: Callable[[T], Message]
    ) -> list[Message]:
        """Like `_for_each`, with one result for a repeated topic. librdkafka rejects a response that repeats one."""
        identities = await paced(lambda item: tuple(identify(item).values()), items)
        return [*dict(zip(identities, await self._for_each(items, serve, identify), strict=True)).values()]

    async def _within(self, timeout_ms: int, work: Callable[[], Coroutine[object, object, None]]) -> None:
        """Wait for a request's work up to its timeout, or to the end without one. The work continues in any case."""
        await self._operations.acquire()
        task = self._tasks.spawn(work(), name="topic operation")
        task.add_done_callback(lambda _: self._operations.release())
        await asyncio.wait([task], timeout=timeout_ms / 1000 if timeout_ms > 0 else None)

    async def create_topics(self, request: Request[wire.CreateTopicsRequest]) -> Message:
        wanted, outcomes = dict[str, NewTopic](), dict[str, Topic | BookKeeperError]()

        async def validate(each: wire.CreatableTopic) -> None:
            if denial := _creation_denial(request.access, name := each["name"]):
                raise denial
            if name in self._cluster.topics and await self._catalog.get(name):
                raise TopicExistsError(f"topic {name} already exists")
            count, factor = _partitions_and_factor(each)
            count = self._config.num_partitions if count == -1 else count
            configs = {one["name"]: one["value"] for one in each["configs"] if one["value"] is not None}
            wanted[name] = NewTopic(name, count, configs, self._new_factor(factor))

        def describe(result: Message) -> Message:
            if "error_code" in (result := _with_outcome(outcomes, result)):
                return result
            topic = _outcome(outcomes, name := result["name"])
            self._log_warnings(topic)
            result = result | {"topic_id": bytes.fromhex(topic.id)}
            if request.access.allows(Operation.DESCRIBE_CONFIGS, TOPIC, name):
                result["num_partitions"] = topic.partitions
                result["replication_factor"] = wanted[name].replication_factor or self._factor(topic)
                result["configs"] = self._topic_configs(topic, new_policy(topic, defaults))
            return result

        results = await self._for_each_topic(request.body["topics"], validate, _topic_name)
        is_dry_run = request.body["validate_only"]
        create = partial(self._catalog.create_all, [*wanted.values()], outcomes.__setitem__, is_dry_run)
        defaults = await overlapped(self._within(request.body["timeout_ms"], create), self._catalog.defaults())
        created = [] if is_dry_run else [outcome for outcome in outcomes.values() if isinstance(outcome, Topic)]
        with suppress(BookKeeperError):  # the creation is done all the same
            await self._cluster.await_created(created)
        return {"topics": await paced(describe, results)}

    async def create_partitions(self, request: Request[wire.CreatePartitionsRequest]) -> Message:
        outcomes: dict[str, Topic | BookKeeperError] = {}

        async def validate(wanted: wire.CreatePartitionsTopic) -> None:
            request.access.check(Operation.ALTER, TOPIC, wanted["name"])
            topic = await self._catalog.get(wanted["name"]) if wanted["assignments"] else None
            if topic is not None and 0 < wanted["count"] - topic.partitions != len(wanted["assignments"] or ()):
                raise KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, "expected one assignment for each new partition")
            counts[wanted["name"]] = wanted["count"]

        async def grow(name: str) -> None:
            try:
                topic = await self._catalog.add_partitions(name, counts[name], dry_run=request.body["validate_only"])
                with suppress(BookKeeperError):  # the growth is done all the same
                    await self._cluster.await_leaders([name])
                outcomes[name] = topic
            except BookKeeperError as error:
                outcomes[name] = error

        async def grow_all() -> None:
            await gather_paced(grow, counts, CONCURRENT_TOPICS)

        counts: dict[str, int] = {}
        results = await self._for_each_topic(request.body["topics"], validate, _topic_name)
        await self._within(request.body["timeout_ms"], grow_all)
        return {"results": await paced(partial(_with_outcome, outcomes), results)}

    async def delete_topics(self, request: Request[wire.DeleteTopicsRequest]) -> Message:
        wanted, outcomes = dict[str, str | None](), dict[str, BookKeeperError | None]()

        async def validate(each: wire.DeleteTopicState) -> Message:
            if not self._config.delete_topic_enable:
                code = Code.TOPIC_DELETION_DISABLED if request.version >= 3 else Code.INVALID_REQUEST
                raise KafkaError(code, "delete.topic.enable is false")
            topic_id = each["topic_id"].hex() if any(each["topic_id"]) else None
            if (each["name"] is None) == (topic_id is None):
                raise KafkaError(Code.INVALID_REQUEST, "give either the name or the id of a topic")
            name = self._cluster.names.get(topic_id) if topic_id else each["name"]
            if name is not None and (denial := await self._deletion_denial(request.access, name, bool(topic_id))):
                visible = request.access.allows(Operation.DESCRIBE, TOPIC, name)
                return {"name": name if visible else each["name"], **denial.fields()}
            if name is None or not is_topic_name(name):
                raise KafkaError(Code.UNKNOWN_TOPIC_ID if topic_id else Code.UNKNOWN_TOPIC_OR_PARTITION)
            wanted[name] = topic_id if wanted.get(name, topic_id) else None
            return {"name": name}

        if any(any(each["topic_id"]) for each in request.body["topics"]):
            await self._cluster.refresh()
        named: list[wire.DeleteTopicState]
        named = [{"name": name, "topic_id": bytes(16)} for name in request.body["topic_names"]]
        results = await self._for_each_topic([*named, *request.body["topics"]], validate, dict)
        await self._delete(wanted, outcomes, request.body["timeout_ms"])
        return {"responses": await paced(partial(_with_outcome, outcomes), results)}

    async def _delete(
        self, wanted: Mapping[str, str | None], outcomes: dict[str, BookKeeperError | None], timeout_ms: int
    ) -> None:
        """Delete topics by name and id. The controller finishes one whose streams are in use, which counts as deleted
        only then, unless the request has no timeout."""
        cluster, blocked, deadline = self._cluster, list[str](), self._now() + timeout_ms / 1000

        def report(name: str, error: BookKeeperError | None) -> None:
            if isinstance(error, NotOwnerError | LockError):
                log.warning("topic %s will be deleted when its streams are no longer in use: %s", name, error)
                blocked.append(name)
                outcomes[name] = (
                    KafkaError(Code.REQUEST_TIMED_OUT, f"{UNFINISHED}: {error}") if timeout_ms > 0 else None
                )
                return
            if error is None:
                log.info("deleted topic %s", name)
            elif isinstance(error, OffloadedTopicError):  # librdkafka's version of the response has no message
                log.info("topic %s is not deleted: %s", name, error)
            outcomes[name] = error

        await self._within(timeout_ms, partial(self._catalog.delete_all, wanted, report))
        with suppress(BookKeeperError, TimeoutError):
            if any(name in cluster.topics and cluster.topics[name].partitions for name in wanted):
                await cluster.refresh()
            async with asyncio.timeout(deadline - self._now()):
                for name in blocked if timeout_ms > 0 else ():
                    await cluster.await_removal(name)
                    outcomes[name] = None

    async def _deletion_denial(self, access: Access, name: str, by_id: bool) -> KafkaError | None:
        """Return the error to send if the ACLs do not allow a client to delete a topic, or None if they do."""
        if access.allows(Operation.DELETE, CLUSTER):
            return None
        if not by_id and (denial := access.denial(Operation.DESCRIBE, TOPIC, name)):
            return denial
        if not (by_id or access.allows(Operation.DELETE, TOPIC, name) or await self._catalog.get(name)):
            return KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION)
        return access.denial(Operation.DELETE, TOPIC, name)

    async def alter_partition_reassignments(self, request: Request[wire.AlterPartitionReassignmentsRequest]) -> Message:
        """Store a reassignment's replica count as the replication factor. The controller still chooses the leaders."""

        async def reassign(wanted: wire.ReassignableTopic) -> Message:
            topic, factors = self._cluster.topics.get(wanted["name"]), []

            def check(each: wire.ReassignablePartition) -> Message:
                try:
                    if not (topic and is_topic_name(topic.name) and 0 <= each["partition_index"] < topic.partitions):
                        raise KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION)
                    if each["replicas"] is None:
                        raise KafkaError(Code.NO_REASSIGNMENT_IN_PROGRESS)
                    factors.append(_assigned_factor([each["replicas"]]))
                except KafkaError as error:
                    return {**each, **error.fields()}
                return {**each, "error_message": None}

            results = await paced(check, wanted["partitions"])
            if topic is not None and factors:
                try:
                    await self._declare_factor(topic, max(factors))
                except InvalidTopicConfigError as error:
                    refusal = KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, str(error)).fields()
                    results = [{**each, **refusal} if "error_code" not in each else each for each in results]
            return {**wanted, "partitions": results}

        if denial := request.access.denial(Operation.ALTER, CLUSTER):
            return denial.fields()
        await self._cluster.refresh()
        return {"error_message": None, "responses": await gather_paced(reassign, request.body["topics"], 1)}

    async def list_partition_reassignments(self, request: Request[object]) -> Message:
        """Report that no reassignment is in progress, since reassignments move no data."""
        denial = request.access.denial(Operation.DESCRIBE, CLUSTER)
        return denial.fields() if denial else {"error_message": None}

    # --- configurations ---

    async def describe_configs(self, request: Request[wire.DescribeConfigsRequest]) -> Message:
        async def describe(resource: wire.DescribeConfigsResource) -> Message:
            _authorize_configs(request.access, Operation.DESCRIBE_CONFIGS, resource)
            name, keys = resource["resource_name"], set(resource["configuration_keys"] or ())
            if resource["resource_type"] == _BROKER_RESOURCE:
                if name and name not in map(str, self._cluster.brokers):
                    raise KafkaError(Code.INVALID_REQUEST, "no running broker has this id")
                configs = await self._broker_configs() if name else []
            elif resource["resource_type"] != _TOPIC_RESOURCE:
                raise KafkaError(Code.INVALID_REQUEST, "only topics and brokers have configurations")
            elif (topic := await self._catalog.get(name)) is None:
                if name != OFFSETS_TOPIC:
                    check_topic_name(name)
                raise TopicNotFoundError(f"there is no topic {name}")
            else:
                configs = self._topic_configs(topic, await self._catalog.policy(topic, 0))
            plain: Message = {} if request.body["include_synonyms"] else {"synonyms": []}
            return {"configs": [config | plain for config in configs if not keys or config["name"] in keys]}

        return {"results": await self._for_each(request.body["resources"], describe, _resource_id)}

    async def _broker_configs(self) -> list[Message]:
        configs, given = [], self._config.model_fields_set
        defaults = default_configs(await self._namespace.policy())
        values = self._config.model_dump() | {theirs: defaults[name] for name, theirs in _BROKER_NAMES.items()}
        for name, value in (values | dict.fromkeys(["node_id", "broker_id"], self._cluster.node_id)).items():
            text = ",".join(value) if isinstance(value, list) else str(value).lower() if type(value) is bool else value
            secret = name.endswith("password")
            source = _BROKER_CONFIG if name in given else _DEFAULT_CONFIG
            config = _config(name.replace("_", "."), None if secret or text is None else str(text), source)
            configs.append(config | {"read_only": True, "is_sensitive": secret})
        return configs

    async def alter_configs(self, request: Request[wire.AlterConfigsRequest]) -> Message:
        """Replace all configurations of a topic."""

        async def alter(resource: wire.AlterConfigsResource) -> None:
            _authorize_configs(request.access, Operation.ALTER_CONFIGS, resource)
            values = {each["name"]: each["value"] for each in resource["configs"]}
            await self._alter(resource, values, partial(_replacing, values), request.body["validate_only"])

        return {"responses": await self._for_each(request.body["resources"], alter, _resource_id)}

    async def incremental_alter_configs(self, request: Request[wire.IncrementalAlterConfigsRequest]) -> Message:
        def changes(wanted: Sequence[wire.IncrementalAlterableConfig], old: Configs) -> Configs:
            # MirrorMaker deletes each configuration that has its default, also those of a newer Kafka.
            known = (each for each in wanted if each["name"] in SETTINGS or each["config_operation"] != _DELETE)
            return {each["name"]: _altered(each, old.get(each["name"])) for each in known}

        async def alter(resource: wire.IncrementalAlterConfigsResource) -> None:
            _authorize_configs(request.access, Operation.ALTER_CONFIGS, resource)
            values = {each["name"]: each["value"] for each in resource["configs"] if each["config_operation"] == _SET}
            await self._alter(resource, values, partial(changes, resource["configs"]), request.body["validate_only"])

        return {"responses": await self._for_each(request.body["resources"], alter, _resource_id)}

    async def _alter(
        self, resource: _Resource, values: Configs, change: Callable[[Configs], Configs], dry_run: bool
    ) -> None:
        """Validate a request's new configuration `values`, then update the topic with the function `change`."""
        if resource["resource_type"] != _TOPIC_RESOURCE:
            message = "only topics can be configured this way: change a broker's settings and restart it"
            raise KafkaError(Code.INVALID_REQUEST, message)
        checked_configs(values)
        self._log_warnings(await self._catalog.configure(resource["resource_name"], change, dry_run=dry_run))
        await self._cluster.refresh()

    def _topic_configs(self, topic: Topic, policy: StreamPolicy) -> list[Message]:
        return _topic_configs(topic, default_configs(policy, has_bucket=self._bucket.is_enabled))

    def _log_warnings(self, topic: Topic) -> None:
        for warning in config_warnings(topic, has_bucket=self._bucket.is_enabled):
            log.warning("%s", warning)


def _topic_name(wanted: wire.CreatableTopic | wire.CreatePartitionsTopic) -> Message:
    return {"name": wanted["name"]}


def _outcome(outcomes: Mapping[str, T | BookKeeperError], name: str) -> T:
    """Return the result of a topic's operation. Raises its error, or `KafkaError` if it has not finished."""
    if isinstance(outcome := outcomes.get(name, KafkaError(Code.REQUEST_TIMED_OUT, UNFINISHED)), BookKeeperError):
        raise outcome
    return outcome


def _with_outcome(outcomes: Mapping[str, object], result: Message) -> Message:
    """Add the error of a topic's operation to the result of its validation."""
    try:
        if "error_code" not in result:
            _outcome(outcomes, result["name"])
    except BookKeeperError as error:
        return result | kafka_error(error, Code.REQUEST_TIMED_OUT).fields()
    return result


def _topic_configs(topic: Topic, defaults: Mapping[str, str]) -> list[Message]:
    own = {name: value for name, value in topic.configs.items() if value is not None}
    values = {**defaults, **own}
    return [
        _config(name, value, _TOPIC_CONFIG if name in own else _DEFAULT_CONFIG)
        for name, value in sorted(values.items())
    ]


def _may_be_outdated(topic: Topic | None) -> bool:
    """A broker may have acknowledged the topic's creation or deletion, and an adopted stream can change at any time."""
    return topic is None or topic.adopted or not topic.partitions


def _creation_denial(access: Access, name: str) -> KafkaError | None:
    """Return an authorization error, or None if the client has the CREATE permission on the cluster or the topic."""
    return None if access.allows(Operation.CREATE, CLUSTER) else access.denial(Operation.CREATE, TOPIC, name)


def _authorize_configs(access: Access, operation: Operation, resource: _Resource) -> None:
    if resource["resource_type"] == _TOPIC_RESOURCE:
        access.check(operation, TOPIC, resource["resource_name"])
    else:
        access.check(operation, CLUSTER)


def _resource_id(resource: _Resource) -> Message:
    return {"resource_type": resource["resource_type"], "resource_name": resource["resource_name"]}


def _partitions_and_factor(wanted: wire.CreatableTopic) -> tuple[int, int]:
    """Return the partition count and the replication factor of a new topic, each -1 for the default."""
    count, factor, assignments = wanted["num_partitions"], wanted["replication_factor"], wanted["assignments"]
    if factor != -1 and not 1 <= factor <= MAX_REPLICAS:
        raise KafkaError(Code.INVALID_REPLICATION_FACTOR, f"the replication factor must be 1 to {MAX_REPLICAS}")
    if not assignments:
        return count, factor
    if (count, factor) != (-1, -1):
        raise KafkaError(Code.INVALID_REQUEST, "with assignments, the partitions and replication factor must be -1")
    if {each["partition_index"] for each in assignments} != set(range(len(assignments))):
        raise KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, "the partitions must be numbered consecutively from 0")
    return len(assignments), _assigned_factor([each["broker_ids"] for each in assignments])


def _assigned_factor(assignments: list[Sequence[int]]) -> int:
    """Validate the replica lists of a manual partition assignment, and return their replication factor."""
    factor = len(assignments[0])
    if not 1 <= factor <= MAX_REPLICAS or any(len(each) != factor or min(each) < 0 for each in assignments):
        message = f"each partition needs the same number of broker ids, from 1 to {MAX_REPLICAS}"
        raise KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, message)
    return factor


def _config(name: str, value: str | None, source: int) -> Message:
    return {
        "name": name,
        "value": value,
        "config_source": source,
        "config_type": int(SETTINGS[name].values.kind if name in SETTINGS else Kind.STRING),
        "is_default": source == _DEFAULT_CONFIG,
        "synonyms": [{"name": name, "value": value, "source": source}],
        "documentation": None,
    }


def _replacing(values: Configs, old: Configs) -> Configs:
    """Return the changes that replace all of a topic's configurations. A client must repeat the values that it keeps,
    so those do not count as newly set."""
    wanted = dict.fromkeys(old) | checked_configs(values)
    return {name: value for name, value in wanted.items() if name not in old or value != old[name]}


def _altered(change: wire.IncrementalAlterableConfig, old: str | None) -> str | None:
    """Return a configuration's value after one operation of IncrementalAlterConfigs."""
    operation, value = change["config_operation"], change["value"]
    if operation == _DELETE:
        return None
    if operation == _SET and value is not None:
        return value
    if operation not in (_APPEND, _SUBTRACT) or value is None or change["name"] != "cleanup.policy":
        raise KafkaError(Code.INVALID_CONFIG, f"operation {operation} with this value is invalid for {change['name']}")
    items, given = set(("delete" if old is None else old).split(",")), set(map(str.strip, value.split(",")))
    return ",".join(sorted(filter(None, items | given if operation == _APPEND else items - given)))
