"""A cluster in virtual time that starts from a saved state and counts what its clients request.

Brokers, commands, the console and Spark's planner run unmodified. The metadata store is the in-memory one and the
bookies are fakes, so that starting from a state of any size only copies a few dictionaries.
"""

import asyncio
import gc
from collections import Counter
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from unittest import mock

from typer.testing import CliRunner

from bookkeeper import open_namespace, spark
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.cli.app import app
from bookkeeper.client.client import connect
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.api import BookieServiceInfo, Endpoint, Mode
from bookkeeper.metadata.stores.memory import MemoryStore, _MemoryTransaction
from bookkeeper.metadata.stores.records.store import PERMANENT, Table
from bookkeeper.protocol.messages import GetBookieInfoResponse
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.spark.session import Connected
from bookkeeper.types import BookieId
from tests.simulator.workloads.broker.client import KafkaClient
from tests.simulator.world.options import NetworkOptions, WorkerOptions, WorldOptions
from tests.simulator.world.world import World
from tests.support import fake_bookie

URI = "memory://aged"
NAMESPACE = "/streams"
SPARK_URI = f"distributedlog-{URI}/ledgers?namespace={NAMESPACE}"
BOOKIES = tuple(BookieId(f"b{number}:3181") for number in (1, 2, 3))
BROKER = ("host", 9092)
BROKER_SETTINGS = {
    "listeners": "PLAINTEXT://host:9092",
    "allowUnauthenticatedAccess": True,
    "group.initial.rebalance.delay.ms": 0,
    "offsets.topic.num.partitions": 1,
}
STEADY = WorldOptions(
    NetworkOptions(latency=1e-5, spread=0, tail_chance=0, fragment_chance=0),
    workers=WorkerOptions(shortest=1e-5, spread=0, stall_chance=0),
)
TIME_LIMIT = 6 * 3600


@dataclass
class State:
    """All that a cluster stores."""

    records: dict = field(default_factory=dict)
    """The metadata store's records, by topic and key."""
    entries: dict = field(default_factory=dict)
    """The entries of each ledger, which every bookie has."""
    elapsed_ms: int = 0
    """How far the clock has advanced since the cluster was created."""


class _CountingTransaction:
    """Counts as ZooKeeper does: each record is a request, and so is each listing."""

    def __init__(self, transaction, cost):
        self._transaction, self._cost = transaction, cost

    def __getattr__(self, name):
        return getattr(self._transaction, name)

    def _count(self, topic, data):
        if topic is not Table.CLUSTER:  # every transaction checks the instance id
            self._cost["requests"] += 1
            self._cost["bytes"] += len(data)

    def get(self, topic, key):
        record = self._transaction.get(topic, key)
        if not key.endswith("/"):  # ZooKeeper has no separate record that counts children
            self._count(topic, b"" if record is None else record.data)
        return record

    def put(self, topic, key, data, **options):
        if not key.endswith("/"):
            self._count(topic, data)
        return self._transaction.put(topic, key, data, **options)

    def scan(self, topic, **bounds):
        records = self._transaction.scan(topic, **bounds)
        for record in records:
            self._count(topic, record.data)
        return records

    def keys(self, topic, **bounds):
        keys = self._transaction.keys(topic, **bounds)
        self._count(topic, b"")
        self._cost["names"] += len(keys)
        return keys


class _Store(MemoryStore):
    def __init__(self, runtime, records):
        super().__init__(runtime)
        self.cost = None
        for topic, stored in records.items():
            self._tables[topic], self._keys[topic] = dict(stored), list(stored)
            self._revisions[topic] = max((record.version for record in stored.values()), default=0)
        self._revision = max(self._revisions.values())

    def transact(self, transaction, *more):
        if self.cost is None:
            return super().transact(transaction, *more)
        return super().transact(lambda tx: transaction(_CountingTransaction(tx, self.cost)), *more)

    def transact_silently(self, transaction):
        """Run a transaction on records that no client watches."""
        return transaction(_MemoryTransaction(self, lambda: None))

    def expire(self, session):
        cost, self.cost = self.cost, None
        super().expire(session)
        self.cost = cost

    def permanent_records(self):
        return {
            topic: {key: records[key] for key in self._keys[topic] if records[key].session == PERMANENT}
            for topic, records in self._tables.items()
        }


class _Bookie(fake_bookie.FakeBookie):
    def __init__(self, runtime, saved):
        super().__init__()
        self.space = (10**13, 6 * 10**12)
        self._runtime, self._saved = runtime, saved

    def received(self, connection, request):
        ledger_id = getattr(request, "ledger_id", -1)
        if ledger_id in self._saved and ledger_id not in self.ledgers:
            self.ledger(ledger_id).entries = dict(enumerate(self._saved[ledger_id]))
        super().received(connection, request)

    def respond(self, request, status):
        response = super().respond(request, status)
        if isinstance(response, GetBookieInfoResponse):
            response.wall_clock_ms = self._runtime.wall_ms()
        return response


