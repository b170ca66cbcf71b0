"""`Admin.quotas`: the quotas of Kafka clients, for programs that have no `Namespace` open."""

from __future__ import annotations

import builtins

from ..namespace.opening import open_namespace
from ..topics.quota_admin import ClientQuota
from .context import Operations, operation


class Quotas(Operations):
    """Like `Namespace.quotas`. `namespace` is the path or address of the namespace that the brokers serve."""

    @operation
    async def list(self, *, namespace: str = "/streams") -> builtins.list[ClientQuota]:
        """Return the quotas by user and client id."""
        async with open_namespace(namespace, client=self._context.client) as opened:
            return await opened.quotas.list()

    @operation
    async def set(
        self,
        *,
        user: str | None = None,
        client_id: str | None = None,
        producer_byte_rate: int | None = None,
        consumer_byte_rate: int | None = None,
        request_percentage: float | None = None,
        namespace: str = "/streams",
    ) -> None:
        """Set limits for a user, a client id, or a user's client id. The name `*` sets the default.

        The rates are in bytes per second, and `request_percentage` is in percent of a broker's core. Each broker
        enforces them separately. A limit that is not given stays as it is.
        """
        async with open_namespace(namespace, client=self._context.client) as opened:
            await opened.quotas.set(
                user=user,
                client_id=client_id,
                producer_byte_rate=producer_byte_rate,
                consumer_byte_rate=consumer_byte_rate,
                request_percentage=request_percentage,
            )

    @operation
    async def delete(
        self,
        *,
        user: str | None = None,
        client_id: str | None = None,
        kind: str | None = None,
        namespace: str = "/streams",
    ) -> None:
        """Delete the limits that `set` stored with this user and client id. With a `kind`, delete only that limit.

        `kind` is `producer_byte_rate`, `consumer_byte_rate` or `request_percentage`.
        """
        async with open_namespace(namespace, client=self._context.client) as opened:
            await opened.quotas.delete(user=user, client_id=client_id, kind=kind)
