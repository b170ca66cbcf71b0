"""The APIs that issue producer ids, and that run, list and describe transactions."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Any

from ...errors import BookKeeperError
from ...streams.formats.transactions import GROUP as NO_PARTITION
from ...streams.formats.transactions import Participant, State, Transaction
from ...topics.acls import Operation, ResourceType
from ...topics.topic import OFFSETS_TOPIC, is_topic_name
from ...topics.transactions.coordinator import TransactionCoordinator
from ...topics.transactions.rules import Producer, Reason, Refused
from ..access.authorizer import GROUP, TOPIC
from ..encoding import wire
from ..errors import CloseConnection, Code, KafkaError, kafka_error
from ..groups.coordinator import Coordinator, Coordinators
from ..network.messages import Message, Request
from ..network.pacing import gather_paced, paced
from ..partitions.registry import Partitions
from ..partitions.shared import Shared
from .groups import MAX_GROUP_ID

TRANSACTIONAL_ID = ResourceType.TRANSACTIONAL_ID
MAX_ID_LENGTH = 1000

_FIRST_VERSION_WITH_FENCED = 2
_FIRST_INIT_VERSION_WITH_FENCED = 4

_STATES = {
    State.EMPTY: "Empty",
    State.OPEN: "Ongoing",
    State.COMMITTED: "CompleteCommit",
    State.ABORTED: "CompleteAbort",
}
_KAFKA_STATES = {*_STATES.values(), "PrepareAbort", "PrepareCommit", "PrepareEpochFence", "Dead"}


def _state(transaction: Transaction) -> str:
    return "PrepareAbort" if transaction.is_aborting else _STATES[transaction.state]


def _code(error: BookKeeperError, knows_fenced: bool = True) -> Code:
    if isinstance(error, Refused) and error.reason is Reason.DELAYED:
        raise CloseConnection(f"{error}; a running producer sends it again")
    if not isinstance(error, KafkaError | Refused):
        return Code.NOT_COORDINATOR
    code = kafka_error(error, Code.NOT_COORDINATOR).error_code
    return Code.PRODUCER_FENCED if code is Code.INVALID_PRODUCER_EPOCH and knows_fenced else code


def _transactions(loaded: Coordinator) -> TransactionCoordinator:
    assert loaded.transactions is not None
    return loaded.transactions


class TransactionApis:
    """Handlers for these APIs. A transactional id has the coordinator that a group of its name would have."""

    def __init__(self, shared: Shared, coordinators: Coordinators, partitions: Partitions) -> None:
        self._shared = shared
        self._cluster = shared.cluster
        self._coordinators = coordinators
        self._partitions = partitions

    async def _coordinator(self, name: str) -> TransactionCoordinator:
        if not 0 < len(name) <= MAX_ID_LENGTH:
            raise KafkaError(Code.INVALID_REQUEST)
        return _transactions(await self._coordinators.of(name))

    async def init_producer_id(self, request: Request[wire.InitProducerIdRequest]) -> Message:
        name = request.body["transactional_id"]
        try:
            if name is not None:
                result = await self._initialise(request, name)
                return {"producer_id": result.producer_id, "producer_epoch": result.epoch}
            request.access.check_producer()
            return {"producer_id": await self._shared.producer_ids.next(), "producer_epoch": 0}
        except BookKeeperError as error:
            if name is None:
                return kafka_error(error, Code.COORDINATOR_LOAD_IN_PROGRESS).fields() | {"producer_epoch": -1}
            return {
                "error_code": _code(error, request.version >= _FIRST_INIT_VERSION_WITH_FENCED),
                "producer_epoch": -1,
            }

    async def _initialise(self, request: Request[wire.InitProducerIdRequest], name: str) -> Transaction:
        body = request.body
        producer, timeout_ms = (
            Producer(name, body["producer_id"], body["producer_epoch"]),
            body["transaction_timeout_ms"],
        )
        request.access.check(Operation.WRITE, TRANSACTIONAL_ID, name)
        if not name or (producer.id == -1) != (producer.epoch == -1):
            raise KafkaError(Code.INVALID_REQUEST)
        if not 0 < timeout_ms <= self._shared.config.transaction_max_timeout_ms:
            raise KafkaError(Code.INVALID_TRANSACTION_TIMEOUT)
        return await (await self._coordinator(name)).initialise(producer, timeout_ms, self._shared.producer_ids.next)

    async def add_partitions_to_txn(self, request: Request[wire.AddPartitionsToTxnRequest]) -> Message:
        body, topics = request.body, request.body["v3_and_below_topics"]
        name = body["v3_and_below_transactional_id"]
        producer = Producer(name, body["v3_and_below_producer_id"], body["v3_and_below_producer_epoch"])
        wanted = {(topic["name"], index): None for topic in topics for index in topic["partitions"]}
        codes, default = {}, Code.OPERATION_NOT_ATTEMPTED
        try:
            request.access.check(Operation.WRITE, TRANSACTIONAL_ID, name)
            if Code.UNKNOWN_TOPIC_OR_PARTITION in (found := await self._resolve(request, wanted)):
                await self._cluster.refresh()
                found = await self._resolve(request, wanted)
            if not (codes := {key: each for key, each in zip(wanted, found, strict=True) if isinstance(each, Code)}):
                participants = [each for each in found if isinstance(each, Participant)]
                await (await self._coordinator(name)).extend(producer, participants, request.connected_at)
                default = Code.NONE
        except BookKeeperError as error:
            default = _code(error, request.version >= _FIRST_VERSION_WITH_FENCED)
        results: dict[str, list[Message]] = {}
        for key in wanted:
            results.setdefault(key[0], []).append(
                {"partition_index": key[1], "partition_error_code": codes.get(key, default)}
            )
        return {"results_by_topic_v3_and_below": [{"name": k, "results_by_partition": v} for k, v in results.items()]}

    async def _resolve(self, request: Request[Any], keys: Collection[tuple[str, int]]) -> list[Participant | Code]:
        def resolve(key: tuple[str, int]) -> Participant | Code:
            if denial := request.access.denial(Operation.WRITE, TOPIC, key[0]):
                return denial.error_code
            topic = self._cluster.topics.get(key[0])
            if topic is None or not is_topic_name(topic.name) or not 0 <= key[1] < topic.partitions:
                return Code.UNKNOWN_TOPIC_OR_PARTITION
            return Participant(topic.name, topic.id, key[1])

        return await paced(resolve, keys)

    async def add_offsets_to_txn(self, request: Request[wire.AddOffsetsToTxnRequest]) -> Message:
        body = request.body
        producer = Producer(body["transactional_id"], body["producer_id"], body["producer_epoch"])
        try:
            request.access.check(Operation.WRITE, TRANSACTIONAL_ID, producer.name)
            request.access.check(Operation.READ, GROUP, body["group_id"])
            if len(body["group_id"]) > MAX_GROUP_ID:
                raise KafkaError(Code.INVALID_GROUP_ID)
            coordinator = await self._coordinator(producer.name)
            await coordinator.extend(producer, [Participant(body["group_id"])], request.connected_at)
        except BookKeeperError as error:
            return {"error_code": _code(error, request.version >= _FIRST_VERSION_WITH_FENCED)}
        return {}

    async def end_txn(self, request: Request[wire.EndTxnRequest]) -> Message:
        body = request.body
        producer = Producer(body["transactional_id"], body["producer_id"], body["producer_epoch"])
        try:
            request.access.check(Operation.WRITE, TRANSACTIONAL_ID, producer.name)
            await (await self._coordinator(producer.name)).end(producer, body["committed"], request.connected_at)
        except BookKeeperError as error:
            return {"error_code": _code(error, request.version >= _FIRST_VERSION_WITH_FENCED)}
        return {}

    # --- administration ---

    async def list_transactions(self, request: Request[wire.ListTransactionsRequest]) -> Message:
        states, ids = set(request.body["state_filters"]), set(request.body["producer_id_filters"])
        duration, found = request.body["duration_filter"], list[Transaction]()
        now_ms = self._shared.runtime.wall_ms()

        def listed(each: Transaction) -> Message | None:
            if (states and _state(each) not in states) or (ids and each.producer_id not in ids):
                return None
            if 0 <= duration >= now_ms - each.time_ms or not request.access.allows(
                Operation.DESCRIBE, TRANSACTIONAL_ID, each.name
            ):
                return None
            return {"transactional_id": each.name, "producer_id": each.producer_id, "transaction_state": _state(each)}

        try:
            await self._check_all_logs_are_led()
            for coordinator in [*self._coordinators.open.values()]:
                await coordinator.loaded()
                found += (transactions := _transactions(coordinator)).stored.values()
                await transactions.confirm()
        except BookKeeperError:
            return {"error_code": Code.COORDINATOR_LOAD_IN_PROGRESS}
        rows = [*filter(None, await paced(listed, found))]
        return {"unknown_state_filters": sorted(states - _KAFKA_STATES), "transaction_states": rows}

    async def _check_all_logs_are_led(self) -> None:
        """A client joins the lists of the running brokers, so it would silently miss the ids in any other log."""
        await (cluster := self._cluster).refresh()
        logs = cluster.topics.get(OFFSETS_TOPIC)
        if not cluster.active or (logs is not None and logs.offline(cluster.brokers)):
            raise KafkaError(Code.COORDINATOR_LOAD_IN_PROGRESS)

    async def describe_transactions(self, request: Request[wire.DescribeTransactionsRequest]) -> Message:
        async def describe(name: str) -> Message:
            try:
                request.access.check(Operation.DESCRIBE, TRANSACTIONAL_ID, name)
                found = (coordinator := await self._coordinator(name)).stored.get(name)
                await coordinator.confirm()
                if found is not None and found.state is not State.OPEN and not found.is_aborting:
                    await coordinator.finished(name)  # as in Kafka, readers then see a complete one
                if found is None:
                    raise KafkaError(Code.TRANSACTIONAL_ID_NOT_FOUND)
            except BookKeeperError as error:
                return {"transactional_id": name, "error_code": _code(error)}
            return {
                "transactional_id": name,
                "transaction_state": _state(found),
                "transaction_timeout_ms": found.timeout_ms,
                "transaction_start_time_ms": -1 if found.state is State.EMPTY else found.time_ms,
                "producer_id": found.producer_id,
                "producer_epoch": found.epoch,
                "topics": [
                    {"topic": topic, "partitions": [*numbers]}
                    for topic, _, numbers in found.members
                    if NO_PARTITION not in numbers and request.access.allows(Operation.DESCRIBE, TOPIC, topic)
                ],
            }

        return {
            "transaction_states": await gather_paced(describe, dict.fromkeys(request.body["transactional_ids"]), 16)
        }

    async def describe_producers(self, request: Request[wire.DescribeProducersRequest]) -> Message:
        async def describe(name: str, index: int) -> Message:
            try:
                request.access.check(Operation.READ, TOPIC, name)
                partition = self._partitions.get(name, index)
                producers, starts = await partition.producers(), await partition.stable.open_transactions()
            except BookKeeperError as error:
                return {"partition_index": index} | kafka_error(error, Code.NOT_LEADER_OR_FOLLOWER).fields()
            fields = "producer_id", "producer_epoch", "last_sequence", "last_timestamp", "current_txn_start_offset"
            rows = [dict(zip(fields, (*each, starts.get(each[0], -1)), strict=True)) for each in producers]
            return {"partition_index": index, "active_producers": [each | {"coordinator_epoch": -1} for each in rows]}

        wanted: dict[str, dict[int, None]] = {}
        for topic in request.body["topics"]:
            wanted.setdefault(topic["name"], {}).update(dict.fromkeys(topic["partition_indexes"]))
        return {
            "topics": [
                {"name": name, "partitions": await gather_paced(partial(describe, name), indexes, 16)}
                for name, indexes in wanted.items()
            ]
        }
