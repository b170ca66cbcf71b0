"""What each client has used of a broker, and its quotas (spec broker §7.3, §7.4). No I/O.

A *client* is a user with a client id, however many connections it has. Until a connection has authenticated, it counts
towards the account of its host.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple
from weakref import WeakValueDictionary

from ...runtime.steps import one_by_one
from ...topics.quotas import CONSUMER_BYTE_RATE, PRODUCER_BYTE_RATE, REQUEST_PERCENTAGE, Quotas
from .throttling import RateLimiter

UNAUTHENTICATED = ""
"""The user of a host's account. No quota applies to it."""

MAX_REQUEST_THROTTLE_SECONDS = 1.0
"""The longest pause for `request_percentage`, as in Kafka. A longer one could end a group member's session."""

MAX_REQUEST_DEBT_SECONDS = 10.0
"""Request time beyond this is forgotten, as with Kafka's window. The short pauses might never pay for it."""

MIN_FETCH_BYTES = 16 << 10
"""No quota limits a Fetch response to less."""

IDLE_SECONDS = 60.0
MAX_IDLE_ACCOUNTS = 1000
"""An account outlives its last connection, within these limits, so that reconnecting does not reset its use."""

REVIEW_SECONDS = 30.0

HEAVIEST_CLIENTS = 10
"""The metrics show this many clients for each kind of use."""


class Client(NamedTuple):
    user: str
    client_id: str


class Usage(NamedTuple):
    """The totals of an account at one time."""

    produced_bytes: int = 0
    fetched_bytes: int = 0
    request_seconds: float = 0.0

    def since(self, earlier: Usage) -> Usage:
        return Usage(
            self.produced_bytes - earlier.produced_bytes,
            self.fetched_bytes - earlier.fetched_bytes,
            self.request_seconds - earlier.request_seconds,
        )


class Limiters(NamedTuple):
    """A client's limiter for each kind of quota, or None if it has no such quota."""

    produce: RateLimiter | None
    fetch: RateLimiter | None
    request_time: RateLimiter | None


