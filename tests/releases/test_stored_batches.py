"""Release 0.6.0 reads all records until `metadata upgrade`, and then refuses stored batches (spec streams §5.9)."""

import asyncio
import os
import subprocess
import sys

import pytest

import bookkeeper
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.runtime.ports import free_port
from bookkeeper.topics.errors import OldBrokerError

from .record import extract

ck = pytest.importorskip("confluent_kafka")

pytestmark = pytest.mark.slow

OLD = """
import sys
import bookkeeper.sync
from bookkeeper.testing import EmbeddedCluster

def read(**options):
    with ns.open_reader("t/0", tail=False, **options) as reader:
        return [record.value.strip().decode() for record in reader]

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
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


def produce(port):
    for codec in CODECS:
        producer = ck.Producer({"bootstrap.servers": f"127.0.0.1:{port}", "compression.type": codec})
        producer.produce("t", codec.ljust(5000))
        assert not producer.flush(120)


def test_the_release_reads_everything_until_the_upgrade(tmp_path):
    def old(expression):
        print(expression, file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    async def write(ns):
        settings = {"listeners": f"PLAINTEXT://127.0.0.1:{(port := free_port())}", "offsets.topic.num.partitions": 1}
        async with Broker(ns, BrokerConfiguration.from_mapping(settings)):
            await asyncio.to_thread(produce, port)

    async def main():
        async with bookkeeper.open_namespace(old("uri")) as ns:
            await write(ns)
            assert old("read()") == str(CODECS)
            old("cluster.add_broker()")
            with pytest.raises(OldBrokerError, match=r"0\.6\.0"):
                await bookkeeper.Admin(ns.client).cluster.upgrade()
            old("cluster.stop_broker()")
            await bookkeeper.Admin(ns.client).cluster.upgrade()
            await write(ns)
            for attempt in (
                "read()",
                "read(skip_lost=True, skip_truncated=True)",
                "ns.truncate('t/0', bookkeeper.Position(9, 0, 0), delete=True)",
                "ns.recover('t/0')",
                "ns.delete('t/0', ignore_topic=True)",
            ):
                assert "unsupported segment version 7" in old(attempt), attempt
            assert "needs-a-release-after-0.6.0" in old("cluster.add_broker()")
            async with ns.open_reader("t/0", tail=False) as reader:
                assert [record.value.strip().decode() async for record in reader] == CODECS * 2

    environment = os.environ | {"PYTHONPATH": extract("163ea8e2", tmp_path), "BOOKKEEPER_COMPILED": "0"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", OLD], env=environment, **pipes) as process:
        asyncio.run(main())
