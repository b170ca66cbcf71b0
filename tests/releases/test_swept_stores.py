"""Release 0.5.0 works on what deletions, maintenance and merged logs leave, until the cluster is upgraded."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

import bookkeeper
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.cluster_state.bookie_records import cluster_directory
from bookkeeper.metadata.cluster_state.format_level import raise_format_level
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.streams.features import Feature
from bookkeeper.streams.formats.sink_marker import Marker, encode_marker
from bookkeeper.testing import EmbeddedCluster
from tests.damage.images import scratch_directory
from tests.support.storage import add, opened
from tests.unit.bookie.storage.gc.test_collector import collect
from tests.unit.streams.test_sweeping import names, publish, sinks, write

from .record import extract

pytestmark = pytest.mark.slow

CLIENT = """
import asyncio, sys
import bookkeeper
from tests.support.long_streams import publish_batch

async def main():
    async with bookkeeper.connect(sys.argv[1]) as bk, bookkeeper.open_namespace("/ns", client=bk) as ns:
        assert not hasattr(ns, "delete_sink")
%s
asyncio.run(main())
"""

CREATES = """
        assert [each.name for each in await ns.topics.list()] == ["kept"]
        assert (await ns.last_published("sink")).epoch == 7
        assert (await ns.context.logs.create("retired")).retired
        await ns.delete("retired")
        for _ in range(10):
            await ns.topics.create("t", 2, replication_factor=3)
            await ns.create("a/b/c")
            assert len([name async for name in ns.list(recursive=True)]) == 4
            await ns.topics.delete("t")
            await ns.delete("a/b/c")
"""

PUBLISHES = """
        assert (await publish_batch(ns, "b", 0)).already
        assert not (await publish_batch(ns, "b", 1)).already
        async with ns.open_writer("deleted/a", create=True) as writer:
            assert "@" in str(await writer.append(b"x"))
        assert (await ns.maintain()).collected
"""

READS_LOGS = """
import asyncio, sys
from pathlib import Path
from tests.support.storage import check, opened

async def main():
    async with opened(Path(sys.argv[1])) as storage:
        await check(storage, 0, 300, 200)

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    source = extract("d37b58f7", tmp_path_factory.mktemp("release"))

    async def run(program, argument):
        old = os.environ | {"PYTHONPATH": source, "BOOKKEEPER_COMPILED": "0"}
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, argument, env=old)
        assert await process.wait() == 0

    return run


async def set_level_of_release(driver):
    if await driver.tree.get(path := f"{await cluster_directory(driver)}/formats"):
        await driver.tree.delete(path)
    await raise_format_level(driver.tree, await cluster_directory(driver), Feature.LISTS_IN_PARTS.format_level)


@pytest.mark.long
async def test_the_release_reads_swept_metadata_and_creates_names_during_maintenance(released, tmp_path):
    driver = open_driver(uri := f"sqlite://{tmp_path}/store.db", RealRuntime(), bookkeeper.ClientConfiguration())
    await driver.open(create=True)
    await driver.admin.init_new_cluster()
    await set_level_of_release(driver)
    await driver.close()
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/ns", client=bk, create=True) as ns:
        for name in "kept", "t":
            await ns.topics.create(name, replication_factor=3)
        await ns.topics.delete("t")
        for path in "/ns/.sinks/sink/confirmed", ns.context.logs.paths("retired").retired:
            await ns.context.tree.make(path)
        await ns.context.tree.write("/ns/.sinks/sink", encode_marker(Marker(7, "run", targets=("gone",))))
        for _ in range(2):
            await ns.maintain()
        old = asyncio.create_task(released(CLIENT % CREATES, uri))
        while not old.done():
            await ns.maintain()
            await asyncio.wait([old], timeout=0.05)
        await old
        await ns.maintain()
        assert await names(ns) == {"kept", "kept/0"}


async def test_the_release_reads_merged_logs(released):
    with scratch_directory() as directory:
        async with opened(root := Path(directory)) as storage:
            for turn in range(3):
                await add(storage, 0, range(100 * turn, 100 * turn + 100), 200)
                await add(storage, 1, range(1000 * turn, 1000 * turn + 1000), 200)
                await storage.flush()
                await storage.directories[0].close_log()
            storage.delete_ledger(1)
            await collect(storage, root, compactionPunchHoles=True, majorCompactionThreshold=0.5)
        assert len([*root.rglob("current/*.log")]) == 1
        await released(READS_LOGS, directory)


def test_a_sink_keeps_its_marker_after_the_release_has_renamed_its_stream(released):
    async def main(uri):
        async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/ns", client=bk, create=True) as ns:
            await set_level_of_release(driver := bk.context.driver.unwrapped)
            await publish(ns, "sink", 0, "a")
            await released(CLIENT % '        await ns.rename("a", "b")', uri)
            await raise_format_level(driver.tree, await cluster_directory(driver))
            assert await sinks(ns) == await sinks(ns) == ["sink"]
            assert (await ns.last_published("sink")).epoch == 0

    with EmbeddedCluster(3) as cluster:
        asyncio.run(main(cluster.uri))


def test_the_release_continues_a_sink_on_real_bookies(released):
    async def main(uri):
        async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/ns", client=bk, create=True) as ns:
            await set_level_of_release(bk.context.driver.unwrapped)
            for _ in range(2):
                await publish(ns, "sink", 0, "b")
            await write(ns, "deleted/a")
            await ns.delete("deleted/a")
            assert await sinks(ns) == await sinks(ns) == ["sink"]
            await released(CLIENT % PUBLISHES, uri)
            assert (await publish(ns, "sink", 1, "b")).already
            assert (await ns.count("b"), (await ns.last_published("sink")).targets) == (2, None)

    with EmbeddedCluster(3) as cluster:
        asyncio.run(main(cluster.uri))
