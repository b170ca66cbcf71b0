"""The servers of a measurement, as processes on loopback: metadata stores, bookies of any kind, and our broker."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple, Self

from bookkeeper.bookie.storage.engines import DB, java_class
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.api import MetadataDriver
from bookkeeper.metadata.cluster_state.format_level import create_cluster
from bookkeeper.metadata.stores.etcd.local_server import LocalEtcd
from bookkeeper.metadata.stores.zookeeper.local_server import LocalZooKeeper
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.types import BookieId
from tests.interop.support import peer
from tests.support.waiting import until, wait_until

from . import meter

ROOT = Path(__file__).resolve().parents[1]
BOOKIE_JVM = "-Xmx1g -XX:MaxDirectMemorySize=1g"
START_SECONDS, REGISTRATION_SECONDS = 1800.0, 300.0

SMALL_CACHES = {
    "dbStorage_writeCacheMaxSizeMb": 64,
    "dbStorage_readAheadCacheMaxSizeMb": 32,
    "dbStorage_rocksDB_blockCacheSize": 8 << 20,
}
"""The sizes that `localbookie` uses."""

_JAVA_SETTINGS = {
    "httpServerClass": "org.apache.bookkeeper.http.vertx.VertxHttpServer",
    "maxPendingAddRequestsPerThread": 100_000,  # with the default, a bookie that lags for a moment rejects adds
}
_OUR_SETTINGS = {"autoRecoveryDaemonEnabled": "false", "metadataBackupIntervalSec": 0}
"""Java does neither by default, and the benchmarks of repair start autorecovery themselves."""
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class System(NamedTuple):
    """An implementation: a checkout of this one, or a version of Apache BookKeeper."""

    name: str
    java: str = ""
    checkout: Path = ROOT

    def environment(self, jvm: str = BOOKIE_JVM) -> dict[str, str]:
        """Return the variables of a process. Python programs get this checkout's `bench` and the system's package."""
        return peer.environment(jvm, self.java) | {"PYTHONPATH": f"{self.checkout / 'src'}{os.pathsep}{ROOT}"}

    def run(self, module: str, *words: object, codes: Sequence[int] = (0,)) -> meter.Finished:
        return meter.run_program([sys.executable, "-m", module, *words], self.environment(), codes)


OURS = System("ours")


def java(version: str = "4.18.2") -> System:
    peer.set_up(version)
    return System(f"Java {version}", version)


def http(port: int, path: str, body: object = None) -> str:
    """Send a GET request, or a PUT request with a JSON body."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, method="PUT" if data else "GET")
    request.add_header("Content-Type", "application/json")
    with _DIRECT.open(request, timeout=300) as response:
        return str(response.read().decode())


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def write_properties(path: Path, settings: Mapping[str, object]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    return path


class Process:
    """A server process and its log. Leaving its context kills it and its children."""

    def __init__(self, argv: Sequence[object], environment: Mapping[str, str], log: Path) -> None:
        self._log = log
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            self._process = subprocess.Popen([*map(str, argv)], env=environment, start_new_session=True, **streams)
        self.pid = self._process.pid

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.stop(signal.SIGKILL)

    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_until(self, ready: Callable[[], object]) -> None:
        """Raises RuntimeError if the process exits first."""

        def check() -> object:
            code = self._process.poll()
            is_ready = ready()
            if code is not None and not (code == 0 and is_ready):
                raise RuntimeError(f"the server of {self._log} exited with {code}: {self.output()[-2000:]}")
            return is_ready

        wait_until(check, f"the server of {self._log} is ready", START_SECONDS)

    def wait_for_line(self, pattern: str) -> str:
        """Wait for a matching line of output, and return it."""
        self.wait_until(lambda: re.search(pattern, self.output(), re.M))
        return next(line for line in self.output().splitlines() if re.search(pattern, line))

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        if self._process.poll() is None:
            for pid in meter.descendants(self.pid) if how == signal.SIGKILL else ():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, how)
            self._process.send_signal(how)
            self._process.wait(300)


class _LargeZooKeeper(LocalZooKeeper):
    def _jvm(self, java: str) -> list[str]:
        return [*super()._jvm(java), "-Xms1g", "-Xmx3g", "-XX:TieredStopAtLevel=4"]


