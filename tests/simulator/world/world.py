"""The simulated world: machines, the network between them, one clock and one seed.

A `Machine` has a disk that survives restarts, and at most one live `Incarnation`, which stands for all its processes
since it last started. Killing it loses everything in memory, and `power_off` also loses unsynced disk writes.
Production code gets a `SimulatedRuntime` that is bound to one incarnation.
"""

from __future__ import annotations

import asyncio
import contextvars
import gc
import math
import random
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from bookkeeper.runtime.api import BackgroundSync, File, KeyValueStore, Runtime, Workers
from bookkeeper.runtime.object_store import ObjectStore

from .bucket import SimulatedBucket, SimulatedObjects
from .disk import MachineCrashed, SimulatedDisk, SimulatedFiles
from .keyvalue import open_store
from .loop import MACHINE, ResumeOrder, SimulatedLoop, io_callback
from .network import Link, Owner, Port, SimulatedListener, SimulatedNetwork, SimulatedTransport, Tap
from .options import WorldOptions

T = TypeVar("T")

EPOCH_MS = 1_700_000_000_000
MEMORY = 1 << 30
HANG_POLL_SECONDS = 0.5
MAX_CLOCK_LEAD = 0.005
"""The most seconds that simulated CPU time (`Machine.clock_step`) may put a machine's clock ahead of virtual time."""


@dataclass
class Incarnation:
    """One boot of a simulated machine. Once the machine crashes, the event loop drops this boot's callbacks."""

    machine: Machine
    number: int
    name: str
    """The name of one boot of a simulated machine, as `machine#number`. It also prefixes the names of that boot's
    tasks."""
    alive: bool = True
    paused_until: float = 0.0
    held: list[asyncio.Handle] = field(default_factory=list)
    resume_order: ResumeOrder = ResumeOrder.AS_SCHEDULED
    context: contextvars.Context = field(default_factory=contextvars.Context)


class Machine:
    """A simulated computer with a disk, a wall clock that may be wrong, and the processes running on it since its last
    start."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.disk = SimulatedDisk(
            world.rng_for(f"disk {name}"), lambda what: world.loop.note(name, what), world.options.disk
        )
        self.disk.crash = self.power_off
        self.disk.stall = self.stall
        self.incarnation: Incarnation | None = None
        self.powered = True
        self.wall_offset_ms = 0
        self.clock_step = 0.0
        """Seconds that the monotonic clock advances each time it is read. It stands in for CPU time: callbacks take no
        virtual time, so code that measures its own work would otherwise never use up a time slice."""
        self._clock = 0.0
        self._busy_until = 0.0
        self._starts = 0
        self._death_waiters: list[asyncio.Future[None]] = []

    def start(self) -> SimulatedRuntime:
        """Start the simulated machine's process afresh, and return the runtime for the programs that run in it."""
        assert self.incarnation is None or not self.incarnation.alive, f"{self.name} runs already"
        self._starts += 1
        incarnation = Incarnation(self, self._starts, f"{self.name}#{self._starts}")
        incarnation.context.run(MACHINE.set, incarnation)
        self.incarnation = incarnation
        self.world.note(self.name, "started")
        if not self.powered:
            self.powered = True
            self.world.machine_rebooted(self)
        return SimulatedRuntime(self.world, incarnation)

    def now(self) -> float:
        """Read the monotonic clock."""
        time = self.world.loop.time()
        self._clock = min(max(time, self._clock + self.clock_step), max(time + MAX_CLOCK_LEAD, self._busy_until))
        return self._clock

    def work(self, seconds: float) -> None:
        """Let the running callback take so long: the clock advances at once, and no other callback runs until then."""
        assert self.incarnation is not None
        self._busy_until = self.now() + seconds
        self._clock = self._busy_until
        self.incarnation.paused_until = max(self._busy_until, self.incarnation.paused_until)

    def death(self) -> asyncio.Future[None]:
        """Return a future that completes once the process now on this machine is dead."""
        future: asyncio.Future[None] = self.world.loop.create_future()
        if self.incarnation is None or not self.incarnation.alive:
            future.set_result(None)
        else:
            self._death_waiters.append(future)
        return future

    def kill(self) -> None:
        """Act like `kill -9`: memory is lost, written files survive, and peers see their connections reset."""
        incarnation = self._end()
        if incarnation is None:
            return
        self.world.note(self.name, "killed")
        self.disk.process_killed()
        self.world.process_died(incarnation, notify_peers=True)

    def power_off(self) -> None:
        """Cut the power: memory is lost, unsynced writes may be lost, and connected machines are not notified."""
        incarnation = self._end()
        if incarnation is None:
            return
        self.world.note(self.name, "power off")
        self.powered = False
        self.disk.power_loss()
        self.world.process_died(incarnation, notify_peers=False)

    def pause(self, seconds: float) -> None:
        """Stop running the machine's callbacks for `seconds`. Its connections stay open."""
        if self.incarnation is not None:
            self.incarnation.paused_until = self.world.loop.time() + seconds

    def freeze(self, seconds: float, resume_order: ResumeOrder) -> None:
        """Pause the machine for at least `seconds`. `resume_order` says whether timers or I/O run first afterwards."""
        if self.incarnation is not None:
            until = self.world.loop.time() + seconds
            self.incarnation.paused_until = max(until, self.incarnation.paused_until)
            self.incarnation.resume_order = resume_order

    def stall(self, seconds: float) -> None:
        """Pause the machine for `seconds`, to simulate a call that blocks its whole process."""
        self.world.note(self.name, f"stalls for {seconds:.1f} s")
        self.freeze(seconds, ResumeOrder.AS_SCHEDULED)

    def resume(self) -> None:
        """End a pause early."""
        if self.incarnation is not None:
            self.world.loop.resume(self.incarnation)

    def _end(self) -> Incarnation | None:
        incarnation = self.incarnation
        if incarnation is None or not incarnation.alive:
            return None
        incarnation.alive = False
        waiters, self._death_waiters = self._death_waiters, []
        for future in waiters:
            if not future.done():
                future.set_result(None)
        return incarnation


