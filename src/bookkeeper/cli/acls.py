"""The commands of `bookkeeper acl`. They use the metadata store, so they need no broker and no ACL restricts them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated

import typer

from .. import InvalidAclError, Namespace
from ..runtime import Runtime
from ..topics.access_admin import check_effective
from ..topics.acls import (
    CLUSTER_NAME,
    WILDCARD,
    Acl,
    AclFilter,
    Operation,
    PatternType,
    Permission,
    ResourceType,
)
from .options import Commands, ForceOption, JsonOption
from .output import EXIT_USAGE, confirm, counted, fail, failing_on, print_json, print_notice, print_table
from .stream.common import NamespaceOptions

app = Commands("Add, list and remove the ACLs that brokers enforce on Kafka clients.")


@dataclass(frozen=True)
class AclOptions:
    """The options that describe new ACLs or select stored ones."""

    principal: Annotated[
        str | None, typer.Option(metavar="User:NAME", help="A SASL user or certificate subject; User:* is everyone.")
    ] = None
    operation: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Such as Read, Write, Describe or All. Repeatable.")
    ] = None
    topic: Annotated[list[str] | None, typer.Option(metavar="NAME", help="A topic, or * for all. Repeatable.")] = None
    group: Annotated[list[str] | None, typer.Option(metavar="NAME", help="A group, or * for all. Repeatable.")] = None
    transactional_id: Annotated[
        list[str] | None, typer.Option(metavar="ID", help="A transactional id, or * for all. Repeatable.")
    ] = None
    on_cluster: Annotated[bool, typer.Option("--cluster", help="The cluster resource.")] = False
    prefixed: Annotated[bool, typer.Option("--prefixed", help="The names are prefixes.")] = False
    deny: Annotated[bool, typer.Option("--deny", help="ACLs that deny the operations.")] = False
    host: Annotated[str | None, typer.Option(metavar="IP", help="The client's IP address, or a CIDR range.")] = None

    @property
    def permission(self) -> Permission:
        return Permission.DENY if self.deny else Permission.ALLOW

    def operations(self) -> list[Operation]:
        known = {each.label.lower(): each for each in Operation}
        try:
            return [known[name.lower().replace("_", "").replace("-", "")] for name in self.operation or ()]
        except KeyError as error:
            fail(f"there is no operation {error}: use {', '.join(each.label for each in Operation)}", EXIT_USAGE)

    def resources(self, pattern: PatternType) -> list[tuple[ResourceType, str, PatternType]]:
        """Return the (type, name, pattern type) of each resource in the options. --prefixed overrides `pattern`."""
        named = [(ResourceType.TOPIC, name) for name in self.topic or ()]
        named += [(ResourceType.GROUP, name) for name in self.group or ()]
        named += [(ResourceType.TRANSACTIONAL_ID, name) for name in self.transactional_id or ()]
        found = [(kind, name, PatternType.PREFIXED if self.prefixed else pattern) for kind, name in named]
        return found + [(ResourceType.CLUSTER, CLUSTER_NAME, pattern)] * self.on_cluster

    def filters(self, pattern: PatternType, permission: Permission | None) -> list[AclFilter]:
        """Return filters in which an omitted option matches everything."""
        if self.principal is not None and ":" not in self.principal:
            fail(f"--principal expects User:NAME, not {self.principal!r}", EXIT_USAGE)
        return [
            AclFilter(self.principal, operation, kind, name, pattern_type, permission, self.host)
            for operation in self.operations() or (None,)
            for kind, name, pattern_type in self.resources(pattern)
            or ((None, None, PatternType.PREFIXED if self.prefixed else None),)
        ]


def _print(acls: Iterable[Acl]) -> None:
    columns = "principal", "operation", "resource", "name", "pattern", "permission", "host"
    print_table(None, columns, [list(acl.labels().values()) for acl in acls])


async def _warn_unless_enforced(namespace: Namespace) -> None:
    if unprotected := await namespace.acls.unenforced_at():
        print_notice(
            f"ACLs are not enforced at {', '.join(unprotected)}: set authorizer.class.name on every broker, "
            "or broker.authorizer.class.name on every node"
        )


def _select(at: NamespaceOptions, filters: list[AclFilter]) -> list[Acl]:
    async def work(namespace: Namespace, _: Runtime) -> list[Acl]:
        await _warn_unless_enforced(namespace)
        if inert := sorted({acl.host for acl in await namespace.acls.inert()}):
            print_notice(f"some ACLs for {', '.join(inert)} are from release 0.3.0 and match no client: see `doctor`")
        return await namespace.acls.list(*filters)

    return at.run(work)


@app.command()
def add(given: AclOptions, at: NamespaceOptions) -> None:
    """Allow a principal each operation on each resource, or deny it with --deny. Creates the namespace if necessary."""
    resources, host = given.resources(PatternType.LITERAL), WILDCARD if given.host is None else given.host
    if not (given.principal and given.operation and resources):
        fail("pass --principal, --operation, and --topic, --group or --cluster", EXIT_USAGE)
    with failing_on(InvalidAclError):
        acls = [
            Acl.from_codes(given.principal, operation, *resource, given.permission, host)
            for operation in given.operations()
            for resource in resources
        ]
        for acl in acls:
            check_effective(acl)

    async def work(namespace: Namespace, _: Runtime) -> None:
        await namespace.acls.add(acls)
        await _warn_unless_enforced(namespace)

    target = at.target()
    at.run(work, create=True)
    _print(acls)
    print_notice(f"stored {counted(len(acls), 'ACL')} in {target}")


@app.command("list")
def list_acls(given: AclOptions, at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """List the ACLs that match the options. A topic or group also matches the prefixes and wildcards that cover it."""
    acls = _select(at, given.filters(PatternType.MATCH, Permission.DENY if given.deny else None))
    if as_json:
        print_json([acl.labels() for acl in acls])
    else:
        _print(acls)


@app.command()
def remove(given: AclOptions, at: NamespaceOptions, force: ForceOption = False) -> None:
    """Remove the allowing ACLs that match the options, or with --deny the denying ones. Fails if none matches."""
    if not (given.principal or given.resources(PatternType.LITERAL)):
        fail("pass --principal, --topic, --group or --cluster", EXIT_USAGE)
    target = at.target()
    if not (acls := _select(at, given.filters(PatternType.LITERAL, given.permission))):
        at.run(lambda namespace, _: namespace.acls.remove([]))  # finishes an earlier removal that has failed
        fail("no ACL matches: see `bookkeeper acl list`, and pass --prefixed or --deny if the ACL was added with it")
    _print(acls)
    confirm(f"Remove {counted(len(acls), 'ACL')} from {target}?", force)
    at.run(lambda namespace, _: namespace.acls.remove(acls))
    print_notice(f"removed {counted(len(acls), 'ACL')} from {target}")
