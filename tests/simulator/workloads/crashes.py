"""The crash workload: one bookie crashes during appends, flushes, compaction and replay, and must keep what it
acknowledged.

There is no second replica to hide a loss, and no client library, so a seed is much cheaper than a cluster run. Each
crash is a kill or a power loss in a randomly chosen disk call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import Any

from bookkeeper.bookie.storage.engines import ENGINES
from bookkeeper.bookie.storage.index_files.index import FileIndex
from bookkeeper.bookie.storage.storage import LedgerStorage
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.protocol import v3
from bookkeeper.protocol.digest import digest_for, master_key
from bookkeeper.protocol.entry import LAC_HEADER
from bookkeeper.protocol.frames import FrameSplitter
from bookkeeper.protocol.messages import AddRequest, Flags, ReadRequest, Status, WriteLacRequest
from bookkeeper.types import DigestType

from ..checkers.entry_logs import check_sealed_log
from ..world.cluster import PORT
from .ledgers.configuration import NEVER, draw_index_settings
from .simulation import Simulation

BOOKIE = "b1"
ROUNDS = 3
KEY = master_key(b"")
DIGEST = digest_for(DigestType.CRC32C, b"")
FIRST_LEDGER = 1 << 20
"""The first ledger id to use. It is far above the metadata store's id counter, because a bookie takes an id just above
the counter as a sign that the store was rolled back."""

Request = AddRequest | ReadRequest | WriteLacRequest


@dataclass
class Ledger:
    """The entries sent to one ledger, and the bookie's acknowledgements of them."""

    stride: int
    sent: dict[int, list[bytes]] = field(default_factory=dict)
    """The valid contents of each entry, by id. The workload overwrites some entries, so the bookie may hold the last
    acknowledged write or any later one."""
    acknowledged: set[int] = field(default_factory=set)
    fenced: bool = False
    explicit_lac: int = -1


class _Connection(asyncio.Protocol):
    """A connection that sends `requests` to the bookie under test, and records its acknowledgements in `ledgers`."""

    def __init__(self, ledgers: dict[int, Ledger], requests: list[Request]) -> None:
        self._ledgers = ledgers
        self._pending = dict(enumerate(requests, 1))
        self._frames = FrameSplitter(1 << 20)
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: Any) -> None:
        for txn_id, request in self._pending.items():
            request.txn_id = txn_id
        transport.write(b"".join(map(v3.encode_request, self._pending.values())))

    def data_received(self, data: bytes) -> None:
        for response in map(v3.decode_response, self._frames.feed(data)):
            request = self._pending.pop(response.txn_id)
            if response.status in (Status.EOK, Status.ENOENTRY):
                self._acknowledge(self._ledgers[request.ledger_id], request)
        if not self._pending:
            self.done.set_result(None)

    def _acknowledge(self, ledger: Ledger, request: Request) -> None:
        if isinstance(request, AddRequest):
            ledger.acknowledged.add(request.entry_id)
            versions = ledger.sent[request.entry_id]
            del versions[: versions.index(request.entry)]
        elif isinstance(request, WriteLacRequest):
            ledger.explicit_lac = request.lac
        else:
            ledger.fenced = True


