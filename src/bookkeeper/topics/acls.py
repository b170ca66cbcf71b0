"""Kafka's access control lists (ACLs), and the record that stores them (spec broker §8).

Only brokers enforce them. The enumerations have the values of Kafka's protocol, which are also the stored ones.

Release 0.3.0 stored address ranges but never matched them. So that an upgrade grants nothing, a range allows access
only once it is *confirmed*, by being added again. A record with confirmed ranges has a format that 0.3.0 refuses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Any, NamedTuple

from ..errors import InvalidArgumentError, StreamMetadataError
from ..record_format import RecordFormat, Style
from ..streams.formats.label import Action
from .access_lists import AccessList
from .errors import TopicError, TopicLimitError
from .hosts import is_range, parse_range
from .lists import Keyed
from .topic import DIRECTORY

if TYPE_CHECKING:
    from ..streams.operations import Streams

CLUSTER_NAME = "kafka-cluster"
WILDCARD = "*"

AUTHORIZER_ADVICE = (
    "authorizer.class.name=StandardAuthorizer, which a node takes with the prefix `broker.`. Clients that no ACL "
    "allows are then denied, so first list them in super.users (docs/deployments/secure-broker.md)"
)

MAX_BYTES = 700_000
MAX_TEXT = 1000
"""The most characters in a resource name, principal or host."""
MAX_MATCHES = 100_000
"""The most ACLs that one removal reports. Overlapping filters report an ACL several times."""


class InvalidAclError(TopicError, InvalidArgumentError):
    """A field of an ACL is invalid."""


class _Labelled(IntEnum):
    @property
    def label(self) -> str:
        """The name as Kafka's manual spells it, such as `DescribeConfigs`."""
        return self.name.title().replace("_", "")


class ResourceType(_Labelled):
    """Kafka's ACL resource types. Only TOPIC, GROUP and CLUSTER ACLs take effect; the others are merely stored."""

    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5
    DELEGATION_TOKEN = 6
    USER = 7


class PatternType(_Labelled):
    """Whether an ACL gives a resource's full name or a prefix. The literal name `*` matches every name."""

    MATCH = 2
    """Only in a filter: selects all ACLs that apply to the resource of that name."""
    LITERAL = 3
    PREFIXED = 4


class Operation(_Labelled):
    """The operations that an ACL can allow or deny."""

    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12
    CREATE_TOKENS = 13
    DESCRIBE_TOKENS = 14
    TWO_PHASE_COMMIT = 15


class Permission(_Labelled):
    """The effect of an ACL. A denial overrides any ACL that allows the operation."""

    DENY = 2
    ALLOW = 3


OPERATIONS = {
    kind: [Operation[name] for name in names.split()]
    for kind, names in {
        ResourceType.TOPIC: "READ WRITE CREATE DELETE ALTER DESCRIBE DESCRIBE_CONFIGS ALTER_CONFIGS",
        ResourceType.GROUP: "READ DELETE DESCRIBE DESCRIBE_CONFIGS ALTER_CONFIGS",
        ResourceType.CLUSTER: "CREATE ALTER DESCRIBE CLUSTER_ACTION DESCRIBE_CONFIGS ALTER_CONFIGS IDEMPOTENT_WRITE",
        ResourceType.TRANSACTIONAL_ID: "WRITE DESCRIBE",
    }.items()
}
"""The operations that Kafka defines for each kind of resource that the broker has."""


