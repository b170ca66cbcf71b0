"""The ephemeral records of different directories do not wait for each other (spec metadata §12.3)."""

import asyncio

import pytest

from bookkeeper.metadata.stores.memory import MemoryDriver, MemoryStore, StoreFaults
from bookkeeper.runtime.real import RealRuntime
from tests.support.waiting import until


class StallsFirstCreation(StoreFaults):
    def __init__(self):
        self.creations, self.stalled, self.resume = 0, asyncio.Event(), asyncio.Event()

    async def before(self, client, operation):
        if operation == "tree.create_ephemeral":
            self.creations += 1
            if self.creations == 1:
                self.stalled.set()
                await self.resume.wait()


@pytest.fixture
async def stalled():
    """Yield a tree whose creation of a member of `/busy` is stalled, with the faults and that call."""
    runtime, faults = RealRuntime(), StallsFirstCreation()
    await (driver := MemoryDriver(MemoryStore(runtime, faults=faults), runtime)).open()
    await driver.tree.make("/busy"), await driver.tree.make("/other")
    first = asyncio.ensure_future(enter(driver.tree, "/busy"))
    await faults.stalled.wait()
    yield driver.tree, faults, first
    faults.resume.set()
    await first
    await driver.close()


def enter(tree, directory):
    return tree.create_ephemeral(directory, lambda _: "member-")


async def test_a_stalled_creation_delays_no_other_directory(stalled):
    tree, _, first = stalled
    assert (await enter(tree, "/other")).path == "/other/member-0000000000"
    assert not first.done()


async def test_a_queued_creation_whose_caller_has_gone_is_never_sent(stalled):
    tree, faults, first = stalled
    queued = asyncio.ensure_future(enter(tree, "/busy"))
    for _ in range(10):
        await asyncio.sleep(0)
    queued.cancel()
    faults.resume.set()
    await first
    assert ((await enter(tree, "/busy")).path, faults.creations) == ("/busy/member-0000000001", 2)


async def test_an_abandoned_member_is_deleted_while_another_directory_is_busy(stalled):
    async def is_deleted():
        listing = await tree.children("/other")
        return listing.changes and not listing.names

    tree, faults, _ = stalled
    entering = asyncio.ensure_future(enter(tree, "/other"))
    while faults.creations < 2:
        await asyncio.sleep(0)
    entering.cancel()
    await until(is_deleted)
