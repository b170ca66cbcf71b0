"""The subcommands of `bookkeeper profile`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated, Any, TypeVar

import typer

from .. import InvalidAclError, open_namespace
from ..errors import ConfigurationError
from ..node.ca_replacement import open_cluster
from ..node.profiles import Grants, Profile, Profiles, check_name
from ..runtime import Runtime
from .cluster import JoinOption, OutOption, read_join
from .options import DEFAULT_NAMESPACE, Commands, JsonOption, NamespaceOption
from .output import EXIT_USAGE, execute, fail, failing_on, print_line, print_notice
from .stream.common import print_rows

T = TypeVar("T")

app = Commands("Create, list and revoke the files that connect clients to a secure cluster.")

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The profile's name, such as its application's.")]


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
    replace: Annotated[
        bool, typer.Option("--replace", help="Overwrite the files, and revoke a Kafka profile of this name.")
    ] = False,
    out: OutOption = Path(),
    namespace: NamespaceOption = DEFAULT_NAMESPACE,
) -> None:
    """Write NAME.profile, which gives commands, Python and Spark full access.

    With --kafka, write settings for Java's and librdkafka's clients instead, which allow only what you ask for.
    """
    grants = Grants(read or (), write or (), group or (), transactional_id or ())
    with failing_on(ConfigurationError), failing_on(InvalidAclError):
        check_name(name)
        acls = list(grants.acls(f"User:{name}"))
    if kafka and not acls:
        fail("this profile would allow nothing: pass --write TOPIC, or --read TOPIC with --group NAME", EXIT_USAGE)
    if acls and not kafka:
        fail("only brokers can restrict a client to topics and groups: add --kafka", EXIT_USAGE)
    if kafka:
        files = _run(join, namespace, lambda profiles: profiles.create_kafka(name, grants, out, replace=replace))
        print_line(f"wrote {', '.join(map(str, files))}. Keep them secret.")
        print_notice(f"note: if you move {name}.librdkafka.properties, correct its ssl.ca.location")
        if read and not group:
            print_notice("note: without --group, a consumer can neither subscribe nor commit offsets")
    else:
        (file,) = _run(join, namespace, lambda profiles: profiles.create_native(name, out, replace=replace))
        print_line(f"wrote {file}, which gives full access. Pass it as --conf, or in Python and Spark as `profile`.")


@app.command("list")
def list_command(join: JoinOption, namespace: NamespaceOption = DEFAULT_NAMESPACE, as_json: JsonOption = False) -> None:
    """List the profiles, and what each allows."""
    print_rows(Profile._fields, _run(join, namespace, Profiles.all), as_json)


@app.command("revoke")
def revoke_command(name: NameArgument, join: JoinOption, namespace: NamespaceOption = DEFAULT_NAMESPACE) -> None:
    """Delete a Kafka profile's user and ACLs. A native profile needs `cluster replace-ca` first."""

    async def work(profiles: Profiles) -> None:
        await profiles.revoke(name)
        if await profiles.has_public_acls():
            print_notice("warning: until their broker restarts, open connections keep what the ACLs of User:* allow")

    _run(join, namespace, work)
    print_line(f"revoked {name}")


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
