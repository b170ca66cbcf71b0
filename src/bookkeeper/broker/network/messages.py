"""The APIs that the broker serves, and the layouts of their messages.

The layouts come from Apache Kafka's own message definitions, which kafka-python ships. That library's decoder is meant
for a trusted peer: it accepts truncated fields and takes quadratic time on some input. So `codec` applies the layouts.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Any, Generic, NamedTuple, TypeVar

from kafka.protocol import admin, consumer, metadata, producer, sasl

from ..access.authorizer import Access
from ..clients.accounts import Account
from ..encoding import codec
from .definitions import DEFINITIONS
from .pacing import run_paced

Message = dict[str, Any]
"""An untyped message, such as a response. Keys are Kafka's field names in snake case."""

Body = TypeVar("Body", covariant=True)

VERSIONS = {
    "Produce": (0, 11),  # librdkafka does not compress unless version 0 is listed
    "Fetch": (4, 17),
    "ListOffsets": (0, 9),
    "OffsetForLeaderEpoch": (0, 4),
    "InitProducerId": (0, 5),
    "AddPartitionsToTxn": (0, 3),  # later versions are for calls between brokers
    "AddOffsetsToTxn": (0, 4),
    "TxnOffsetCommit": (0, 4),
    "EndTxn": (0, 4),
    "ListTransactions": (0, 1),
    "DescribeTransactions": (0, 0),
    "DescribeProducers": (0, 0),
    "ApiVersions": (0, 4),
    "SaslHandshake": (0, 1),
    "SaslAuthenticate": (0, 2),
    "Metadata": (0, 12),
    "DescribeCluster": (0, 1),
    "CreateTopics": (0, 7),
    "DeleteTopics": (0, 6),
    "CreatePartitions": (0, 3),
    "DeleteRecords": (0, 2),
    "DescribeConfigs": (0, 4),
    "AlterConfigs": (0, 2),
    "IncrementalAlterConfigs": (0, 1),
    "AlterPartitionReassignments": (0, 0),
    "ListPartitionReassignments": (0, 0),
    "DescribeLogDirs": (0, 4),
    "DescribeAcls": (0, 3),
    "CreateAcls": (0, 3),
    "DeleteAcls": (0, 3),
    "DescribeUserScramCredentials": (0, 0),
    "AlterUserScramCredentials": (0, 0),
    "DescribeClientQuotas": (0, 1),
    "AlterClientQuotas": (0, 1),
    "FindCoordinator": (0, 6),
    "JoinGroup": (0, 9),
    "SyncGroup": (0, 5),
    "Heartbeat": (0, 4),
    "LeaveGroup": (0, 5),
    "OffsetCommit": (0, 9),
    "OffsetFetch": (0, 9),
    "OffsetDelete": (0, 0),
    "ListGroups": (0, 5),
    "DescribeGroups": (0, 5),
    "DeleteGroups": (0, 2),
    "ConsumerGroupHeartbeat": (0, 1),
    "ConsumerGroupDescribe": (0, 1),
}
"""The lowest and highest version of each API: those of Kafka 3.9, without fetches in older record formats."""

_DEFINITIONS: dict[str, Message] = {
    name: each.json
    for module in (admin, consumer, metadata, producer, sasl)
    for name, each in vars(module).items()
    if name.removesuffix("Request").removesuffix("Response") in VERSIONS
} | DEFINITIONS

KEYS: dict[str, int] = {name: _DEFINITIONS[f"{name}Request"]["apiKey"] for name in VERSIONS}
NAMES = {key: name for name, key in KEYS.items()}

_KINDS: dict[str, tuple[int, object]] = {
    "bool": (codec.BOOL, False),
    "int8": (codec.INT8, 0),
    "int16": (codec.INT16, 0),
    "int32": (codec.INT32, 0),
    "bitfield": (codec.INT32, 0),
    "int64": (codec.INT64, 0),
    "float64": (codec.FLOAT64, 0.0),
    "uuid": (codec.UUID, bytes(16)),
    "string": (codec.STRING, ""),
    "bytes": (codec.BYTES, b""),
    "records": (codec.RECORDS, None),
}

