"""The interface that every metadata store implements (spec metadata §12).

It is defined in terms of ledgers, bookies and cookies instead of keys, because Java fixes different layouts for
ZooKeeper and etcd. Higher layers use only this interface, which guarantees the following.

- **Versions.** A create or write returns the version that a later read returns, and every write changes it. A write or
  removal with an outdated version raises `VersionConflict` and changes nothing.
- **Read your writes.** After a call returns, later calls through the same driver see its effect.
- **Freshness.** Negative results (no such ledger, cookie, mark or record; a watch that reports a deletion) and listings
  reflect every change completed before the call. A record that is found may be stale unless it is read with `fresh`.
- **Identity.** A driver is pinned to the first instance id it sees. While the store holds another cluster or none,
  calls raise `ClusterMismatch` and watches wait (`metadata.identity`). Only `admin.exists` and `admin.instance_id` are
  exempt. A driver that initialises, formats or removes the cluster itself follows that change.
- **Watches are level-triggered.** They yield the current state, then at least the latest state after any change, also
  across reconnects. They retry errors forever, and end when the driver is closed.
- **Ephemerals** (registrations, locks, votes) belong to the driver's session. The driver reports its loss once and
  opens a new session. The owners must recreate their ephemerals.
- **Unknown outcomes.** The driver retries reads and compare-and-set on transport errors. If an earlier attempt may have
  been applied, it checks whether a conflict is with that attempt (by creation token or equal bytes).
- **Threads.** All calls and callbacks run on one event loop. Callbacks must not block.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

from ..types import BookieId
from .ledger_metadata import LedgerMetadata
from .scan import PAGE_RECORDS, StoredLedger
from .tree import RecordTree
from .values import BookieServiceInfo as BookieServiceInfo
from .values import CheckKind as CheckKind
from .values import Endpoint as Endpoint
from .values import LedgerLayout as LedgerLayout
from .values import UnderreplicatedLedger as UnderreplicatedLedger
from .values import Versioned as Versioned
from .versions import ANY as ANY
from .versions import Version as Version

Unsubscribe = Callable[[], None]


class Mode(Enum):
    """The mode in which a bookie is registered: writable or read-only."""

    WRITABLE = "writable"
    READ_ONLY = "readonly"


class SessionEvent(Enum):
    """A change in the state of the driver's session with the metadata store."""

    CONNECTED = 1
    SUSPENDED = 2
    """The connection is interrupted, but the session may survive."""
    LOST = 3
    """Every ephemeral record of the session is gone."""


@dataclass(frozen=True, slots=True)
class LedgerRange:
    """One page of a listing of ledger ids, in ascending order. `end` is its highest id."""

    ids: tuple[int, ...]

    @property
    def end(self) -> int:
        return self.ids[-1]


class LedgerStore(Protocol):
    """Creates, reads, updates, removes and lists the metadata of ledgers."""

    async def create(self, ledger_id: int, metadata: LedgerMetadata) -> Versioned[LedgerMetadata]:
        """Store a new ledger's metadata. Raises `LedgerExists`."""

    def start_create(self, ledger_id: int, metadata: LedgerMetadata) -> asyncio.Future[Versioned[LedgerMetadata]]:
        """Queue a `create`, which then needs no task of the caller's. Calls of one loop iteration share a request.

        Cancelling the future, or failing it with `StoreTimeout`, withdraws the call unless it has been sent.
        """

    async def read(self, ledger_id: int, *, fresh: bool = False) -> Versioned[LedgerMetadata]:
        """Read a ledger's metadata, which may be stale unless `fresh`. Raises `NoSuchLedger`, `CorruptMetadata`."""

    async def write(self, ledger_id: int, metadata: LedgerMetadata, expected: Version) -> Versioned[LedgerMetadata]:
        """Replace a ledger's metadata by compare-and-set. Raises `VersionConflict`, `NoSuchLedger`."""

    def start_write(
        self, ledger_id: int, metadata: LedgerMetadata, expected: Version
    ) -> asyncio.Future[Versioned[LedgerMetadata]]:
        """Queue a `write`, and return a future that behaves like that of `start_create`.

        To set the state IN_RECOVERY, call `write` instead, because that change needs a check before it is sent.
        """

    async def remove(self, ledger_id: int, expected: Version = ANY) -> None:
        """Remove a ledger's metadata, if it exists. Raises `VersionConflict`."""

    def watch(self, ledger_id: int) -> AsyncGenerator[Versioned[LedgerMetadata] | None, None]:
        """Yield a ledger's metadata and its updates. If the ledger is absent, yield None and stop."""

    def ranges(self, op_timeout: float | None = None) -> AsyncGenerator[LedgerRange, None]:
        """Yield all ledger ids in non-empty ranges, strictly ascending. Raises rather than omit any.

        Records read after a range are at least as new as that range.
        """

    def scan(
        self, op_timeout: float | None = None, *, limit: int = PAGE_RECORDS
    ) -> AsyncGenerator[list[StoredLedger], None]:
        """Yield the stored records of all ledgers in non-empty pages of at most `limit`, strictly ascending by id.

        A ledger that exists throughout is yielded once, with a record at least as new as the start of the scan; any
        failure to read it is raised. One that is created or deleted meanwhile may be left out. `op_timeout` limits each
        listing of a directory, in seconds.
        """


