"""Real brokers and bookies in the simulator, so that tests take no real time and can inject faults."""

import asyncio
import functools
import inspect
import logging

from bookkeeper.broker.errors import Code
from bookkeeper.metadata.cluster_state.format_level import mark_new_cluster
from bookkeeper.topics.catalog import Topics
from tests.simulator.workloads.broker.brokers import SimulatedBrokers
from tests.simulator.workloads.broker.client import KafkaRecord, encode_batch
from tests.simulator.workloads.simulation import Simulation
from tests.simulator.workloads.streams.base import namespace_on

CLIENT = "client"


class Rig:
    """A test's view of the cluster. The test runs on the machine `CLIENT`, and most calls default to partition 0."""

    def __init__(self, sim, brokers, namespace):
        self.sim, self.brokers, self.ns = sim, brokers, namespace
        self.topics = Topics(namespace)
        self.client = brokers.client(CLIENT)
        self.now_ms = namespace.context.runtime.wall_ms

    async def call(self, name, version=None, /, **body):
        """Send a request to the first running broker."""
        return await self.client.call(self.brokers.address(min(self.brokers.running)), name, version, **body)

    async def create(self, name="t", partitions=1, **configs):
        """Configurations have underscores for dots. Returns the topic's result."""
        given = [{"name": key.replace("_", "."), "value": str(value)} for key, value in configs.items()]
        topic = {"name": name, "num_partitions": partitions, "replication_factor": -1, "configs": given}
        return (await self.call("CreateTopics", topics=[topic]))["topics"][0]

    async def metadata(self, name="t", create=False):
        return (await self.call("Metadata", topics=[{"name": name}], allow_auto_topic_creation=create))["topics"][0]

    async def producer_id(self):
        return (await self.call("InitProducerId", transactional_id=None))["producer_id"]

    async def produce(self, batch, topic="t", partition=0):
        """Send a batch until it has a final result. Returns its offset, or the error code."""
        result = await self.client.retry(lambda: self.client.produce(topic, partition, batch))
        return Code(result["error_code"]).name if result["error_code"] else result["base_offset"]

    async def send(self, *values, topic="t", partition=0, producer=(-1, -1, -1)):
        return await self.produce(batch_of(*values, producer=producer), topic, partition)

    async def fetch(self, offset, topic="t", partition=0, **options):
        return await self.client.retry(lambda: self.client.fetch(topic, partition, offset, **options))

    async def offset(self, timestamp=-1, topic="t", partition=0):
        return (await self.client.retry(lambda: self.client.list_offset(topic, partition, timestamp)))["offset"]

    async def records(self, topic="t", partition=0, start=None, **options):
        """Fetch from `start`, by default the earliest offset, to the end."""
        start = await self.offset(-2, topic, partition) if start is None else start
        end, records = await self.offset(-1, topic, partition), {}
        while start + len(records) < end:
            result = await self.fetch(start + len(records), topic, partition, **options)
            assert not result["error_code"]
            records |= result["records"]
        assert list(records) == list(range(start, end))
        return list(records.values())

    async def values(self, *arguments, **options):
        return [record.value for record in await self.records(*arguments, **options)]

    async def commit(self, offset, group="g", topic="t", partition=0, **member):
        result = await self.client.retry(lambda: self.client.commit(group, topic, partition, offset, **member))
        return Code(result["error_code"])

    async def committed(self, group="g", topic="t", partition=0):
        return (await self.client.retry(lambda: self.client.committed(group, topic, partition)))["committed_offset"]

    async def leader(self, topic="t", partition=0):
        """The machine of a partition's leader."""
        self.client.reset()
        return (await self.client.leader(topic, partition))[0]

    async def configure(self, name="t", **configs):
        await self.topics.configure(name, lambda _: {k.replace("_", "."): v and str(v) for k, v in configs.items()})

    async def register_silent_broker(self, level=5):
        """Register node 9, which never responds, and return its membership. Release 0.6.0 has level 4."""
        data = b'{"v": 1, "id": 9, "endpoints": {"PLAINTEXT": ["k9", 9092]}, "level": %d}' % level
        member = await self.ns.context.tree.create_ephemeral(
            f"{self.ns.path}/.kafka/brokers", lambda each: f"broker-{each:x}-", data
        )
        await asyncio.sleep(1)
        return member

    async def restart(self):
        """Kill all brokers and start new ones, which know only what is stored."""
        for name in list(self.brokers.running):
            self.brokers.kill(name)
            self.sim.cluster.expire_session(name)
        await self.brokers.start()
        self.client.reset()


def batch_of(*values, producer=(-1, -1, -1)):
    return encode_batch([each if isinstance(each, KafkaRecord) else KafkaRecord(each) for each in values], producer)


def simulated(brokers=1, bookies=3, seconds=600, seed=1, bookie_settings=None, **settings):
    """Run an async test with a `Rig` as its first argument. Settings have underscores for dots."""

    def decorate(test):
        @functools.wraps(test)
        def run(**fixtures):
            sim = Simulation(seed)
            sim.create_cluster(bookies, {"flushInterval": 60_000} | (bookie_settings or {}), checked=False)
            sim.time_limit = seconds

            def on_log(record):
                if record.levelno >= logging.ERROR and record.exc_info:
                    sim.fail(record.exc_info[1])

            async def main():
                cluster = SimulatedBrokers(sim, brokers, {k.replace("_", "."): v for k, v in settings.items()})
                namespace = await namespace_on(sim, CLIENT)
                await sim.on(CLIENT, mark_new_cluster(namespace.client.context.driver.unwrapped))
                await cluster.start()
                await sim.on(CLIENT, test(Rig(sim, cluster, namespace), **fixtures))

            sim.on_log = on_log
            sim.execute(main)

        del run.__wrapped__  # pytest must see a plain function without the first parameter
        run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
        return run

    return decorate
