"""The state that all handles of a client share, and the interfaces to its connections, placement and store."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol
from weakref import WeakSet

from ..config import ClientConfiguration
from ..metadata.api import BookieDirectory, LedgerIdAllocator, LedgerStore, MetadataDriver
from ..metadata.cluster_state.roll_forward import RollForwardState
from ..metadata.tree import RecordTree
from ..protocol.messages import Request, Response
from ..runtime.api import Runtime
from ..runtime.awake import SharedClock
from ..runtime.tasks import TaskScope, guarded
from ..types import BookieId, Quorums, WriteFlag
from .lac_scheduler import LacScheduler
from .placement.bookie_watcher import BookieWatcher
from .placement.groups import BookieGroups
from .placement.machines import Machines
from .placement.moves import Obstacle
from .placement.policy import Adherence
from .stats import ClientStats
from .store import Marks, OwnerLoop
from .wire.add_channel import AddChannel, AddSink
from .wire.batch_support import BatchSupport
from .wire.calls import OnReply, ReadCall
from .wire.connection import Connection
from .wire.send_queue import SendScheduler


class BookieClient(Protocol):
    """The interface for sending requests to bookies. `wire.pool.ConnectionPool` implements it."""

    def handshake_failure(self, bookies: Iterable[BookieId]) -> str:
        """The error message of the first of `bookies` whose last connection handshake failed, or "" if none did."""

    def open_add_channel(self, bookie: BookieId, ledger_id: int, sink: AddSink, *, version: int) -> AddChannel:
        """Open a channel that carries one writer's adds to one bookie, and passes the responses to `sink`. It gets a
        connection on first use."""

    async def request(self, bookie: BookieId, message: Request, *, timeout: float | None = None) -> Response:
        """Send a request other than an add, and return its response, which may have an error status.

        `timeout` is in seconds, and defaults to the configured one. Raises `BKError` if no response arrives.
        """

    def add_version(self, write_flags: WriteFlag) -> int:
        """The protocol version for adds with these flags. Any flag needs v3, and so raises `IllegalOpError` if the
        client is configured with `protocol=v2`."""

    @property
    def read_version(self) -> int:
        """The protocol version (2 or 3) used for ordinary reads. Batch reads exist only in v2."""

    @property
    def v2_only(self) -> bool:
        """Whether the client is configured with `protocol=v2`. Request types that v2 lacks still use v3."""

    def call(
        self, bookie: BookieId, message: Request, timeout: float | None, done: OnReply, *, isolated: bool = False
    ) -> None:
        """Send a request other than an add, and pass its outcome to `done`, once and never synchronously.

        `isolated`: use a separate connection, because the request may make the bookie disconnect.
        Raises `ClientClosedError`, `TooManyRequestsError` or `IllegalOpError` instead of sending.
        """

    def read_entries(self, ledger_id: int, entry_ids: Sequence[int], call: ReadCall) -> None:
        """Read entries from `call.bookie`. The callback object `call.sink` receives one result for each entry.

        Raises `ClientClosedError` or `TooManyRequestsError` instead of sending any.
        """

    def push_connection(self, bookie: BookieId, ledger_id: int) -> Connection | None:
        """Return the connection on which to subscribe to a ledger. None while it is being opened, or if the bookie
        lacks the push extension."""

    @property
    def read_timeout(self) -> float:
        """The timeout of a read in seconds. Zero or less disables it."""


class Placement(Protocol):
    """Chooses bookies for ledgers, from their registrations, locations and recent failures."""

    def new_ensemble(
        self,
        quorums: Quorums,
        custom_metadata: Mapping[str, bytes],
        excluded: Sequence[BookieId] = (),
    ) -> list[BookieId]:
        """Choose the bookies for a new ledger. Raises `NotEnoughBookiesError`, `IncorrectParameterError`."""

    def replace(
        self,
        quorums: Quorums,
        custom_metadata: Mapping[str, bytes],
        ensemble: Sequence[BookieId],
        index: int,
        excluded: Sequence[BookieId] = (),
    ) -> BookieId:
        """Choose a replacement for `ensemble[index]` that is in neither `excluded` nor the ensemble.

        Raises `NotEnoughBookiesError`, `IncorrectParameterError`.
        """

    @property
    def machines(self) -> Machines:
        """The machine of each bookie."""

    @property
    def bookies(self) -> BookieWatcher:
        """The registered bookies."""

    def machine_limit(self, ensemble_size: int) -> int:
        """Return the most bookies that an ensemble may have on one machine."""

    def crowded(self, ensemble: Sequence[BookieId], write_quorum: int) -> list[BookieId]:
        """List the members that must leave so that no machine has more than its limit, or else one whose move leaves
        fewer write sets on one machine. Empty unless the writable bookies allow that."""

    def location(self, bookie: BookieId) -> str:
        """The last known network location of a bookie."""

    def adherence(self, ensemble: Sequence[BookieId], quorums: Quorums) -> Adherence:
        """How well an ensemble satisfies the placement policy."""

    def replace_to_adhere(
        self, quorums: Quorums, ensemble: Sequence[BookieId], custom_metadata: Mapping[str, bytes] | None = None
    ) -> list[BookieId]:
        """Return `ensemble` with as few bookies replaced as needed to satisfy the placement policy.

        Raises `NotEnoughBookiesError`, `IncorrectParameterError`.
        """

    def obstacle(
        self,
        quorums: Quorums,
        custom_metadata: Mapping[str, bytes],
        ensemble: Sequence[BookieId],
        index: int,
        target: BookieId,
    ) -> Obstacle | None:
        """The reason not to move a replica from the healthy `ensemble[index]` to `target`, such as a shared machine or
        fewer racks. None if the move is fine."""

    async def load_groups(self, custom_metadata: Mapping[str, bytes] | None = None) -> None:
        """Load and watch the members of bookie groups, the named sets of bookies to which a ledger can be restricted.
        Raises `MetadataError`.

        Given a ledger's `custom_metadata`, does nothing unless that ledger is restricted. Placing a restricted ledger
        fails while the groups are not loaded; after such a failure, `Placement.refresh` loads them too.
        """

    def groups(self, bookie: BookieId) -> Collection[str]:
        """The bookie's groups: named sets of bookies to which a ledger can be restricted. Call `load_groups` first."""

    def confinement(self, custom_metadata: Mapping[str, bytes]) -> BookieGroups | None:
        """The bookie groups to which a ledger's `custom_metadata` restricts it; None if any bookie may store it."""

    def outsiders(self, custom_metadata: Mapping[str, bytes], bookies: Iterable[BookieId]) -> list[BookieId]:
        """Return those of `bookies` that a ledger's group restriction does not allow. Call `load_groups` first."""

    @property
    def writable(self) -> tuple[BookieId, ...]:
        """The bookies that are known to be writable."""

    @property
    def read_only(self) -> tuple[BookieId, ...]:
        """The bookies that are known to be read-only."""

    @property
    def high_priority(self) -> Placement:
        """The placement for ledgers with high-priority adds, which uses read-only bookies if it must."""

    async def changed(self, writable: tuple[BookieId, ...]) -> None:
        """Wait until the writable bookies differ from `writable`."""

    async def refresh(self, known: tuple[BookieId, ...] | None = None) -> bool:
        """Reload the writable bookies. Returns whether they differ from `known`, by default the cached ones.

        If placing a ledger that is restricted to bookie groups has failed, this also reloads the groups, and returns
        True if they changed. Raises `MetadataError`.
        """

    def acks_span_domains(self, acked: Sequence[BookieId], write_quorum: int, ack_quorum: int) -> bool:
        """Whether the bookies that acknowledged an entry span as many fault domains as the placement policy requires.

        See `enforceMinNumFaultDomainsForWrite`.
        """

    def reorder_read(self, ensemble: Sequence[BookieId], write_set: Sequence[int]) -> tuple[int, ...]:
        """Sort the ensemble indexes in `write_set`, best replica to read first. The result may be cached until
        `self.version` changes."""

    @property
    def version(self) -> int | None:
        """A counter that invalidates cached results of `reorder_read` when it changes. None disables caching."""

    def note_slow(self, bookies: Sequence[BookieId]) -> None:
        """Record that another replica responded to a read before these bookies did."""

    def note_failed(self, bookie: BookieId) -> None:
        """Temporarily prefer other replicas for reads, as this bookie lacked the entry or ledger in a long poll."""