class LedgerIdAllocator(Protocol):
    async def allocate(self) -> int:
        """Allocate a ledger id that the store never issues again."""


class BookieRegistry(Protocol):
    """Registers bookies in the store, so that clients can discover them."""

    async def register(self, bookie_id: BookieId, mode: Mode, info: BookieServiceInfo) -> None:
        """Register a bookie. Raises `AlreadyRegistered` if another session outlives the wait for its expiry."""

    async def unregister(self, bookie_id: BookieId, mode: Mode) -> None:
        """Remove a bookie's registration. Does nothing if there is none."""

    async def is_registered(self, bookie_id: BookieId) -> bool: ...

    def on_registration_lost(self, callback: Callable[[], None]) -> Unsubscribe: ...


class BookieDirectory(Protocol):
    """Lists the registered bookies and looks up their addresses."""

    async def list(self, mode: Mode) -> Versioned[frozenset[BookieId]]: ...

    async def list_all(self) -> Versioned[frozenset[BookieId]]:
        """List every bookie that has a cookie, whether it is running or not."""

    async def info(self, bookie_id: BookieId) -> BookieServiceInfo:
        """Return the bookie's service info. Raises `NoSuchBookie` if it is not registered."""

    def watch(self, mode: Mode) -> AsyncGenerator[Versioned[frozenset[BookieId]], None]: ...


class CookieStore(Protocol):
    """Stores each bookie's cookie, as opaque bytes."""

    async def create(self, bookie_id: BookieId, data: bytes) -> Version:
        """Store a bookie's first cookie. Raises `CookieExists`."""

    async def read(self, bookie_id: BookieId) -> Versioned[bytes]:
        """Return a bookie's cookie and its version. Raises `CookieNotFound`."""

    async def write(self, bookie_id: BookieId, data: bytes, expected: Version) -> Version:
        """Replace a bookie's cookie. Raises `CookieNotFound`, `CookieConflict`."""

    async def remove(self, bookie_id: BookieId, expected: Version) -> None:
        """Delete a bookie's cookie. Raises `CookieNotFound`, `CookieConflict`."""


SKIPPED_MARKS_PER_SECOND = 5000
"""After a search that found nothing, `UnderreplicationStore.get` pauses so that it lists no more skipped marks."""


class LedgerLock(Protocol):
    """The exclusive lock under which one replication worker repairs a ledger."""

    ledger_id: int
    lost: asyncio.Event
    mark_version: Version | None
    """The version of the ledger's mark that `mark_replicated` deletes, or None if this lock may not delete the mark."""

    async def write_marked(self, metadata: LedgerMetadata, expected: Version, replicas: Sequence[str]) -> None:
        """Mark `replicas` as missing and compare-and-set the ledger's metadata, only if this lock is still held.

        This marking does not count as a change for `mark_replicated`. Raises `SessionLost`, `NoSuchLedger`;
        `VersionConflict`, also if an attempt without a response was applied.
        """

    async def mark_replicated(self) -> bool:
        """Delete the ledger's under-replication mark if it is unchanged since locking, then release the lock. Returns
        whether the mark was deleted."""

    async def release(self) -> None: ...


class UnderreplicationStore(Protocol):
    """Tracks which ledgers are marked as under-replicated, and locks them for repair (spec metadata §9)."""

    async def mark(self, ledger_id: int, missing: Sequence[str]) -> None:
        """Mark a ledger as under-replicated. The version always changes, so a running repair cannot clear the mark."""

    async def info(self, ledger_id: int) -> UnderreplicatedLedger | None: ...

    async def mark_version(self, ledger_id: int) -> Version | None: ...

    def list(
        self, predicate: Callable[[Sequence[str]], bool] | None = None
    ) -> AsyncGenerator[UnderreplicatedLedger, None]: ...

    async def poll(self, skipped: Collection[int] = ()) -> LedgerLock | None:
        """Lock any under-replicated ledger that is neither locked nor `skipped`. Returns None if there is none."""

    async def get(self, skipped: Collection[int] = ()) -> LedgerLock:
        """Wait until `poll` would find a ledger, and lock it. Only a change in the store starts another search."""

    async def acquire(self, ledger_id: int, *, with_mark: bool = False) -> LedgerLock:
        """Lock a ledger, whether or not it is marked as under-replicated. Raises `LockHeld`.

        Only with `with_mark` can `mark_replicated` delete the ledger's current mark.
        """

    async def is_locked(self, ledger_id: int) -> bool: ...

    async def lock_owner(self, ledger_id: int) -> str | None: ...

    async def enable(self) -> None:
        """Enable re-replication. Raises `AlreadyEnabled`."""

    async def disable(self) -> None:
        """Disable re-replication. Raises `AlreadyDisabled`."""

    async def is_enabled(self) -> bool: ...

    async def wait_enabled(self) -> None: ...

    async def init_lost_bookie_recovery_delay(self, seconds: int) -> bool: ...

    async def set_lost_bookie_recovery_delay(self, seconds: int) -> None: ...

    async def get_lost_bookie_recovery_delay(self) -> int: ...

    def watch_lost_bookie_recovery_delay(self) -> AsyncGenerator[int, None]: ...

    async def get_repair_order(self) -> bytes:
        """Return the auditor's advisory list of urgent ledgers (`autorecovery.priority`), or empty bytes."""

    async def set_repair_order(self, data: bytes) -> None: ...

    async def get_check_time(self, kind: CheckKind) -> int: ...

    async def set_check_time(self, kind: CheckKind, ms: int) -> None: ...