class _Session(Connected):
    """The connection of a Spark job, on the cluster's event loop instead of a thread."""

    def __init__(self, cluster):
        self.client, self.run = cluster.ns, cluster.run


@contextmanager
def frozen_heap():
    """Exempt the present objects from the garbage collection with which each cluster ends."""
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


class Cluster:
    """Three bookies and a metadata store with the content of `state`, which is not changed. A context manager."""

    def __init__(self, state):
        self.world = World(state.elapsed_ms, STEADY)
        machine = self.world.machine("host")
        machine.wall_offset_ms = self._elapsed_ms = state.elapsed_ms
        self.runtime = machine.start()
        self.store = self.runtime.incarnation.context.run(_Store, self.runtime, state.records)
        self.runtime.files = RealRuntime().files  # for backups
        self.runtime.services = {URI: self.store}
        self.entries = dict(state.entries)
        self.bookies = [_Bookie(self.runtime, self.entries) for _ in BOOKIES]
        self.kafka = KafkaClient(self.runtime, [BROKER], TIME_LIMIT)
        self.broker = self.ns = None
        self.run(self._start(new=not state.records))

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.world.close()

    async def _start(self, new):
        driver = open_driver(URI, self.runtime)
        await driver.open()
        if new:
            await driver.admin.init_new_cluster()
        for bookie_id, bookie in zip(BOOKIES, self.bookies, strict=True):
            host = bookie_id.partition(":")[0]
            await self.world.machine(host).start().network.listen(host, 3181, partial(fake_bookie._Connection, bookie))
            info = BookieServiceInfo((Endpoint("bookie", host, 3181),))
            await driver.registration.register(bookie_id, Mode.WRITABLE, info)
        self.ns = await self.open_namespace(create=new)

    async def open_namespace(self, create=False):
        """Open the namespace with a new client."""
        client = await connect(URI, runtime=self.runtime)
        return await open_namespace(NAMESPACE, client=client, create=create, runtime=self.runtime)

    async def start_broker(self, **settings):
        config = BrokerConfiguration.from_mapping(BROKER_SETTINGS | settings)
        self.broker = Broker(await self.open_namespace(), config)
        await self.broker.start()

    def run(self, work):
        """Run a coroutine to its end, and return its result."""

        async def limited():
            async with asyncio.timeout(TIME_LIMIT):
                return await work

        async def on_machine():
            return await self.world.spawn_on(self.runtime.incarnation, limited(), "test")

        return self.world.run(on_machine())

    def command(self, *words, stdin=None, codes=(0,)):
        """Run a `bookkeeper` command, and return its output."""
        with (
            mock.patch("bookkeeper.runtime.real.run", lambda main: self.run(main(self.runtime))),
            mock.patch.multiple(self.world.loop, add_signal_handler=mock.DEFAULT, remove_signal_handler=mock.DEFAULT),
        ):
            result = CliRunner().invoke(app, [*map(str, words)], stdin, {"BOOKKEEPER_URI": URI}, False)
        assert result.exit_code in codes, result.output
        return result.stdout

    def offload(self, stream, archive, **options):
        """Run the offload job without Spark, and return its report."""
        session = nullcontext(_Session(self))
        with (
            mock.patch("bookkeeper.spark.jobs.offloading.OffloadJob.session", return_value=session),
            mock.patch("bookkeeper.spark.jobs.offloading.RealRuntime", return_value=self.runtime),
        ):
            return spark.offload(None, SPARK_URI, str(archive), stream=stream, **options)

    @contextmanager
    def counting(self):
        """Yield a counter of the `requests` to the store and the bookies, the `bytes` of the store's records, the
        `entry_bytes` that bookies send, and the `names` in listings."""

        def bookie_cost():
            requests = sum(len(bookie.requests) for bookie in self.bookies)
            return Counter(requests=requests, entry_bytes=sum(bookie.bytes_sent for bookie in self.bookies))

        before, self.store.cost = bookie_cost(), Counter()
        yield self.store.cost
        self.store.cost += bookie_cost() - before
        self.store.cost = None

    def collect_garbage(self):
        """Free the memory of a long run: the bookies' logs of requests, and cycles, which virtual time keeps."""
        for bookie in self.bookies:
            bookie.requests.clear()
        gc.collect(0)

    def save(self, later_ms=0):
        """Return the state, as it is after `later_ms` without any process."""
        written = {
            ledger_id: [entry for _, entry in sorted(ledger.entries.items())]
            for ledger_id, ledger in self.bookies[0].ledgers.items()
        }
        elapsed_ms = self._elapsed_ms + round(self.world.loop.time() * 1000) + later_ms
        return State(self.store.permanent_records(), self.entries | written, elapsed_ms)
