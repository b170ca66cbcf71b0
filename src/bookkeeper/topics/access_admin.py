"""`Namespace.acls` and `Namespace.users`: who may log in to the brokers, and what they may do.

Both change the metadata store directly, so they need no broker and no ACL restricts them.

A call that takes access away returns only once a restore of the metadata cannot undo that. Otherwise it raises
`ServiceUnavailable`: the change is then in effect, and repeating the call finishes the work.
"""

from __future__ import annotations

import builtins
from collections.abc import Iterable
from typing import NamedTuple

from ..errors import ConfigurationError, NotFoundError
from ..streams.operations import Streams
from .acls import (
    AUTHORIZER_ADVICE,
    OPERATIONS,
    WILDCARD,
    Acl,
    AclFilter,
    Acls,
    InvalidAclError,
    Operation,
    PatternType,
    read_stored,
)
from .credentials import (
    HASHES,
    MAX_ITERATIONS,
    MIN_ITERATIONS,
    ByUser,
    Credential,
    Credentials,
    InvalidCredentialError,
    check_name,
)
from .hosts import parse_address, parse_range
from .members import read_brokers


def check_effective(acl: Acl) -> None:
    """Raise `InvalidAclError` for an ACL that Kafka's API accepts although it would never match a request."""
    kind = acl.resource_type
    if not acl.principal.startswith("User:") or acl.principal == "User:":
        raise InvalidAclError(f"--principal expects User:NAME, not {acl.principal!r}")
    if acl.operation not in (valid := [*OPERATIONS.get(kind, ()), Operation.ALL]):
        labels = ", ".join(each.label for each in valid)
        raise InvalidAclError(f"a {kind.name.lower()} has no operation {acl.operation.label}: use {labels}")
    if WILDCARD in acl.resource_name and (acl.resource_name, acl.pattern_type) != (WILDCARD, PatternType.LITERAL):
        raise InvalidAclError(
            "* is a wildcard only as a whole, literal name: for a prefix, omit it and pass --prefixed"
        )
    if not (acl.host == WILDCARD or parse_address(acl.host) or parse_range(acl.host)):
        raise InvalidAclError(f"--host expects an IP address, a range such as 10.0.0.0/8, or *, not {acl.host!r}")


async def require_authorizers(namespace: Streams) -> None:
    """Raise `ConfigurationError` while a broker runs that would stop serving because of a new ACL."""
    if lacking := [node.address for node in (await read_brokers(namespace)).values() if not node.acls]:
        raise ConfigurationError(
            f"the brokers at {', '.join(lacking)} have no authorizer, so they would not enforce the ACL. Restart "
            f"`localbookie` with --broker only after you have added it. Restart other brokers with {AUTHORIZER_ADVICE}"
        )


class AclAdmin:
    """The ACLs that brokers enforce on Kafka clients. Each change is atomic."""

    def __init__(self, namespace: Streams) -> None:
        self._namespace = namespace
        self._store = Acls(namespace)

    async def list(self, *filters: AclFilter) -> builtins.list[Acl]:
        """Return the ACLs that match any of the filters, or all ACLs, in order."""
        stored = await self._store.read()
        return sorted({acl for each in filters or [AclFilter()] for acl in each.select(stored)})

    async def add(self, acls: Iterable[Acl]) -> None:
        """Store the ACLs that do not exist yet.

        Raises `InvalidAclError`, also for an ACL that could never match a request; `TopicLimitError`;
        `ConfigurationError` while a broker without an authorizer is running.
        """
        valid = [Acl.from_codes(*acl) for acl in acls]
        for acl in valid:
            check_effective(acl)
        if valid:
            await require_authorizers(self._namespace)
        await self._store.add(valid)

    async def remove(self, acls: Iterable[Acl]) -> None:
        """Remove exactly these ACLs, such as the result of `list`, if they exist."""
        await self._store.discard(acls)

    async def inert(self) -> builtins.list[Acl]:
        """Return the ACLs whose address range matches no client, because release 0.3.0 stored it. Add them again."""
        return sorted((await read_stored(self._store)).inert)

    async def unenforced_at(self) -> builtins.list[str]:
        """Return the addresses of the running brokers that ignore ACLs, because they have no authorizer."""
        return [node.address for node in (await read_brokers(self._namespace)).values() if not node.acls]


class StoredUser(NamedTuple):
    """A user's stored credential for one SASL mechanism, without its secrets."""

    user: str
    mechanism: str
    iterations: int


class UserAdmin:
    """The users that log in to the brokers with a stored password. Those in a broker's users file are not included."""

    def __init__(self, namespace: Streams) -> None:
        self._namespace = namespace
        self._store = Credentials(namespace)

    async def list(self) -> builtins.list[StoredUser]:
        """Return the users by name, once for each mechanism."""
        return [StoredUser(*key, each.iterations) for key, each in sorted((await self._store.read()).items())]

    async def set_password(self, name: str, password: bytes, *, iterations: int = MIN_ITERATIONS) -> None:
        """Add a user, or change its password for all mechanisms. Only salted hashes are stored.

        Raises `InvalidCredentialError`, `TopicLimitError`.
        """
        check_name(name)
        if not isinstance(password, bytes) or not password:
            raise InvalidCredentialError("a password must be bytes, and not empty")
        if not MIN_ITERATIONS <= iterations <= MAX_ITERATIONS:
            raise InvalidCredentialError(f"a credential needs {MIN_ITERATIONS} to {MAX_ITERATIONS} iterations")
        new = {(name, each): Credential.from_password(each, password, self._salt(), iterations) for each in HASHES}

        async def change(stored: ByUser) -> ByUser:
            return {**stored, **new}

        await self._store.update(change)

    async def delete(self, name: str) -> None:
        """Delete a user. Its ACLs and its open connections remain. Raises `NotFoundError`."""

        async def change(stored: ByUser) -> ByUser:
            return {key: each for key, each in stored.items() if key[0] != name}

        known = {*await self._store.read(), *await self._store.unsaved()}
        if all(user != name for user, _ in known):
            raise NotFoundError(f"there is no stored user {name!r}: see `bookkeeper user list`")
        await self._store.update(change)

    def _salt(self) -> bytes:
        """Return 32 bytes from the runtime's unpredictable source."""
        uuid = self._namespace.context.runtime.uuid
        return bytes.fromhex((uuid() + uuid()).replace("-", ""))

    async def ignored_at(self) -> builtins.list[str]:
        """Return an empty list, because every broker that can run beside this release accepts stored users."""
        return []
