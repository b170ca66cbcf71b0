"""The second ledger disks of three bookies with default settings, 70% full, are away for five minutes.

Afterwards the cluster must be writable and fully replicated without an operator. Needs root and loop devices.
"""

import argparse
import asyncio
import contextlib
import shutil
import sys
import tempfile
from pathlib import Path

import bookkeeper
from bookkeeper.bookie.storage.engines import ENGINES
from bookkeeper.metadata.stores.zookeeper.local_server import LocalZooKeeper
from bookkeeper.runtime.ports import free_port
from tests.support.scrub import bad_copies

from .disks import Disk, enter_mount_namespace, fail_file_system
from .process import Process, until

USAGE = 0.7
ENTRIES, ENTRY = 200, b"\xa5" * 50_000
QUORUMS = {"ensemble_size": 3, "write_quorum": 3, "ack_quorum": 2}


class Command(Process):
    def start(self, *words, **variables):
        self.spawn(sys.executable, "-m", "bookkeeper", *words, **variables)
        return self


class Bookie(Command):
    def __init__(self, home, uri, engine):
        super().__init__(home.with_suffix(".log"))
        self.conf, self.disks = home / "bk_server.conf", [Disk(home / "disk1"), Disk(home / "disk2")]
        self.settings = {
            "metadataServiceUri": uri,
            "advertisedAddress": "127.0.0.1",
            "allowLoopback": "true",
            "bookiePort": free_port(),
            "ledgerStorageClass": engine,
            "journalDirectories": home / "journal",
            "ledgerDirectories": ",".join(str(disk.data) for disk in self.disks),
            "logSizeLimit": 32 << 20,  # in proportion to the disks
        }

    async def create(self):
        for disk in self.disks:
            await disk.create()
        self.conf.write_text("".join(f"{key}={value}\n" for key, value in self.settings.items()))

    def usage(self):
        return [round(1 - (usage := shutil.disk_usage(disk.data)).free / usage.total, 2) for disk in self.disks]


async def writable(client):
    return len(await client.writable_bookies()) == 3


async def fill(client, stack, bookies):
    """Write closed ledgers until the disks are full enough, and four that stay open."""
    free = sum((usage := shutil.disk_usage(disk.data)).free - (1 - USAGE) * usage.total for disk in bookies[0].disks)
    ledgers = []
    for _ in range(int(free / (ENTRIES * len(ENTRY))) - 4):
        async with client.create_ledger(**QUORUMS) as writer:
            await writer.append_many([ENTRY] * ENTRIES)
        ledgers.append(writer.id)
    for _ in range(4):
        writer = await client.create_ledger(**QUORUMS)
        stack.push_async_callback(close_quietly, writer)
        await writer.append_many([ENTRY] * ENTRIES)
        ledgers.append(writer.id)
    await until(lambda: all(sum(each.usage()) / 2 > USAGE - 0.01 for each in bookies), "the checkpoints", interval=2)
    return ledgers


async def close_quietly(writer):
    with contextlib.suppress(bookkeeper.BookKeeperError):
        await writer.close()


async def check(client, ledgers):
    async with client.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=3) as writer:
        await writer.append(b"after the outage")
    for ledger_id in ledgers:
        async with client.open_ledger(ledger_id, recover=True) as reader:
            assert [entry.data == ENTRY async for entry in reader.entries()] == [True] * ENTRIES, ledger_id
    assert not await bad_copies(client)


async def run(root, engine, seconds):
    async with contextlib.AsyncExitStack() as stack:
        zookeeper = LocalZooKeeper(root / "zookeeper")
        uri = await zookeeper.start()
        stack.push_async_callback(zookeeper.stop)
        assert await Command(root / "init.log").start("shell", "initnewcluster", BOOKKEEPER_URI=uri).exit_code() == 0
        bookies = [Bookie(root / f"bookie{number}", uri, engine) for number in (1, 2, 3)]
        for each in bookies:
            await each.create()
            for disk in each.disks:
                stack.push_async_callback(disk.unmount)
            stack.push_async_callback(each.start("bookie", "--conf", each.conf).kill)
        client = await stack.enter_async_context(bookkeeper.connect(uri))
        await until(lambda: writable(client), "the bookies to start")
        ledgers = await fill(client, stack, bookies)
        print("usage before:", *(each.usage() for each in bookies), flush=True)
        assert not await bad_copies(client)  # the logs that this opens must not prevent the remount
        for each in bookies:
            fail_file_system(each.disks[1].data.parent, "read-only" if each is bookies[0] else "errors")
        await asyncio.sleep(seconds)
        for each in bookies:
            await each.disks[1].remount()
        await until(lambda: writable(client), "the bookies to be writable again")
        await check(client, ledgers)
        doctor = Command(root / "doctor.log").start("doctor", BOOKKEEPER_URI=uri)
        assert await doctor.exit_code() == 0, doctor.output()
        print("usage after:", *(each.usage() for each in bookies))


def main():
    enter_mount_namespace()
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.shared_outage", description=__doc__)
    parser.add_argument("engine", choices=ENGINES)
    parser.add_argument("--seconds", type=float, default=300)
    options = parser.parse_args()
    root = Path(tempfile.mkdtemp(prefix="outage-"))
    print(f"logs are in {root}", flush=True)
    asyncio.run(run(root, options.engine, options.seconds))
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
