"""Decides what a client may do, by the rules of Kafka's StandardAuthorizer (spec broker §8).

Each request carries its client's `Access`. A handler checks it before looking a resource up, so that a denial does not
reveal whether the resource exists. Sets of operations are bit masks, as in Kafka's protocol.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Container, Iterable
from contextlib import aclosing
from ipaddress import ip_network

from ... import Namespace
from ...errors import ConfigurationError, StreamMetadataError
from ...topics.acls import (
    AUTHORIZER_ADVICE,
    CLUSTER_NAME,
    OPERATIONS,
    WILDCARD,
    Acl,
    Acls,
    Operation,
    PatternType,
    Permission,
    ResourceType,
    StoredAcls,
    read_stored,
)
from ...topics.hosts import parse_address, parse_range
from ..config import BrokerConfiguration
from ..errors import Code, KafkaError

log = logging.getLogger(__name__)

HOW_TO_ENABLE = "set authorizer.class.name, or on a node broker.authorizer.class.name"

UNENFORCED = (
    f"the namespace has ACLs, and this broker would not enforce them: remove them with `bookkeeper acl remove`, or "
    f"set {AUTHORIZER_ADVICE}"
)

TOPIC, GROUP, CLUSTER = ResourceType.TOPIC, ResourceType.GROUP, ResourceType.CLUSTER

MAX_CACHED_DECISIONS = 50_000
LONG_NAME = 256
"""Longer resource names are not cached, and are cut off in messages."""

LOG_SECONDS, MAX_LOGGED = 60.0, 200
"""In each such period, this many different denials are logged as warnings, and the rest at the debug level."""

_EVERYTHING = -1
_IMPLIED = {
    **dict.fromkeys([Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER], Operation.DESCRIBE),
    Operation.ALTER_CONFIGS: Operation.DESCRIBE_CONFIGS,
}
"""Allowing an operation also allows this one. Denying it implies nothing."""

_Client = tuple[str, str]
"""A principal and a host."""


def _canonical_host(host: str) -> str:
    """Return one spelling for each IP address. Java writes IPv6 addresses in full, and Python abbreviates them."""
    return str(parse_address(host) or host)


class AclIndex:
    """A fixed set of ACLs, indexed so that the cost of a decision does not grow with their number.

    With `allow_unlisted`, everyone may use a resource to which no ACL applies. The ACLs in `inert` match no client,
    but still apply to their resources in that sense.
    """

    def __init__(self, acls: Iterable[Acl] = (), allow_unlisted: bool = False, inert: Container[Acl] = ()) -> None:
        self._allow_unlisted = allow_unlisted
        self._patterns: dict[tuple[ResourceType, PatternType, str], dict[_Client, list[Acl]]] = {}
        self._writers: dict[_Client, list[Acl]] = defaultdict(list)
        self._range_lengths: dict[int, set[int]] = {4: set(), 6: set()}
        """The prefix lengths of the address ranges, by IP version."""
        for acl in acls:
            clients = self._patterns.setdefault((acl.resource_type, acl.pattern_type, acl.resource_name), {})
            if acl in inert:
                continue
            if network := parse_range(acl.host):
                self._range_lengths[network.version].add(network.prefixlen)
            client = acl.principal, str(network or _canonical_host(acl.host))
            clients.setdefault(client, []).append(acl)
            if acl.resource_type == TOPIC and acl.operation in (Operation.WRITE, Operation.ALL):
                self._writers[client].append(acl)
        self._prefix_lengths = {len(name) for _, pattern, name in self._patterns if pattern == PatternType.PREFIXED}
        self._decisions: dict[tuple[_Client, ResourceType, str], int] = {}

    def _aliases(self, client: _Client) -> list[_Client]:
        """Return the principals and hosts by which an ACL can name a client."""
        hosts = [client[1], WILDCARD]
        if address := parse_address(client[1]):
            lengths = self._range_lengths[address.version]
            hosts += [str(ip_network((address, length), strict=False)) for length in lengths]
        return [(principal, host) for principal in (client[0], "User:*") for host in hosts]

    def operations(self, client: _Client, kind: ResourceType, name: str) -> int:
        """Return the operations that a client may perform on a resource."""
        if (allowed := self._decisions.get(key := (client, kind, name))) is None:
            allowed = self._decide(client, kind, name)
            if len(self._decisions) >= MAX_CACHED_DECISIONS:
                self._decisions.clear()
            if len(name) <= LONG_NAME:
                self._decisions[key] = allowed
        return allowed

    def _decide(self, client: _Client, kind: ResourceType, name: str) -> int:
        patterns = [(kind, PatternType.LITERAL, name), (kind, PatternType.LITERAL, WILDCARD)]
        patterns += [(kind, PatternType.PREFIXED, name[:length]) for length in self._prefix_lengths]
        if not (listed := [self._patterns[each] for each in patterns if each in self._patterns]):
            return _EVERYTHING if self._allow_unlisted else 0
        allowed = denied = 0
        for acl in (acl for each in self._aliases(client) for clients in listed for acl in clients.get(each, ())):
            operations = _EVERYTHING if acl.operation == Operation.ALL else 1 << acl.operation
            if acl.permission_type == Permission.DENY:
                denied |= operations
            else:
                allowed |= operations | 1 << _IMPLIED.get(acl.operation, acl.operation)
        return allowed & ~denied

    def may_write_some_topic(self, client: _Client) -> bool:
        """Return whether the ACLs let a client write to at least one topic name, even if no such topic exists."""
        other = "\0"  # stands for a name, or the rest of one, that no ACL mentions
        acls = (acl for each in self._aliases(client) for acl in self._writers.get(each, ()))
        names = [other, *(acl.resource_name + other * (acl.pattern_type == PatternType.PREFIXED) for acl in acls)]
        return any(self.operations(client, TOPIC, name) >> Operation.WRITE & 1 for name in names)


class Authorizer:
    """A broker's copy of the stored ACLs, and its log and counts of denials.

    A broker without an authorizer follows the ACLs too, because it must serve nobody once there are any.
    """

    def __init__(self, namespace: Namespace, config: BrokerConfiguration) -> None:
        self.enabled = config.authorizer_class_name is not None
        self.super_users = config.super_principals()
        self.store = Acls(namespace)
        self.acls: frozenset[Acl] | None = None
        """None while the ACLs are not loaded or cannot be decoded. Only super users have access then."""
        self.index = AclIndex()
        self.denials: Counter[tuple[ResourceType, Operation]] = Counter()
        self.unenforced = asyncio.Event()
        """Set while there are ACLs although they are not `enabled`. Every request is denied then."""
        self._stored: StoredAcls | None = None
        self._namespace = namespace
        self._allow_unlisted = config.allow_everyone_if_no_acl_found
        self._refreshing = asyncio.Lock()
        self._logged: set[str] = set()
        self._log_period = 0.0

    async def start(self) -> None:
        """Load the ACLs. Raises `ConfigurationError`, `StreamMetadataError` and `MetadataError`."""
        await self.refresh()
        if self.unenforced.is_set():
            raise ConfigurationError(UNENFORCED)
        if self.enabled:
            if not (self.acls or self.super_users or self._allow_unlisted):
                log.warning("there are no ACLs and no super.users, so all clients are denied: see `bookkeeper acl add`")
        elif self.super_users:
            log.warning("super.users restricts only changes of credentials, because authorizer.class.name is not set")

    async def follow(self) -> None:
        """Apply each change of the stored ACLs, until cancelled."""
        async with aclosing(self._namespace.context.tree.watch(self.store.path)) as changes:
            async for _ in changes:
                await self.refresh()

    async def refresh(self) -> frozenset[Acl]:
        """Reload and return the ACLs. Reads take turns, so that an older result never replaces a newer one."""
        async with self._refreshing:
            try:
                stored = await read_stored(self.store)
            except StreamMetadataError:
                self._stored, self.acls, self.index = None, None, AclIndex()
                self._note_acls(exist=True)
                raise
            if stored is not self._stored:
                self._stored, self.acls = stored, stored.acls
                self.index = AclIndex(stored.acls, self._allow_unlisted, stored.inert) if self.enabled else AclIndex()
                self._note_acls(exist=bool(stored.acls))
            return stored.acls

    def _note_acls(self, *, exist: bool) -> None:
        if exist and not self.enabled:
            self.unenforced.set()
        else:
            self.unenforced.clear()

    @property
    def namespace(self) -> Namespace:
        return self._namespace

    @property
    def version(self) -> object:
        """A value that changes whenever a decision may."""
        return self.index, self._namespace.context.gate.new_topics

    def is_closed(self, kind: ResourceType, name: str) -> bool:
        """Return whether this is a topic that a restore has brought back without the ACLs that protected it."""
        return name in self._namespace.context.gate.new_topics and kind == TOPIC

    def deny(self, client: _Client, operation: Operation, kind: ResourceType, name: str) -> KafkaError:
        """Count and log a denial, and return the client's error."""
        self.denials[kind, operation] += 1
        text = f"{client[0]!r} at {client[1]} is denied {operation.label} on {kind.label} {name[:LONG_NAME]!r}"
        if self.is_closed(kind, name):
            text += ", which is newer than the restored ACLs: review them, then run `bookkeeper metadata resume-gc`"
        elif self.unenforced.is_set():
            text += f", because {UNENFORCED}"
        if (period := self._namespace.context.runtime.now() // LOG_SECONDS) != self._log_period:
            self._log_period, self._logged = period, set()
        if is_new := text not in self._logged and len(self._logged) < MAX_LOGGED:
            self._logged.add(text)
        log.log(logging.WARNING if is_new else logging.DEBUG, "%s", text)
        # The client may have given a topic's id, and must not learn its name.
        message = f"{client[0]} needs the permission {operation.label} on this {kind.label}: check the ACLs"
        return KafkaError(Code[f"{kind.name}_AUTHORIZATION_FAILED"], message)


class Access:
    """The permissions of one connection. Every call uses the broker's current ACLs."""

    def __init__(self, authorizer: Authorizer, user: str, host: str) -> None:
        self.principal = f"User:{user}"
        self._authorizer = authorizer
        self._client = self.principal, _canonical_host(host)
        self._is_exempt = not authorizer.enabled or self.principal in authorizer.super_users

    @property
    def _unrestricted(self) -> bool:
        return self._is_exempt and not self._authorizer.unenforced.is_set()

    @property
    def version(self) -> object:
        """A value that is equal as long as the permissions are."""
        return None if self._unrestricted else (self._client, self._authorizer.version)

    def allows(self, operation: Operation, kind: ResourceType, name: str = CLUSTER_NAME) -> bool:
        """Return whether an operation is allowed, without recording a denial. Listings use this."""
        if self._unrestricted:
            return True
        allowed = self._authorizer.index.operations(self._client, kind, name) >> operation & 1
        return bool(allowed) and not self._authorizer.is_closed(kind, name)

    def denial(self, operation: Operation, kind: ResourceType, name: str = CLUSTER_NAME) -> KafkaError | None:
        """Return None if an operation is allowed. Otherwise record the denial and return the client's error."""
        if self.allows(operation, kind, name):
            return None
        return self._authorizer.deny(self._client, operation, kind, name)

    def check(self, operation: Operation, kind: ResourceType, name: str = CLUSTER_NAME) -> None:
        """Record the denial and raise `KafkaError`, unless an operation is allowed."""
        if not (self._unrestricted or self.allows(operation, kind, name)):
            raise self._authorizer.deny(self._client, operation, kind, name)

    def check_producer(self) -> None:
        """Raise `KafkaError` unless the client may get a producer id."""
        if not self._authorizer.index.may_write_some_topic(self._client):
            self.check(Operation.IDEMPOTENT_WRITE, CLUSTER)

    def check_user_administration(self) -> None:
        """Raise `KafkaError` unless the client may change credentials. Without ACLs, only super users may."""
        if not (self._authorizer.enabled or self.principal in self._authorizer.super_users):
            self._authorizer.deny(self._client, Operation.ALTER, CLUSTER, CLUSTER_NAME)
            message = (
                f"without ACLs, only super.users may change credentials: add {self.principal}, or use `bookkeeper user`"
            )
            raise KafkaError(Code.CLUSTER_AUTHORIZATION_FAILED, message)
        self.check(Operation.ALTER, CLUSTER)

    def authorized_operations(self, kind: ResourceType, name: str = CLUSTER_NAME) -> int:
        """Return the bit mask of allowed operations for a response, or 0 if the resource may not be described."""
        if not self.allows(Operation.DESCRIBE, kind, name):
            return 0
        return sum(1 << operation for operation in OPERATIONS[kind] if self.allows(operation, kind, name))
