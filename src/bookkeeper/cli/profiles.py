"""The subcommands of `bookkeeper profile`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated, Any, TypeVar

import typer

from .. import InvalidAclError, open_namespace
from ..errors import ConfigurationError
from ..node.ca_replacement import open_cluster
from ..node.defaults import DAY
from ..node.profiles import ALLOWS_NOTHING, Created, Grants, Profile, Profiles, check_name
from ..runtime import Runtime
from ..security.access import ACCESS, Role, utc_text
from ..security.cluster_ca import CA_DAYS
from ..units import parse_duration
from .cluster import JoinOption, OutOption, read_join
from .options import DEFAULT_NAMESPACE, Commands, JsonOption, NamespaceOption
from .output import EXIT_USAGE, execute, fail, failing_on, print_line, print_notice
from .stream.common import print_rows

T = TypeVar("T")

app = Commands("Create, list and revoke the files that connect clients to a secure cluster.")

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The profile's name, such as its application's.")]
RoleOption = Annotated[
    Role | None, typer.Option(help="What a native profile allows. A new one needs it; --replace keeps its role.")
]
ExpiresOption = Annotated[
    str | None,
    typer.Option(
        metavar="TIME", help="A native profile's lifetime, such as 90d. Default: never, or with --replace as before."
    ),
]


def _grant(metavar: str, action: str) -> Any:
    return typer.Option(metavar=metavar, help=f"Allow {action}. A final * makes it a prefix. Repeatable.")


@app.command("create")
def create_command(
    name: NameArgument,
    join: JoinOption,
    kafka: Annotated[bool, typer.Option("--kafka", help="Create a user and settings for Kafka clients.")] = False,
    read: Annotated[list[str] | None, _grant("TOPIC", "reading a topic")] = None,
    write: Annotated[list[str] | None, _grant("TOPIC", "creating and writing a topic")] = None,
    group: Annotated[list[str] | None, _grant("NAME", "using a consumer group")] = None,
    transactional_id: Annotated[list[str] | None, _grant("ID", "using a transactional id")] = None,
    role: RoleOption = None,
    expires: ExpiresOption = None,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace", help="Overwrite the files. A Kafka profile's old files are revoked; a native one's stay valid."
        ),
    ] = False,
    out: OutOption = Path(),
    namespace: NamespaceOption = DEFAULT_NAMESPACE,
) -> None:
    """Write NAME.profile, which connects commands, Python, Spark or Prometheus.

    With --kafka, write settings for Java's and librdkafka's clients instead, which allow only what you ask for.
    """
    grants = Grants(read or (), write or (), group or (), transactional_id or ())
    with failing_on(ConfigurationError), failing_on(InvalidAclError):
        check_name(name)
        acls = list(grants.acls(f"User:{name}"))
    if kafka and (role or expires is not None):
        fail("--role and --expires apply only to native profiles: remove them, or --kafka", EXIT_USAGE)
    if kafka and not (acls or replace):
        fail(ALLOWS_NOTHING, EXIT_USAGE)
    if acls and not kafka:
        fail("only brokers can restrict a client to topics and groups: add --kafka, or use --role", EXIT_USAGE)
    if kafka:
        files = _run(join, namespace, lambda profiles: profiles.create_kafka(name, grants, out, replace=replace))
        print_line(f"wrote {', '.join(map(str, files))}. Keep them secret.")
        print_notice(f"note: if you move {name}.librdkafka.properties, correct its ssl.ca.location")
        if read and not group:
            print_notice("note: without --group, a consumer can neither subscribe nor commit offsets")
    else:
        seconds = None if expires is None else _lifetime(expires)
        created = _run(
            join, namespace, lambda it: it.create_native(name, out, replace=replace, role=role, seconds=seconds)
        )
        _describe(name, created)


def _lifetime(text: str) -> float:
    if text == "never":
        return 0
    try:
        seconds = parse_duration(text, default_unit=None)
    except ValueError as error:
        fail(f"--expires: {error}", EXIT_USAGE)
    if not 1 <= seconds <= CA_DAYS * DAY:
        fail(f"--expires must be between 1s and {CA_DAYS}d, or never", EXIT_USAGE)
    return seconds


def _describe(name: str, created: Created) -> None:
    path, certificate, earlier = created
    role = certificate.role
    until = f" until {utc_text(certificate.expires_ms)}" if certificate.expires_ms else ""
    use = "Pass it as --profile, or in Python and Spark as `profile`."
    if role == Role.METRICS:
        use = "Give it to Prometheus as the CA, the certificate and the key."
    print_line(f"wrote {path}, which gives {ACCESS[role]}{until}. {use}")
    if earlier:
        is_revocable = all(each.created for each in earlier)
        command = f"profile revoke {name} --earlier" if is_revocable else "cluster replace-ca"
        print_notice(f"note: the old file stays valid. To shut it out, use `bookkeeper {command}`")
        if not is_revocable:
            print_notice("note: the new file needs the second port after etcd's, by default 2381: check your firewall")


@app.command("list")
def list_command(join: JoinOption, namespace: NamespaceOption = DEFAULT_NAMESPACE, as_json: JsonOption = False) -> None:
    """List the profiles, and what each allows."""
    print_rows(Profile._fields, _run(join, namespace, Profiles.all), as_json)


@app.command("revoke")
def revoke_command(
    name: NameArgument,
    join: JoinOption,
    earlier: Annotated[bool, typer.Option("--earlier", help="Keep a native profile's newest file valid.")] = False,
    namespace: NamespaceOption = DEFAULT_NAMESPACE,
) -> None:
    """Shut out every file of a native profile, or delete a Kafka profile's user and ACLs.

    A native profile from before `metadata upgrade` needs `cluster replace-ca` instead.
    """

    async def work(profiles: Profiles) -> None:
        if unconfirmed := await profiles.revoke(name, only_earlier=earlier):
            print_notice(
                f"warning: no confirmation from {', '.join(unconfirmed)}. A stopped node catches up before it admits "
                "a profile. A node that runs but cannot reach etcd still admits this one, so stop it"
            )
        elif unconfirmed is None and await profiles.has_public_acls():
            print_notice("warning: until their broker restarts, open connections keep what the ACLs of User:* allow")

    _run(join, namespace, work)
    print_line(f"revoked the earlier files of {name}" if earlier else f"revoked {name}")


def _run(path: Path, where: str, work: Callable[[Profiles], Awaitable[T]]) -> T:
    join = read_join(path)

    async def main(runtime: Runtime) -> T:
        async with (
            open_cluster(runtime, join) as cluster,
            open_namespace(
                where, client=cluster.client, config=cluster.client.context.config, create=True
            ) as namespace,
        ):
            return await work(Profiles(cluster, namespace))

    return execute(main)