class Account:
    """The totals and quotas of one client."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.connections = 0
        self.produced_bytes = 0
        self.fetched_bytes = 0
        self.request_seconds = 0.0
        """The time that the event loop has spent on its requests."""
        self.throttled_seconds = 0.0
        """The time for which its connections were muted, summed over them."""

        self.quotas: Quotas | None = None
        """The quotas from which `limiters` was made. A connection calls `apply_quotas` if the broker has newer ones."""
        self.limiters: Limiters | None = None
        """None if no quota applies."""
        self._counted = Usage()
        """The part of the totals that the limiters know of."""

        self._usage_at_last_review = Usage()
        self._usage_at_review_before = Usage()

    @property
    def usage(self) -> Usage:
        return Usage(self.produced_bytes, self.fetched_bytes, self.request_seconds)

    @property
    def recent_usage(self) -> Usage:
        """The use of the last one to two `REVIEW_SECONDS`."""
        return self.usage.since(self._usage_at_review_before)

    def start_review_period(self) -> None:
        self._usage_at_review_before = self._usage_at_last_review
        self._usage_at_last_review = self.usage

    def set_limiters(self, limiters: Limiters | None) -> None:
        """Apply quotas from now on. Earlier use does not count against them."""
        self.limiters = limiters
        self._counted = self.usage

    def throttle_seconds(self, api: str, now: float) -> float:
        """Count the client's latest use against its quotas, and return how long it must pause after a request.

        As in Kafka, a byte rate delays only the API that it limits, and the request time delays all.

        Call this only for a client with a quota, whose `limiters` is not None.
        """
        limiters = self.limiters
        assert limiters is not None
        usage = self.usage
        added = usage.since(self._counted)
        self._counted = usage

        produce_delay = _use(limiters.produce, added.produced_bytes, now)
        fetch_delay = _use(limiters.fetch, added.fetched_bytes, now)
        request_delay = min(_use(limiters.request_time, added.request_seconds, now), MAX_REQUEST_THROTTLE_SECONDS)
        if api == "Produce":
            return max(produce_delay, request_delay)
        if api == "Fetch":
            return max(fetch_delay, request_delay)
        return request_delay

    def max_fetch_bytes(self, limit: int) -> int:
        """Lower a Fetch response's size `limit` to one second of the client's quota, divided among its connections.

        After a response, the client pauses for as long as those bytes take at its quota's rate. A smaller response
        keeps that pause short.
        """
        if self.limiters is None or self.limiters.fetch is None:
            return limit
        share = int(self.limiters.fetch.rate / max(self.connections, 1))
        return min(max(share, MIN_FETCH_BYTES), limit)


def _use(limiter: RateLimiter | None, amount: float, now: float) -> float:
    return 0.0 if limiter is None else limiter.use(amount, now)


def _new_limiter(kind: str, limit: float) -> RateLimiter:
    """Return a limiter for a quota. `limit` is in percent for `REQUEST_PERCENTAGE`, else in bytes per second."""
    if kind == REQUEST_PERCENTAGE:
        seconds_per_second = limit / 100
        return RateLimiter(seconds_per_second, max_debt_seconds=MAX_REQUEST_DEBT_SECONDS)
    return RateLimiter(limit, max_debt_seconds=math.inf)


class Accounts:
    """A broker's accounts. There is at most one for each connection, besides a bounded number of idle ones."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._accounts: dict[Client, Account] = {}
        self._idle_since: OrderedDict[Client, float] = OrderedDict()
        """The clients without a connection, oldest first."""
        self._limiters: WeakValueDictionary[object, RateLimiter] = WeakValueDictionary()
        """By kind and quota. A limiter stays here for as long as an account uses it."""

    def __len__(self) -> int:
        return len(self._accounts)

    def connect(self, client: Client) -> Account:
        """Return a client's account for one of its connections, which must later call `disconnect`."""
        account = self._accounts.get(client)
        if account is None:
            account = Account(client)
            self._accounts[client] = account
        self._idle_since.pop(client, None)
        account.connections += 1
        return account

    def disconnect(self, account: Account) -> None:
        """Note that a connection has left an account. After the last one, the account is kept for a while as idle."""
        account.connections -= 1
        if account.connections:
            return
        self._idle_since[account.client] = self._now()
        if len(self._idle_since) > MAX_IDLE_ACCOUNTS:
            self._drop_oldest_idle()

    def _drop_oldest_idle(self) -> None:
        client, _since = self._idle_since.popitem(last=False)
        del self._accounts[client]

    def apply_quotas(self, account: Account, quotas: Quotas) -> None:
        """Give an account the limiters for the broker's current quotas. An unchanged quota keeps its limiter."""
        account.quotas = quotas
        limiters = Limiters(
            produce=self._limiter(quotas, PRODUCER_BYTE_RATE, account.client),
            fetch=self._limiter(quotas, CONSUMER_BYTE_RATE, account.client),
            request_time=self._limiter(quotas, REQUEST_PERCENTAGE, account.client),
        )
        if limiters != account.limiters:
            account.set_limiters(limiters if any(limiters) else None)

    def _limiter(self, quotas: Quotas, kind: str, client: Client) -> RateLimiter | None:
        """Return the limiter that a client shares with the others under the same quota, or None if it has no quota.

        A `Quota` holds the limit and identifies the clients that share it, so it is the key of their limiter.
        """
        if client.user == UNAUTHENTICATED:
            return None
        quota = quotas.find(kind, client.user, client.client_id)
        if quota is None:
            return None
        limiter = self._limiters.get((kind, quota))
        if limiter is None:
            limiter = _new_limiter(kind, quota.limit)
            self._limiters[kind, quota] = limiter
        return limiter

    async def review(self) -> None:
        """Drop the accounts that have long been idle, and start a new period of `recent_usage` for the others."""
        expired_before = self._now() - IDLE_SECONDS
        expired_count = sum(since < expired_before for since in self._idle_since.values())
        for _ in range(expired_count):
            self._drop_oldest_idle()
        async for account in one_by_one(self._accounts.values()):
            account.start_review_period()

    async def heaviest(self) -> list[Account]:
        """Return the clients that have recently produced the most, fetched the most, or taken the most time."""
        recent = {account: account.recent_usage async for account in one_by_one(self._accounts.values())}
        top_producers = heapq.nlargest(HEAVIEST_CLIENTS, recent, key=lambda each: recent[each].produced_bytes)
        top_consumers = heapq.nlargest(HEAVIEST_CLIENTS, recent, key=lambda each: recent[each].fetched_bytes)
        top_by_time = heapq.nlargest(HEAVIEST_CLIENTS, recent, key=lambda each: recent[each].request_seconds)
        return list(dict.fromkeys(top_producers + top_consumers + top_by_time))  # without duplicates
