"""The commands of `bookkeeper user`. They use the metadata store, so they need no broker and no ACL restricts them."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from .. import InvalidCredentialError, Namespace
from ..runtime import Runtime
from ..topics.credentials import MAX_ITERATIONS, MIN_ITERATIONS, check_name
from .options import Commands, ForceOption, JsonOption
from .output import EXIT_USAGE, confirm, fail, failing_on, print_notice
from .stream.common import NamespaceOptions, print_rows

app = Commands("Set, list and delete the passwords with which Kafka clients log in.")

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The SASL user name, without `User:`.")]


def _read_password() -> bytes:
    if sys.stdin.isatty():
        password = str(typer.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)).encode()
    else:
        password = sys.stdin.buffer.read().removesuffix(b"\n").removesuffix(b"\r")
    if not password or b"\n" in password:
        fail("expected the password as one line on standard input", EXIT_USAGE)
    return password


@app.command("set")
def set_password(
    name: NameArgument,
    at: NamespaceOptions,
    iterations: Annotated[
        int, typer.Option(min=MIN_ITERATIONS, max=MAX_ITERATIONS, help="The rounds of hashing at each login.")
    ] = MIN_ITERATIONS,
) -> None:
    """Add a user, or change its password for all mechanisms. Prompts for the password, or reads it from standard input.

    Only salted hashes are stored. Creates the namespace if necessary.
    """
    with failing_on(InvalidCredentialError):
        check_name(name)
    target, password = at.target(), _read_password()

    async def work(namespace: Namespace, _: Runtime) -> None:
        await namespace.users.set_password(name, password, iterations=iterations)

    at.run(work, create=True)
    print_notice(f"stored the credentials of {name} in {target}")


@app.command("list")
def list_users(at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """List the stored users and their mechanisms. Those in a broker's users file are not included."""
    print_rows(("user", "mechanism", "iterations"), at.run(lambda namespace, _: namespace.users.list()), as_json)


@app.command()
def delete(name: NameArgument, at: NamespaceOptions, force: ForceOption = False) -> None:
    """Delete a stored user. Its ACLs and its open connections remain."""
    target = at.target()
    if any(each.user == name for each in at.run(lambda namespace, _: namespace.users.list())):
        confirm(f"Delete user {name} from {target}?", force)
    at.run(lambda namespace, _: namespace.users.delete(name))
    print_notice(f"deleted user {name} from {target}")
