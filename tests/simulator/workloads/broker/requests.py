"""Checks the responses that simulated Kafka clients get, and joins their consumer group."""

from __future__ import annotations

from functools import partial

from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import Message

from ...checkers.history import Violation
from .client import RETRIABLE, KafkaClient

GROUP, PARTITIONS = "g", 2

REJOIN = {Code.REBALANCE_IN_PROGRESS, Code.ILLEGAL_GENERATION, Code.UNKNOWN_MEMBER_ID}


class RequestFailed(Exception):
    """A broker responded with an error code, so the producer or consumer must retry or rejoin its group."""


def checked(result: Message, tolerated: set[Code] = RETRIABLE) -> Message:
    if result["error_code"] in tolerated:
        raise RequestFailed(Code(result["error_code"]))
    if result["error_code"]:
        raise Violation(f"a request failed with {Code(result['error_code']).name}: {result}")
    return result


async def join_group(client: KafkaClient, member_id: str) -> tuple[str, int, bytes]:
    """Join the consumer group, and return the member id, the generation and the assigned partitions."""
    timeouts = {"session_timeout_ms": 3000, "rebalance_timeout_ms": 3000}
    protocols = [{"name": "even", "metadata": b""}]
    joining = partial(client.to_group, "JoinGroup", GROUP, protocol_type="test", protocols=protocols, **timeouts)
    if (joined := await joining(member_id=member_id))["error_code"] == Code.MEMBER_ID_REQUIRED:
        joined = await joining(member_id=joined["member_id"])
    members = checked(joined, RETRIABLE | REJOIN)["members"]
    assignments = [
        {"member_id": member["member_id"], "assignment": bytes(range(index, PARTITIONS, len(members)))}
        for index, member in enumerate(members)
    ]
    identity = {key: joined[key] for key in ("member_id", "generation_id")}
    synced = await client.to_group("SyncGroup", GROUP, assignments=assignments, **identity)
    return joined["member_id"], joined["generation_id"], checked(synced, RETRIABLE | REJOIN)["assignment"]
