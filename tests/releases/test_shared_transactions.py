"""Brokers of release 0.5.0 and current ones finish each other's transactions, on a cluster of 0.5.0."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

import bookkeeper
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.broker.errors import Code
from bookkeeper.streams.formats.segment import Truncation
from bookkeeper.testing.cluster import free_port
from bookkeeper.topics.groups import replay
from tests.simulator.workloads.broker.client import KafkaClient, KafkaRecord
from tests.simulator.workloads.broker.transactional import TransactionalProducer
from tests.unit.broker.test_transactions import send

from .record import extract

pytestmark = pytest.mark.slow

LOG = "__consumer_offsets/0"

OLD = """
import json, sys
import bookkeeper.sync
from bookkeeper.broker.groups import coordinator
from bookkeeper.broker.partitions import appender
from bookkeeper.testing import EmbeddedCluster

assert not hasattr(appender, "WrittenExtents")
appender.SNAPSHOT_ENTRIES = coordinator.SNAPSHOT_BYTES = 3
with EmbeddedCluster(3, broker_settings=json.loads(sys.argv[1])) as cluster:
    uri = f"distributedlog-{cluster.uri}?namespace=/streams"
    with bookkeeper.sync.open_namespace(uri, create=True) as ns:
        ns.topics.create("t")
        for line in sys.stdin:
            print(json.dumps(eval(line)), flush=True)
"""
READ = "''.join(each.value.decode() for each in ns.topics.read('t'))"


def test_both_releases_finish_each_others_transactions(tmp_path, monkeypatch):
    def old(expression):
        print(expression, file=process.stdin, flush=True)
        return json.loads(process.stdout.readline())

    monkeypatch.setattr("bookkeeper.broker.partitions.appender.SNAPSHOT_ENTRIES", 3)
    monkeypatch.setattr("bookkeeper.broker.groups.coordinator.SNAPSHOT_BYTES", 3)
    monkeypatch.setattr("bookkeeper.streams.formats.extents.FULL_BYTES", 150)
    monkeypatch.setattr("bookkeeper.runtime.steps.STEP", 2)
    port = free_port()
    settings = {"listeners": f"PLAINTEXT://127.0.0.1:{port}", "offsets.topic.num.partitions": 1}
    environment = os.environ | {"PYTHONPATH": extract("d37b58f7", tmp_path), "BOOKKEEPER_COMPILED": "0"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}

    async def main():
        async with asyncio.timeout(200), bookkeeper.open_namespace(old("uri")) as ns:
            await alternate(ns, old, settings, KafkaClient(ns.context.runtime, [("127.0.0.1", port)]), monkeypatch)

    with subprocess.Popen([sys.executable, "-c", OLD, json.dumps(settings)], env=environment, **pipes) as process:
        asyncio.run(main())


async def alternate(ns, old, settings, client, monkeypatch):
    @asynccontextmanager
    async def broker(*, is_old):
        current = Broker(ns, BrokerConfiguration.from_mapping(settings))
        old("cluster.add_broker()") if is_old else await current.start()
        try:
            yield
        finally:
            client.reset()
            old("cluster.stop_broker()") if is_old else await current.stop()

    async def write(names):
        """Interleave these producers' batches, and wait for a snapshot of their states."""
        for name in names * 3:
            if name not in producers:
                producers[name] = TransactionalProducer(client, name)
                assert await producers[name].initialise(600_000) is Code.NONE
            await send(producers[name], name)
        last = (await ns.info(LOG)).segments[-1].number
        while (await ns.info(LOG)).segments[last - 1].truncation is not Truncation.TRUNCATED:
            await client.commit("g", "t", 0, 0)

    async def decide(names):
        for name in names:
            assert await producers[name].end(name < "w") is Code.NONE
        while any(each.transactional_id in names for each in await ns.transactions.list()):
            await asyncio.sleep(0.05)

    producers = {}
    async with broker(is_old=True):
        await write("awxy")
    async with broker(is_old=False):
        await write("abwxy")
        await decide("aw")
    async with broker(is_old=True):
        retry = producers["y"].batch("t", 0, [KafkaRecord(b"y", b"y")], in_flight=-1)
        assert (await client.retry(lambda: client.produce("t", 0, retry, "y")))["base_offset"] == 26
        await write("by")
        await decide("bx")
    monkeypatch.undo()  # no snapshot, so that the earlier segments outlive the loss
    async with broker(is_old=False):
        await decide("y")
        await ns.context.tree.delete(ns.context.notices.path(producers["a"].producer_id))  # as after five minutes
        await ns.client.delete_ledger((await ns.info(LOG)).segments[-1].ledger_id, ignore_stream=True)
        await ns.recover(LOG, drop_missing=True)
        assert await producers["a"].add("t", 0) is Code.PRODUCER_FENCED
    async with broker(is_old=True):
        retired = producers.pop("a")
        assert await retired.add("t", 0) is Code.PRODUCER_FENCED
        await write("a")
        await decide("a")
    assert (await replay(ns, LOG)).transactions["a"].producer_id != retired.producer_id
    assert "".join([each.value.decode() async for each in ns.topics.read("t")]) == old(READ) == "aaaabababbbbaaa"
    assert old("[finding for each in ns.verify('t/0') for finding in each.findings]") == []
