"""DescribeClientQuotas and AlterClientQuotas. Any broker serves them.

Kafka calls the user and client id of a quota its *entity*. A null name in an entity means the default, which
the metadata store keeps under the name `*` (`DEFAULT`). To Kafka, `*` is an ordinary name.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from ...errors import BookKeeperError
from ...topics.acls import Operation
from ...topics.quotas import DEFAULT, KINDS, Changes, InvalidQuotaError, QuotaKey, check_quota, sort_order
from ..access.authorizer import CLUSTER
from ..access.quotas import StoredQuotas
from ..encoding import wire
from ..errors import Code, KafkaError, kafka_error
from ..network.messages import Message, Request
from ..network.pacing import paced

log = logging.getLogger(__name__)

USER = "user"
CLIENT_ID = "client-id"
IP = "ip"

SUCCESS: Message = {"error_message": None}


class _Match(IntEnum):
    EXACT = 0
    DEFAULT = 1
    ANY = 2


class _Filter(NamedTuple):
    names: dict[str, str | None]
    """The entity types that a quota must have, each with the required name, or None for any."""
    strict: bool
    """Whether it must have no other types."""

    def matches(self, entity: dict[str, str]) -> bool:
        """Return whether the filter selects an entity, which is given as its names by entity type."""
        if self.strict and entity.keys() != self.names.keys():
            return False
        for kind, required_name in self.names.items():
            if kind not in entity:
                return False
            if required_name is not None and entity[kind] != required_name:
                return False
        return True


class QuotaApis:
    """This broker applies a change before it responds, and the others soon after."""

    def __init__(self, quotas: StoredQuotas) -> None:
        self._quotas = quotas

    async def describe_client_quotas(self, request: Request[wire.DescribeClientQuotasRequest]) -> Message:
        """Return the stored quotas of the entities that match the request's filter."""
        try:
            request.access.check(Operation.DESCRIBE_CONFIGS, CLUSTER)
            wanted = _parse_filter(request.body)
            limits = (await self._quotas.refresh()).limits
        except BookKeeperError as error:
            return kafka_error(error, Code.REQUEST_TIMED_OUT).fields() | {"entries": None}

        values_by_entity: dict[tuple[str | None, str | None], list[Message]] = defaultdict(list)
        for key in sorted(limits, key=sort_order):
            values_by_entity[key.user, key.client_id].append({"key": key.kind, "value": limits[key]})

        entries = []
        for (user, client_id), values in values_by_entity.items():
            entity = _entity(user, client_id)
            if wanted.matches(entity):
                entries.append({"entity": _encode_entity(entity), "values": values})
        return SUCCESS | {"entries": entries}

    async def alter_client_quotas(self, request: Request[wire.AlterClientQuotasRequest]) -> Message:
        """Each entity succeeds or fails on its own. The valid ones are changed in one transaction."""
        entries = request.body["entries"]
        outcomes: Sequence[Changes | KafkaError]
        try:
            request.access.check(Operation.ALTER_CONFIGS, CLUSTER)
            outcomes = await _validate(entries)
            changes = _merge_valid(outcomes)
            if changes and not request.body["validate_only"]:
                await self._quotas.store.change(changes)
                await self._quotas.refresh()  # so that they apply here before the client gets its response
                log.info("%r changed %d quotas", request.access.principal, len(changes))
        except BookKeeperError as error:  # a missing permission or a failure of the store fails every entry
            outcomes = [kafka_error(error, Code.REQUEST_TIMED_OUT)] * len(entries)

        results = []
        for entry, outcome in zip(entries, outcomes, strict=True):
            status = outcome.fields() if isinstance(outcome, KafkaError) else SUCCESS
            results.append(status | {"entity": entry["entity"]})
        return {"entries": results}


def _merge_valid(outcomes: Sequence[Changes | KafkaError]) -> dict[QuotaKey, float | None]:
    """Return the changes of all entries that were not refused."""
    changes: dict[QuotaKey, float | None] = {}
    for outcome in outcomes:
        if not isinstance(outcome, KafkaError):
            changes.update(outcome)
    return changes


def _entity(user: str | None, client_id: str | None) -> dict[str, str]:
    """Return a quota's names by entity type. None means that the quota does not have that type."""
    names = {USER: user, CLIENT_ID: client_id}
    return {kind: name for kind, name in names.items() if name is not None}