_SUBSCRIPTION = codec.Field("subscription", codec.STRUCT, False, False, None)
_SUBSCRIPTION.fields.append(codec.Field("topics", codec.STRING, True, False, ()))


class Api(NamedTuple):
    """The request and response layouts of one version of a Kafka API."""

    name: str
    version: int
    flexible: bool
    """Whether it uses compact lengths and tagged fields."""
    request: codec.Field
    response: codec.Field

    def encode_response(self, correlation_id: bytes, message: Message) -> list[bytes]:
        """Encode a response frame as a list of buffers. Raises `codec.LargeMessage`."""
        header = self._header(correlation_id)
        return codec.encode_frame(header, self.response, self.flexible, message, codec.ELEMENTS_AT_ONCE)

    async def encode_large_response(self, correlation_id: bytes, message: Message) -> list[bytes]:
        encoder = codec.Encoder(self._header(correlation_id), self.flexible)
        await run_paced(encoder.steps(self.response, message))
        return encoder.finish()

    def _header(self, correlation_id: bytes) -> bytes:
        return correlation_id + b"\0" if self.flexible and self.name != "ApiVersions" else correlation_id


class Request(NamedTuple, Generic[Body]):
    """A decoded Kafka request with its client and listener. `Body` is a request type such as `wire.FetchRequest`."""

    body: Body
    version: int
    client_id: str
    client_host: str
    listener: str
    access: Access
    account: Account
    connected_at: float
    """When the request's connection was opened."""
    max_response_bytes: int
    """The size that a Fetch response on this connection should not exceed."""
    outdated: bool = False
    """Whether its client must refresh its metadata before it produces."""


def subscribed_topics(protocol_type: str, subscription: bytes) -> set[str] | None:
    """Return the topics in a group member's subscription, of any version; None if malformed or not a consumer's."""
    if protocol_type != "consumer":
        return None
    try:
        return set(codec.Decoder(subscription, 2, len(subscription), False).struct(_SUBSCRIPTION)["topics"])
    except ValueError:
        return None


def snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name).lower()


@cache
def find_api(key: int, version: int) -> Api:
    """Return the message layouts of an API version. Raises `LookupError` if the broker does not support it."""
    name = NAMES.get(key)
    if name is None or not VERSIONS[name][0] <= version <= VERSIONS[name][1]:
        raise LookupError(f"version {version} of API {name or key} is not supported")
    request, response = (_DEFINITIONS[name + side] for side in ("Request", "Response"))
    flexible = _includes(request["flexibleVersions"], version)
    return Api(name, version, flexible, _field(request, version), _field(response, version))


def _includes(versions: str, version: int) -> bool:
    """Return whether a version is in a range such as `none`, `3`, `3-5` or `3+`."""
    if versions == "none":
        return False
    first, _, last = versions.replace("+", "-32767").partition("-")
    return int(first) <= version <= int(last or first)


def _field(definition: Mapping[str, Any], version: int) -> codec.Field:
    kind, default = _KINDS.get(definition["type"].removeprefix("[]"), (codec.STRUCT, None))
    array, text = definition["type"].startswith("[]"), str(definition.get("default", "")).lower()
    if array or text == "null":
        default = () if array else None
    elif text and kind <= codec.INT64:
        default = text == "true" if kind == codec.BOOL else int(text, 0)
    nullable = _includes(definition.get("nullableVersions", "none"), version)
    field = codec.Field(snake_case(definition["name"]), kind, array, nullable, default)
    for each in definition.get("fields", ()):
        if "tag" not in each:
            inner = _field(each, version)
            if _includes(each["versions"], version):
                field.fields.append(inner)
            else:
                field.absent[inner.name] = inner.default
        elif each["name"] in ("CurrentLeader", "NodeEndpoints") and _includes(each["versions"], version):
            field.tagged.append((int(each["tag"]), _field(each, version)))
    return field
