"""The commands of `bookkeeper quota`. They use the metadata store, so they need no broker."""

from __future__ import annotations

from typing import Annotated

import typer

from .. import ClientQuota, InvalidQuotaError, Namespace
from ..runtime import Runtime
from .options import Commands, JsonOption, rate_option
from .output import failing_on, print_notice
from .stream.common import NamespaceOptions, print_rows

app = Commands("Set, list and delete limits on the rates of Kafka clients.")

UserOption = Annotated[
    str | None,
    typer.Option("--user", metavar="NAME", help="The user, without `User:`. '*' is each one without its own quota."),
]
ClientIdOption = Annotated[
    str | None, typer.Option("--client-id", metavar="ID", help="The client.id. '*' is each one without its own quota.")
]


@app.command("set")
def set_quota(
    at: NamespaceOptions,
    user: UserOption = None,
    client_id: ClientIdOption = None,
    producer_byte_rate: Annotated[
        int | None, rate_option("--producer-byte-rate", help="Produced bytes per second, such as 10MB.")
    ] = None,
    consumer_byte_rate: Annotated[
        int | None, rate_option("--consumer-byte-rate", help="Fetched bytes per second, such as 10MB.")
    ] = None,
    request_percentage: Annotated[
        float | None, typer.Option(metavar="PERCENT", help="The share of a broker's core for the client's requests.")
    ] = None,
) -> None:
    """Limit a user, a client id, or a user's client id, on each broker. Limits that you omit stay as they are."""

    async def work(namespace: Namespace, _: Runtime) -> None:
        with failing_on(InvalidQuotaError):
            await namespace.quotas.set(
                user=user,
                client_id=client_id,
                producer_byte_rate=producer_byte_rate,
                consumer_byte_rate=consumer_byte_rate,
                request_percentage=request_percentage,
            )

    at.run(work, create=True)  # creates the namespace if it is missing
    print_notice(f"stored the quota in {at.target()}")


@app.command("list")
def list_quotas(at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """List the quotas, in bytes per second or percent."""
    quotas = at.run(lambda namespace, _: namespace.quotas.list())
    rows = [_row(quota, absent=None if as_json else "") for quota in quotas]
    print_rows(ClientQuota._fields, rows, as_json)


def _row(quota: ClientQuota, absent: str | None) -> tuple[object, ...]:
    """Return a quota's cells, with `absent` in place of a missing user or client id."""
    limit = int(quota.limit) if quota.limit.is_integer() else quota.limit
    return quota.user or absent, quota.client_id or absent, quota.kind, limit


@app.command()
def delete(
    at: NamespaceOptions,
    user: UserOption = None,
    client_id: ClientIdOption = None,
    kind: Annotated[
        str | None, typer.Option("--kind", metavar="KIND", help="Delete only this kind, such as producer_byte_rate.")
    ] = None,
) -> None:
    """Delete the limits that were set with this user and client id. A less specific quota then applies, if any."""

    async def work(namespace: Namespace, _: Runtime) -> None:
        with failing_on(InvalidQuotaError):
            await namespace.quotas.delete(user=user, client_id=client_id, kind=kind)

    at.run(work)
    print_notice(f"deleted the quota from {at.target()}")
