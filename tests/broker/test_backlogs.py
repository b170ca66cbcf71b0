"""Real clients read batches that the broker builds: with each codec, and with gaps, also at the end."""

import asyncio
import subprocess
from contextlib import closing
from functools import partial
from unittest.mock import AsyncMock, patch

import aiokafka
import confluent_kafka as ck
import pytest

import bookkeeper
from bookkeeper.broker.encoding.batches import compress
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.streams.compaction.compactor import Compactor
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.catalog import Topics
from tests.simulator.workloads.broker.client import KafkaClient, KafkaRecord, encode_batch, encode_records
from tests.support.waiting import until, wait_until

from . import java

pytestmark = pytest.mark.long

TOPIC, END = "backlog", 501
KEPT = [(offset, b"%d," % offset * 500) for offset in range(1, 500, 2)]


async def knows_topic(client, address):
    response = await client.call(address, "Metadata", topics=[{"name": TOPIC}], allow_auto_topic_creation=False)
    return bool(response["topics"][0]["partitions"])


async def write_and_compact(uri, client, addresses):
    """Write a segment with each codec. Even offsets share a key, which the last record deletes."""
    values = dict(KEPT)
    records = [KafkaRecord(values.get(offset), b"%d" % (offset % 2 * offset)) for offset in range(END)]
    async with (
        bookkeeper.connect(uri) as ledgers,
        bookkeeper.open_namespace("/streams", client=ledgers) as namespace,
    ):
        await Topics(namespace).create(TOPIC, 1)
        for address in addresses:  # a broker learns of the topic through a watch
            await until(partial(knows_topic, client, address), "the topic to appear")
        response = await client.retry(lambda: client.call(None, "InitProducerId", transactional_id=None))
        producer = response["producer_id"]
        for first in range(0, END, 100):
            some, codec = records[first : first + 100], first // 100 % 5
            batch = encode_batch(some, (producer, 0, first), codec, compress(codec, encode_records(some)))
            assert (await client.retry(lambda batch=batch: client.produce(TOPIC, 0, batch)))["base_offset"] == first
            async with namespace.open_writer(f"{TOPIC}/0", lock_timeout=None):
                pass  # the broker completes its segment when it gives up the lock
        stream = await Stream.load(namespace.context, f"{TOPIC}/0")

        async def tombstone_is_gone():
            await stream.compact(bookkeeper.CompactionPolicy(min_dirty_ratio=0, delete_retention=0))
            return not (await client.retry(lambda: client.fetch(TOPIC, 0, END - 1)))["records"]

        with patch.object(Compactor, "_final_tombstone", AsyncMock(return_value=None)):  # as release 0.3.0 did
            await until(tombstone_is_gone, "the broker to serve the compacted segments")


@pytest.fixture(scope="module", autouse=True)
def backlog(cluster):
    async def run():
        pairs = (each.split(":") for each in cluster.bootstrap_servers.split(","))
        addresses = [(host, int(port)) for host, port in pairs]
        client = KafkaClient(RealRuntime(), addresses)
        try:
            await write_and_compact(cluster.uri, client, addresses)
        finally:
            client.reset()

    asyncio.run(run())


def test_confluent(servers):
    settings = {"bootstrap.servers": servers, "group.id": "g", "check.crcs": True, "enable.partition.eof": True}
    with closing(ck.Consumer(settings)) as consumer:
        consumer.assign([ck.TopicPartition(TOPIC, 0, 0)])
        messages = []

        def ended():
            messages.extend(consumer.consume(END, 0.1))
            return any(each.error() for each in messages)

        wait_until(ended, "the end of the partition")
    assert [(each.offset(), each.value()) for each in messages[:-1]] == KEPT
    assert (messages[-1].error().name(), messages[-1].offset()) == ("_PARTITION_EOF", END)


async def test_aiokafka(servers):
    partition, messages = aiokafka.TopicPartition(TOPIC, 0), []
    async with aiokafka.AIOKafkaConsumer(TOPIC, bootstrap_servers=servers, auto_offset_reset="earliest") as consumer:

        async def ended():
            messages.extend((await consumer.getmany(timeout_ms=100)).get(partition, ()))
            return messages and await consumer.position(partition) == END

        await until(ended, "the end of the partition")
    assert [(each.offset, each.value) for each in messages] == KEPT


@pytest.mark.interop
def test_java(servers):
    words = "--bootstrap-server", servers, "--topic", TOPIC, "--from-beginning", "--max-messages", len(KEPT)
    command = java.command("consumer.ConsoleConsumer", *words, "--property", "print.offset=true")
    printed = subprocess.check_output(command, timeout=600)
    assert printed.splitlines() == [b"Offset:%d\t%s" % each for each in KEPT]
