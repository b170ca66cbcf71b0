"""On a secure cluster, a profile with the role `write` offloads only where an administrator has allowed it."""

import asyncio

import aiokafka
import pytest

import bookkeeper
import bookkeeper.spark
from bookkeeper import ArchiveError, BookKeeperError
from bookkeeper.spark.session import close_idle
from bookkeeper.streams.stream import Stream
from tests.chaos.process import until
from tests.support.archives import files_in, write_file
from tests.support.joined import joined_cluster
from tests.support.scale import scaled

from .test_secure_cluster import profile
from .test_ways_in import ALONE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


async def consume(path, count):
    arguments = bookkeeper.kafka_arguments(path)
    async with aiokafka.AIOKafkaConsumer("orders", auto_offset_reset="earliest", **arguments) as consumer:
        return [(await consumer.getone()).value for _ in range(count)]


async def test_a_writer_cannot_choose_the_addresses_that_servers_open(tmp_path):
    machines, archive, writer = scaled(1, 3), tmp_path / "archive", tmp_path / "write.profile"
    async with joined_cluster(tmp_path, machines, "--broker", *(ALONE if machines == 1 else ())) as cluster:
        admin = "--conf", cluster.machines[0].conf
        await profile(cluster, "create", "write", "--role", "write")
        await profile(cluster, "create", "shop", "--kafka", "--read=orders")

        def offload():
            options = {"stream": "orders", "apply": True, "delete": True, "profile": str(writer)}
            return asyncio.to_thread(bookkeeper.spark.offload, None, "/streams", str(archive), **options)

        async with bookkeeper.open_namespace("/streams", profile=writer) as namespace:
            await namespace.topics.create("orders")
            for value in (b"1", b"2", b"3"):
                async with namespace.topics.open_producer("orders") as producer:
                    await producer.send(value)
            await until(namespace.topics.brokers, "a broker")
            with pytest.raises(BookKeeperError, match="role"):
                await namespace.add_archive(str(archive))
            with pytest.raises(ArchiveError, match="Ask an administrator"):
                await offload()
            await cluster.run("stream", "archives", "--add", archive, *admin)
            assert len((await offload()).deleted) == 2
            await asyncio.to_thread(close_idle)  # the job's connection must not outlive the cluster
            assert await consume(tmp_path / "shop.librdkafka.json", 3) == [b"1", b"2", b"3"]

            async with namespace.open_writer("own", create=True) as own:
                await own.append(b"x")
            stream = await Stream.load(namespace.context, "own")
            await stream.offloads.add(await write_file(stream, (await namespace.info("own")).segments[0], tmp_path))
            verified = await cluster.run("stream", "verify", "own", *admin, check=False)
            assert "no archive that an administrator has allowed" in verified.stdout

            await namespace.topics.alter("orders", configs={"retention.ms": "1"}, offloaded_files="delete")
            await until(lambda: not files_in(archive), "the nodes to delete the files", seconds=300)
