"""Three bookie processes without autorecovery serve Kafka clients and a stream writer while each is killed in turn."""

import asyncio
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer

from bookkeeper import connect, open_namespace
from bookkeeper.autorecovery.daemon import connected
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.config import ServerConfiguration
from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from tests.support.scrub import bad_copies
from tests.support.waiting import LONG_SECONDS, until


def exchange(producer, servers, value):
    """Produce a record. A new member of the group must receive it first, which proves the previous commit."""
    errors = []
    producer.produce("t", value, partition=0, on_delivery=lambda error, _: errors.append(error))
    producer.flush(LONG_SECONDS)
    assert errors == [None]
    group = {"group.id": "g", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    with closing(Consumer({"bootstrap.servers": servers, **group})) as consumer:
        consumer.subscribe(["t"])
        message = consumer.poll(LONG_SECONDS)
        assert (message.error(), message.value()) == (None, value)
        assert [each.error for each in consumer.commit(message=message, asynchronous=False)] == [None]


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_clients_continue_through_the_loss_of_each_bookie(tmp_path):
    runtime, sent = RealRuntime(), []
    async with (
        LocalCluster(runtime, tmp_path, 3) as cluster,
        connect(cluster.uri) as client,
        connected(runtime, ServerConfiguration.from_mapping({}), cluster.uri) as (driver, _),
        open_namespace("/streams", client=client, create=True) as namespace,
    ):
        servers = f"127.0.0.1:{free_port()}"
        config = BrokerConfiguration.from_mapping({"listeners": f"PLAINTEXT://{servers}"})
        producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True})

        async def write():
            sent.append(b"%d" % len(sent))
            await writer.append(sent[-1])
            await asyncio.to_thread(exchange, producer, servers, sent[-1])

        async def repaired():
            return not [mark async for mark in driver.underreplication.list()]

        async with namespace.open_writer("native", create=True) as writer:
            for bookie in cluster.bookies:
                await until(lambda: len(client.context.placement.writable) == 3, "all bookies are writable")
                async with Broker(namespace, config):
                    await write()
                    await cluster.kill(bookie)
                    await until(lambda: len(client.context.placement.writable) == 2, "the bookie is unregistered")
                    await write()
                await writer.roll()
                async with Broker(namespace, config):
                    await write()
                await cluster.restart(bookie)
        await until(repaired, "the bookies have caught up", 2 * LONG_SECONDS, pause=0.5)
        assert await bad_copies(client) == []
        assert await namespace.count("native") == len(sent)
