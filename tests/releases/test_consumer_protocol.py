"""A cluster of 0.5.0 stores nothing of the consumer protocol until `metadata upgrade`, which excludes that release."""

import asyncio
import os
import subprocess
import sys

import pytest

import bookkeeper
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.broker.errors import Code
from bookkeeper.runtime.ports import free_port
from bookkeeper.topics.errors import OldBrokerError
from tests.simulator.workloads.broker.client import KafkaClient
from tests.simulator.workloads.broker.members import Member

from .record import extract

pytestmark = pytest.mark.slow

OLD = """
import sys
import bookkeeper.sync
from bookkeeper.testing import EmbeddedCluster

with EmbeddedCluster(3) as cluster:
    uri = f"distributedlog-{cluster.uri}?namespace=/streams"
    with bookkeeper.sync.open_namespace(uri, create=True) as ns:
        ns.topics.create("t")
        for line in sys.stdin:
            try:
                print(eval(line), flush=True)
            except Exception as error:
                print(repr(error), flush=True)
"""


def test_the_release_works_until_the_upgrade(tmp_path):
    def old(expression):
        print(expression, file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    async def join(ns):
        settings = {"listeners": f"PLAINTEXT://127.0.0.1:{(port := free_port())}", "offsets.topic.num.partitions": 1}
        client = KafkaClient(ns.context.runtime, [("127.0.0.1", port)])
        async with Broker(ns, BrokerConfiguration.from_mapping(settings)):
            await client.retry(lambda: client.commit("g", "t", 0, 0))
            return (await client.retry(Member(client, "g", "a", subscribed_topic_names=["t"]).heartbeat))["error_code"]

    async def main():
        async with bookkeeper.open_namespace(old("uri")) as ns:
            assert await join(ns) == Code.UNSUPPORTED_VERSION
            assert old("[cluster.add_broker(), ns.groups.info('g').partitions[0].committed][1]") == "0"
            with pytest.raises(OldBrokerError, match=r"0\.5\.0"):
                await bookkeeper.Admin(ns.client).cluster.upgrade()
            old("cluster.stop_broker()")
            await bookkeeper.Admin(ns.client).cluster.upgrade()
            assert await join(ns) == Code.NONE
            assert "needs a newer release" in old("ns.groups.delete('g')")
            assert "needs-a-release-after-0.5.0" in old("cluster.add_broker()")

    environment = os.environ | {"PYTHONPATH": extract("d37b58f7", tmp_path), "BOOKKEEPER_COMPILED": "0"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", OLD], env=environment, **pipes) as process:
        asyncio.run(main())