class World:
    """All machines and links of one simulated run, and the event loop that they share."""

    def __init__(self, seed: int, options: WorldOptions | None = None) -> None:
        self.seed = seed
        self._buckets: dict[str, SimulatedBucket] = {}
        self.loop = SimulatedLoop(random.Random(f"{seed}/order"))
        self.network_rng = self.rng_for("network")
        self.options = options or WorldOptions()
        """The default settings of all simulated network links, disks and worker threads."""
        self.machines: dict[str, Machine] = {}
        self.listeners: dict[tuple[str, int], SimulatedListener] = {}
        self.addresses: dict[str, str] = {}
        """DNS overrides: host names that resolve to a machine with another name."""
        self.forced: set[str] = set()
        """The names for which `Runtime.buggify` always returns True."""
        self.seen: dict[str, int] = {}
        """How often each coverage event has occurred, by the name passed to `sometimes`."""
        self.features: set[str] = set()
        """The names passed to `feature`."""
        self.tap: Tap | None = None
        """Observes the traffic of all connections."""
        self.on_buffered: Callable[[SimulatedTransport], None] | None = None
        """Called when a connection's write buffer exceeds its high water mark."""
        self.observer: Callable[[str, str], None] | None = None
        """Called with each event's source (such as a machine) and text, for a trace. It must not affect the run."""
        self._links: dict[tuple[str, str], Link] = {}
        self._interfaces: dict[str, tuple[Port, Port]] = {}
        """For sending and receiving."""
        self._connections: dict[SimulatedTransport, None] = {}
        self._link_changed: list[asyncio.Event] = []
        self._next_port = 40_000
        self._gc_was_enabled = False

    def bucket(self, url: str) -> SimulatedBucket:
        """Return the objects below a URL. Every URL exists, and is empty at first."""
        if url not in self._buckets:
            self._buckets[url] = SimulatedBucket(self)
        return self._buckets[url]

    def rng_for(self, purpose: str) -> random.Random:
        """Return a seeded generator for one purpose. Draws for one purpose do not affect those for another."""
        return random.Random(f"{self.seed}/{purpose}")

    def machine(self, name: str) -> Machine:
        """Return the machine with this name, creating it if necessary."""
        machine = self.machines.get(name)
        if machine is None:
            machine = self.machines[name] = Machine(self, name)
        return machine

    def has_power(self, machine: str) -> bool | None:
        """Whether a machine has power; None if no machine has that name."""
        found = self.machines.get(machine)
        return None if found is None else found.powered

    def note(self, where: str, what: str) -> None:
        """Record an event in the run's trace. It goes to `observer`, and into the hash that checks determinism."""
        self.loop.note(where, what)
        if self.observer is not None:
            self.observer(where, what)

    def sometimes(self, name: str) -> None:
        """Count a coverage event, such as reaching an error path, so that reports show what the runs exercised."""
        self.seen[name] = self.seen.get(name, 0) + 1

    def feature(self, name: str) -> None:
        """Record that a workload, procedure or fault has taken effect, for the report of pairs that never met."""
        self.features.add(name)

    def run(self, main: Coroutine[Any, Any, T]) -> T:
        """Run the simulation in virtual time until the coroutine `main` finishes, and return its result.

        `main` runs outside the simulated machines, so their crashes do not stop it. Python's garbage collector is
        disabled until `close`, because it would run the finalizers of crashed processes during the simulation.
        """
        if gc.isenabled():
            gc.disable()
            self._gc_was_enabled = True
        asyncio.set_event_loop(self.loop)
        try:
            return self.loop.run_until_complete(main)
        finally:
            asyncio.set_event_loop(None)

    def close(self) -> None:
        """End the run and release its resources."""
        self.loop.dispose()
        if self._gc_was_enabled:
            self._gc_was_enabled = False
            gc.enable()

    def __enter__(self) -> World:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def spawn_on(self, incarnation: Incarnation, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Start a task on a simulated machine. The task stops running when `incarnation`, the machine's current run
        from start to crash, ends."""
        return self.loop.create_task(work, name=f"{incarnation.name}/{name}", context=incarnation.context)

    # --- network ---

    def link(self, source: str, target: str) -> Link:
        """The directed link between two machines."""
        key = (source, target)
        link = self._links.get(key)
        if link is None:
            default = self.options.network
            link = self._links[key] = Link(False, default.latency, default.spread, default.tail_chance, default.tail)
            leaving, arriving = self._interfaces.get(source, ()), self._interfaces.get(target, ())
            link.ports = () if leaving is arriving else (*leaving[:1], *arriving[1:])
        return link

    def set_blocked(self, source: str, target: str, blocked: bool) -> None:
        """Block or unblock the traffic from machine `source` to machine `target`."""
        link = self.link(source, target)
        if link.blocked == blocked:
            return
        link.blocked = blocked
        self.loop.note(source, f"link to {target} {'cut' if blocked else 'restored'}")
        if not blocked:
            for connection in list(self._connections):
                if (connection.owner.machine.name, connection.peer_machine) == (source, target):
                    connection.link_restored()
            waiting, self._link_changed = self._link_changed, []
            for event in waiting:
                event.set()

    def set_bandwidth(self, one: str, other: str, bandwidth: float) -> None:
        """Limit the bytes per second between two machines, in each direction."""
        for source, target in ((one, other), (other, one)):
            link = self.link(source, target)
            was_throttled, link.bandwidth = link.throttled, bandwidth
            if was_throttled and not link.throttled:
                link.free_at = 0.0
                for connection in self._connections:
                    if (connection.owner.machine.name, connection.peer_machine) == (source, target):
                        connection.bandwidth_changed()

    def share_interface(self, names: Sequence[str]) -> None:
        """Put simulated machines behind one network interface, as processes of one computer. Call this first."""
        self._interfaces |= dict.fromkeys(names, (Port(), Port()))

    def set_interface_bandwidth(self, name: str, bandwidth: float) -> None:
        """Limit the bytes per second of a shared interface, in each direction."""
        for port in self._interfaces[name]:
            port.bandwidth = bandwidth
        for port in (port for ports in self._interfaces.values() for port in ports):
            port.free_at = 0.0
        for connection in self._connections:
            if self.link(connection.owner.machine.name, connection.peer_machine).ports:
                connection.bandwidth_changed()

    def heal(self) -> None:
        """Undo all network faults."""
        default = self.options.network
        self.addresses.clear()
        for (source, target), link in list(self._links.items()):
            link.latency, link.spread, link.refused = default.latency, default.spread, False
            if link.throttled:
                self.set_bandwidth(source, target, math.inf)
            if link.blocked:
                self.set_blocked(source, target, False)

    async def wait_unblocked(self, *links: Link) -> None:
        """Wait until none of these links is blocked."""
        while any(link.blocked for link in links):
            event = asyncio.Event()
            self._link_changed.append(event)
            await event.wait()

    def add_connection(self, transport: SimulatedTransport) -> None:
        self._connections[transport] = None

    def connections(self) -> list[SimulatedTransport]:
        """Return both ends of every open connection."""
        return list(self._connections)

    def remove_connection(self, transport: SimulatedTransport) -> None:
        self._connections.pop(transport, None)

    def reset_connections(self, one: str, other: str) -> None:
        """Reset every connection between two machines, both ends."""
        for connection in list(self._connections):
            if {connection.owner.machine.name, connection.peer_machine} == {one, other}:
                connection.abort()

    def listen(self, owner: Owner, port: int, factory: Callable[[], asyncio.Protocol]) -> SimulatedListener:
        if port == 0:
            self._next_port += 1
            port = self._next_port
        key = (owner.machine.name, port)
        if key in self.listeners and self.listeners[key].owner.alive:
            raise OSError(98, f"address {key} is in use (simulated)")
        listener = self.listeners[key] = SimulatedListener(self, owner, port, factory)
        return listener

    def stop_listening(self, listener: SimulatedListener) -> None:
        key = (listener.owner.machine.name, listener.port)
        if self.listeners.get(key) is listener:
            del self.listeners[key]

    def process_died(self, incarnation: Incarnation, *, notify_peers: bool) -> None:
        for key in [key for key, listener in self.listeners.items() if listener.owner is incarnation]:
            del self.listeners[key]
        for connection in list(self._connections):
            if connection.owner is incarnation:
                if notify_peers:
                    connection.process_died()
                else:
                    self.remove_connection(connection)

    def machine_rebooted(self, machine: Machine) -> None:
        """Reset the half-open connections that peers still hold to an earlier incarnation of `machine`."""
        for connection in list(self._connections):
            peer = connection.peer
            if connection.peer_machine == machine.name and peer is not None and not peer.owner.alive:
                self.loop.call_soon(connection.peer_rebooted, context=connection.owner.context)


class SimulatedWorkers(Workers):
    """A thread pool in virtual time. Each call runs atomically on the loop after a random delay."""

    def __init__(self, world: World, owner: Incarnation, name: str, count: int) -> None:
        self.name = name
        self.count = count
        self._world = world
        self._owner = owner
        self._rng = world.rng_for(f"workers {owner.name} {name}")
        self._free_at = [0.0] * count
        self._busy_until = [0.0] * count  # set while a slow index call occupies the worker
        self._hung: deque[tuple[Any, ...]] = deque()  # calls that wait for a hanging disk, in order
        self._open = 0
        self._idle = asyncio.Event()
        self._closed = False

    def post(
        self, call: Callable[..., T], args: tuple[Any, ...], done: Callable[[T | None, BaseException | None], None]
    ) -> None:
        if self._closed:
            raise RuntimeError(f"workers {self.name} are closed")
        self._open += 1
        loop = self._world.loop
        worker = min(range(self.count), key=self._free_at.__getitem__)
        options = self._world.options.workers
        duration = options.shortest + self._rng.random() * options.spread
        if self._rng.random() < options.stall_chance:
            duration += self._rng.random() * options.stall
        duration += self._owner.machine.disk.faults.slowness
        at = max(loop.time(), self._free_at[worker]) + duration
        self._free_at[worker] = at
        loop.call_at(at, self._begin, worker, call, args, done, context=self._owner.context)

    def _hangs(self, job: tuple[Any, ...]) -> bool:
        faults = self._owner.machine.disk.faults
        if faults.hangs or not faults.ledger_disks_hang:
            return faults.hangs
        paths = (argument for argument in job[2] if isinstance(argument, str))
        return self.name.startswith("db-storage") or any(path.startswith("/ledgers") for path in paths)

    @io_callback
    def _begin(self, *job: Any) -> None:
        if not self._hung and not self._hangs(job):
            self._run(*job)
            return
        self._hung.append(job)
        if len(self._hung) == 1:
            self._world.loop.call_later(HANG_POLL_SECONDS, self._resume, context=self._owner.context)

    @io_callback
    def _resume(self) -> None:
        """Run the oldest worker thread call that a hung disk delayed, once the disk works again."""
        loop, hangs = self._world.loop, self._hangs(self._hung[0])
        if not hangs and max(self._busy_until) <= loop.time():
            self._run(*self._hung.popleft())
        if self._hung:
            loop.call_later(HANG_POLL_SECONDS if hangs else 0.0001, self._resume, context=self._owner.context)

    @io_callback
    def _run(self, worker: int, call: Callable[..., T], args: tuple[Any, ...], done: Callable[..., None]) -> None:
        loop, disk = self._world.loop, self._owner.machine.disk
        if self._busy_until[worker] > loop.time():
            loop.call_at(self._busy_until[worker], self._run, worker, call, args, done, context=self._owner.context)
            return
        disk.index_seconds = 0.0
        result: Any = None
        error: BaseException | None = None
        try:
            result = call(*args)
        except MachineCrashed:
            return
        except BaseException as failure:
            error = failure
        longer, disk.index_seconds = disk.index_seconds, 0.0
        if longer or self._owner.paused_until > loop.time():
            at = max(loop.time() + longer, self._owner.paused_until)
            self._busy_until[worker] = at
            self._free_at[worker] = max(at, self._free_at[worker])
            loop.call_at(at, self._ended, done, result, error, context=self._owner.context)
        else:
            self._ended(done, result, error)

    @io_callback
    def _ended(self, done: Callable[..., None], result: Any, error: BaseException | None) -> None:
        self._open -= 1
        if not self._open:
            self._idle.set()
        done(result, error)

    async def close(self) -> None:
        self._closed = True
        while self._open:
            self._idle.clear()
            await self._idle.wait()


class SimulatedBackgroundSync(BackgroundSync):
    """An asynchronous `fdatasync` that takes as long as a call on a worker thread."""

    def __init__(self, runtime: SimulatedRuntime) -> None:
        self._runtime = runtime
        self._workers = runtime.workers("background sync")
        self._done: Callable[[OSError | None], None] | None = None
        self._closed = False

    def start(self, file: File, done: Callable[[OSError | None], None]) -> bool:
        if self._done is not None or self._closed or self._runtime.buggify("no sync in the background", 0.2):
            return False
        self._done = done
        self._workers.post(file.fdatasync, (), self._completed)
        return True

    def _completed(self, _result: None, error: BaseException | None) -> None:
        done, self._done = self._done, None
        assert done is not None
        assert error is None or isinstance(error, OSError)
        done(error)

    async def close(self) -> None:
        self._closed = True
        await self._workers.close()


class SimulatedRuntime(Runtime):
    """The `Runtime` for one boot of a simulated machine: its clock, files, network and randomness."""

    def __init__(self, world: World, incarnation: Incarnation) -> None:
        self.world = world
        self.incarnation = incarnation
        self.files = SimulatedFiles(incarnation.machine.disk)
        self.network = SimulatedNetwork(world, incarnation)
        self._random: dict[str, random.Random] = {}

    def now(self) -> float:
        return self.incarnation.machine.now()

    def wall_ms(self) -> int:
        return EPOCH_MS + self.incarnation.machine.wall_offset_ms + int(self.world.loop.time() * 1000)

    def random(self, purpose: str) -> random.Random:
        source = self._random.get(purpose)
        if source is None:
            owner = self.incarnation
            source = self._random[purpose] = self.world.rng_for(f"{owner.name} {purpose}")
        return source

    def uuid(self) -> str:
        digits = f"{self.random('uuid').getrandbits(128):032x}"
        return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-a{digits[17:20]}-{digits[20:]}"

    def buggify(self, name: str, probability: float = 0.05) -> bool:
        world = self.world
        if name in world.forced:
            return True
        if world.options.buggify and self.random(f"buggify {name}").random() < probability * world.options.buggify:
            world.sometimes(f"buggify: {name}")
            return True
        return False

    def workers(self, name: str, count: int = 1) -> Workers:
        return SimulatedWorkers(self.world, self.incarnation, name, count)

    def background_sync(self) -> BackgroundSync | None:
        return SimulatedBackgroundSync(self)

    def open_key_value(self, path: str, options: Mapping[str, Any] | None = None) -> KeyValueStore:
        return open_store(self.incarnation.machine.disk, path, options or {})

    def open_objects(self, url: str) -> ObjectStore:
        return SimulatedObjects(self.world.bucket(url), self.hostname())

    def spawn(self, work: Coroutine[Any, Any, T], *, name: str) -> asyncio.Task[T]:
        return self.world.loop.create_task(work, name=f"{self.incarnation.name}/{name}")

    def hostname(self) -> str:
        return self.incarnation.machine.name

    def environ(self) -> Mapping[str, str]:
        return {}

    def physical_memory(self) -> int:
        return MEMORY