class Leadership(Protocol):
    """The leadership held by the elected auditor."""

    lost: asyncio.Event

    async def resign(self) -> None: ...


class AuditorElection(Protocol):
    async def campaign(self, bookie_id: BookieId) -> Leadership:
        """Join the auditor election and wait until elected. May be cancelled."""

    async def current(self) -> BookieId | None: ...


class LayoutStore(Protocol):
    async def read(self) -> LedgerLayout | None: ...

    async def create(self, layout: LedgerLayout) -> None:
        """Store the cluster's ledger layout. Raises `LayoutExists`."""

    async def delete(self) -> None: ...


class ClusterFlags(Protocol):
    async def health_check_enabled(self) -> bool: ...

    async def set_health_check(self, enabled: bool) -> None: ...


class ClusterAdmin(Protocol):
    async def exists(self) -> bool: ...

    async def instance_id(self) -> str | None: ...

    async def init_new_cluster(self) -> bool:
        """Initialise a new cluster's metadata. Returns False if the cluster already exists."""

    async def prepare_format(self) -> bool:
        """Prepare the store for formatting, and return whether it has old data."""

    async def format(self) -> None: ...

    async def nuke(self) -> bool:
        """Delete the cluster's metadata. Returns False if bookies are running or unknown data was found."""


class RestoreStore(Protocol):
    """The low-level operations that backup and restore need from a metadata store."""

    id_warning: str | None
    """A warning for operators after a restore, if `skip_ids` cannot protect all clients."""

    @property
    def directory(self) -> str:
        """The path of the records that are not backed up. It has one directory per cluster."""

    async def next_id(self) -> int:
        """Read the ledger id counter without allocating an id."""

    async def skip_ids(self, issued: int, held: Sequence[int] = ()) -> None:
        """Advance the ledger id counter far beyond its value, `issued` and the ids that bookies hold (`id_blocks`)."""

    async def export_ledger(self, ledger_id: int) -> tuple[bytes, int] | None:
        """Return a ledger's stored metadata bytes and its creation time in ms, or None if it does not exist."""

    async def import_ledger(self, ledger_id: int, data: bytes) -> None:
        """Store ledger metadata bytes from `export_ledger`. Idempotent."""

    async def set_instance_id(self, expected: str | None, instance_id: str) -> None:
        """Replace the instance id `expected` (None if there is none), and pin the driver to the new one. Raises
        `ClusterMismatch`."""

    async def prepare(self, source: LedgerLayout | None) -> None:
        """Create the structure of an empty cluster for a restore, with the layout `source` if the store supports it."""


class MetadataDriver(Protocol):
    """A session with a metadata store, and the interfaces that use it. Create one with `open_driver`."""

    @property
    def layout(self) -> LayoutStore: ...
    @property
    def ledgers(self) -> LedgerStore: ...
    @property
    def ids(self) -> LedgerIdAllocator: ...
    @property
    def registration(self) -> BookieRegistry: ...
    @property
    def discovery(self) -> BookieDirectory: ...
    @property
    def cookies(self) -> CookieStore: ...
    @property
    def underreplication(self) -> UnderreplicationStore: ...
    @property
    def auditor(self) -> AuditorElection: ...
    @property
    def flags(self) -> ClusterFlags: ...
    @property
    def admin(self) -> ClusterAdmin: ...
    @property
    def restores(self) -> RestoreStore: ...
    @property
    def tree(self) -> RecordTree:
        """The general-purpose hierarchy of records, which streams and brokers use (`metadata.tree`)."""

    async def open(self, *, create: bool = False) -> None:
        """Connect to the store, which need not hold a cluster yet. Raises `ServiceUnavailable`.

        `create` also creates a missing SQLite file. Without it, a missing file raises `NotInitialized`, so that a
        mistyped address creates no new store.
        """

    async def close(self) -> None:
        """End the session: ephemerals vanish, pending calls fail, watches end. Idempotent."""

    def add_session_listener(self, callback: Callable[[SessionEvent], None]) -> Unsubscribe: ...

    async def is_available(self) -> bool: ...