class Acl(NamedTuple):
    """Allows or denies one operation on some resources to a principal, such as `User:alice`."""

    principal: str
    operation: Operation
    resource_type: ResourceType
    resource_name: str
    pattern_type: PatternType = PatternType.LITERAL
    permission_type: Permission = Permission.ALLOW
    host: str = WILDCARD
    """The client's IP address, or a range such as `10.0.0.0/8`."""

    @classmethod
    def from_codes(
        cls, principal: str, operation: int, kind: int, name: str, pattern: int, permission: int, host: str
    ) -> Acl:
        """Build and validate an ACL from the numbers of Kafka's protocol. Raises `InvalidAclError`."""
        if not name or pattern == PatternType.MATCH:
            raise InvalidAclError("an ACL needs a literal or prefixed resource name: use * for all resources")
        if max(len(name), len(principal), len(host)) > MAX_TEXT:
            raise InvalidAclError(f"a resource name, principal or host can have at most {MAX_TEXT} characters")
        if kind == ResourceType.CLUSTER and name != CLUSTER_NAME:
            raise InvalidAclError(f"the cluster's resource name must be {CLUSTER_NAME}")
        if ":" not in principal:
            raise InvalidAclError(f"the principal {principal!r} has no type: expected User:NAME")
        try:
            (principal + name + host).encode()  # a command line can contain bytes that are not UTF-8
            resource = ResourceType(kind), name, PatternType(pattern)
            return cls(principal, Operation(operation), *resource, Permission(permission), host)
        except ValueError as error:
            raise InvalidAclError(f"invalid ACL: {error}") from None

    def applies_to(self, name: str) -> bool:
        """Return whether the ACL's name or prefix covers a resource of its type."""
        if self.pattern_type == PatternType.PREFIXED:
            return name.startswith(self.resource_name)
        return self.resource_name in (name, WILDCARD)

    def labels(self) -> dict[str, str]:
        """Return the fields as text, for output."""
        return {name: str(getattr(value, "label", value)) for name, value in self._asdict().items()}


def check_host(host: str) -> None:
    """Raise `InvalidAclError` unless a new ACL may have this host. Stored ones may have any."""
    if not host:
        raise InvalidAclError("an ACL needs a host: use * for all hosts")
    if is_range(host) and parse_range(host) is None:
        raise InvalidAclError(f"the host {host!r} is not an address range such as 10.0.0.0/8 or 2001:db8::/32")


class StoredAcls(NamedTuple):
    """The contents of the record."""

    acls: frozenset[Acl] = frozenset()
    confirmed: frozenset[Acl] = frozenset()
    """Those of `acls` with an address range that a release after 0.3.0 has added."""

    @property
    def unconfirmed(self) -> frozenset[Acl]:
        """The ACLs with an address range that release 0.3.0 stored."""
        return frozenset(acl for acl in self.acls if is_range(acl.host)) - self.confirmed

    @property
    def inert(self) -> frozenset[Acl]:
        """The ACLs with an address range that match no client."""
        return frozenset(
            acl for acl in self.unconfirmed if acl.permission_type == Permission.ALLOW or not parse_range(acl.host)
        )

    def without(self, acls: Iterable[Acl]) -> StoredAcls:
        kept = self.acls.difference(acls)
        return StoredAcls(kept, self.confirmed & kept)


class AclFilter(NamedTuple):
    """Selects the ACLs that match every filter field that is not None. `*` is matched literally, not as a wildcard."""

    principal: str | None = None
    operation: Operation | None = None
    resource_type: ResourceType | None = None
    resource_name: str | None = None
    pattern_type: PatternType | None = None
    permission_type: Permission | None = None
    host: str | None = None

    def select(self, acls: Iterable[Acl]) -> list[Acl]:
        if self.pattern_type == PatternType.MATCH:
            applying = (acl for acl in acls if self.resource_name is None or acl.applies_to(self.resource_name))
            return self._replace(resource_name=None, pattern_type=None).select(applying)
        for index, wanted in enumerate(self):
            if wanted is not None:
                acls = [acl for acl in acls if acl[index] == wanted]
        return sorted(acls)


