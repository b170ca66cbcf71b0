"""What all connections of a broker share."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from ...bookie.stats import OpStats
from ...runtime import Runtime, TaskScope
from ...security.tls import TlsContext
from ..access.authorizer import Authorizer
from ..access.quotas import StoredQuotas
from ..access.sasl import Users
from ..clients.accounts import Accounts
from ..clients.scheduler import Scheduler
from ..config import BrokerConfiguration
from ..errors import CloseConnection
from ..memory import Pool
from ..principals import MappingRules
from .messages import VERSIONS, Message, Request

Handler = Callable[[Request[Any]], Awaitable[Message]]

Reply = Callable[[Message | CloseConnection | None], None]
"""Ends a request with a response, by closing the connection, or with None silently."""

Work = Callable[[], Coroutine[Any, Any, None]]


class OpenConnection(Protocol):
    """What the broker does with its connections. `Connection` implements and describes it."""

    def close(self) -> None: ...
    def abort(self) -> None: ...
    def reset_if_older(self, time: float) -> None: ...
    def check_deadlines(self, now: float) -> None: ...


@dataclass(slots=True, kw_only=True)
class Service:
    """The handlers, memory pools, limits and statistics that all connections of a broker share."""

    runtime: Runtime
    config: BrokerConfiguration
    tasks: TaskScope
    handlers: Mapping[str, Handler]
    produce: Callable[[Request[Any], Reply], Work | None]
    """Starts a Produce request. For a large one, it returns a function that does the remaining work."""

    receiving: Pool
    """The bytes of large requests that have arrived, until the requests have started."""
    producing: Pool
    """Batches, from the start of their request until its response."""
    sending: Pool
    """Records that fetches have collected, and responses that clients have not read."""
    overdrawing: OpenConnection | None = None
    """The one connection that reads on while `receiving` is exhausted, so that some request is always completed."""

    accounts: Accounts
    scheduler: Scheduler
    quotas: StoredQuotas

    authorizer: Authorizer
    mapping_rules: MappingRules
    tls: TlsContext | None
    users: Users | None
    awaits_revocations: bool = False
    """Whether the ACLs and users are those of a restored backup, so that no client may connect."""

    max_connections: int
    connections: dict[OpenConnection, None] = field(default_factory=dict)
    requests: dict[str, OpStats] = field(default_factory=lambda: {name: OpStats() for name in VERSIONS})
    rejected: dict[str, int] = field(default_factory=dict)
    """Connections that the broker closed, by reason."""
    failed_over_at: float = -math.inf
    """When the partitions of a vanished broker last moved."""
