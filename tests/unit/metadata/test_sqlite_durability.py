"""The SQLite store under SIGKILL, and behind a symbolic link."""

import asyncio
import sys

from bookkeeper.cli.session import driver_of
from bookkeeper.runtime.real import RealRuntime

WRITER = """
import asyncio, itertools, sys
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.tree import Create
from bookkeeper.runtime.real import RealRuntime

async def write(tree, numbers):
    for number in numbers:
        await tree.commit([Create(f"/{side}/{number}", b"%d" % number * 2000) for side in "ab"])
        print(number, flush=True)

async def main():
    driver = open_driver(sys.argv[1], RealRuntime())
    await driver.open(create=True)
    await driver.tree.commit([Create("/a"), Create("/b")])
    numbers = itertools.count()
    await asyncio.gather(*(write(driver.tree, numbers) for _ in range(8)))

asyncio.run(main())
"""


async def test_acknowledged_transactions_survive_sigkill_whole(tmp_path):
    """RT-20."""
    uri = f"sqlite://{tmp_path}/meta.db"
    writer = await asyncio.create_subprocess_exec(sys.executable, "-c", WRITER, uri, stdout=asyncio.subprocess.PIPE)
    try:
        acknowledged = {int(await writer.stdout.readline()) for _ in range(100)}
    finally:
        writer.kill()
        rest, _ = await writer.communicate()
    acknowledged |= set(map(int, rest.split()))
    async with driver_of(uri, RealRuntime()) as driver:
        names = (await driver.tree.children("/a")).names
        assert names == (await driver.tree.children("/b")).names
        assert acknowledged <= set(map(int, names))
        nodes = await driver.tree.get_many([f"/b/{name}" for name in names])
        assert [node.data for node in nodes] == [name.encode() * 2000 for name in names]


async def test_opening_through_a_symbolic_link_ends_no_session(tmp_path):
    (tmp_path / "link.db").symlink_to(tmp_path / "meta.db")
    async with driver_of(f"sqlite://{tmp_path}/meta.db", RealRuntime(), create=True) as driver:
        await driver.underreplication.acquire(1)
        async with driver_of(f"sqlite://{tmp_path}/link.db", RealRuntime()) as linked:
            assert await linked.underreplication.is_locked(1)