def _encode_entity(entity: dict[str, str]) -> list[Message]:
    return [{"entity_type": kind, "entity_name": None if name == DEFAULT else name} for kind, name in entity.items()]


def _parse_filter(body: wire.DescribeClientQuotasRequest) -> _Filter:
    """Return the filter of a DescribeClientQuotas request. Raises `KafkaError` with the code that Kafka gives.

    As in Kafka, a filter may ask for the entity type `ip`. It matches nothing, because this broker has no such quotas.
    """
    names: dict[str, str | None] = {}
    for component in body["components"]:
        kind = component["entity_type"]
        if not kind or kind in names:
            raise KafkaError(Code.INVALID_REQUEST, "a filter's entity types must be distinct, and not empty")
        if kind not in (USER, CLIENT_ID, IP):
            raise KafkaError(Code.UNSUPPORTED_VERSION, f"the entity type must be {USER} or {CLIENT_ID}")
        names[kind] = _required_name(component["match_type"], component["match"])
    if IP in names and len(names) > 1:
        raise KafkaError(Code.INVALID_REQUEST, f"a filter cannot combine the entity type {IP} with others")
    return _Filter(names, body["strict"])


def _required_name(match_type: int, name: str | None) -> str | None:
    """Return the stored name that one component of a filter matches, or None for any. Raises `KafkaError`."""
    if match_type == _Match.EXACT and name is not None:
        if name == DEFAULT:  # the stored name of the default, which an exact match must not find
            return ""  # matches nothing, because no quota has an empty name
        return name
    if match_type == _Match.DEFAULT and name is None:
        return DEFAULT
    if match_type == _Match.ANY and name is None:
        return None
    raise KafkaError(Code.INVALID_REQUEST, "a filter needs a name for an exact match, and none for a default or any")


async def _validate(entries: Sequence[wire.EntryData]) -> list[Changes | KafkaError]:
    """Return each entry's changes, or why it is refused."""
    # An entity is a set of (entity type, name) pairs, which a request may list in any order.
    identities = [frozenset(tuple(part.values()) for part in entry["entity"]) for entry in entries]
    counts = Counter(identities)

    def validate(index: int) -> Changes | KafkaError:
        if counts[identities[index]] > 1:
            return KafkaError(Code.INVALID_REQUEST, "the request names this entity twice")
        try:
            return _parse_changes(entries[index])
        except InvalidQuotaError as error:
            return KafkaError(Code.INVALID_REQUEST, str(error))

    return await paced(validate, range(len(entries)))


def _parse_changes(entry: wire.EntryData) -> Changes:
    """Return the new limit for each quota that an entry changes, or None to remove it. Raises `InvalidQuotaError`."""
    user, client_id = _parse_entity(entry)
    changes: dict[QuotaKey, float | None] = {}
    for operation in entry["ops"]:
        key = QuotaKey(user, client_id, operation["key"])
        if key in changes:
            raise InvalidQuotaError(f"the request changes {key.kind!r:.100} twice")
        if not operation["remove"]:
            check_quota(key, operation["value"])
            changes[key] = operation["value"]
        elif key.kind in KINDS:  # as in Kafka, removing any other kind succeeds
            changes[key] = None
    return changes


def _parse_entity(entry: wire.EntryData) -> tuple[str | None, str | None]:
    """Return an entry's user and client id, each None if its entity lacks that type. Raises `InvalidQuotaError`."""
    names: dict[str, str] = {}
    for part in entry["entity"]:
        entity_type = part["entity_type"]
        name = part["entity_name"]
        if entity_type not in (USER, CLIENT_ID):
            raise InvalidQuotaError(f"this broker has quotas only for the entity types {USER} and {CLIENT_ID}")
        if name == DEFAULT:  # the client means an ordinary name, but the store would take it for the default
            raise InvalidQuotaError(f"{DEFAULT} is no wildcard in Kafka's API: use --entity-default, or a null name")
        names[entity_type] = DEFAULT if name is None else name
    user = names.get(USER)
    client_id = names.get(CLIENT_ID)
    _check_names(user, client_id)
    return user, client_id


def _check_names(user: str | None, client_id: str | None) -> None:
    """Raise `InvalidQuotaError` if an entity has an invalid name, or none at all."""
    any_valid_kind = KINDS[0]  # `check_quota` takes a whole key, and checks its kind too
    check_quota(QuotaKey(user, client_id, any_valid_kind), limit=None)
