"""The commands of `bookkeeper user`. They use the metadata store, so they need no broker and no ACL restricts them."""

from __future__ import annotations

import secrets
import sys
from typing import Annotated

import typer

from .. import Namespace
from ..runtime import Runtime
from ..streams.internal import (
    CREDENTIALS_LEVEL,
    HASHES,
    MAX_ITERATIONS,
    MIN_ITERATIONS,
    ByUser,
    Credential,
    Credentials,
    InvalidCredentialError,
    check_name,
    old_brokers,
)
from .options import JsonOption, grouped
from .output import EXIT_USAGE, fail, print_json, print_notice, print_table, sure
from .stream.common import ForceOption, NamespaceOptions

app = typer.Typer(no_args_is_help=True, help="Set, list and delete the passwords with which Kafka clients log in.")

SALT_BYTES = 32

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The SASL user name, without `User:`.")]


def _read_password() -> bytes:
    if sys.stdin.isatty():
        password = str(typer.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)).encode()
    else:
        password = sys.stdin.buffer.read().removesuffix(b"\n").removesuffix(b"\r")
    if not password or b"\n" in password:
        fail("expected the password as one line on standard input", EXIT_USAGE)
    return password


def _stored(at: NamespaceOptions) -> ByUser:
    stored: ByUser = at.run(lambda namespace, _: Credentials(namespace).read())
    return stored


@app.command("set")
@grouped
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
    try:
        check_name(name)
    except InvalidCredentialError as error:
        fail(str(error), EXIT_USAGE)
    target, password = at.target(), _read_password()
    new = {
        (name, mechanism): Credential.from_password(mechanism, password, secrets.token_bytes(SALT_BYTES), iterations)
        for mechanism in HASHES
    }

    async def change(stored: ByUser) -> ByUser:
        return {**stored, **new}

    async def work(namespace: Namespace, _: Runtime) -> None:
        await Credentials(namespace).update(change)
        if old := [node.address for node in await old_brokers(namespace, CREDENTIALS_LEVEL)]:
            print_notice(f"these brokers accept only their users file until they are upgraded: {', '.join(old)}")

    at.run(work, create=True)
    print_notice(f"stored the credentials of {name} in {target}")


@app.command("list")
@grouped
def list_users(at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """List the stored users and their mechanisms. Those in a broker's users file are not included."""
    columns = "user", "mechanism", "iterations"
    rows = [(*key, each.iterations) for key, each in sorted(_stored(at).items())]
    if as_json:
        print_json([dict(zip(columns, row, strict=True)) for row in rows])
    else:
        print_table(None, columns, rows)


@app.command()
@grouped
def delete(name: NameArgument, at: NamespaceOptions, force: ForceOption = False) -> None:
    """Delete a stored user. Its ACLs and its open connections remain."""

    async def change(stored: ByUser) -> ByUser:
        return {key: each for key, each in stored.items() if key[0] != name}

    target = at.target()
    if all(user != name for user, _ in _stored(at)):
        fail(f"there is no stored user {name!r}: see `bookkeeper user list`")
    if not force and not sure(f"Delete user {name} from {target}?"):
        fail("nothing was changed")
    at.run(lambda namespace, _: Credentials(namespace).update(change))
    print_notice(f"deleted user {name} from {target}")
