"""The writers, readers and bookies of Java, of 0.5.0 and of this code work together while a ledger is tailed."""

import asyncio
import os
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

from tests.interop.support.clients import expected
from tests.interop.support.cluster import JAVA, OURS
from tests.interop.support.report import verifies
from tests.releases.record import PREVIOUS, extract

OLD = "0.7.0"
ENTRIES, SIZE = 12, 100

CLIENT = """
import sys
from bookkeeper.sync import connect

def payload(entry_id):
    return bytes((entry_id * 31 + i * 7) % 256 for i in range(100))

with connect(sys.argv[1]) as bk:
    for line in sys.stdin:
        match line.split():
            case ["create", quorum]:
                print((writer := bk.create_ledger(write_quorum=int(quorum))).id)
            case ["append"]:
                print(writer.append(payload(writer.last_add_pushed + 1)))
            case ["close"]:
                print(writer.close() or 0)
            case ["tail", ledger]:
                with bk.open_ledger(int(ledger)) as reader:
                    print(-1)
                    for entry in reader.tail():
                        assert entry.data == payload(entry.id)
                        print(entry.id)
                print(-1)
"""


class Program:
    """A client of either Python release, with default settings."""

    @classmethod
    async def start(cls, stack, uri, environment):
        self, pipes = cls(), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = await asyncio.create_subprocess_exec(
            sys.executable, "-uc", CLIENT, uri, env=os.environ | environment, **pipes
        )
        stack.push_async_callback(self.process.communicate, b"\n")
        stack.callback(self.process.kill)
        return self

    async def next(self):
        return int(await self.process.stdout.readline())

    async def call(self, command):
        self.process.stdin.write(f"{command}\n".encode())
        return await self.next()

    async def create(self, qw):
        self.ledger = await self.call(f"create {qw}")
        return self

    async def append(self, size):
        return await self.call("append")

    async def close(self):
        await self.call("close")


async def check_tailing(writer, programs, java):
    for _ in range(2):  # Java's bookies refuse to poll a ledger that they do not have yet
        await writer.append(SIZE)
    for each in programs:
        await each.call(f"tail {writer.ledger}")
        assert await each.next() == 0
    reader = await java.open(writer.ledger, recovery=False)
    for entry_id in range(1, ENTRIES):
        poll = await reader.start_poll(entry_id, 300)
        await writer.append(SIZE)
        while (await reader.poll_result(poll))[0] < entry_id:
            poll = await reader.start_poll(entry_id, 300)
        assert await reader.read(entry_id, entry_id) == expected([SIZE], entry_id)
        assert [await each.next() for each in programs] == [entry_id] * len(programs)
    await writer.close()
    for each in programs:
        assert (await each.next(), await each.next()) == (ENTRIES, -1)


@pytest.mark.parametrize(
    "kinds",
    [
        pytest.param(kinds, id="-".join(kinds), marks=[pytest.mark.long] * (kinds != (OURS, OURS, JAVA)))
        for kinds in [(OURS, OURS, JAVA), (OURS, OURS, OLD), (OURS, OLD, JAVA), (OURS,) * 3, (OLD,) * 3, (JAVA,) * 3]
    ],
)
@verifies("Bookies", "Java's, current and 0.7.0 clients tail each other's ledgers on a mix of their bookies")
async def test_all_clients_tail_each_other(kinds, new_cluster, connect, tmp_path):
    old = {"PYTHONPATH": extract(PREVIOUS, tmp_path), "BOOKKEEPER_COMPILED": "0"}
    cluster = new_cluster(*(JAVA if kind == JAVA else OURS for kind in kinds))
    for kind, bookie in zip(kinds, cluster.bookies, strict=True):
        bookie.environment = old if kind == OLD else {}
    cluster.init_by_us()
    cluster.start()
    java = await connect(cluster, "java-v3")
    async with AsyncExitStack() as stack:
        programs = [await Program.start(stack, cluster.uri, each) for each in (old, {}, old, {})]
        for client in (java, *programs[:2]):
            for write_quorum in (3, 2):
                await check_tailing(await client.create(qw=write_quorum), programs[2:], java)
    for bookie in cluster.bookies:
        assert not [line for line in bookie.log.read_text().splitlines() if "opcode" in line or "op code" in line]
