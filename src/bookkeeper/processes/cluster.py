"""A cluster of bookie processes on this machine, for trying things out, demos and tests.

Each bookie is a `bookkeeper bookie` process with a configuration file of its own below the cluster's directory:

    DIR/meta.db            the embedded metadata store
    DIR/lock               held while a cluster runs here
    DIR/b1/bk_server.conf  DIR/b1/journal  DIR/b1/ledgers  DIR/b1/log.txt
    DIR/b2/...

A bookie keeps its port, which is part of the identity in its cookies. A restart updates only the metadata service and
the settings given in code, so a user's edits are kept. The bookies exit with this process, even if it is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from ..config import BOOKIE_KEYS, ENVIRONMENT_PREFIXES, ServerConfiguration, StoreSettings, parse_properties
from ..errors import BookKeeperError, ConfigurationError
from ..metadata import open_driver
from ..metadata.api import MetadataDriver, Mode
from ..metadata.cluster_state.bookie_records import cluster_directory
from ..metadata.cluster_state.format_level import create_cluster
from ..metadata.cluster_state.tier_config import StoredTierConfig, TierState
from ..properties import escape
from ..runtime import Runtime
from ..runtime.ports import HOST, free_port, is_free
from ..types import BookieId

START_TIMEOUT_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 0.05

LOOPBACK = {"listeningInterface": "lo", "httpServerHost": HOST, "prometheusStatsHttpAddress": HOST}
"""A local cluster has no authentication, so other machines must not reach any of its ports."""

ON_REQUEST = {"autoRecoveryDaemonEnabled": "false", "metadataBackupIntervalSec": "0"}
"""A local cluster is for experiments, and all its files are on one disk. So it repairs and backs up only if told to."""


class ClusterError(BookKeeperError):
    """A process of the local cluster failed to start."""


@dataclass
class BookieProcess:
    """A bookie of a local cluster: its id, port, directory and latest process."""

    name: str
    id: BookieId
    port: int
    directory: Path
    process: subprocess.Popen[bytes] | None = None
    log_start: int = 0
    """The offset in the log file at which the current process began to write."""

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def configuration(self) -> Path:
        return self.directory / "bk_server.conf"

    @property
    def log(self) -> Path:
        return self.directory / "log.txt"

    @property
    def serves(self) -> bool:
        """Whether the bookie has logged that it is ready. Its registration is no proof, as it may be stale."""
        return any(re.fullmatch(r"bookie \S+ serves", line) for line in self._log_lines())

    def describe_exit(self) -> str:
        """Describe the process's exit code or signal, with its last log line."""
        assert self.process is not None
        code = self.process.returncode
        how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
        lines = self._log_lines()
        return f"{how}: {lines[-1]}" if lines else f"{how} (log: {self.log})"

    def _log_lines(self) -> list[str]:
        """Return the log lines of the bookie's latest process."""
        with contextlib.suppress(OSError), self.log.open("rb") as log:
            log.seek(self.log_start)
            return log.read().decode(errors="replace").strip().splitlines()
        return []


