"""The processes of a campaign, and the conditions under which the cluster counts as healthy."""

import asyncio
import contextlib
import itertools
import signal
import sys

import bookkeeper
from bookkeeper.bookie.storage.engines import DB, ENGINES
from bookkeeper.metadata.api import Mode
from bookkeeper.runtime.ports import free_port

from .checker import Checker
from .disks import Disk
from .ensemble import Ensemble
from .history import History
from .launcher import BEHIND_PROXY
from .process import LAUNCHER, Process, Stuck, until
from .proxy import Proxy
from .workload import NAMESPACE, new_ledger

SETTINGS = {
    "advertisedAddress": "127.0.0.1",
    "allowLoopback": "true",
    "autoRecoveryDaemonEnabled": "true",
    # Only sizes and intervals differ from the defaults, so that rolling, collection and repair happen within a run.
    "journalMaxSizeMB": 16,
    "journalMaxBackups": 1,
    "logSizeLimit": 2 << 20,
    "diskCheckInterval": 2000,
    "gcWaitTime": 10_000,
    "gcOverreplicatedLedgerWaitTime": 60_000,
    "minorCompactionInterval": 11,
    "majorCompactionInterval": 15,
    "openLedgerRereplicationGracePeriod": 5000,
    "lockReleaseOfFailedLedgerGracePeriod": 20_000,
}
COLLECTION_SECONDS = 65
"""Two garbage collection intervals, each with its guard of two session timeouts."""
MAX_RESIDENT_MB = 1024


class Bookie(Process):
    def __init__(self, root, number, ensemble):
        super().__init__(root / f"bookie{number}.log")
        home, port = root / self.name, free_port()
        self.id, self.conf, self.trigger = f"127.0.0.1:{port}", home / "bk_server.conf", home / "trigger"
        self.disks = self.journal, self.ledgers = Disk(home / "journal"), Disk(home / "ledgers")
        self.ledger_directories = self.ledgers.data / "1", self.ledgers.data / "2"
        self.proxy = Proxy(port, (BEHIND_PROXY, port))
        self.route, uri = ensemble.route()
        self.engine, self.usual_injection = DB, ""
        self._settings = SETTINGS | {
            "metadataServiceUri": uri,
            "bookiePort": port,
            "journalDirectories": self.journal.data,
            "ledgerDirectories": ",".join(map(str, self.ledger_directories)),
        }

    async def launch(self, inject="", **settings):
        """Start the process. Returns whether it came up; otherwise it has exited."""
        settings["ledgerStorageClass"], inject = self.engine, inject or self.usual_injection
        self.conf.write_text("".join(f"{key}={value}\n" for key, value in (self._settings | settings).items()))
        await self.proxy.start()
        self.log.touch()
        with self.log.open(errors="replace") as output:
            output.seek(0, 2)
            self.spawn(*LAUNCHER, "bookie", "--conf", self.conf, CHAOS_INJECT=inject, CHAOS_TRIGGER=str(self.trigger))
            await until(lambda: not self.running or " serves\n" in output.read(), f"{self.name} to start")
        return self.running

    async def start(self, inject="", **settings):
        if not await self.launch(inject, **settings):
            raise Stuck(f"{self.name} did not start: {self.output()[-600:]}")

    async def stop(self, how=signal.SIGTERM):
        await super().stop(how)
        self.proxy.stop()

    async def restart(self, inject="", **settings):
        await self.stop()
        await self.start(inject, **settings)

    def wipe(self):
        for disk in self.disks:
            disk.wipe()


class Client(Process):
    def __init__(self, root, protocol, ensemble, history):
        super().__init__(root / f"client-{protocol}.log")
        self._protocol, self._history = protocol, history
        self.route, self._uri = ensemble.route()

    def start(self, rng):
        arguments = (self.name, self._uri, self._protocol, self._history.path, rng.random())
        self.spawn(sys.executable, "-m", "tests.chaos.workload", *arguments)

    async def kill(self):
        await super().kill()
        self._history.record("exited", self.name)


