"""Creates, lists and revokes the profiles of a secure cluster.

A native profile is a revocable certificate, listed in `metadata.cluster_state.profile_list`. Before a cluster's
`metadata upgrade`, earlier releases let the CA sign it directly, so etcd accepts it for as long as that CA. Such an
*irrevocable* profile has this record:

    <namespace>/.profiles/<name>    a JSON object with `"v": 1` and the fingerprint of that CA

A Kafka profile has no record besides its SCRAM user, `profile.<name>.<random>`, and that user's ACLs. Brokers check a
password only at login, so a user name is never used again: its ACLs would revive a revoked profile's open connections.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from ..errors import AlreadyExistsError, ConfigurationError, NotFoundError, UnsafeOperationError
from ..metadata.cluster_state.bookie_records import cluster_directory
from ..metadata.cluster_state.profile_list import FORMAT, Issued, ProfileList, StoredProfiles
from ..metadata.members import HasNodes
from ..namespace.namespace import Namespace
from ..record_format import RecordFormat
from ..security.access import Role, utc_text
from ..security.cluster_ca import CA_DAYS
from ..security.profiles import kafka_profile, native_profile
from ..security.secret_files import write_secret
from ..streams.format_check import PROFILES
from ..streams.namespaces.discovery import find_namespaces
from ..topics.acls import WILDCARD, Acl, AclFilter, Acls, Operation, PatternType, Permission, ResourceType
from ..topics.credentials import Credentials
from ..topics.members import read_brokers
from ..topics.quotas import QuotaList
from ..topics.revocations import UnsavedRevocation
from .ca_replacement import POLL_SECONDS, JoinedCluster
from .defaults import DAY

LISTENER = "SASL_SSL"

ALLOWS_NOTHING = "this profile would allow nothing: pass --write TOPIC, or --read TOPIC with --group NAME"

CONFIRM_SECONDS = 45.0
"""How long a revocation waits for the running machines."""

MAX_LIST_BYTES = 400_000
"""Leaves room in the record to revoke every profile."""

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
    created: str = ""
    expires: str = ""

    @property
    def works(self) -> bool:
        return self.state not in ("revoked", "expired")


class Created(NamedTuple):
    """A new native profile."""

    path: Path
    certificate: Issued
    earlier: list[Profile]
    """The files of that name that stay valid."""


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
        self._ca = cluster.join.authority()

    async def _stored(self) -> StoredProfiles:
        return StoredProfiles(self._cluster.driver.tree, await cluster_directory(self._cluster.driver))

    async def create_native(
        self, name: str, out: Path, *, replace: bool, role: str | None = None, seconds: float | None = None
    ) -> Created:
        """Write a profile that lasts for `seconds`, or for 0 as long as the CA.

        The role and the lifetime default to those of the profile that it replaces, so that a renewal adds no rights.
        A new profile needs a role.
        """
        await self._namespace.context.formats.require_current()
        path = out / f"{name}.profile"
        earlier = await self._check_new(name, "native", [path], replace)
        role = role or await self._role_to_keep(name, replace=replace)
        certificate, data = await self._issue(name, role, seconds, inherits=replace)
        write_secret(path, data)
        return Created(path, certificate, [each for each in earlier if each.works])

    async def _role_to_keep(self, name: str, *, replace: bool) -> str:
        """Return the role of the profile that is being replaced. Raises `ConfigurationError` if there is none."""
        if replace:
            last = (await (await self._stored()).read()).newest().get(name)
            if last is not None:
                return last.role
            if any(path.endswith(f"/{name}") for path in await self._irrevocable()):
                return Role.FULL
        raise ConfigurationError(
            f"the new profile {name} needs a role: pass --role write for an application, read for one that only reads, "
            "metrics for Prometheus, or full for an administrator"
        )

    async def _issue(self, name: str, role: str, seconds: float | None, *, inherits: bool) -> tuple[Issued, bytes]:
        known = await (stored := await self._stored()).read()
        if len(FORMAT.encode(known)) > MAX_LIST_BYTES:
            raise UnsafeOperationError("the list of profiles is full: remove replaced files with `revoke --earlier`")
        last = known.newest().get(name) if inherits else None
        if seconds is None and last and last.expires_ms:
            seconds = max(1, round((last.expires_ms - last.issued_ms) / 1000))
        issued_ms = known.next_time(name, self._cluster.runtime.wall_ms())
        identity = self._ca.issue_profile(name, role, issued_ms, seconds / DAY if seconds else CA_DAYS)
        expires_ms = int(identity.expires.timestamp()) * 1000 if seconds else 0
        certificate = Issued(name, issued_ms, str(role), self._ca.fingerprint, expires_ms)
        await stored.merge(ProfileList((certificate,)))
        return certificate, native_profile(name, self._cluster.join.uri, self._ca, identity, role)

    async def create_kafka(self, name: str, grants: Grants, out: Path, *, replace: bool) -> list[Path]:
        """Create a user with its ACLs and files. With `replace`, then revoke the earlier profile of that name.

        The new user keeps that one's denying ACLs and quotas, so that a renewal lifts no limit. Without `grants`, it
        keeps the allowing ACLs too.
        """
        uuid = self._cluster.runtime.uuid
        user, password = f"profile.{name}.{uuid()[:8]}", (uuid() + uuid()).replace("-", "")
        acls = list(grants.acls(f"User:{user}"))
        files = kafka_profile(out / name, await self._bootstrap_servers(), user, password, self._ca.pem)
        earlier = await self._check_new(name, "kafka", files, replace)
        principals = {each.principal for each in earlier}
        inherited = [each for each in await self._namespace.acls.list() if each.principal in principals]
        kept = [each for each in inherited if not acls or each.permission_type is Permission.DENY]
        acls += [each._replace(principal=f"User:{user}") for each in kept]
        if not acls:
            raise ConfigurationError(ALLOWS_NOTHING)
        await self._copy_quotas(principals, user)
        await self._namespace.users.set_password(user, password.encode())
        await Acls(self._namespace).add(acls)
        written = _write(files)
        await self._remove_users(earlier)
        return written

    async def _copy_quotas(self, principals: Collection[str], user: str) -> None:
        quotas = QuotaList(self._namespace)
        earlier = {key: limit for key, limit in (await quotas.read()).items() if f"User:{key.user}" in principals}
        if earlier:
            await quotas.change({key._replace(user=user): limit for key, limit in earlier.items()})

    async def _bootstrap_servers(self) -> str:
        brokers = (await read_brokers(self._namespace)).values()
        if not (servers := sorted(str(each.endpoints[LISTENER]) for each in brokers if LISTENER in each.endpoints)):
            raise NotFoundError(
                f"no broker of {self._namespace.path} has a listener named {LISTENER}: start a node with --broker"
            )
        return ",".join(servers)

    async def _check_new(self, name: str, kind: str, files: Collection[Path], replace: bool) -> list[Profile]:
        """Return the profiles that a new one replaces."""
        await self._cluster.require_same_ca(of_all=False)  # or the client would not trust all machines
        earlier = [each for each in await self.all() if each.name == name and each.state != "revoked"]
        if other := [each for each in earlier if each.kind != kind]:
            raise AlreadyExistsError(f"{name} is a {other[0].kind} profile: choose another name")
        existing = [f"the profile {name}"] if earlier else [str(path) for path in files if path.exists()]
        if existing and not replace:
            raise AlreadyExistsError(f"{existing[0]} exists: choose another name, or pass --replace")
        next(iter(files)).parent.mkdir(0o700, parents=True, exist_ok=True)
        return earlier

    async def all(self) -> list[Profile]:
        return sorted([*await self._native(), *await self._kafka()], key=lambda each: each.name)

    async def _irrevocable(self) -> dict[str, _Record]:
        """Return the records by path. Those of all namespaces count, because a certificate is valid in all."""
        paths = []
        for namespace in sorted({self._namespace.path, *await find_namespaces(self._tree)}):
            if listing := await self._tree.children(directory := f"{namespace}/{PROFILES}"):
                paths += [f"{directory}/{name}" for name in listing.names]
        nodes = zip(paths, await self._tree.get_fresh(paths) if paths else (), strict=True)
        return {path: record for path, node in nodes if node and (record := _FORMAT.decode_or_none(node.data))}

    async def _native(self) -> list[Profile]:
        """Return a row for each certificate, oldest first."""
        own, found = self._ca.fingerprint, []
        replacing = await self._cluster.machines_where(lambda it: it.ca != own or not it.exclusive, unreported=True)
        newest = (known := await (await self._stored()).read()).newest()

        def state_of(ca: str, *, is_newest: bool) -> str:
            return ("valid" if is_newest else "replaced") if ca == own else "other CA" if replacing else "revoked"

        for path, record in (await self._irrevocable()).items():
            name = path.rpartition("/")[2]
            found.append(Profile(name, "native", state_of(record.ca, is_newest=name not in newest), "", "everything"))
        for each in known.certificates:
            state = "revoked" if known.is_revoked(each) else state_of(each.ca, is_newest=each == newest[each.name])
            if state != "revoked" and 0 < each.expires_ms <= self._cluster.runtime.wall_ms():
                state = "expired"
            access = "everything" if each.role == Role.FULL else each.role
            expires = utc_text(each.expires_ms) if each.expires_ms else ""
            found.append(Profile(each.name, "native", state, "", access, utc_text(each.issued_ms), expires))
        last = {each.name: each for each in found}
        shown = (each for each in found if each.works or each is last[each.name])
        return [each if each.works else each._replace(access="") for each in shown]

    async def _kafka(self) -> list[Profile]:
        access: dict[str, list[str]] = {f"User:{each.user}": [] for each in await self._namespace.users.list()}
        for acl in await self._namespace.acls.list():
            if acl.principal in access:
                name = acl.resource_name + WILDCARD * (acl.pattern_type is PatternType.PREFIXED)
                text = f"{acl.permission_type.label} {acl.operation.label} {acl.resource_type.label}:{name}"
                access[acl.principal].append(text.removeprefix("Allow "))
        matches = filter(None, map(_PRINCIPAL.fullmatch, access))
        return [Profile(match[1], "kafka", "valid", match[0], ", ".join(access[match[0]])) for match in matches]

    async def revoke(self, name: str, *, only_earlier: bool = False) -> list[str] | None:
        """Shut out all files of a profile, or all but the newest.

        Returns the stopped machines, which have not confirmed this, or None for a Kafka profile. Raises
        `UnsavedRevocation` if a restore could still undo it.
        """
        if not (found := [each for each in await self.all() if each.name == name]):
            if await self._finish_removal(name):
                return None
            raise NotFoundError(f"there is no profile {name!r}: see `bookkeeper profile list`")
        if any(each.kind == "native" and each.works and not each.created for each in found):
            raise UnsafeOperationError(
                f"{name} has a file from before the cluster's upgrade, which only a new CA shuts out: complete "
                "`bookkeeper cluster replace-ca`. Nothing was changed"
            )
        if kafka := [each for each in found if each.kind == "kafka"]:
            if only_earlier:
                raise ConfigurationError(f"{name} is a Kafka profile, whose earlier files --replace has revoked")
            await self._remove_users(kafka)
            if not any(each.kind == "native" and each.works for each in found):
                return None
        for path in await self._irrevocable():
            if path.endswith(f"/{name}"):
                await self._tree.delete(path)
        known = await (stored := await self._stored()).read()
        if (last := known.newest().get(name)) is None:
            return []
        until = last.issued_ms - 1 if only_earlier else known.next_time(name, self._cluster.runtime.wall_ms())
        return await self._spread(stored, ProfileList(revoked={name: until}))

    async def _spread(self, stored: StoredProfiles, change: ProfileList) -> list[str]:
        """Store a change, and wait until the running machines have a durable copy. Return the other machines."""
        driver, now = self._cluster.driver, self._cluster.runtime.now
        assert isinstance(driver, HasNodes)
        deadline = now() + CONFIRM_SECONDS
        while True:
            known, running = await stored.merge(change), await driver.running_nodes()
            waiting = await stored.unconfirmed(sorted(self._cluster.machines), known)
            await asyncio.sleep(POLL_SECONDS)  # also lets the servers reload
            late = sorted(running.keys() & waiting)
            if running and not late:
                return waiting
            if now() >= deadline:
                raise UnsavedRevocation(
                    f"the revocation is stored in etcd, but {', '.join(late or waiting)} did not confirm it, and may "
                    "still admit the profile, also after a restore: check the nodes there, and repeat the command",
                    maybe_applied=True,
                )

    async def _remove_users(self, profiles: Sequence[Profile]) -> None:
        """Delete each user last, so that an interrupted revocation stays listed."""
        for each in profiles:
            try:
                await Acls(self._namespace).remove([AclFilter(each.principal)])
            except UnsavedRevocation:
                await self._namespace.users.delete(each.principal.removeprefix("User:"))  # shut it out all the same
                raise
            await self._namespace.users.delete(each.principal.removeprefix("User:"))

    async def _finish_removal(self, name: str) -> bool:
        """Finish a Kafka profile's revocation that has raised `UnsavedRevocation`. Return whether there was one."""
        principals = {f"User:{user}" for user, _ in await Credentials(self._namespace).unsaved()}
        matches = [match for each in sorted(principals) if (match := _PRINCIPAL.fullmatch(each)) and match[1] == name]
        await self._remove_users([Profile(name, "kafka", "revoked", match[0], "") for match in matches[:1]])
        return bool(matches)

    async def has_public_acls(self) -> bool:
        """Return whether some ACLs apply to every user, and thus to a revoked one's open connections."""
        return bool(await self._namespace.acls.list(AclFilter(f"User:{WILDCARD}")))


def _write(files: Mapping[Path, bytes]) -> list[Path]:
    for path, data in files.items():
        write_secret(path, data)
    return list(files)