@dataclass
class LocalCluster:
    """A cluster of local bookie processes that share one metadata store. Use it with `async with`."""

    runtime: Runtime
    directory: Path
    count: int
    port_base: int = 0
    uri: str = ""
    """The metadata service; by default the embedded store below `directory`."""
    settings: Mapping[str, object] = field(default_factory=dict)
    """Settings for every bookie on top of those that the cluster needs."""
    initial: Mapping[str, object] = field(default_factory=dict)
    """Settings that are written only into a new bookie's configuration, so that the user may change them."""
    bookies: list[BookieProcess] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    """Names of the folder's bookies beyond `count`, which are not started."""
    http: bool = False
    """Serve each bookie's HTTP API during this run, on a free port unless its configuration names one."""
    fill_store: Callable[[LocalCluster, MetadataDriver], Awaitable[None]] | None = None
    """Called before any bookie starts, and before a new cluster would be created in an empty store."""
    _lock: int = -1

    def __post_init__(self) -> None:
        self.directory = self.directory.absolute()
        if not self.uri:
            self.uri = f"sqlite://{self.directory}/meta.db"

    async def __aenter__(self) -> LocalCluster:
        try:
            await self.start()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Start all bookies and wait until each is registered.

        Raises `ConfigurationError`, before changing anything, if the directory or a port is in use, or if the options
        conflict with the stored cluster.
        """
        self.directory.mkdir(parents=True, exist_ok=True)
        self._take_lock()
        self.bookies = [self._member(number) for number in range(1, self.count + 1)]
        known = {path.parent.name for path in self.directory.glob("b*/bk_server.conf")}
        self.left_out = sorted(known - {bookie.name for bookie in self.bookies})
        self._check_store()
        for bookie in self.bookies:
            _check_port_is_free(bookie.port)
        driver = self._driver()
        try:
            await driver.open(create=True)
            if self.fill_store is not None:
                await self.fill_store(self, driver)
            await create_cluster(driver)
            tier = await StoredTierConfig(driver.tree, await cluster_directory(driver)).read()
        finally:
            await driver.close()
        if tier is not None and tier.state is not TierState.DISABLED:  # autorecovery does the uploads
            self.settings = {**self.settings, "autoRecoveryDaemonEnabled": "true"}
        for bookie in self.bookies:
            self._configure(bookie)
            self._spawn(bookie)
        await self.wait_registered(*self.bookies)

    def _environment(self) -> dict[str, str]:
        """Return the bookies' environment, without variables that would change their store, address or directories."""
        keys = (*BOOKIE_KEYS, *LOOPBACK, "allowLoopback", *self.settings)
        own = {prefix + key for prefix in ENVIRONMENT_PREFIXES for key in keys}
        return {name: value for name, value in os.environ.items() if name not in own}

    def _driver(self) -> MetadataDriver:
        """Create a metadata driver with the bookies' credentials."""
        first = self.directory / "b1" / "bk_server.conf"
        values = _settings(first) if first.exists() else {}
        values |= ServerConfiguration.environment_values(self._environment())
        values |= {key: str(value) for key, value in self.settings.items()}
        store = {key: value for key, value in values.items() if key in StoreSettings.model_fields}
        return open_driver(self.uri, self.runtime, ServerConfiguration.from_mapping(store))

    def _take_lock(self) -> None:
        lock = os.open(self.directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(lock)
            raise ConfigurationError(f"a cluster is running in {self.directory} already: stop it first") from None
        self._lock = lock

    def _release_lock(self) -> None:
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def _member(self, number: int) -> BookieProcess:
        """Return the id, port and directory of local bookie `number`. A bookie that has run before keeps its port."""
        directory = self.directory / f"b{number}"
        wanted = self.port_base + number - 1 if self.port_base else 0
        port = _known_port(directory / "bk_server.conf")
        if port is not None and wanted not in (0, port):
            raise ConfigurationError(
                f"bookie b{number} in {self.directory} has port {port}, which is part of its identity and cannot "
                f"change to {wanted}: omit --port-base, or use another directory"
            )
        if port is None:
            port = wanted or self._free_port()
        return BookieProcess(f"b{number}", BookieId(f"127.0.0.1:{port}"), port, directory)

    def _free_port(self) -> int:
        """Choose a free port that no bookie of this local cluster is configured to use."""
        had = {_known_port(path) for path in self.directory.glob("b*/bk_server.conf")}
        return free_port(but=had)

    def _check_store(self) -> None:
        """Refuse to change the kind of metadata store of an existing cluster."""
        for bookie in self.bookies:
            if bookie.configuration.exists():
                before = _settings(bookie.configuration).get("metadataServiceUri", self.uri)
                if before.partition(":")[0] != self.uri.partition(":")[0]:
                    raise ConfigurationError(
                        f"the cluster in {self.directory} has its metadata in {before}: pass --zookeeper or --etcd "
                        "exactly as when the cluster was created"
                    )

    def _configure(self, bookie: BookieProcess) -> None:
        bookie.directory.mkdir(parents=True, exist_ok=True)
        if bookie.configuration.exists():
            text = bookie.configuration.read_text()
            has = parse_properties(text)
            missing = {key: value for key, value in (LOOPBACK | ON_REQUEST).items() if key not in has}
            for key, value in {**missing, "metadataServiceUri": self.uri, **self.settings}.items():
                if has.get(key) != str(value):
                    text = _with_setting(text, key, str(value))
            bookie.configuration.write_text(text)
            return
        settings: dict[str, object] = {
            "metadataServiceUri": self.uri,
            "bookiePort": bookie.port,
            "advertisedAddress": "127.0.0.1",
            "allowLoopback": "true",
            **LOOPBACK,
            **ON_REQUEST,
            "journalDirectories": bookie.directory / "journal",
            "ledgerDirectories": bookie.directory / "ledgers",
            "ledgerStorageClass": "org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage",
            "dbStorage_writeCacheMaxSizeMb": 64,
            "dbStorage_readAheadCacheMaxSizeMb": 32,
            "dbStorage_rocksDB_blockCacheSize": 8 << 20,
            "diskUsageThreshold": 0.99,
            "diskUsageWarnThreshold": 0.98,
            **self.initial,
            **self.settings,
        }
        bookie.configuration.write_text("".join(f"{key}={escape(str(value))}\n" for key, value in settings.items()))

    def _spawn(self, bookie: BookieProcess) -> None:
        http = _http_variables(bookie, self._free_port()) if self.http else {}
        with bookie.log.open("ab") as log:
            bookie.log_start = log.tell()
            command = ["bookie", "--conf", str(bookie.configuration)]
            bookie.process = spawn_child(command, {**self._environment(), **http}, log)

    async def wait_registered(
        self, *bookies: BookieProcess, mode: Mode = Mode.WRITABLE, timeout: float = START_TIMEOUT_SECONDS
    ) -> None:
        """Wait until these bookies are registered. Raises `ClusterError` if one exits or the time runs out."""
        driver = self._driver()
        await driver.open()
        try:
            async with asyncio.timeout(timeout):
                await self._registered(driver.discovery.watch(mode), bookies)
        except TimeoutError:
            raise ClusterError(f"not all bookies registered within {timeout:.0f} s") from None
        finally:
            await driver.close()

    async def _registered(self, watch: AsyncIterator[object], bookies: tuple[BookieProcess, ...]) -> None:
        wanted = {bookie.id for bookie in bookies}
        seen = asyncio.ensure_future(_until_all(watch, wanted))
        try:
            while not (seen.done() and all(bookie.serves for bookie in bookies)):
                for bookie in bookies:
                    if not bookie.running:
                        raise ClusterError(f"bookie {bookie.id} {bookie.describe_exit()}")
                if seen.done():
                    seen.result()
                await asyncio.sleep(POLL_SECONDS)
        finally:
            seen.cancel()

    async def add(self) -> BookieProcess:
        """Start one more bookie, and wait until it is registered."""
        bookie = self._member(len(self.bookies) + 1)
        self.bookies.append(bookie)
        self._configure(bookie)
        self._spawn(bookie)
        await self.wait_registered(bookie)
        return bookie

    async def kill(self, bookie: BookieProcess) -> None:
        """Kill a bookie with SIGKILL, and wait for it to exit."""
        await self._end(bookie, signal.SIGKILL)

    async def terminate(self, bookie: BookieProcess) -> None:
        """Stop a bookie with SIGTERM, and wait for it to exit."""
        await self._end(bookie, signal.SIGTERM)

    async def restart(self, bookie: BookieProcess, mode: Mode = Mode.WRITABLE) -> None:
        """Start a bookie that has ended, on its own directories, and wait until it is registered."""
        assert not bookie.running
        self._spawn(bookie)
        await self.wait_registered(bookie, mode=mode)

    async def stop(self) -> None:
        """Stop every bookie cleanly; kill those that do not end in time."""
        running = [bookie for bookie in self.bookies if bookie.running]
        for bookie in running:
            assert bookie.process is not None
            bookie.process.send_signal(signal.SIGTERM)
        for bookie in running:
            await self._end(bookie, signal.SIGTERM)
        self._release_lock()

    async def _end(self, bookie: BookieProcess, how: signal.Signals) -> None:
        process = bookie.process
        if process is None:
            return
        if process.poll() is None:
            process.send_signal(how)
        await wait_or_kill(process, STOP_TIMEOUT_SECONDS)

    def resident_bytes(self, bookie: BookieProcess) -> int:
        """Return the resident memory of a bookie's process."""
        assert bookie.process is not None
        pages = int(Path(f"/proc/{bookie.process.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE")


def spawn_child(arguments: Sequence[str], environment: Mapping[str, str], log: IO[bytes]) -> subprocess.Popen[bytes]:
    """Start a process that exits with this one. `cli.local.child` describes the arguments."""
    command = [sys.executable, "-m", "bookkeeper.cli.local.child", str(os.getpid()), *arguments]
    return subprocess.Popen(
        command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
    )


async def wait_or_kill(process: subprocess.Popen[bytes], seconds: float) -> None:
    """Wait for a process to exit, and kill it after `seconds`."""
    try:
        await asyncio.to_thread(process.wait, seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        await asyncio.to_thread(process.wait)


def _settings(conf: Path) -> dict[str, str]:
    try:
        return parse_properties(conf.read_text())
    except ConfigurationError as error:
        raise ConfigurationError(f"{conf}: {error}") from None


def _http_variables(bookie: BookieProcess, free: int) -> dict[str, str]:
    port = _settings(bookie.configuration).get("httpServerPort") or str(free)
    return {"BK_httpServerEnabled": "true", "BK_httpServerPort": port, "BK_prometheusStatsLatencyRolloverSeconds": "5"}


def _known_port(conf: Path) -> int | None:
    """Return the `bookiePort` of a settings file, or None if the file does not exist."""
    if not conf.exists():
        return None
    text = _settings(conf).get("bookiePort", "")
    if not text.isdecimal():
        raise ConfigurationError(f"{conf}: bookiePort is {text!r}, not a port")
    return int(text)


def _with_setting(text: str, key: str, value: str) -> str:
    """Set or add one key in the text of a properties file."""
    line = f"{key}={escape(value)}"
    changed, count = re.subn(rf"(?m)^\s*{re.escape(key)}\s*[=:].*$", lambda _: line, text)
    return changed if count else f"{text.rstrip()}\n{line}\n"


def _check_port_is_free(port: int) -> None:
    if not is_free(port):
        raise ConfigurationError(
            f"port {port} is in use: choose other ports with --port-base, or stop the process that uses it"
        )


async def _until_all(watch: AsyncIterator[object], wanted: set[BookieId]) -> None:
    async for versioned in watch:
        if wanted <= versioned.value:  # type: ignore[attr-defined]
            return
