"""The CPU time that an open console costs the servers of a secure node with 1,000 topics."""

import asyncio
import json
import os
import re
import signal
from contextlib import closing, suppress
from pathlib import Path

import confluent_kafka as ck
import pytest

import bookkeeper
from tests.chaos.process import Process, until
from tests.integration.test_instances import children
from tests.integration.test_secure_cluster import profile
from tests.integration.test_ways_in import ALONE
from tests.support.browser import chromium
from tests.support.joined import COMMAND, joined_cluster

from .idle_nodes import cpu_seconds

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

TOPICS = [f"t{number:04}" for number in range(1000)]
TOPICS_PER_GROUP = 50
PAGES = ("topics?sort=-rate", "topic?name=t0001", "streams", "cluster")
SECONDS = 150
BUDGET_CORES = 0.05
PERIODIC_JOBS = ("stream", "metadata")
"""Maintenance and backups, whose bursts of requests would hide the console's."""


def fill(settings):
    """Give each topic an open segment, and a group that is behind in it."""
    with ck.Producer(settings) as producer:
        for topic in TOPICS * 3:
            producer.produce(topic, b"x" * 100)
        assert producer.flush(600) == 0
    for first in range(0, len(TOPICS), TOPICS_PER_GROUP):
        offsets = [ck.TopicPartition(topic, 0, 1) for topic in TOPICS[first : first + TOPICS_PER_GROUP]]
        with closing(ck.Consumer({**settings, "group.id": f"g{first}"})) as consumer:
            consumer.commit(offsets=offsets, asynchronous=False)


def signal_periodic_jobs(node, number):
    for pid in children(node):
        with suppress(FileNotFoundError, ProcessLookupError):
            if set(PERIODIC_JOBS) & set(Path(f"/proc/{pid}/cmdline").read_text().split("\0")):
                os.kill(int(pid), number)


async def cores(node):
    """Return the load of a node's servers over `SECONDS`. The node restarts the stopped jobs now and then."""
    signal_periodic_jobs(node, signal.SIGSTOP)
    before = cpu_seconds(node)
    for _ in range(2 * SECONDS):
        await asyncio.sleep(0.5)
        signal_periodic_jobs(node, signal.SIGSTOP)
    after = cpu_seconds(node)
    return sum(after[name] - before[name] for name in before if name in after) / SECONDS


async def test_an_open_console_costs_the_servers_a_twentieth_of_a_core(tmp_path):
    async with joined_cluster(tmp_path, 1, "--broker", *ALONE) as cluster, chromium(tmp_path / "browser") as browser:
        node = cluster.machines[0].process.pid
        for role in "write", "read":
            await profile(cluster, "create", role, "--role", role)
        await profile(cluster, "create", "app", "--kafka", "--read=t*", "--write=t*", "--group=g*")
        async with bookkeeper.open_namespace("/streams", create=True, profile=tmp_path / "write.profile") as namespace:
            for topic in TOPICS:
                await namespace.topics.create(topic, 1)
        await asyncio.to_thread(fill, json.loads((tmp_path / "app.librdkafka.json").read_text()))
        console = Process(tmp_path / "console.log")
        loads = {}
        try:
            console.spawn(*COMMAND, "console", "--port", 0, "--profile", tmp_path / "read.profile")
            await until(lambda: "console=" in console.output(), "the console's address")
            address, root = re.search(r"console=((http://\S+/)\?secret=\S+)", console.output()).groups()
            await browser.open(address)
            await browser.open(f"{root}#topics?sort=-name")
            first_reading = await cores(node)
            await browser.shows_rows(
                "Topics", lambda rows: (rows[0]["Records/s"], rows[0]["Largest lag"]) == ("0", "2")
            )
            for page in PAGES:
                await browser.open(f"{root}#{page}")
                loads[page] = await cores(node)
                await browser.shows("updated at")
            await console.stop()
            idle = await cores(node)  # measured last, because the servers stay busy for a while after the filling
        finally:
            await console.stop()
            signal_periodic_jobs(node, signal.SIGCONT)
    costs = {page: round(load - idle, 4) for page, load in loads.items()}
    print(f"idle: {idle:.3f} cores; first {SECONDS} s: {first_reading - idle:.3f} more; then: {costs}")
    assert max(costs.values()) < BUDGET_CORES, costs
