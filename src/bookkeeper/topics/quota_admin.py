"""`Namespace.quotas`: limits on the rates of Kafka clients. It changes the metadata store, and needs no broker."""

from __future__ import annotations

import builtins
from typing import NamedTuple

from ..errors import NotFoundError
from ..streams.operations import Streams
from .quotas import (
    CONSUMER_BYTE_RATE,
    KINDS,
    PRODUCER_BYTE_RATE,
    REQUEST_PERCENTAGE,
    InvalidQuotaError,
    QuotaKey,
    QuotaList,
    check_quota,
    sort_order,
)

PRINCIPAL_PREFIX = "User:"
"""ACLs name a user with this prefix. A quota on such a name would limit nobody."""


class ClientQuota(NamedTuple):
    """One limit, which each broker enforces separately. `*` stands for each user or client id without its own quota."""

    user: str | None
    """None if the quota applies to a client id, whoever uses it."""
    client_id: str | None
    """None if all clients of the user share the quota."""
    kind: str
    """`producer_byte_rate`, `consumer_byte_rate` or `request_percentage`."""
    limit: float
    """Bytes per second, or percent of the broker's core."""


class QuotaAdmin:
    """The quotas that brokers enforce on Kafka clients. Each change is atomic."""

    def __init__(self, namespace: Streams) -> None:
        self._store = QuotaList(namespace)

    async def list(self) -> builtins.list[ClientQuota]:
        """Return the quotas by user and client id."""
        limits = await self._store.read()
        return [ClientQuota(*key, limits[key]) for key in sorted(limits, key=sort_order)]

    async def set(
        self,
        *,
        user: str | None = None,
        client_id: str | None = None,
        producer_byte_rate: int | None = None,
        consumer_byte_rate: int | None = None,
        request_percentage: float | None = None,
    ) -> None:
        """Set limits for a user, a client id, or a user's client id. A limit that is not passed stays as it is.

        The name `*` sets the default. Raises `InvalidQuotaError` for an invalid name or limit, or if no limit is
        passed, and `TopicLimitError` if the stored quotas would grow too large.
        """
        given = {
            PRODUCER_BYTE_RATE: producer_byte_rate,
            CONSUMER_BYTE_RATE: consumer_byte_rate,
            REQUEST_PERCENTAGE: request_percentage,
        }
        changes = {QuotaKey(user, client_id, kind): limit for kind, limit in given.items() if limit is not None}
        if not changes:
            raise InvalidQuotaError(f"no limit was given: set at least one of {', '.join(KINDS)}")
        for key, limit in changes.items():
            check_quota(key, limit)
        if user is not None and user.startswith(PRINCIPAL_PREFIX):
            name = user.removeprefix(PRINCIPAL_PREFIX)
            raise InvalidQuotaError(f"unlike an ACL, a quota names its user without {PRINCIPAL_PREFIX!r}: use {name!r}")
        await self._store.change(changes)

    async def delete(self, *, user: str | None = None, client_id: str | None = None, kind: str | None = None) -> None:
        """Delete the limits that `set` stored with this user and client id. With a `kind`, delete only that limit.

        Raises `NotFoundError` if there are none, and `InvalidQuotaError`.
        """
        kinds = KINDS if kind is None else (kind,)
        keys = [QuotaKey(user, client_id, each) for each in kinds]
        for key in keys:
            check_quota(key, limit=None)  # validates only the names and the kind
        stored = await self._store.read()
        if stored.keys().isdisjoint(keys):
            raise NotFoundError("no such quota has exactly this user and client id: see `bookkeeper quota list`")
        await self._store.change(dict.fromkeys(keys, None))  # a limit of None removes the quota