class Cluster:
    def __init__(self, root, ensemble=Ensemble):
        self.root = root
        self.store = ensemble(root)
        self.history = History(root / "history.jsonl")
        self.checker = Checker(self.store.uri, self.history)
        self.bookies = [Bookie(root, number, self.store) for number in range(1, 5)]
        self.clients = [Client(root, protocol, self.store, self.history) for protocol in ("v2", "v3")]
        self._commands = itertools.count()
        (root / "commands").mkdir()

    async def start(self, rng):
        for bookie, engine in zip(self.bookies, itertools.cycle(rng.sample(list(ENGINES), len(ENGINES)))):
            bookie.engine = engine
        await asyncio.gather(self.store.start(), *(disk.create() for each in self.bookies for disk in each.disks))
        await self.run("shell", "initnewcluster")
        await self.start_bookies()
        async with self.connect() as client, bookkeeper.open_namespace(NAMESPACE, client=client, create=True):
            pass
        for each in self.clients:
            each.start(rng)
        await self.settle()

    async def close(self):
        await asyncio.gather(*(each.kill() for each in self.clients + self.bookies), self.store.stop())
        await asyncio.gather(*(disk.unmount() for each in self.bookies for disk in each.disks))

    async def start_bookies(self):
        await asyncio.gather(*(each.start() for each in self.bookies if not each.running))

    async def stop_bookies(self, how=signal.SIGTERM):
        await asyncio.gather(*(each.stop(how) for each in self.bookies))

    @contextlib.asynccontextmanager
    async def clients_stopped(self, rng):
        await asyncio.gather(*(each.kill() for each in self.clients))
        yield
        for each in self.clients:
            each.start(rng)

    def connect(self):
        return bookkeeper.connect(self.store.uri)

    @contextlib.asynccontextmanager
    async def wide_ledgers(self, count, write_quorum, ack_quorum):
        """Writers of ledgers that span all bookies. Such ledgers would block a decommission, so they are deleted."""
        quorums = (len(self.bookies), write_quorum, ack_quorum)
        async with self.connect() as client:
            async with contextlib.AsyncExitStack() as stack:
                writers = [
                    await stack.enter_async_context(new_ledger(client, self.history, quorums)) for _ in range(count)
                ]
                yield client, writers
            await self.settle()
            for ledger_id in {each.handle.id for each in writers} - self.checker.deleted:
                await self.checker.check_ledger(client, ledger_id)
                await self.checker.delete(client, ledger_id)

    async def attempt(self, *words):
        """Run a `bookkeeper` command; returns its exit code and output."""
        command = Process(self.root / "commands" / f"{next(self._commands)}-{'-'.join(words[:2])}.log")
        command.spawn(*LAUNCHER, *words, BOOKKEEPER_URI=self.store.uri)
        try:
            return await command.exit_code(), command.output()
        finally:
            await command.kill()

    async def run(self, *words):
        """Run a command that must succeed. Like an operator, try again if it fails."""
        for _ in range(5):
            code, output = await self.attempt(*words)
            if code == 0:
                return output
            await asyncio.sleep(5)
        raise Stuck(f"bookkeeper {' '.join(map(str, words))} exited with {code}: {output[-600:]}")

    def check_processes(self):
        for each in self.bookies + self.clients:
            assert each.running, f"{each.name} exited: {each.output()[-1000:]}"
            assert each.resident_mb() < MAX_RESIDENT_MB, f"{each.name} uses {each.resident_mb()} MB"

    async def progress(self):
        """Wait until each client has appended to a ledger, and one of them to the stream."""

        def counts():
            self.check_processes()
            self.history.update()
            entries = [self.history.acknowledged[each.name, "entries"] for each in self.clients]
            return [*entries, self.history.total("records")]

        before = counts()
        await until(lambda: all(new > old for new, old in zip(counts(), before, strict=True)), "new appends")

    async def settle(self):
        """Wait until all bookies are writable and the clients make progress."""
        await self.store.start()
        async with self.connect() as client:

            async def writable():
                self.check_processes()
                return len((await client.context.driver.discovery.list(Mode.WRITABLE)).value) == len(self.bookies)

            await until(writable, "all bookies to be writable")
        await self.progress()

    async def repaired(self):
        """Wait until `doctor` finds nothing to do, as an operator does before giving up a copy of the data."""

        async def healthy():
            code, _ = await self.attempt("doctor", "--json")
            return code == 0

        await until(healthy, "doctor to report a healthy cluster", interval=5)
