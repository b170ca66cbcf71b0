"""Writes a cluster with a bucket, like `cluster.py`, whose ledgers and streams it has.

The bookies have evicted the closed ledgers. The recovery point has the entries of the open ones, and a quota.
"""

import asyncio
import json
import os
from pathlib import Path

import bookkeeper.sync
from bookkeeper.metadata.cluster_state.tier_config import Tuning
from tests.support.tiering import tune
from tests.support.waiting import wait_until

from . import cluster
from .cluster import ENTRIES, ROOT, SHAPE, URI
from .node import connected
from .operated import command

BUCKET = f"file://{ROOT}/bucket"
IN_NAMESPACE = "--uri", URI, "--namespace", "/logs"
QUOTA = 1_000_000


def running(client):
    return cluster.running(client, autoRecoveryDaemonEnabled="true", gcWaitTime=1000)


def status():
    return json.loads(command("tier", "status", "--json", "--uri", URI))


async def evict_after(seconds):
    async with connected() as driver:
        await tune(driver, local_seconds=seconds)


def has_evicted_all():
    found = status()
    return found["is_complete"] and found["uploaded_ledgers"] and not found["waiting_ledgers"] + found["cached_bytes"]


def main():
    asyncio.run(cluster.initialize())
    Path("bucket").mkdir()
    client = bookkeeper.sync.connect(URI)
    with running(client):
        cluster.write_ledgers(client)
        unclosed = [client.create_ledger(**SHAPE), cluster.write_streams(cluster.open_namespace(create=True))]
        unclosed[0].append_many(ENTRIES)
        command("quota", "set", "--user", "shop", "--producer-byte-rate", str(QUOTA), *IN_NAMESPACE)
        command("tier", "enable", BUCKET, "--uri", URI)
        asyncio.run(evict_after(0.0))
        command("tier", "flush", "--uri", URI)
        wait_until(has_evicted_all, "the bookies have evicted the closed ledgers", 240)
        asyncio.run(evict_after(Tuning().local_seconds))
        command("tier", "flush", "--uri", URI)
    os._exit(0)  # the writers crash


if __name__ == "__main__":
    main()
