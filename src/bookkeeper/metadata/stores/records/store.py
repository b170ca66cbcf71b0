"""The interface of a transactional record store, on which `RecordDriver` is built.

A record is a byte string under a table and a key. Keys are text, ordered by code point. A *transaction* is a plain
function of a `Transaction`, which runs atomically and in isolation, and is rolled back if it raises. It may run on
another thread, so it must touch only its arguments. On etcd it may run several times, and only the last run counts.

Versions are revisions of the whole store. So they are never reused, and increase even if a record is recreated.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from enum import StrEnum
from typing import NamedTuple, TypeVar

from ....errors import ConfigurationError, ServiceUnavailable
from ...api import Version

T = TypeVar("T")

PERMANENT = 0
"""The session id of a record that is not ephemeral."""

END = "\U0010ffff"
"""Above every key."""

SCAN_LIMIT = 10_000
"""The most records that one scan returns, which bounds the memory of a listing."""


class CredentialsRefused(ConfigurationError):
    """The store rejected a new connection's credentials. Its administrator may yet grant them access."""


class StoreRefused(ServiceUnavailable):
    """The store refuses the request until an operator acts, so the call is not retried."""


class RoleRefused(StoreRefused):
    """The role of the client's profile does not allow the request."""


class Table(StrEnum):
    """The tables of a record store, one for each kind of record."""

    LEDGERS = "ledgers"
    COOKIES = "cookies"
    AVAILABLE = "available"
    READ_ONLY = "readonly"
    MARKS = "marks"
    LOCKS = "locks"
    VOTES = "votes"
    CLUSTER = "cluster"
    """Single values: layout, instance id, counters, switches."""
    TREE = "tree"
    """The records of `metadata.tree`; see `records.tree`."""


Change = tuple[str, str]
"""Table and key of a record that was created, replaced or removed."""

Changes = Sequence[Change] | None
"""The changed records, or None if any may have changed."""


class Record(NamedTuple):
    """A record's key, data and version, as read from a record store."""

    key: str
    data: bytes
    version: Version
    ctime_ms: int
    """The creation time in milliseconds since 1970."""
    session: int = PERMANENT
    """The session that owns an ephemeral record."""


class Transaction(ABC):
    """Reads and writes records inside one atomic transaction."""

    @abstractmethod
    def get(self, table: Table, key: str) -> Record | None: ...

    @abstractmethod
    def put(self, table: Table, key: str, data: bytes, *, session: int = PERMANENT) -> Version:
        """Create or replace a record; returns its new version. A replaced record keeps its creation time.

        The version is final only as the transaction's result, or as a value of a dict that is its result. Raises
        `SessionLost` if the session has ended.
        """

    @abstractmethod
    def delete(self, table: Table, key: str) -> None:
        """Delete a record, if it exists."""

    @abstractmethod
    def scan(self, table: Table, *, after: str = "", limit: int = SCAN_LIMIT) -> list[Record]:
        """Return up to `limit` records with keys above `after`, in ascending order."""

    @abstractmethod
    def keys(self, table: Table, *, after: str = "", before: str = END, limit: int | None = None) -> list[str]:
        """Return up to `limit` keys strictly between `after` and `before`, in ascending order."""

    @abstractmethod
    def clear(self, table: Table) -> None:
        """Delete all records of a table."""

    @abstractmethod
    def revision(self, table: Table) -> Version:
        """Return the version of a table's last write or deletion, or 0 if it never changed."""

    def peek_keys(self, table: Table, *, after: str = "", limit: int | None = None) -> list[str]:
        """List keys without making the commit depend on them, so the list may be outdated by then."""
        return self.keys(table, after=after, limit=limit)

    def prefetch(  # noqa: B027
        self, table: Table, keys: Iterable[str], ranges: Iterable[tuple[str, str]] = (), prefixes: Iterable[str] = ()
    ) -> None:
        """Announce reads, so that a remote store can fetch them in one request. Each range is `(after, before)`.

        Each of the `prefixes` is shared by many of these reads and by few other records. Fetching all records with such
        a prefix is cheaper than those reads.
        """

    def require(self, check: Callable[[Transaction], None]) -> None:
        """Run a check of the instance id. A remote store fetches the id with the transaction's first read."""
        check(self)

    def id_high_water(self) -> int:
        """Return the highest value that the ledger id counter has had, or 0 if the store does not keep it
        separately."""
        return 0


class RecordStore(ABC):
    """One client's connection to a transactional record store."""

    on_changes: Callable[[Changes], None]
    """Called on the loop after records changed, by any client; set by the driver before `open`."""

    page_size = SCAN_LIMIT
    """Records per transaction of a long listing."""

    expiry_delay = 0.0
    """Seconds by which the store may keep a dead session beyond its timeout."""

    def set_interest(self, table: Table, key: str | None, wanted: bool) -> None:  # noqa: B027
        """Note that a key (None: the whole table) has gained its first subscriber or lost its last. The store need not
        report changes without subscribers."""

    def abandon_write(self) -> None:  # noqa: B027
        """Note that a caller has given up on a write that may be in flight. Later reads must not overtake it."""

    @abstractmethod
    async def open(self, *, create: bool = False) -> None:
        """Connect to the store.

        Raises `ServiceUnavailable` for a temporary failure, `ConfigurationError` for a permanent one, and
        `NotInitialized` if the store does not exist and `create` is not set.
        """

    @abstractmethod
    async def close(self) -> None:
        """Disconnect from the store without ending any session. Idempotent."""

    @abstractmethod
    async def run(self, name: str, transaction: Callable[[Transaction], T], *, write: bool = True) -> T:
        """Run a transaction; `write=False` promises that it changes nothing. `name` is for logs and fault injection.

        Raises `ServiceUnavailable`, with `maybe_applied` when the outcome is unknown.
        """

    async def run_once(self, name: str, transaction: Callable[[Transaction], T]) -> T:
        """Run a write that cannot be repeated. The store may take longer to make an unknown outcome less likely."""
        return await self.run(name, transaction)

    @abstractmethod
    async def start_session(self, timeout: float) -> int:
        """Start a session that expires `timeout` seconds after its last renewal. Raises `ServiceUnavailable`."""

    @abstractmethod
    async def renew_session(self, session: int, timeout: float) -> bool:
        """Extend a session, or return False if it has ended. Raises `ServiceUnavailable`."""

    @abstractmethod
    async def end_session(self, session: int) -> None:
        """End a session and delete its ephemeral records. Raises `ServiceUnavailable`."""
