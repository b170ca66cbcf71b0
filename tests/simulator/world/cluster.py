"""A simulated cluster: unmodified bookies and clients on simulated machines, and one metadata store.

The store is the in-memory one, on a machine of its own. Requests to it take time and can be blocked by a partition, and
a response can be lost after its request was applied.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from bookkeeper.bookie.bookie import Bookie
from bookkeeper.bookie.host.directories import Directories
from bookkeeper.bookie.host.exit_code import ExitCode
from bookkeeper.bookie.repair.peers import Peers
from bookkeeper.client.client import BookKeeper, connect
from bookkeeper.config import ClientConfiguration, ServerConfiguration
from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata.api import LedgerStore
from bookkeeper.metadata.stores.memory import MemoryDriver, MemoryStore, StoreFaults
from bookkeeper.metadata.stores.records.store import PERMANENT, Record, StoreRefused, Table, Transaction
from bookkeeper.peers import ClientPeers
from bookkeeper.runtime import Runtime
from bookkeeper.types import BookieId

from .scans import ScanFaults
from .stale_reads import ReplicaLedgers, Replicas
from .world import Incarnation, Machine, SimulatedRuntime, World

log = logging.getLogger(__name__)

STORE = "store"
URI = "memory://simulation"
PORT = 3181
SESSION_TIMEOUT_MS = 3000
LONGEST_STALL = 3.0
SLOW_CLIENT_CHANCE = 0.012

BOOKIE_SETTINGS: Mapping[str, Any] = {
    "bookiePort": PORT,
    "allowLoopback": True,
    "journalDirectories": "/journal",
    "ledgerDirectories": "/ledgers",
    "journalPreAllocSizeMB": 1,
    "journalMaxSizeMB": 1,
    "journalMaxBackups": 1,
    "logSizeLimit": 1 << 20,
    "flushInterval": 1000,
    "zkTimeout": SESSION_TIMEOUT_MS,
    "diskFailurePolicy": "exit",  # so that an I/O error is followed by a recovery from the same disk
    "dbStorage_reservedSpaceMb": 1,
    "dbStorage_writeCacheMaxSizeMb": 4,
    "dbStorage_readAheadCacheMaxSizeMb": 1,
}
"""Default bookie settings. Small files and frequent checkpoints make even a short run roll, flush and delete files."""


class SimulatedStoreFaults(StoreFaults):
    """Delays, partitions and lost messages between a machine and the metadata store."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng_for("store")
        self.lost_response_chance = 0.0
        self.lost_request_chance = 0.0
        """Probability that a request to the metadata store is lost. Its sender cannot know whether it was applied."""
        self.refusal_chance = 0.0
        self.record_refusal_chance = 0.0
        """Probability that the store refuses one ledger's create or write, but not the rest of its group."""
        self.stall_chance = 0.0
        """Probability that a request or a response is delayed by seconds, while others overtake it."""
        self.slow_clients: set[str] = set()
        """The machines whose requests and responses stall with `SLOW_CLIENT_CHANCE`, whatever `stall_chance` is."""
        self.interceptors: dict[str, list[Callable[[], float]]] = {}
        """Called once, before a machine's next request for ledger metadata. Each returns seconds to delay it by."""
        self.stalled = asyncio.Event()
        """Set at each stall, so that a program can act while another one is halfway through an operation."""
        self.timeout = 2.0
        """Seconds after which a request that cannot reach the store fails."""
        self.lose_requests_of: dict[str, int] = {}
        """For each store operation's name, the number of upcoming requests to lose before the store applies them."""
        self.lose_responses_to: dict[str, int] = {}
        """For each store operation's name, the number of upcoming requests to apply but leave without a response."""
        self.hits: Counter[str] = Counter()
        """By machine, the number of requests that have failed or stalled because of these faults."""
        self.scans = ScanFaults(world)

    def disturb_scans(self, client: str, ledgers: LedgerStore) -> None:
        """Apply `scans` to one client's ledger store."""
        failure = partial(self._failure, client, "ledgers.scan: the store did not respond")
        ledgers.scan = self.scans.wrap(ledgers.scan, failure)  # type: ignore[method-assign]

    def _failure(self, client: str, text: str, *, maybe_applied: bool = False) -> ServiceUnavailable:
        self.hits[client] += 1
        return ServiceUnavailable(f"{text} (simulated)", maybe_applied=maybe_applied)

    async def before(self, client: str, operation: str) -> None:
        if client in self.interceptors and operation.startswith("ledgers."):
            await asyncio.sleep(max(intercept() for intercept in self.interceptors.pop(client)))
        await self._transmit(client, operation)
        if self._rng.random() < self.refusal_chance:
            raise self._failure(client, f"{operation}: the store did not respond")
        left = self.lose_requests_of.get(operation, 0)
        if left:
            self.lose_requests_of[operation] = left - 1
            raise self._failure(client, f"{operation}: the connection was lost", maybe_applied=True)
        if self.lost_request_chance and self._rng.random() < self.lost_request_chance:
            self._world.sometimes("store: a request was lost, and its sender cannot know")
            raise self._failure(client, f"{operation}: the connection was lost", maybe_applied=True)

    def before_put(self, client: str, operation: str) -> None:
        chance = self.record_refusal_chance
        if chance and operation in ("ledgers.create", "ledgers.write") and self._rng.random() < chance:
            self.hits[client] += 1
            raise StoreRefused(f"{operation}: the store refused a record (simulated)")

    async def after(self, client: str, operation: str) -> None:
        await self._transmit(client, operation, applied=True)
        left = self.lose_responses_to.get(operation, 0)
        if left:
            self.lose_responses_to[operation] = left - 1
        if left or self._rng.random() < self.lost_response_chance:
            self._world.sometimes("store: a response was lost after the change")
            raise self._failure(client, f"{operation}: the response was lost", maybe_applied=True)

    async def _transmit(self, client: str, operation: str, *, applied: bool = False) -> None:
        link = self._world.link(STORE, client) if applied else self._world.link(client, STORE)
        await asyncio.sleep(link.sample_latency(self._rng))
        chance = SLOW_CLIENT_CHANCE if client in self.slow_clients else self.stall_chance
        if chance and self._rng.random() < chance:
            self.hits[client] += 1
            self.stalled.set()
            await asyncio.sleep(self._rng.random() * LONGEST_STALL)
        if not link.blocked:
            return
        try:
            async with asyncio.timeout(self.timeout):
                await self._world.wait_unblocked(link)
        except TimeoutError:
            raise self._failure(client, f"{operation}: the store is unreachable", maybe_applied=applied) from None

    def notification_delay(self, client: str) -> float:
        return self._world.link(STORE, client).sample_latency(self._rng)


