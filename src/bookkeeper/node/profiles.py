"""Creates, lists and revokes the profiles of a secure cluster.

A native profile is a certificate, which is valid for as long as its CA. Its record serves only for listing:

    <namespace>/.profiles/<name>    a JSON object with `"v": 1` and the fingerprint of that CA

A Kafka profile has no record besides its SCRAM user, `profile.<name>.<random>`, and that user's ACLs. Brokers check a
password only at login, so a user name is never used again: its ACLs would revive a revoked profile's open connections.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from ..errors import AlreadyExistsError, ConfigurationError, NotFoundError, UnsafeOperationError
from ..record_format import RecordFormat
from ..security.profiles import kafka_profile, native_profile
from ..security.secret_files import write_secret
from ..streams.namespace import Namespace
from ..streams.topics.acls import WILDCARD, Acl, AclFilter, Acls, Operation, PatternType, ResourceType
from ..streams.topics.members import read_brokers
from .ca_replacement import JoinedCluster

DIRECTORY = ".profiles"
LISTENER = "SASL_SSL"

_NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,49}"
_PRINCIPAL = re.compile(rf"User:profile\.({_NAME})\.[0-9a-f]{{8}}")


@dataclass(frozen=True)
class _Record:
    ca: str


_FORMAT = RecordFormat(_Record, "profile record")


class Profile(NamedTuple):
    """A row of `profile list`."""

    name: str
    kind: str
    state: str
    principal: str
    access: str


class Grants(NamedTuple):
    """What a Kafka profile may use. A name that ends with `*` is a prefix."""

    read: Sequence[str] = ()
    write: Sequence[str] = ()
    groups: Sequence[str] = ()
    transactional_ids: Sequence[str] = ()

    def acls(self, principal: str) -> Iterator[Acl]:
        """Yield the ACLs. Raises `ConfigurationError` and `InvalidAclError`."""
        for names, kind, operations in (
            (self.read, ResourceType.TOPIC, [Operation.READ]),
            (self.write, ResourceType.TOPIC, [Operation.WRITE, Operation.CREATE]),
            (self.groups, ResourceType.GROUP, [Operation.READ]),
            (self.transactional_ids, ResourceType.TRANSACTIONAL_ID, [Operation.WRITE]),
        ):
            for text in names:
                name = text.removesuffix(WILDCARD) or text
                if WILDCARD in text[:-1] or (kind is ResourceType.TOPIC and not re.fullmatch(r"[\w.-]+|\*", name)):
                    raise ConfigurationError(f"{text!r} is invalid: give one name per option, or a prefix such as 'a*'")
                pattern = PatternType.LITERAL if name == text else PatternType.PREFIXED
                yield from (Acl.from_codes(*Acl(principal, each, kind, name, pattern)) for each in operations)


def check_name(name: str) -> None:
    if not re.fullmatch(_NAME, name):
        raise ConfigurationError(f"{name!r} is no profile name: use up to 50 letters and digits, with _ . - in between")


class Profiles:
    """Methods raise `BookKeeperError`, and those that write files also `OSError`."""

    def __init__(self, cluster: JoinedCluster, namespace: Namespace) -> None:
        self._cluster = cluster
        self._namespace = namespace
        self._tree = namespace.context.tree
        self._directory = f"{namespace.path}/{DIRECTORY}"  # backups cover only namespaces
        self._ca = cluster.join.authority()

    async def create_native(self, name: str, out: Path, *, replace: bool) -> list[Path]:
        files = {out / f"{name}.profile": native_profile(name, self._cluster.join.uri, self._ca)}
        await self._check_new(name, "native", files, replace)
        await self._tree.make(path := f"{self._directory}/{name}")
        await self._tree.write(path, _FORMAT.encode(_Record(self._ca.fingerprint)))
        return _write(files)

    async def create_kafka(self, name: str, grants: Grants, out: Path, *, replace: bool) -> list[Path]:
        """Create a user with its ACLs and files. With `replace`, then revoke the earlier profile of that name."""
        uuid = self._cluster.runtime.uuid
        user, password = f"profile.{name}.{uuid()[:8]}", (uuid() + uuid()).replace("-", "")
        acls = list(grants.acls(f"User:{user}"))
        files = kafka_profile(out / name, await self._bootstrap_servers(), user, password, self._ca.pem)
        earlier = await self._check_new(name, "kafka", files, replace)
        await self._namespace.users.set_password(user, password.encode())
        await Acls(self._namespace).add(acls)
        written = _write(files)
        await self._remove_users(earlier)
        return written

    async def _bootstrap_servers(self) -> str:
        brokers = (await read_brokers(self._namespace)).values()
        if not (servers := sorted(str(each.endpoints[LISTENER]) for each in brokers if LISTENER in each.endpoints)):
            raise NotFoundError(
                f"no broker of {self._namespace.path} has a listener named {LISTENER}: start a node with --broker"
            )
        return ",".join(servers)

    async def _check_new(self, name: str, kind: str, files: Mapping[Path, bytes], replace: bool) -> list[Profile]:
        """Return the profiles that a new one replaces."""
        await self._cluster.require_same_ca(of_all=False)  # or the client would not trust all machines
        earlier = [each for each in await self.all() if each.name == name]
        if other := [each for each in earlier if each.kind != kind]:
            raise AlreadyExistsError(f"{name} is a {other[0].kind} profile: choose another name")
        existing = [f"the profile {name}"] if earlier else [str(path) for path in files if path.exists()]
        if existing and not replace:
            raise AlreadyExistsError(f"{existing[0]} exists: choose another name, or pass --replace")
        next(iter(files)).parent.mkdir(0o700, parents=True, exist_ok=True)
        return earlier

    async def all(self) -> list[Profile]:
        return sorted([*await self._native(), *await self._kafka()])

    async def _native(self) -> list[Profile]:
        if (listing := await self._tree.children(self._directory)) is None or not listing.names:
            return []
        own, found = self._ca.fingerprint, []
        replacing = await self._cluster.machines_where(lambda it: it.ca != own or not it.exclusive, unreported=True)
        nodes = await self._tree.get_fresh([f"{self._directory}/{name}" for name in listing.names])
        for name, node in zip(listing.names, nodes, strict=True):
            if node and (record := _FORMAT.decode_or_none(node.data)):
                state = "valid" if record.ca == own else "other CA" if replacing else "revoked"
                found.append(Profile(name, "native", state, "", "" if state == "revoked" else "everything"))
        return found

    async def _kafka(self) -> list[Profile]:
        access: dict[str, list[str]] = {f"User:{each.user}": [] for each in await self._namespace.users.list()}
        for acl in await self._namespace.acls.list():
            if acl.principal in access:
                name = acl.resource_name + WILDCARD * (acl.pattern_type is PatternType.PREFIXED)
                text = f"{acl.permission_type.label} {acl.operation.label} {acl.resource_type.label}:{name}"
                access[acl.principal].append(text.removeprefix("Allow "))
        matches = filter(None, map(_PRINCIPAL.fullmatch, access))
        return [Profile(match[1], "kafka", "valid", match[0], ", ".join(access[match[0]])) for match in matches]

    async def revoke(self, name: str) -> None:
        """Shut out a Kafka profile, or forget a native one that a new CA has shut out."""
        if not (found := [each for each in await self.all() if each.name == name]):
            raise NotFoundError(f"there is no profile {name!r}: see `bookkeeper profile list`")
        if kafka := [each for each in found if each.kind == "kafka"]:
            await self._remove_users(kafka)
        elif found[0].state == "revoked":
            await self._tree.delete(f"{self._directory}/{name}")
        else:
            raise UnsafeOperationError(
                f"{name} is a native profile, which only a new CA shuts out: complete `bookkeeper cluster replace-ca`. "
                "Nothing was changed"
            )

    async def _remove_users(self, profiles: Sequence[Profile]) -> None:
        """Delete each user last, so that an interrupted revocation stays listed."""
        for each in profiles:
            await Acls(self._namespace).remove([AclFilter(each.principal)])
            await self._namespace.users.delete(each.principal.removeprefix("User:"))

    async def has_public_acls(self) -> bool:
        """Return whether some ACLs apply to every user, and thus to a revoked one's open connections."""
        return bool(await self._namespace.acls.list(AclFilter(f"User:{WILDCARD}")))


def _write(files: Mapping[Path, bytes]) -> list[Path]:
    for path, data in files.items():
        write_secret(path, data)
    return list(files)
