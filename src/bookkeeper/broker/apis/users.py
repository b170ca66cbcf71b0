"""The APIs that list and change the stored SCRAM credentials. Any broker serves them."""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from typing import NamedTuple

from ...errors import BookKeeperError
from ...topics.acls import Operation
from ...topics.credentials import ByUser, Credential, InvalidCredentialError, check_credential, check_name
from ..access.authorizer import CLUSTER
from ..access.sasl import StoredUsers
from ..encoding import wire
from ..errors import Code, KafkaError, kafka_error
from ..network.messages import Message, Request
from ..network.pacing import paced

log = logging.getLogger(__name__)

_MECHANISMS = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}
_CODES = {name: code for code, name in _MECHANISMS.items()}

_SUCCESS: Message = {"error_message": None}


class _Change(NamedTuple):
    mechanism: str
    credential: Credential | None
    """None deletes it."""


class UserApis:
    """Handlers for the SCRAM APIs. This broker applies a change before it responds, and the others soon after."""

    def __init__(self, users: StoredUsers) -> None:
        self._users = users

    async def describe_user_scram_credentials(
        self, request: Request[wire.DescribeUserScramCredentialsRequest]
    ) -> Message:
        try:
            request.access.check(Operation.DESCRIBE, CLUSTER)
            stored = await self._users.refresh()
        except BookKeeperError as error:
            return kafka_error(error, Code.REQUEST_TIMED_OUT).fields()
        infos: dict[str, list[Message]] = defaultdict(list)
        for (name, mechanism), credential in sorted(stored.items()):
            infos[name].append({"mechanism": _CODES[mechanism], "iterations": credential.iterations})
        wanted = Counter([each["name"] for each in request.body["users"] or ()] or [*infos])

        def describe(name: str) -> Message:
            if wanted[name] > 1:
                return {"user": name} | KafkaError(Code.DUPLICATE_RESOURCE, "the request names the user twice").fields()
            if name not in infos:
                return {"user": name} | KafkaError(
                    Code.RESOURCE_NOT_FOUND, "the user has no stored credential"
                ).fields()
            return _SUCCESS | {"user": name, "credential_infos": infos[name]}

        return _SUCCESS | {"results": await paced(describe, wanted)}

    async def alter_user_scram_credentials(self, request: Request[wire.AlterUserScramCredentialsRequest]) -> Message:
        """As in Kafka, a request can make one change per user, and each user succeeds or fails on its own."""
        deletions, upsertions = request.body["deletions"], request.body["upsertions"]
        changes: dict[str, _Change | KafkaError] = {}

        def plan(name: str, change: _Change | KafkaError) -> None:
            if isinstance(changes.get(name), _Change):
                changes[name] = KafkaError(Code.DUPLICATE_RESOURCE, "a request can change only one credential per user")
            changes.setdefault(name, change)

        def plan_deletion(each: wire.ScramCredentialDeletion) -> None:
            change = _validated(each["name"], each["mechanism"], None)
            if isinstance(change, _Change) and (each["name"], change.mechanism) not in stored:
                change = KafkaError(
                    Code.RESOURCE_NOT_FOUND, f"the user has no stored credential for {change.mechanism}"
                )
            plan(each["name"], change)

        async def apply(old: ByUser) -> ByUser:
            valid = {
                (name, each.mechanism): each.credential for name, each in changes.items() if isinstance(each, _Change)
            }
            return {key: each for key, each in {**old, **valid}.items() if each is not None}

        try:
            request.access.check_user_administration()
            stored = await self._users.refresh()
            await paced(plan_deletion, deletions)
            await paced(lambda each: plan(each["name"], _validated(each["name"], each["mechanism"], each)), upsertions)
            await self._users.store.update(apply)
            await self._users.refresh()
        except BookKeeperError as error:
            names = [each["name"] for each in deletions] + [each["name"] for each in upsertions]
            changes = dict.fromkeys(names, kafka_error(error, Code.REQUEST_TIMED_OUT))

        def result(name: str) -> Message:
            if isinstance(change := changes[name], KafkaError):
                return {"user": name} | change.fields()
            action = "deleted" if change.credential is None else "set"
            log.info("%r %s the %s credential of %r", request.access.principal, action, change.mechanism, name)
            return _SUCCESS | {"user": name}

        return {"results": await paced(result, changes)}


def _validated(name: str, code: int, given: wire.ScramCredentialUpsertion | None) -> _Change | KafkaError:
    try:
        check_name(name)
        if (mechanism := _MECHANISMS.get(code)) is None:
            return KafkaError(Code.UNSUPPORTED_SASL_MECHANISM, f"the mechanism must be {' or '.join(_CODES)}")
        if given is None:
            return _Change(mechanism, None)
        if not given["salted_password"]:
            raise InvalidCredentialError("the salted password is empty")
        salted, salt = bytes(given["salted_password"]), bytes(given["salt"])
        check_credential(credential := Credential.from_salted(mechanism, salted, salt, given["iterations"]))
    except InvalidCredentialError as error:
        return KafkaError(Code.UNACCEPTABLE_CREDENTIAL, str(error))
    return _Change(mechanism, credential)