class SimulatedCluster:
    """Bookies `b1`, `b2`, ... and any number of clients in one `World`."""

    def __init__(
        self,
        world: World,
        bookies: int,
        *,
        settings: Mapping[str, Any] | None = None,
        client_settings: Mapping[str, Any] | None = None,
        site: str = "",
    ) -> None:
        """`site` prefixes the names of the machines of a second cluster, whose store the caller must fill."""
        self.world = world
        self.names = [f"{site}b{number}" for number in range(1, bookies + 1)]
        self.faults = SimulatedStoreFaults(world)
        store_runtime = world.machine(f"{site}{STORE}").start()
        self.store = store_runtime.incarnation.context.run(MemoryStore, store_runtime, faults=self.faults)
        self.replicas: Replicas | None = None
        """Simulated metadata store replicas that serve stale reads; None until `use_replicas` is called."""
        self.bookies: dict[str, Bookie] = {}
        """The running, or last running, bookie of each machine."""
        self.serving: dict[str, Incarnation] = {}
        """For each machine, the boot (`Incarnation`) during which its bookie last started successfully."""
        self._drivers: dict[str, MemoryDriver] = {}
        self._kill_on_exit: dict[str, bool] = {}
        """Whether each machine is killed when its bookie exits."""
        self.overrides: dict[str, Mapping[str, Any]] = {}
        """Per-bookie settings, by machine name, that override the shared ones from the bookie's next start."""
        self.on_end: Callable[[str, ExitCode], None] | None = None
        """Called when a bookie exits without having been asked to."""
        self._stop_requested: dict[str, Incarnation] = {}
        self.exit_codes: dict[str, ExitCode] = {}
        self.refusals: dict[str, str] = {}
        """Why each bookie last failed to start."""
        """The exit code with which each bookie last stopped or failed to start."""
        self.skewed: set[str] = set()
        """The hosts whose clocks a fault has changed at some time."""
        self.session_timeout_ms = SESSION_TIMEOUT_MS
        self._settings = {**BOOKIE_SETTINGS, **(settings or {})}
        self._client_settings = dict(client_settings or {})

    def bookie_id(self, name: str) -> BookieId:
        return BookieId(f"{name}:{self.overrides.get(name, {}).get('bookiePort', PORT)}")

    def machine(self, name: str) -> Machine:
        return self.world.machine(name)

    def on_machine_of(self, name: str) -> list[str]:
        """List the bookies that have the `machineId` of this one, or only itself if it has none."""
        ids = {each: self.overrides.get(each, {}).get("machineId", each) for each in self.names}
        return [each for each in self.names if ids[each] == ids[name]]

    def most_clocks_are_right(self, without: Collection[str] = ()) -> bool:
        """Whether most of the bookies' machines have always had the right time, not counting those of `without`."""
        wrong = {*self.skewed, *without, *(name for name in self.names if self.machine(name).wall_offset_ms)}
        machines = {tuple(self.on_machine_of(name)) for name in self.names}
        return 2 * sum(map(wrong.isdisjoint, machines)) > len(machines)

    def setting(self, name: str, setting: str) -> Any:
        """Return the value of `setting` for the bookie on machine `name`, including any override."""
        return {**self._settings, **self.overrides.get(name, {})}[setting]

    def config(self, name: str) -> ServerConfiguration:
        """Return the settings with which the bookie on machine `name` starts next."""
        return ServerConfiguration.from_mapping(
            {**self._settings, "advertisedAddress": name, **self.overrides.get(name, {})}
        )

    def directories(self, name: str) -> list[str]:
        """Return the journal, ledger and index directories of the bookie on a machine. Each is a mount point."""
        return list(
            Directories.of(ServerConfiguration.from_mapping(self._settings | dict(self.overrides.get(name, {})))).all
        )

    def driver(self, name: str) -> MemoryDriver:
        """The metadata driver that the bookie or client on a machine uses, or used last."""
        return self._drivers[name]

    def is_serving(self, name: str) -> bool:
        """Whether the bookie on a machine has started and is not shutting down."""
        return (
            self.is_up(name)
            and self.serving.get(name) is self.machine(name).incarnation
            and not self.bookies[name].ending
        )

    def in_limbo(self, name: str, is_deleted: Callable[[int], bool] = lambda _: False) -> bool:
        """Whether a running bookie has a ledger in limbo, which means that it may have lost entries of that ledger.
        Ledgers for which `is_deleted` is true are ignored, because they stay in limbo until garbage collection."""
        storage = self.bookies[name].storage
        return any(storage.is_limbo(ledger_id) for ledger_id in storage.ledgers() if not is_deleted(ledger_id))

    def uses_failed_disk(self, name: str) -> bool:
        """Whether the bookie running on machine `name` still has one of its directories on a failed disk."""
        failed = self.machine(name).disk.failed
        return any(
            path == root or path.startswith(root + "/")
            for path in self.bookies[name].directories.all
            for root in failed
        )

    def is_up(self, name: str) -> bool:
        incarnation = self.machine(name).incarnation
        return incarnation is not None and incarnation.alive

    async def start(self) -> None:
        """Initialise the cluster's metadata and start all bookies."""
        runtime = self.world.machine(STORE).incarnation
        assert runtime is not None
        await self.world.spawn_on(runtime, self._initialise(), "initialise")
        for name in self.names:
            if not await self.start_bookie(name):
                raise RuntimeError(f"{name} does not start on an empty disk: exit code {self.exit_codes.get(name)}")

    async def _initialise(self) -> None:
        incarnation = self.world.machine(STORE).incarnation
        assert incarnation is not None
        driver = MemoryDriver(self.store, SimulatedRuntime(self.world, incarnation), name=STORE)
        await driver.open()
        await driver.admin.init_new_cluster()
        await driver.close()

    async def start_bookie(self, name: str) -> bool:
        """Start the bookie on a machine that is down. Returns False if the bookie fails or dies while starting."""
        runtime = self.machine(name).start()
        started: asyncio.Future[bool] = self.world.loop.create_future()
        died = self.machine(name).death()
        self.world.spawn_on(runtime.incarnation, self._serve(name, runtime, started), "bookie")
        while not started.done() and not died.done():
            await asyncio.wait([started, died], return_when=asyncio.FIRST_COMPLETED)  # type: ignore[type-var]
        return started.done() and started.result()

    async def _serve(self, name: str, runtime: SimulatedRuntime, started: asyncio.Future[bool]) -> None:
        config = self.config(name)
        bookie: Bookie | None = None
        while True:
            driver = self._drivers[name] = self._new_driver(runtime, self.session_timeout_ms)
            bookie = self.bookies[name] = Bookie(runtime, config, driver, self._open_peers, bookie)
            try:
                await driver.open()
                await bookie.start()
            except Exception as error:
                self.exit_codes[name] = bookie.exit_code_of(error)
                self.refusals[name] = str(error)
                self.world.sometimes(f"bookie did not start: {type(error).__name__}")
                log.info("bookie %s did not start: %s", name, error)
                if not started.done():
                    started.set_result(False)
                self._exited(name, runtime)
                return
            if not started.done():
                started.set_result(True)
            self.serving[name] = runtime.incarnation
            self.exit_codes[name] = await bookie.wait_stopped()
            if not bookie.restartable or self._stop_requested.get(name) is runtime.incarnation:
                break
            self.world.sometimes("a bookie restarted in place after a disk error")
            del self.serving[name]
            await driver.close()
        if self.on_end is not None and self._stop_requested.get(name) is not runtime.incarnation:
            self.on_end(name, self.exit_codes[name])
        await driver.close()
        self._exited(name, runtime)

    def _exited(self, name: str, runtime: SimulatedRuntime) -> None:
        """Take the machine down after its bookie has exited, which closes the remaining connections."""
        if self._kill_on_exit.get(name, True):
            self.world.loop.call_soon(self._kill_if_current, name, runtime.incarnation)

    def _kill_if_current(self, name: str, incarnation: Incarnation) -> None:
        if self.machine(name).incarnation is incarnation:
            self.machine(name).kill()

    async def stop_bookie(self, name: str) -> None:
        """Stop a bookie cleanly and take its machine down. Does not hang if the machine crashes during the shutdown."""
        incarnation = self.machine(name).incarnation
        assert incarnation is not None
        await self._stop(name, incarnation)
        self._kill_if_current(name, incarnation)

    async def _stop(self, name: str, incarnation: Incarnation) -> None:
        died = self.machine(name).death()
        self._stop_requested[name] = incarnation
        stopped = self.world.spawn_on(incarnation, self.bookies[name].stop(), "stop")
        await asyncio.wait([stopped, died], return_when=asyncio.FIRST_COMPLETED)

    async def stop_bookie_only(self, name: str) -> None:
        """Stop a bookie cleanly but keep its machine up, so that leaked tasks and connections can be detected."""
        incarnation = self.machine(name).incarnation
        assert incarnation is not None
        self._kill_on_exit[name] = False
        await self._stop(name, incarnation)

    def format_bookie(self, name: str) -> None:
        """Kill a bookie, empty its disk and delete its cookie, as `bookieformat -d` does."""
        self.machine(name).kill()
        self.machine(name).disk.wipe()
        self.store.transact(lambda tx: tx.delete(Table.COOKIES, self.bookie_id(name)))

    def use_replicas(self) -> Replicas:
        """Make metadata drivers created from now on read ledger metadata from store replicas that can lag."""
        self.replicas = self.replicas or Replicas(self.world, self.store)
        return self.replicas

    def tool_driver(self, runtime: SimulatedRuntime) -> MemoryDriver:
        """Create the metadata driver of a command that runs on a stopped bookie's machine. It is not open yet."""
        return self._new_driver(runtime, self.session_timeout_ms)

    def _new_driver(self, runtime: SimulatedRuntime, session_timeout_ms: int) -> MemoryDriver:
        name = runtime.incarnation.machine.name
        driver = MemoryDriver(self.store, runtime, name=name, session_timeout_ms=session_timeout_ms)
        self.faults.disturb_scans(name, driver.ledgers)
        if self.replicas is not None:
            driver.ledgers = ReplicaLedgers(driver.ledgers, self.replicas, name)  # type: ignore[assignment]
        return driver

    def snapshot_metadata(self) -> dict[Table, list[Record]]:
        """Return a backup of the metadata store's persistent records. Ephemeral records are left out."""
        return {table: [r for r in self.store.records(table).values() if r.session == PERMANENT] for table in Table}

    def restore_metadata(self, snapshot: Mapping[Table, list[Record]]) -> None:
        """Restore the metadata store from a snapshot, and expire the clients' and bookies' sessions. The records get
        new versions.

        This bypasses `store.on_change`, so call `MetadataChecker.restored` afterwards to update the checker.
        """

        def restore(tx: Transaction) -> None:
            for table, records in snapshot.items():
                tx.clear(table)
                for record in records:
                    tx.put(table, record.key, record.data)

        for name in self._drivers:
            self.expire_session(name)
        listener, self.store.on_change = self.store.on_change, None
        self.store.transact(restore)
        self.store.on_change = listener
        for name in self._drivers if self.replicas is not None else ():
            self.use_replicas().sync(name)

    def expire_session(self, name: str) -> bool:
        """Expire the metadata session of the bookie or client on a machine. Returns False if it has none."""
        driver = self._drivers.get(name)
        if driver is None or not self.store.is_live(driver.session):
            return False
        self.store.expire(driver.session)
        return True

    def client_runtime(self, name: str) -> SimulatedRuntime:
        """Return the runtime of a client's machine, and start the machine if it is down."""
        machine = self.machine(name)
        if machine.incarnation is not None and machine.incarnation.alive:
            return SimulatedRuntime(self.world, machine.incarnation)
        return machine.start()

    @asynccontextmanager
    async def _open_peers(self, runtime: Runtime, config: ServerConfiguration, own: BookieId) -> AsyncIterator[Peers]:
        """Open the client that a bookie uses to reach other bookies. It has its own metadata session."""
        assert isinstance(runtime, SimulatedRuntime)
        driver = self._new_driver(runtime, config.zkTimeout)
        settings = ClientConfiguration.from_mapping(self._client_settings)
        async with connect(config=settings, runtime=runtime, driver=driver) as client:
            yield ClientPeers(client, runtime, own, config, driver)

    def client(self, runtime: SimulatedRuntime, **settings: Any) -> BookKeeper:
        """Create a client on this runtime's machine. The client is not connected yet."""
        config = ClientConfiguration.from_mapping({**self._client_settings, **settings})
        driver = self._new_driver(runtime, self.session_timeout_ms)
        self._drivers[runtime.incarnation.machine.name] = driver
        return connect(config=config, runtime=runtime, driver=driver)
