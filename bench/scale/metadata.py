"""The bytes that topics cost etcd: for one change among many topics, and for a year of slow writing."""

from __future__ import annotations

import asyncio
import re
import subprocess
import urllib.request
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import bookkeeper
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.broker.cluster.assignment import assign
from bookkeeper.metadata.space import HasQuota
from bookkeeper.runtime.ports import HOST, free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.rolling import with_rolling
from bookkeeper.topics.topic import Topic
from tests.simulator.workloads.broker.client import KafkaClient, KafkaRecord, encode_batch

from ..results import Figures
from ..run import Run
from ..servers import OURS, Cluster, Store

CONFIGS = {
    "cleanup.policy": "delete",
    "retention.ms": "604800000",
    "min.insync.replicas": "2",
    "segment.ms": "86400000",
}
NAME = "production.eu-west-1.cdc.inventory.public.table_{:05}"
PARTITIONS = 8


@asynccontextmanager
async def _namespace(uri: str) -> AsyncIterator[bookkeeper.Namespace]:
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk, create=True) as opened:
        await bookkeeper.Admin(bk).cluster.upgrade()
        yield opened


def _address(uri: str) -> str:
    return uri.split("/")[2]


def _bytes_put(uri: str) -> float:
    with urllib.request.urlopen(f"http://{_address(uri)}/metrics") as page:
        return float(re.findall(r"(?m)^etcd_\w*mvcc_total_put_size_in_bytes (\S+)", page.read().decode())[0])


async def _changes(uri: str, count: int) -> Figures:
    """Return etcd's own count of the keys and values of each change. The other topics are listed, without streams."""
    async with _namespace(uri) as namespace:
        topics, name, figures = Topics(namespace), NAME.format(count), {}
        others = {each: Topic(each, uuid.uuid4().hex, 1, (-1,), CONFIGS) for each in map(NAME.format, range(count))}
        await topics.update(lambda _: assign(others, (1, 2, 3)))
        await topics.factors.update(lambda _: asyncio.sleep(0, {each.id: 3 for each in others.values()}))

        async def create() -> None:
            await topics.create(name, 1, CONFIGS, replication_factor=3)
            await topics.update(lambda old: assign(old, (1, 2, 3)))

        changes: dict[str, Callable[[], Awaitable[object]]] = {
            "create and assign": create,
            "configure": lambda: topics.configure(name, lambda _: {"retention.ms": "1000"}),
            "delete": lambda: topics.delete(name),
            "lose one of three brokers": lambda: topics.update(lambda old: assign(old, (1, 2))),
        }
        for what, change in changes.items():
            before = _bytes_put(uri)
            await change()
            figures[f"{what}, KB"] = (_bytes_put(uri) - before) / 1000
        return figures


async def _live_bytes(client: bookkeeper.BookKeeper) -> int:
    driver = client.context.driver.unwrapped
    assert isinstance(driver, HasQuota)
    [space] = await driver.check_space()
    for words in ("compact", "--physical", str(space.revision)), ("defrag",):
        command = "etcdctl", f"--endpoints={space.url}", "--command-timeout=60s", *words
        await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
    return (await driver.check_space())[0].in_use


async def _year(uri: str) -> Figures:
    """Let a broker roll by size as many segments as a year rolls by age, and scale their space to 1,000 partitions."""
    settings = BrokerConfiguration.from_mapping({"listeners": f"PLAINTEXT://{HOST}:{(port := free_port())}"})
    async with _namespace(uri) as namespace, Broker(namespace, settings):
        topics, kafka = Topics(namespace), KafkaClient(RealRuntime(), [(HOST, port)])
        before = await _live_bytes(namespace.client)
        topic = await topics.create(NAME.format(0), PARTITIONS)
        age = with_rolling(topic, await topics.policy(topic, 0)).for_writer(None).roll_age
        assert age is not None
        await topics.configure(topic.name, lambda _: {"segment.bytes": "1024"})
        rolls, batch = int(365 * 86400 / age) + 1, encode_batch([KafkaRecord(bytes(2000))])

        async def write(index: int) -> None:
            for _ in range(rolls):
                assert not (await kafka.retry(lambda: kafka.produce(topic.name, index, batch)))["error_code"]
            assert len((await namespace.info(topic.stream(index))).segments) >= rolls

        for index in range(PARTITIONS):
            await write(index)
        kafka.reset()
        size = (await _live_bytes(namespace.client) - before) / PARTITIONS
        return {"segments per partition": rolls, "live metadata, MB": size / 1000}


def by_topics(run: Run) -> None:
    with Store("etcd", run.directory()) as store:
        run.record("One change among 5,000 topics (target: 32 KB)", asyncio.run(_changes(store.uri, 5000)))
    with Cluster(OURS, run.directory() / "cluster", 3, "etcd") as cluster:
        run.record("1,000 default partitions after a year (target: 100 MB)", asyncio.run(_year(cluster.uri)))