class Store:
    """A `zookeeper`, `etcd` or `sqlite` store with an initialised cluster. A `large` one holds millions of ledgers."""

    def __init__(self, kind: str, directory: Path, *, large: bool = False) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.server: LocalZooKeeper | LocalEtcd | None = None
        self.uri = f"sqlite://{directory}/meta.db"
        if kind == "zookeeper":
            self.server = _LargeZooKeeper(directory, durable=False) if large else LocalZooKeeper(directory)
            self.uri = f"zk+hierarchical://{self.server.address}/ledgers"
        elif kind == "etcd":
            self.server = LocalEtcd(directory, free_port(2))
            self.uri = self.server.uri
        self.pid = 0
        self._held = contextlib.ExitStack()

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as held:
            self._loop = held.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop))
            if server := self.server:
                others = set(meter.descendants(os.getpid()))
                self._loop.run(server.start())
                held.callback(lambda: self._loop.run(server.stop()))
                self.pid = min(set(meter.descendants(os.getpid())) - others)
            self._loop.run(self._initialise())
            self._held = held.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._held.close()

    async def _initialise(self) -> None:
        async with connected(self.uri) as driver:
            if not await driver.admin.exists():
                await create_cluster(driver)  # with this release's formats, as a user's new cluster has

    def requests(self) -> int:
        """Return the number of requests that ZooKeeper has received, including pings."""
        assert isinstance(self.server, LocalZooKeeper)
        status = self._loop.run(until(partial(self.server.command, "srvr"), "ZooKeeper responds"))
        return int(status.partition("Received:")[2].split()[0])


@contextlib.asynccontextmanager
async def connected(uri: str) -> AsyncIterator[MetadataDriver]:
    driver = open_driver(uri, RealRuntime())
    await driver.open(create=True)
    try:
        yield driver
    finally:
        await driver.close()


class Bookie:
    """A bookie with default settings, apart from its addresses and `settings`. Leaving its context kills it."""

    def __init__(self, system: System, uri: str, directory: Path, **settings: object) -> None:
        self.system, self.uri, self.directory = system, uri, directory
        self.port = free_port(2)
        self.http_port = self.port + 1
        self.id = BookieId(str(settings.get("bookieId", f"127.0.0.1:{self.port}")))
        self.settings = {
            "metadataServiceUri": uri,
            "ledgerStorageClass": java_class(DB),
            "journalDirectories": directory / "journal",
            "ledgerDirectories": directory / "ledgers",
            "diskUsageThreshold": 0.99,
            "diskUsageWarnThreshold": 0.98,
            "bookiePort": self.port,
            "advertisedAddress": "127.0.0.1",
            "listeningInterface": "lo",
            "allowLoopback": "true",
            "httpServerHost": "127.0.0.1",
            "httpServerPort": self.http_port,
            **(_JAVA_SETTINGS if system.java else _OUR_SETTINGS),
            **settings,
        }
        self.module = "bookkeeper"
        self.process: Process | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.stop(signal.SIGKILL)

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def spawn(self, *arguments: object) -> Process:
        conf = write_properties(self.directory / "bk_server.conf", self.settings)
        argv = [peer.SCRIPT, "bookie"] if self.system.java else [sys.executable, "-m", self.module, "bookie", "--conf"]
        self.process = Process([*argv, conf, *arguments], self.system.environment(), self.directory / "log.txt")
        return self.process

    def wait_serving(self) -> None:
        assert self.process is not None
        if not self.system.java:
            self.process.wait_for_line(r"^bookie \S+ serves$")
            return
        self.process.wait_until(lambda: listens(self.port))
        self.wait_registered()  # until then, Java closes connections
        if self.settings.get("httpServerEnabled"):
            self.process.wait_until(lambda: listens(self.http_port))

    def start(self) -> meter.Cost:
        """Start the bookie, and return its cost until it serves."""
        if self.process is not None:
            self.wait_registered(False)
        self.spawn()
        self.wait_serving()
        return meter.Cost.so_far(self.pid)

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        if self.process is not None:
            self.process.stop(how)

    def wait_registered(self, wanted: bool = True) -> None:
        async def poll() -> None:
            async with connected(self.uri) as driver, asyncio.timeout(REGISTRATION_SECONDS):
                while await driver.registration.is_registered(self.id) != wanted:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)

        asyncio.run(poll())

    def logs(self) -> dict[Path, int]:
        """Return the size of each entry log."""
        sizes = {}
        for path in self.directory.glob("ledgers*/current/*.log"):
            with contextlib.suppress(FileNotFoundError):  # collected meanwhile
                sizes[path] = path.stat().st_size
        return sizes