class Acls:
    """The ACLs of a namespace. Changes are atomic. Calls raise `StreamMetadataError` and `MetadataError`."""

    def __init__(self, namespace: Streams) -> None:
        self.path = f"{namespace.path}/{DIRECTORY}/acls"
        self._namespace = namespace
        self._record = AclList(namespace)
        self._updating = asyncio.Lock()

    async def read(self) -> frozenset[Acl]:
        return (await read_stored(self)).acls

    async def add(self, acls: Iterable[Acl]) -> None:
        """Store the ACLs that do not exist yet. Raises `InvalidAclError` and `TopicLimitError`."""
        valid = {Acl.from_codes(*acl) for acl in acls}
        for acl in valid:
            check_host(acl.host)
        ranges = {acl for acl in valid if is_range(acl.host)}

        async def change(stored: StoredAcls) -> StoredAcls:
            return StoredAcls(stored.acls | valid, stored.confirmed | ranges)

        await self._update(change)

    async def remove(self, filters: Sequence[AclFilter]) -> list[list[Acl]]:
        """Delete the ACLs that match any filter, and return a list of matches per filter. Raises `TopicLimitError`."""
        selected: list[list[Acl]] = []

        async def change(stored: StoredAcls) -> StoredAcls:
            selected.clear()
            matches = 0
            for each in filters:
                selected.append(each.select(stored.acls))
                if (matches := matches + len(selected[-1])) > MAX_MATCHES:
                    raise TopicLimitError(f"the filters have more than {MAX_MATCHES:,} matches: use fewer filters")
                await asyncio.sleep(0)
            return stored.without(acl for acls in selected for acl in acls)

        await self._update(change)
        return selected

    async def discard(self, acls: Iterable[Acl]) -> None:
        """Remove exactly these ACLs, if they exist."""
        unwanted = set(acls)

        async def change(stored: StoredAcls) -> StoredAcls:
            return stored.without(unwanted)

        await self._update(change)

    async def _update(self, change: Callable[[StoredAcls], Awaitable[StoredAcls]]) -> None:
        async with self._updating:
            await self._record.update(change)


async def read_stored(store: Acls) -> StoredAcls:
    """Read the ACLs, with the state of their address ranges. Raises `StreamMetadataError` and `MetadataError`."""
    return await store._record.read()


_Rows = dict[str, list[tuple[int, int, str, int, int, str]]]
"""By principal, the other fields of each ACL."""


class _Stored(NamedTuple):
    v: int
    acls: _Rows
    ranges: _Rows | None = None
    """The confirmed address ranges. Version 2 has them, and version 1 does not."""


_FORMAT = RecordFormat(
    _Stored,
    "ACLs",
    Style.COMPACT,
    StreamMetadataError,
    optional=["ranges"],
    closed=True,
    latest=2,
    remedy="upgrade if a newer release wrote them, or delete that record and add them again",
)


class AclList(AccessList[StoredAcls]):
    """The stored form of a namespace's ACLs."""

    action = Action.ACLS

    def __init__(self, namespace: Streams) -> None:
        super().__init__(namespace, "acls", StoredAcls())

    def revokes(self, key: tuple[Any, ...], *, existed: bool, exists: bool) -> bool:  # noqa: ARG002
        return exists == (Acl.from_codes(*key).permission_type is Permission.DENY)

    def _rows(self, value: StoredAcls) -> Keyed:
        return {acl: acl in value.confirmed for acl in value.acls}

    def _value(self, rows: Keyed) -> StoredAcls:
        return StoredAcls(frozenset(rows), frozenset(acl for acl, confirmed in rows.items() if confirmed))

    def _parse(self, data: bytes) -> StoredAcls:
        with _FORMAT.decoding(data, self.path) as stored:
            if (stored.v == 2) != (stored.ranges is not None):
                raise ValueError(f"the fields do not match format version {stored.v}")
            confirmed = _from_rows(stored.ranges or {})
            return StoredAcls(_from_rows(stored.acls) | confirmed, confirmed)

    def _encode_bucket(self, rows: Keyed) -> Sequence[bytes]:
        return [self._encode(self._value(rows))]

    def _encode(self, value: StoredAcls) -> bytes:
        ranges = _to_rows(value.confirmed) or None
        return _FORMAT.encode(_Stored(2 if ranges else 1, _to_rows(value.acls - value.confirmed), ranges))

    def _check_size(self, value: StoredAcls) -> None:
        if len(self._encode(value)) > MAX_BYTES:
            raise TopicLimitError(f"the ACLs would exceed {MAX_BYTES:,} bytes: replace literal names by prefixes")


def _from_rows(by_principal: _Rows) -> frozenset[Acl]:
    return frozenset(Acl.from_codes(principal, *row) for principal, rows in by_principal.items() for row in rows)


def _to_rows(acls: Iterable[Acl]) -> _Rows:
    rows: _Rows = {}
    for acl in sorted(acls):
        rows.setdefault(acl.principal, []).append(acl[1:])
    return rows
