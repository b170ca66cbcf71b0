"""Java's client and Pulsar read ledgers that only the bucket has (spec tiering §10.2)."""

import asyncio
import json
import os
import re
import signal
from contextlib import contextmanager

import pytest

import bookkeeper
from bench import meter
from bench.compare import pulsar
from bench.servers import http
from bookkeeper.autorecovery.tiering import switching
from bookkeeper.cli.session import driver_of
from bookkeeper.config import ClientConfiguration
from bookkeeper.metadata.cluster_state.tier_config import Tuning
from bookkeeper.runtime.real import RealRuntime
from tests.interop.conftest import PATIENCE
from tests.interop.support import peer
from tests.interop.support.clients import expected
from tests.interop.support.cluster import OURS, Cluster
from tests.interop.support.peer import Refused
from tests.interop.support.report import verifies
from tests.support.tiering import tune
from tests.support.waiting import until

COUNT = 300
SIZES = range(100, 100 + COUNT)
CONTENT = expected(SIZES)

AT_ONCE = Tuning(round_seconds=0.2, local_seconds=0, block_bytes=8 << 10, part_bytes=32 << 10)
"""Bookies evict a ledger as soon as it is uploaded. `CONTENT` takes several blocks and parts."""

NO_SUCH_ENTRY = -13
LEDGER_FENCED = -101
TOO_MANY_REQUESTS = -105

MESSAGES = 20_000
MESSAGES_PER_LEDGER = 3000
TOPIC = "/admin/v2/persistent/public/default/orders"
PULSAR_SETTINGS = {
    "managedLedgerMaxEntriesPerLedger": MESSAGES_PER_LEDGER,
    "managedLedgerMinLedgerRolloverTimeMinutes": 0,
    "dispatcherReadFailureBackoffInitialTimeInMs": 200,
    "dispatcherReadFailureBackoffMaxTimeInMs": 1000,
    "autoSkipNonRecoverableData": "true",  # so a bookie that denies an entry would cause a gap
}


def bucket_of(cluster):
    return cluster.directory / "bucket"


def start_with_bucket(cluster, tuning):
    """Start three of our bookies with autorecovery, and enable tiering. Blocks."""

    async def enable():
        async with bookkeeper.connect(cluster.uri, config=ClientConfiguration.from_mapping(PATIENCE)) as client:
            await switching.enable(client.context.driver.unwrapped, client, bucket_of(cluster).as_uri(), tuning)

    cluster.init_by_us()
    cluster.add(OURS, OURS, OURS, autoRecoveryDaemonEnabled="true")
    cluster.start()
    bucket_of(cluster).mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(switching, "SETTLE_SECONDS", 0)
        asyncio.run(enable())


async def until_evicted(cluster, ledgers):
    """Wait until every bookie has evicted these ledgers, which must have entries on all of them."""

    def has_evicted(bookie):
        return set(ledgers) <= set(map(int, re.findall(r"evicting ledger (\d+):", bookie.log.read_text())))

    async with driver_of(cluster.uri, RealRuntime()) as driver:
        await tune(driver)  # on a busy machine, the workers would pause for many seconds
    await until(lambda: all(map(has_evicted, cluster.bookies)), f"all bookies have evicted {ledgers}", pause=0.05)


@contextmanager
def outage(cluster):
    away = bucket_of(cluster).rename(cluster.directory / "away")
    try:
        yield
    finally:
        away.rename(bucket_of(cluster))


async def code_of(operation):
    with pytest.raises(Refused) as refusal:
        await operation
    return refusal.value.code


@pytest.fixture(scope="module")
def tiered(zk, zookeeper_server, tmp_path_factory):
    cluster = Cluster(zk, zookeeper_server.server.address, zookeeper_server.new_root(), tmp_path_factory.mktemp("tier"))
    try:
        start_with_bucket(cluster, AT_ONCE)
        yield cluster
    finally:
        cluster.stop(signal.SIGKILL)


@pytest.fixture(params=["java-v2", "java-v3"])
async def client(request, tiered, connect):
    return await connect(tiered, request.param)


async def filled(client, **options):
    writer = await client.create(**options)
    await writer.fill(COUNT, SIZES.start, SIZES.step)
    return writer