class Cluster:
    """A metadata store and bookies of one system. Leaving its context kills them and deletes `directory`."""

    def __init__(
        self, system: System, directory: Path, count: int = 3, store: str = "zookeeper", **settings: object
    ) -> None:
        self.system, self.directory = system, directory
        self.store = Store(store, directory / "store")
        self.uri = self.store.uri
        self.bookies: list[Bookie] = []
        self._count, self._settings, self._numbers = count, settings, itertools.count(1)
        self._held = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._held.callback(shutil.rmtree, self.directory)
        try:
            self._held.enter_context(self.store)
            self.grow(self._count)
        except BaseException:
            self._held.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self._held.close()

    def grow(self, count: int) -> None:
        """Add bookies until there are `count`."""
        while len(self.bookies) < count:
            bookie = Bookie(self.system, self.uri, self.directory / f"b{next(self._numbers)}", **self._settings)
            self.bookies.append(self._held.enter_context(bookie))
            bookie.spawn()
        for bookie in self.bookies:
            bookie.wait_serving()

    def restart(self, down: int = 0) -> None:
        """Stop all bookies cleanly, and start them again, except for the first `down`."""
        for bookie in self.bookies:
            bookie.stop()
        del self.bookies[:down]
        for bookie in self.bookies:
            bookie.wait_registered(False)
            bookie.spawn()
        for bookie in self.bookies:
            bookie.wait_serving()

    @property
    def pids(self) -> list[int]:
        return [bookie.pid for bookie in self.bookies]

    def cpu(self) -> float:
        """Return the CPU seconds of all bookies."""
        return meter.cpu_seconds(*self.pids)

    def io(self, counter: str) -> int:
        """Return the sum of a counter in the bookies' `/proc/PID/io`."""
        return sum(meter.proc_value(pid, "io", counter) for pid in self.pids)

    def log_bytes(self) -> int:
        return sum(sum(bookie.logs().values()) for bookie in self.bookies)

    def drop_page_cache(self) -> None:
        os.sync()  # dirty pages would stay
        for path in (path for bookie in self.bookies for path in bookie.logs()):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    @contextlib.contextmanager
    def broker(self, *options: object, module: str = "bookkeeper") -> Iterator[tuple[Process, str]]:
        """Start our broker, and yield it with its bootstrap address."""
        port = free_port()
        argv = [sys.executable, "-m", module, "broker", "--uri", self.uri, "--port", port, "--log-level", "ERROR"]
        with Process([*argv, *options], self.system.environment(), self.directory / f"broker-{port}.txt") as process:
            yield process, process.wait_for_line("^bootstrap.servers=").partition("=")[2]


def built_once(root: Path, name: str, build: Callable[[Path], None]) -> Path:
    """Return the directory that `build` filled, now or in an earlier run."""
    work, built = root / "work", root / "built" / name
    if not built.exists():
        print(f"  building {built}", file=sys.stderr, flush=True)
        shutil.rmtree(work, ignore_errors=True)
        work.mkdir()
        built.parent.mkdir(exist_ok=True)
        build(work)
        work.rename(built)
    return built


@contextlib.contextmanager
def working_copy(built: Path) -> Iterator[Path]:
    """Copy a result of `built_once` to the path at which it was built, because cookies record that."""
    work = built.parents[1] / "work"
    shutil.rmtree(work, ignore_errors=True)
    try:
        yield shutil.copytree(built, work, copy_function=_link_or_copy)
    finally:
        shutil.rmtree(work, ignore_errors=True)


def _link_or_copy(source: str, target: str) -> None:
    """Sealed entry logs and RocksDB's tables do not change, so they are linked."""
    unchanging = source.endswith(".sst") or (source.endswith(".log") and Path(source).parent.name == "current")
    (os.link if unchanging else shutil.copyfile)(source, target)


def maven_jars(name: str, pom: Path) -> Path:
    """Return the directory of a POM's dependencies, which are fetched on first use."""
    cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "bookkeeper-interop" / name
    if not (cache / ".complete").exists():
        if shutil.which("mvn") is None:
            raise RuntimeError(f"Maven is needed to fetch {name}: install `mvn`")
        goal = ["dependency:copy-dependencies", "-DincludeScope=runtime", f"-DoutputDirectory={cache}"]
        meter.run_program(["mvn", "-q", "-B", "-f", pom, *goal], os.environ)
        (cache / ".complete").touch()
    return cache
