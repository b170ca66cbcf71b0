"""The APIs that list, create and delete ACLs. Any broker serves them."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from ...errors import BookKeeperError, ConfigurationError
from ...topics.access_admin import require_authorizers
from ...topics.acls import (
    Acl,
    AclFilter,
    InvalidAclError,
    Operation,
    PatternType,
    Permission,
    ResourceType,
    check_host,
)
from ..access.authorizer import CLUSTER, HOW_TO_ENABLE, Access, Authorizer
from ..encoding import wire
from ..errors import Code, KafkaError, kafka_error
from ..network.messages import Message, Request
from ..network.pacing import paced

log = logging.getLogger(__name__)

_ANY = 1
"""In a filter, the code that matches every value of an enumeration."""

_SUCCESS: Message = {"error_message": None}


class AclApis:
    """Handlers for the ACL APIs. This broker applies a change before it responds, and the others soon after."""

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer

    def _check(self, access: Access, operation: Operation) -> None:
        if not self._authorizer.enabled:
            raise KafkaError(Code.SECURITY_DISABLED, f"this broker enforces no ACLs: {HOW_TO_ENABLE}")
        access.check(operation, CLUSTER)

    async def describe_acls(self, request: Request[wire.DescribeAclsRequest]) -> Message:
        try:
            self._check(request.access, Operation.DESCRIBE)
            acls = _filter(request.body).select(await self._authorizer.refresh())
        except BookKeeperError as error:
            return _failure(error)
        resources: dict[object, list[Message]] = {}
        for acl in acls:
            resources.setdefault((acl.resource_type, acl.resource_name, acl.pattern_type), []).append(acl._asdict())
        return _SUCCESS | {"resources": [entries[0] | {"acls": entries} for entries in resources.values()]}

    async def create_acls(self, request: Request[wire.CreateAclsRequest]) -> Message:
        try:
            self._check(request.access, Operation.ALTER)
            await self._check_other_brokers()
            outcomes = await paced(_validated, request.body["creations"])
            await self._add(request.access, outcomes)
        except BookKeeperError as error:
            return {"results": [_failure(error)] * len(request.body["creations"])}
        return {"results": [_SUCCESS if isinstance(each, Acl) else each.fields() for each in outcomes]}

    async def _check_other_brokers(self) -> None:
        try:
            await require_authorizers(self._authorizer.namespace)
        except ConfigurationError as error:
            raise KafkaError(Code.SECURITY_DISABLED, str(error)) from None

    async def _add(self, access: Access, outcomes: Iterable[Acl | KafkaError]) -> None:
        await self._authorizer.store.add(valid := [each for each in outcomes if isinstance(each, Acl)])
        await self._apply(access, "added", valid)

    async def delete_acls(self, request: Request[wire.DeleteAclsRequest]) -> Message:
        try:
            self._check(request.access, Operation.ALTER)
            removed = await self._authorizer.store.remove(await paced(_filter, request.body["filters"]))
            await self._apply(request.access, "removed", (acl for acls in removed for acl in acls))
        except BookKeeperError as error:
            return {"filter_results": [_failure(error)] * len(request.body["filters"])}
        matches = await paced(lambda acls: [_SUCCESS | acl._asdict() for acl in acls], removed)
        return {"filter_results": [_SUCCESS | {"matching_acls": each} for each in matches]}

    async def _apply(self, access: Access, action: str, acls: Iterable[Acl]) -> None:
        """Log which principal created or deleted the given ACLs, and reload this broker's ACLs."""
        await paced(lambda acl: log.info("%r %s the ACL %s", access.principal, action, acl.labels()), acls)
        await self._authorizer.refresh()


def _failure(error: BookKeeperError) -> Message:
    return kafka_error(error, Code.REQUEST_TIMED_OUT).fields()


def _validated(given: wire.AclCreation) -> Acl | KafkaError:
    resource = given["resource_type"], given["resource_name"], given["resource_pattern_type"]
    try:
        acl = Acl.from_codes(given["principal"], given["operation"], *resource, given["permission_type"], given["host"])
        check_host(acl.host)
    except InvalidAclError as error:
        return KafkaError(Code.INVALID_REQUEST, str(error))
    return acl


def _filter(given: wire.DescribeAclsRequest | wire.DeleteAclsFilter) -> AclFilter:
    try:
        return AclFilter(
            given["principal_filter"],
            None if given["operation"] == _ANY else Operation(given["operation"]),
            None if given["resource_type_filter"] == _ANY else ResourceType(given["resource_type_filter"]),
            given["resource_name_filter"],
            None if given["pattern_type_filter"] == _ANY else PatternType(given["pattern_type_filter"]),
            None if given["permission_type"] == _ANY else Permission(given["permission_type"]),
            given["host_filter"],
        )
    except ValueError as error:
        raise KafkaError(Code.INVALID_REQUEST, f"invalid ACL filter: {error}") from None