class CrashWorkload:
    """One simulation that repeatedly writes to a bookie, crashes it and restarts it."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._world = world = sim.world
        engine = sim.options.engine or world.rng_for("engine").choice(list(ENGINES))
        self._rng = rng = world.rng_for("crashes")
        self._punches = world.rng_for("holes").random() < 0.5
        settings = {
            "ledgerStorageClass": engine,
            "ledgerDirectories": rng.choice(("/a", "/a", "/a,/b")),
            "logSizeLimit": rng.choice((4 << 10, 16 << 10)),
            "flushInterval": NEVER,
            "journalMaxBackups": 0,
            "dbStorage_reservedSpaceMb": 0,
            "majorCompactionThreshold": 0.99,
            "compactionPunchHoles": self._punches,
            **draw_index_settings(rng),
        }
        self._sizes = (8, 100, 700)
        if self._punches:  # holes need runs of several sectors, and their logs must outlast a crash
            self._sizes = (100, 1500, 5000)
            settings |= {"logSizeLimit": rng.choice((16 << 10, 32 << 10)), "majorCompactionThreshold": 0.9}
        sim.report.description = str(settings)
        sim.create_cluster(1, settings, checked=False)
        self._cluster = sim.cluster
        self._machine = self._cluster.machine(BOOKIE)
        self.client = self._cluster.client_runtime("client")
        self._metadata = MemoryDriver(self._cluster.store, self.client, name="client")
        self._ledgers: dict[int, Ledger] = {}
        self._deleted: list[int] = []
        self.counts = sim.report.counts

    async def run(self) -> None:
        await self._world.spawn_on(self.client.incarnation, self._run_rounds(), "crashes")

    async def _run_rounds(self) -> None:
        await self._metadata.open()
        for _ in range(ROUNDS):
            await self._round()
            await self._restart()
            if self._rng.random() < 0.5:  # reading changes what the bookie has verified and cached
                await self._on_bookie(self._verify())
        self._machine.power_off()
        await self._restart()
        await self._on_bookie(self._verify())
        assert self._cluster.is_serving(BOOKIE), "the bookie stopped during verification"

    async def _round(self) -> None:
        """Append, flush and compact, and crash the bookie in a random disk operation or, at the latest, at the end."""
        steps = [("append", self._append), ("flush", self._flush)] * 2 + [("compaction", self._compact)]
        armed = self._rng.choice((0, 1, 3, 3, 4, 4, 4))
        await self._replace_ledgers()
        for number, (phase, step) in enumerate(steps):
            if number == armed:
                self._arm(in_punch=self._punches and phase == "compaction" and self._rng.random() < 0.7)
            await step()
            if not self._cluster.is_up(BOOKIE):
                self.counts[f"crashes in {phase}"] += 1
                return
        self._rng.choice((self._machine.kill, self._machine.power_off))()

    def _arm(self, *, in_punch: bool = False) -> None:
        disk = self._machine.disk
        disk.crash = self._rng.choice((self._machine.kill, self._machine.power_off, self._machine.power_off))
        calls = self._rng.randint(1, 10 if in_punch else self._rng.choice((15, 50, 150)))
        if self._sim.allow_fault("crash bookie in a disk call", BOOKIE):
            disk.faults.crash_after_calls = calls
            disk.faults.count_from = ".log r+" if in_punch else ""

    async def _restart(self) -> None:
        while True:
            for path, inode in self._machine.disk.names.items():
                if path.endswith(".log"):
                    self.counts["fillers verified"] += check_sealed_log(path, bytes(inode.seen))
            self._cluster.expire_session(BOOKIE)
            self._machine.disk.faults.crash_after_calls = None
            if self._rng.random() < 0.4:
                self._arm()
            started = await self._cluster.start_bookie(BOOKIE)
            assert not self._cluster.exit_codes, f"the bookie exited by itself: {self._cluster.exit_codes}"
            if started and self._cluster.is_up(BOOKIE):
                self._machine.disk.faults.crash_after_calls = None
                return
            self.counts["crashes in startup and replay"] += 1

    @property
    def _storage(self) -> LedgerStorage:
        return self._cluster.bookies[BOOKIE].storage

    async def _on_bookie(self, work: Coroutine[Any, Any, None]) -> None:
        assert self._machine.incarnation is not None
        await self._until_crash(self._world.spawn_on(self._machine.incarnation, work, "step"))
        for index in (directory.locations for directory in self._storage.directories):
            # A repair would hide a wrong write order, and Java could not perform it.
            assert not (isinstance(index, FileIndex) and index.table.damage_count), "a crash damaged an index file"

    async def _until_crash(self, work: asyncio.Future[None]) -> None:
        done, _ = await asyncio.wait([work, self._machine.death()], timeout=60, return_when=asyncio.FIRST_COMPLETED)
        assert done, "the bookie hangs"
        if self._cluster.is_up(BOOKIE):
            work.result()

    async def _replace_ledgers(self) -> None:
        if self._ledgers:
            self._deleted.append(self._rng.choice(list(self._ledgers)))
            del self._ledgers[self._deleted[-1]]
            await self._metadata.ledgers.remove(self._deleted[-1])
        while len(self._ledgers) < 4:
            ledger_id = FIRST_LEDGER + len(self._ledgers) + len(self._deleted)
            ensembles = {0: (self._cluster.bookie_id(BOOKIE),)}
            await self._metadata.ledgers.create(ledger_id, LedgerMetadata(ledger_id, 1, 1, 1, ensembles))
            self._ledgers[ledger_id] = Ledger(stride=self._rng.choice((1, 1, 3, 70)))

    def _requests(self, ledger_id: int, ledger: Ledger) -> list[Request]:
        rng, last = self._rng, max(ledger.sent, default=-1)
        entry_ids = [last + ledger.stride * step for step in range(1, rng.choice((1, 3, 7)))]
        if ledger.sent and rng.random() < 0.2:
            entry_ids.append(rng.choice(list(ledger.sent)))
        requests: list[Request] = []
        for entry_id in entry_ids:
            entry = DIGEST.package(ledger_id, entry_id, -1, 0, rng.randbytes(rng.choice(self._sizes)))
            ledger.sent.setdefault(entry_id, []).append(entry)
            requests.append(AddRequest(ledger_id, entry_id, entry, KEY, Flags.RECOVERY_ADD if ledger.fenced else 0))
        if rng.random() < 0.1:
            requests.append(ReadRequest(ledger_id, -1, Flags.DO_FENCING, KEY))
        if rng.random() < 0.2:
            requests.append(WriteLacRequest(ledger_id, last, KEY, LAC_HEADER.pack(ledger_id, last)))
        return requests

    async def _append(self) -> None:
        requests = [request for item in self._ledgers.items() for request in self._requests(*item)]
        if not requests:
            return
        connection = _Connection(self._ledgers, requests)
        try:
            transport, _ = await self.client.network.connect(BOOKIE, PORT, lambda: connection, timeout=5)
        except OSError:
            assert not self._cluster.is_up(BOOKIE)
            return
        await self._until_crash(connection.done)
        transport.abort()

    async def _flush(self) -> None:
        """Run a checkpoint, sometimes with concurrent appends."""
        checkpoint = self._on_bookie(self._cluster.bookies[BOOKIE].parts.checkpointer.flush(compact=True))
        await asyncio.gather(checkpoint, *([self._append()] if self._rng.random() < 0.3 else []))

    async def _compact(self) -> None:
        async def compact(storage: LedgerStorage) -> None:
            for ledger_id in self._deleted:  # as the collector would, without its wait
                storage.delete_ledger(ledger_id)
            assert storage.garbage_collector is not None
            storage.garbage_collector.force()
            while storage.garbage_collector.forced:
                await asyncio.sleep(0.05)

        await asyncio.gather(self._on_bookie(compact(self._storage)), self._append())

    async def _verify(self) -> None:
        storage = self._storage
        for ledger_id, ledger in self._ledgers.items():
            held = await storage.list_entries(ledger_id) if storage.ledger_exists(ledger_id) else ()
            assert ledger.acknowledged <= set(held), f"ledger {ledger_id} lost {ledger.acknowledged - set(held)}"
            for entry_id in held:
                entry = await storage.read_entry(ledger_id, entry_id)
                assert entry in ledger.sent.get(entry_id, ()), f"ledger {ledger_id} has a wrong entry {entry_id}"
            if ledger.acknowledged:
                assert storage.master_key(ledger_id) == KEY, f"ledger {ledger_id} lost its key"
                assert await storage.last_entry(ledger_id) in ledger.sent[held[-1]]
            assert storage.is_fenced(ledger_id) or not ledger.fenced, f"ledger {ledger_id} lost its fence"
            body = storage.explicit_lac(ledger_id)
            lac = -1 if body is None else LAC_HEADER.unpack(body)[1]
            assert lac >= ledger.explicit_lac, f"ledger {ledger_id} lost its explicit LAC"
            self.counts["entries verified"] += len(held)
