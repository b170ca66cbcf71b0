"""A cluster of bookies on one background thread, with its metadata in SQLite."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Awaitable, Iterable, Mapping
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from types import TracebackType
from typing import Self

from .. import open_namespace
from ..administration.admin import connect_admin
from ..autorecovery.daemon import run_autorecovery
from ..bookie.bookie import Bookie
from ..client.client import connect
from ..config import ServerConfiguration
from ..errors import IllegalOpError, IncorrectParameterError
from ..metadata import open_driver
from ..metadata.cluster_state.format_level import create_cluster
from ..peers import open_peers
from ..runtime import TaskScope
from ..runtime.loop_thread import LoopThread
from ..runtime.ports import HOST, free_port
from ..runtime.real import RealRuntime
from ..settings.startup import check_bookie_port, listen_host
from ..sites.service import recovery_points
from ..streams.ledgers import replication_for
from ..types import BookieId

NAMESPACE = "/streams"

SETTINGS: Mapping[str, object] = {
    "advertisedAddress": HOST,
    "allowLoopback": True,
    "listeningInterface": "lo",
    "ledgerStorageClass": "org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage",
    "journalPreAllocSizeMB": 1,
    "dbStorage_reservedSpaceMb": 1,
    "dbStorage_writeCacheMaxSizeMb": 16,
    "dbStorage_readAheadCacheMaxSizeMb": 8,
    "dbStorage_rocksDB_blockCacheSize": 1 << 20,
    "diskUsageThreshold": 0.999,
    "diskUsageWarnThreshold": 0.998,
}


class EmbeddedCluster:
    """Real bookies inside this process, on loopback ports. Use it in `with` or `async with`.

    Any event loop, thread or process can connect to `uri`. The methods block, and may be called from a coroutine.

    - `bookies`: how many to start. The default leaves a spare for ledgers with an ensemble of three.
    - `settings`: bookie settings, by their names in `bk_server.conf`.
    - `brokers`: how many Kafka-protocol brokers to start on the namespace `/streams`. They need the `broker` extra.
    - `broker_settings`: their settings, such as `{"num.partitions": 3}`.
    - `bucket`: whether to call `add_bucket` at the start.

    The data is in a temporary directory that `close` deletes. Settings files and `BK_*` variables are ignored.
    """

    def __init__(
        self,
        bookies: int = 4,
        *,
        settings: Mapping[str, object] | None = None,
        brokers: int = 0,
        broker_settings: Mapping[str, object] | None = None,
        bucket: bool = False,
    ) -> None:
        if bookies < 1:
            raise IncorrectParameterError(f"a cluster needs at least 1 bookie, not {bookies}")
        self._count = bookies
        self._settings = {**SETTINGS, **(settings or {})}
        self._resources = ExitStack()
        self._thread: LoopThread | None = None
        self._directory = Path()
        self._configs: dict[BookieId, ServerConfiguration] = {}
        self._running: dict[BookieId, Bookie] = {}
        self._broker_count = brokers
        self._broker_settings = {"group.initial.rebalance.delay.ms": 0, **(broker_settings or {})}
        self._brokers: dict[str, AsyncExitStack] = {}
        self._wants_bucket = bucket
        self._autorecovery: TaskScope | None = None

    @property
    def uri(self) -> str:
        """The metadata service URI, for `bookkeeper.connect` or `BOOKKEEPER_URI`."""
        self._started()
        return f"sqlite://{self._directory}/meta.db"

    @property
    def bookies(self) -> list[BookieId]:
        """The ids of all bookies, including stopped ones."""
        return list(self._configs)

    @property
    def bootstrap_servers(self) -> str:
        """The addresses of the running brokers, for a Kafka client."""
        if not self._brokers:
            raise IllegalOpError("no broker is running: pass brokers=1 to EmbeddedCluster, or call add_broker")
        return ",".join(self._brokers)

    def start(self) -> None:
        """Start the cluster and wait until it is ready. Raises `ConfigurationError`."""
        if self._thread is not None:
            raise IllegalOpError("the cluster is already running")
        try:
            root = Path(self._resources.enter_context(tempfile.TemporaryDirectory(prefix="bookkeeper-")))
            self._directory = root / "cluster"
            self._directory.mkdir()
            # A client that is still open, such as an idle Spark worker, must not create files during the deletion.
            self._resources.callback(self._directory.rename, root / "closed")
            self._thread = LoopThread("bookkeeper-testing")
            self._resources.callback(self._thread.stop)
            self._thread.submit(self._initialise()).result()
            self._start([self._configure() for _ in range(self._count)])
            if self._wants_bucket:
                self.add_bucket()
            for _ in range(self._broker_count):
                self.add_broker()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stop all brokers and bookies, and delete their data. Close clients first. Idempotent."""
        with self._resources:
            try:
                if self._thread is not None:
                    for broker in list(self._brokers):
                        self.stop_broker(broker)
                    if self._autorecovery is not None:
                        self._thread.submit(self._autorecovery.close()).result()
                    self._stop(list(self._running))
            finally:
                self._autorecovery = None
                self._thread = None
                self._configs.clear()

    def stop_bookie(self, bookie: BookieId | int = 0) -> BookieId:
        """Stop a bookie, given by id or by index in `bookies`, and return its id. It keeps its data. Idempotent."""
        found = self._find(bookie)
        self._stop([found] if found in self._running else [])
        return found

    def start_bookie(self, bookie: BookieId | int = 0) -> BookieId:
        """Start a stopped bookie on its own port and data, and return its id. Idempotent."""
        found = self._find(bookie)
        self._start([] if found in self._running else [found])
        return found

    def add_bookie(self) -> BookieId:
        """Start one more bookie and return its id."""
        return self.start_bookie(self._configure())

    def add_bucket(self) -> str:
        """Enable tiering to a directory beside the cluster's data, and return its `file://` URL. Idempotent.

        This also starts autorecovery, which uploads the ledgers, and repairs those of a stopped bookie. All bookies
        must be running; otherwise it raises `UnsafeOperationError`.
        """
        thread = self._started()
        directory = self._directory / "bucket"
        directory.mkdir(exist_ok=True)
        config = self._configs[self.bookies[0]]

        async def enable() -> None:
            if self._autorecovery is None:
                runtime = RealRuntime()
                self._autorecovery = TaskScope(runtime, "embedded autorecovery")
                work = run_autorecovery(runtime, config, self.bookies[0], new_points=recovery_points(config))
                self._autorecovery.spawn(work, name="autorecovery")
            async with connect_admin(config=config) as admin:
                await admin.tier.enable(directory.as_uri(), upload_local_topics=True)

        thread.submit(enable()).result()
        return directory.as_uri()

    def add_broker(self) -> str:
        """Start one more broker and return its address. Raises `ConfigurationError`."""
        from ..broker import Broker, BrokerConfiguration

        config = BrokerConfiguration.from_mapping(
            {"listeners": f"PLAINTEXT://{HOST}:{free_port()}"} | self._broker_settings
        )

        async def start() -> str:
            async with AsyncExitStack() as stack:
                client = await stack.enter_async_context(connect(self.uri))
                replication = replication_for(len(self._configs))
                opening = open_namespace(NAMESPACE, client=client, create=True, replication=replication)
                broker = await stack.enter_async_context(Broker(await stack.enter_async_context(opening), config))
                self._brokers[broker.bootstrap_servers] = stack.pop_all()
            return broker.bootstrap_servers

        return self._started().submit(start()).result()

    def stop_broker(self, broker: str | int = 0) -> str:
        """Stop a broker, given by address or by index among those running, and return its address."""
        running = list(self._brokers)
        address = running[broker] if isinstance(broker, int) and -len(running) <= broker < len(running) else str(broker)
        if address not in running:
            raise IncorrectParameterError(
                f"there is no broker {broker!r}: the cluster has {', '.join(running) or 'none'}"
            )
        self._started().submit(self._brokers.pop(address).aclose()).result()
        return address

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _started(self) -> LoopThread:
        if self._thread is None:
            raise IllegalOpError("the cluster is not running: use `with EmbeddedCluster() as cluster`, or call start")
        return self._thread

    def _find(self, bookie: BookieId | int) -> BookieId:
        self._started()
        if isinstance(bookie, int) and -len(self._configs) <= bookie < len(self._configs):
            return self.bookies[bookie]
        if isinstance(bookie, str) and bookie in self._configs:
            return bookie
        raise IncorrectParameterError(f"there is no bookie {bookie!r}: the cluster has {', '.join(self._configs)}")

    def _configure(self) -> BookieId:
        port, directory = free_port(), self._directory / f"b{len(self._configs) + 1}"
        own = {
            "metadataServiceUri": self.uri,
            "bookiePort": port,
            "journalDirectories": str(directory / "journal"),
            "ledgerDirectories": str(directory / "ledgers"),
        }
        bookie = BookieId(f"{HOST}:{port}")
        self._configs[bookie] = ServerConfiguration.from_mapping(self._settings | own)
        return bookie

    async def _initialise(self) -> None:
        driver = open_driver(self.uri, RealRuntime())
        try:
            await driver.open(create=True)
            await create_cluster(driver)
        finally:
            await driver.close()

    def _start(self, bookies: list[BookieId]) -> None:
        async def start(bookie_id: BookieId) -> None:
            runtime = RealRuntime()
            config = self._configs[bookie_id]
            check_bookie_port(config, await listen_host(runtime, config))
            bookie = Bookie(runtime, config, open_peers=open_peers)
            await bookie.start()
            self._running[bookie_id] = bookie

        self._started().submit(_all(map(start, bookies))).result()

    def _stop(self, bookies: list[BookieId]) -> None:
        self._started().submit(_all(self._running.pop(each).stop() for each in bookies)).result()


async def _all(steps: Iterable[Awaitable[object]]) -> None:
    """Run the steps concurrently to their end, then raise the first error."""
    for result in await asyncio.gather(*steps, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