@verifies("Tiering", "Java reads evicted ledgers, also striped, with and without recovery")
async def test_java_reads_evicted_ledgers(tiered, client):
    ledgers = {}
    for quorum, digest in ((3, "CRC32C"), (2, "MAC"), (1, "CRC32")):
        writer = await filled(client, e=3, qw=quorum, qa=quorum, digest=digest, password="p")
        await writer.close()
        ledgers[writer.ledger] = (quorum, digest)
    await until_evicted(tiered, [*ledgers])

    for ledger, (quorum, digest) in ledgers.items():
        for recovery in (False, True):
            reader = await client.open(ledger, recovery=recovery, digest=digest, password="p")
            assert await reader.lac() == COUNT - 1
            assert await reader.read(200, 209) == expected(SIZES[200:210], 200)
            assert await reader.read() == CONTENT
            assert await code_of(reader.read(COUNT, COUNT, unconfirmed=True)) == NO_SUCH_ENTRY
        if client.v2 and quorum == 3:  # Java has batch reads only there
            batch = await reader.batch_read(5, 20, 1 << 20)
            assert batch.count > 1
            assert batch == expected(SIZES[5 : 5 + batch.count], 5)


@verifies("Tiering", "A ledger that Java has recovered stays readable and fenced after its eviction")
async def test_a_recovered_ledger_stays_readable_and_fenced(tiered, client):
    writer = await filled(client, e=3, qw=2, qa=2)
    follower = await client.open(writer.ledger, recovery=False)
    recovered = await client.open(writer.ledger, recovery=True)
    await until_evicted(tiered, [writer.ledger])

    assert await code_of(writer.append(100)) == LEDGER_FENCED
    assert await recovered.read() == CONTENT
    assert await follower.lac() == COUNT - 1
    assert await follower.read() == CONTENT


@verifies("Tiering", "During an outage of the bucket, Java gets `TooManyRequests` for evicted entries")
async def test_an_outage_fails_reads_without_denying_the_entries(tiered, client):
    """TI-4. It also proves that no bookie has kept a copy."""
    writer = await filled(client, e=3, qw=3, qa=3)
    await writer.close()
    await until_evicted(tiered, [writer.ledger])

    with outage(tiered):
        reader = await client.open(writer.ledger)
        assert await code_of(reader.read()) == TOO_MANY_REQUESTS

    async def read():
        try:
            return await reader.read()
        except Refused as refusal:
            if refusal.code != TOO_MANY_REQUESTS:
                raise

    assert await until(read, "reads resume", pause=0.1) == CONTENT


@pytest.fixture
def pulsars_bookies(zk, zookeeper_server, tmp_path):
    """Bookies with Pulsar's usual kind of address, and the address of Pulsar's store."""
    address = zookeeper_server.server.address
    chroot = zookeeper_server.new_root()
    zk.ensure_path(chroot)
    store = f"zk:{address}{chroot}"
    cluster = Cluster(zk, address, f"{chroot}/ledgers", tmp_path, {"metadataServiceUri": f"metadata-store:{store}"})
    try:
        start_with_bucket(cluster, Tuning(round_seconds=0.5, local_seconds=0))
        yield cluster, store
    finally:
        cluster.stop(signal.SIGKILL)


@pytest.mark.long
@pytest.mark.timeout(900)
@verifies("Tiering", "Pulsar delivers a backlog from evicted ledgers in order, after an outage of the bucket")
async def test_pulsar_delivers_an_evicted_backlog(pulsars_bookies):
    cluster, store = pulsars_bookies
    broker = pulsar.Broker(cluster.directory, store)
    await asyncio.to_thread(broker.create_cluster)

    def backlog(action):
        argv = pulsar.java_command(peer.JAVA / "pulsar/Backlog.java", action, broker.url, "orders", MESSAGES)
        return meter.run_program(argv, os.environ).output

    with broker.spawn(**PULSAR_SETTINGS) as process:
        await asyncio.to_thread(process.wait_until, broker.is_ready)
        await asyncio.to_thread(backlog, "produce")
        stats = json.loads(await asyncio.to_thread(http, broker.web_port, f"{TOPIC}/internalStats"))
        ledgers = [each["ledgerId"] for each in stats["ledgers"] if each["entries"]]
        if stats["currentLedgerEntries"]:
            ledgers.append(stats["ledgers"][-1]["ledgerId"])
        assert len(set(ledgers)) > 1
        # Unloading closes the last ledger, and drops the topic's cache.
        await asyncio.to_thread(http, broker.web_port, f"{TOPIC}/unload", {})
        await until_evicted(cluster, ledgers)

        with outage(cluster):
            consuming = asyncio.ensure_future(asyncio.to_thread(backlog, "consume"))
            await until(
                lambda: "Too many request" in process.output() or consuming.done(), "Pulsar's reads fail", pause=0.2
            )
            assert not consuming.done(), consuming.result()
        assert f"received {MESSAGES} messages in order" in await consuming
