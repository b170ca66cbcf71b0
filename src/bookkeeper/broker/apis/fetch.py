"""Kafka's Fetch API: finds the request's session, collects records, and describes each partition in the response."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from operator import attrgetter

from ...topics.acls import Operation
from ..access.authorizer import TOPIC
from ..encoding import wire
from ..errors import Code, KafkaError
from ..network.messages import Message, Request
from ..network.pacing import paced
from ..partitions.registry import Partitions
from ..partitions.shared import Shared
from ..stats import Traffic
from .fetch_collector import READ_COMMITTED, FetchCollector, PartitionFetch
from .fetch_sessions import FetchSessions, Session, Slot, is_incremental
from .redirects import Redirects

MAX_WAIT_SECONDS = 300.0


class FetchApi:
    """The handler for Fetch."""

    def __init__(self, shared: Shared, partitions: Partitions, sessions: FetchSessions, traffic: Traffic) -> None:
        self._shared = shared
        self._partitions = partitions
        self._sessions = sessions
        self._traffic = traffic
        self._redirects = Redirects(shared.runtime, shared.cluster)

    async def fetch(self, request: Request[wire.FetchRequest]) -> Message:
        """Wait for records, and return the response. An error of the fetch session fails the whole request."""
        max_wait_ms = max(request.body["max_wait_ms"], 0)
        try:
            async with self._sessions.use(request) as session:
                collector = FetchCollector(self._shared, self._partitions, self._traffic, request, session)
                await collector.run(min(max_wait_ms / 1000, MAX_WAIT_SECONDS))
                response = await self._response(request, session, collector.fetches)
                collector.requeue()  # uses the results to select the partitions for the session's next fetch
                return response
        except KafkaError as error:
            return error.fields()

    async def _response(
        self, request: Request[wire.FetchRequest], session: Session, fetches: dict[Slot, PartitionFetch]
    ) -> Message:
        """Build the response. An incremental one omits the partitions about which there is nothing new.

        A `Slot` is one partition of the session. Its `result` is what the client was last told, without records.
        `fetches` has only the slots that this request has examined, so a full response repeats the results of the
        others.
        """
        response: Message = {"session_id": session.id}
        changed_results: dict[Slot, Message] = {}
        topic_field = "topic_id" if session.by_id else "topic"

        def update_result(slot: Slot) -> None:
            """Store the slot's new result. Add it to `changed_results` if it has an error, records or new offsets."""
            fetch = fetches[slot]
            previous_result = slot.result
            slot.result = self._result(request, response, fetch)
            if "error_code" in slot.result:
                changed_results[slot] = slot.result
            elif fetch.batches or slot.result != previous_result:
                changed_results[slot] = slot.result | {"records": fetch.batches}

        def describe_topic(group: tuple[str | bytes, Iterable[Slot]]) -> Message:
            topic, slots = group
            return {topic_field: topic, "partitions": [changed_results.get(slot, slot.result) for slot in slots]}

        await paced(update_result, fetches)
        listed_slots = changed_results if is_incremental(request) else session.slots.values()
        response["responses"] = await paced(describe_topic, groupby(listed_slots, attrgetter("topic")))
        return response

    def _result(self, request: Request[wire.FetchRequest], response: Message, fetch: PartitionFetch) -> Message:
        """Return a partition's part of the response, without its records. Count the records' bytes as traffic.

        A partition that the client may not read here gets an error. Otherwise, one with collected records succeeds,
        even if it failed after collecting them. One without records gets an error if it failed or is being recovered.

        `response` is passed on to `_failure`, which may add the address of the partition's leader to it.
        """
        partition = fetch.partition
        if partition is None:  # it is unknown, led elsewhere or forbidden, or the client's leader epoch is refused
            assert fetch.error is not None
            return self._failure(request, response, fetch, fetch.error)
        denial = request.access.denial(Operation.READ, TOPIC, partition.topic.name)
        if denial:  # the permission was revoked while the request waited
            return self._failure(request, response, fetch, denial)

        if fetch.batches:
            size = sum(map(len, fetch.batches))
            self._traffic.bytes_out[partition.topic.name] += size
            request.account.fetched_bytes += size
        elif fetch.error is not None:
            return self._failure(request, response, fetch, fetch.error)
        elif not partition.is_readable(read_committed=request.body["isolation_level"] == READ_COMMITTED):
            still_recovering = KafkaError(Code.NOT_LEADER_OR_FOLLOWER)  # every client retries on this code
            return self._failure(request, response, fetch, still_recovering)
        return {
            "partition_index": fetch.index,
            "high_watermark": partition.log.end,
            "last_stable_offset": partition.stable.offset,
            "log_start_offset": partition.log.start,
        }

    def _failure(
        self, request: Request[wire.FetchRequest], response: Message, fetch: PartitionFetch, error: KafkaError
    ) -> Message:
        """Return the result of a failed partition. If another broker leads it, name that broker in the response."""
        self._traffic.failed("Fetch", error)
        result = {"partition_index": fetch.index, "error_code": error.error_code, "high_watermark": -1}
        self._redirects.add(request, response, result, fetch.topic_name, fetch.index)
        return result