class Store(Protocol):
    """The parts of a metadata driver that a client uses; see `store.ClientStore`."""

    @property
    def unwrapped(self) -> MetadataDriver: ...
    @property
    def ledgers(self) -> LedgerStore: ...
    @property
    def ids(self) -> LedgerIdAllocator: ...
    @property
    def discovery(self) -> BookieDirectory: ...
    @property
    def tree(self) -> RecordTree: ...
    @property
    def underreplication(self) -> Marks: ...

    async def instance_id(self) -> str | None: ...
    async def cluster_directory(self) -> str: ...
    async def next_ledger_id(self) -> int: ...
    async def skip_ledger_ids(self) -> None: ...
    async def gc_suspended(self) -> bool: ...
    async def roll_forward_state(self) -> RollForwardState | None: ...


class IdleWriter(Protocol):
    """A writer that has released its bookie connections while idle, and so must be told when the client closes."""

    def _client_closed(self) -> None:
        """Stop, because the client was closed."""


@dataclass(slots=True)
class SlowBookie:
    """What the search for slow bookies and the writers tell each other about one."""

    is_behind: bool = True
    """Whether it has a long queue at the moment."""
    dropped: int = 0
    """The copies that writers have given up since the last sample."""


@dataclass(slots=True)
class ClientContext:
    """The settings, connections, placement and metadata store that a client shares with every ledger it opens."""

    runtime: Runtime
    config: ClientConfiguration
    driver: Store
    bookies: BookieClient
    placement: Placement
    tasks: TaskScope
    """Owner of the client's background tasks."""
    stats: ClientStats = field(default_factory=ClientStats)
    send_scheduler: SendScheduler = field(default_factory=SendScheduler)
    """Flushes the send queues of all connections."""
    clocks: dict[float, SharedClock] = field(default_factory=dict)
    batch_support: BatchSupport = field(default_factory=BatchSupport)
    probes: dict[BookieId, asyncio.Task[bool]] = field(default_factory=dict)
    """For each failed bookie, the task that checks whether it responds again. All writers share these tasks."""
    slow_bookies: dict[BookieId, SlowBookie] = field(default_factory=dict)
    """The bookies that are far behind their peers. `SlowBookies` maintains it."""
    ensemble_change_disabled: bool = False
    """Whether the feature `disable_ensemble_change` is on, so that writers do not replace failed bookies."""
    closed: bool = False
    idle_writers: WeakSet[IdleWriter] = field(default_factory=WeakSet)
    """The writers that have released their bookie connections while idle. See `stop_idle_writers`."""
    owner_loop: OwnerLoop = field(default_factory=OwnerLoop)
    """The event loop that owns the client."""
    lac_scheduler: LacScheduler = field(init=False)
    """Schedules the explicit LACs of all writers."""

    def __post_init__(self) -> None:
        self.lac_scheduler = LacScheduler(self.runtime, self.config.explicitLacInterval / 1000)

    def placement_for(self, high_priority: bool) -> Placement:
        return self.placement.high_priority if high_priority else self.placement

    def stop_idle_writers(self) -> None:
        """Tell idle writers that the client was closed. Active writers find out when their connections close."""
        for writer in list(self.idle_writers):
            with guarded("stopping a writer of a closed client"):
                writer._client_closed()

    def clock(self, interval: float) -> SharedClock:
        """The periodic timer that writers share to check for timed-out adds every `interval` seconds."""
        clock = self.clocks.get(interval)
        if clock is None:
            clock = self.clocks[interval] = SharedClock(self.runtime, interval, "timeouts of adds")
        return clock
