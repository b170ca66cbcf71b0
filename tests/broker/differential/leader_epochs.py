"""Which changes of a cluster raise a partition's leader epoch."""

import asyncio
from itertools import pairwise

from bookkeeper.runtime.real import RealRuntime
from tests.chaos.process import until
from tests.simulator.workloads.broker.client import KafkaClient

from .steps import LONG


async def watch_epochs(server, replication_factor, stop_other_broker):
    """Change a cluster of two brokers, of which `server` stays. For each change, return the outcomes that occurred:
    whether a partition's leader changed, and by which sign its epoch did."""
    host, _, port = server.rpartition(":")
    client = KafkaClient(RealRuntime(), [address := (host, int(port))])

    async def describe(name):
        response = await client.call(address, "Metadata", 12, topics=[{"name": name}])
        partitions = sorted(response["topics"][0]["partitions"], key=lambda each: each["partition_index"])
        running = {each["node_id"] for each in response["brokers"]}
        return running, [(each["leader_id"], each["leader_epoch"]) for each in partitions]

    async def settle(name, partitions, brokers):
        async def is_settled():
            running, found = await describe(name)
            return (len(running), len(found)) == (brokers, partitions) and {each for each, _ in found} == running

        await until(is_settled, f"{brokers} brokers to lead {name}")
        return (await describe("watched"))[1]

    async def create(name):
        topic = {"name": name, "num_partitions": 6, "replication_factor": replication_factor}
        await client.call(address, "CreateTopics", 7, topics=[topic], timeout_ms=LONG)
        return await settle(name, 6, brokers=2)

    async def grow(name):
        topic = {"name": name, "count": 8, "assignments": None}
        await client.call(address, "CreatePartitions", 3, topics=[topic], timeout_ms=LONG)
        return await settle(name, 8, brokers=2)

    async def has_both_brokers():
        return len((await describe("watched"))[0]) == 2

    await until(has_both_brokers, "both brokers")
    states = [await create("watched"), await create("other"), await grow("other"), await grow("watched")]
    await asyncio.to_thread(stop_other_broker)
    states.append(await settle("watched", 8, brokers=1))
    client.reset()
    return [
        {(new[0] != old[0], (new[1] > old[1]) - (new[1] < old[1])) for old, new in zip(before, after, strict=False)}
        for before, after in pairwise(states)
    ]
