"""Release 0.6.0 and this code change the same topics, and restore from each other's receipts (spec broker §2.1)."""

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

import bookkeeper
from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.streams.catalog.paths import SIDE_RECORDS
from bookkeeper.streams.catalog.receipts import RECEIPT_KEY
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.requests import NewTopic, TopicRequests
from bookkeeper.topics.topic import described_topic
from tests.support.scale import scaled

from .record import extract

pytestmark = pytest.mark.long

WORKER = """
import asyncio, collections, json, random, sys
import bookkeeper
from bookkeeper.streams.topics import Topics

async def main(uri, path, seed, steps):
    async def write(name):
        if topic := await topics.get(name):
            async with ns.open_writer(stream := rng.choice(topic.streams), lock_timeout=1) as writer:
                await writer.append(value := f"{seed}-{step}".encode())
            if (now := await topics.get(name)) and now.id == topic.id:
                written.append([topic.id, stream, value.decode()])

    operations = {
        "create": lambda name: topics.create(name, rng.randint(1, 4), replication_factor=2),
        "grow": lambda name: topics.add_partitions(name, rng.randint(2, 7)),
        "configure": lambda name: topics.configure(name, lambda _: {"retention.ms": f"{rng.randint(1, 9)}0000000"}),
        "write": write,
        "delete": lambda name: topics.delete(name),
        "finish": lambda name: topics.finish(name),
    }
    rng, done, written = random.Random(seed), collections.Counter(), []
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace(path, client=bk) as ns:
        topics = Topics(ns)
        print(flush=True), input()
        for step in range(int(steps)):
            kind = rng.choice(["create", "write", *operations])
            try:
                await operations[kind](rng.choice("ab"))
                done[kind] += 1
            except bookkeeper.BookKeeperError as error:
                done[type(error).__name__] += 1
    print(json.dumps([done, written]))

asyncio.run(main(*sys.argv[1:]))
"""

RESTORER = """
import asyncio, sys
import bookkeeper

async def main(uri, backup, step):
    async with bookkeeper.connect_admin(uri, metadata_only=True) as admin:
        if step == "restore":
            await admin.restore(await admin.plan_restore(backup))
        while step == "roll" and (plan := await admin.plan_resume_gc()) and not plan.report:
            await asyncio.sleep(0.2)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """The environment of release 0.6.0."""
    return os.environ | {"PYTHONPATH": extract("163ea8e2", tmp_path_factory.mktemp("old")), "BOOKKEEPER_COMPILED": "0"}


@pytest.fixture(params=["etcd", pytest.param("zookeeper", marks=pytest.mark.zookeeper)])
def uri(request):
    server = request.getfixturevalue(f"{request.param}_server")
    if request.param == "etcd":
        return server.new_uri()
    return f"zk+hierarchical://{server.server.address}{server.new_root()}"


async def race(uri, path, environments, first_seed):
    """Start a worker in each environment at the same moment. Return their outcomes and acknowledged records."""
    workers, pipes = [], {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    try:
        for seed, environment in enumerate(environments, first_seed):
            words = sys.executable, "-c", WORKER, uri, path, str(seed), "60"
            workers.append(await asyncio.create_subprocess_exec(*words, env=environment, **pipes))
        await asyncio.gather(*(each.stdout.readline() for each in workers))
        outputs = await asyncio.gather(*(each.communicate(b"\n") for each in workers))
    finally:
        for each in workers:
            with suppress(ProcessLookupError):
                each.kill()
            await each.wait()
    return [json.loads(output) for output, _ in outputs]


async def check_topics(ns, written):
    topics = TopicRequests(ns)
    for name in await topics.stored():
        await topics.finish(name)
    stored = [*(await topics.stored()).values()]
    assert all(topic.state == "ready" for topic in stored)
    assert sorted([name async for name in ns.list(recursive=True)]) == sorted(s for t in stored for s in t.streams)
    for topic in stored:
        for stream in topic.streams:
            described = described_topic(stream, await ns.context.settings(stream).own())
            assert (described.id, described.configs) == (topic.id, topic.configs)
            async with ns.open_reader(stream, tail=False) as reader:
                values = {each.value.decode() async for each in reader}
            assert values >= {value for *place, value in written if place == [topic.id, stream]}


async def check_nothing_is_left(ns):
    for topic in await ns.topics.list():
        await ns.topics.delete(topic.name)
    assert not (await ns.maintain(orphan_grace=0)).failed
    tree, client = ns.context.tree, ns.client
    assert [name for name in (await tree.children(ns.path)).names if not name.startswith(".")] == []
    for kind in SIDE_RECORDS:
        listing = await tree.children(f"{ns.path}/{kind.directory}")
        assert not (listing and listing.names)
    ledgers = [await client.get_ledger_metadata(ledger_id) async for ledger_id in client.list_ledgers()]
    assert [each for each in ledgers if RECEIPT_KEY not in each.custom_metadata] == []


async def test_both_releases_change_the_same_topics_at_once(tmp_path, old, uri):
    path, succeeded, written = "/shared-topics", [Counter(), Counter()], []
    async with (
        LocalCluster(RealRuntime(), tmp_path, 3, uri=uri),
        bookkeeper.connect(uri) as client,
        bookkeeper.open_namespace(path, client=client, create=True) as ns,
    ):
        for turn in range(20):
            for index, (done, records) in enumerate(await race(uri, path, [old, None, old, None], 4 * turn)):
                succeeded[index % 2].update(done)
                written += records
            await check_topics(ns, written)
            # In a single turn, a release can lose every race for one kind of change.
            lacking = [{"create", "grow", "configure", "write", "delete"} - {*each} for each in succeeded]
            if turn >= scaled(2, 10) and not any(lacking):
                break
        assert not any(lacking), succeeded
        await check_nothing_is_left(ns)


async def test_release_0_6_0_restores_what_one_request_did_to_several_topics(tmp_path, old):
    async def state():
        async with bookkeeper.open_namespace(address) as ns:
            await check_topics(ns, [])
            return [(each.name, each.id, each.partitions, each.configs) for each in await ns.topics.list()]

    async def run_old(step):
        words = [sys.executable, "-c", RESTORER, cluster.uri, tmp_path / "backup", step]
        await asyncio.to_thread(subprocess.run, words, env=old, timeout=300, check=True)

    async with EmbeddedCluster(3) as cluster:
        address, outcomes = f"distributedlog-{cluster.uri}?namespace=/streams", {}
        async with (
            bookkeeper.open_namespace(address, create=True) as ns,
            bookkeeper.connect_admin(cluster.uri) as admin,
        ):
            topics = TopicRequests(ns)
            await topics.create_all([NewTopic(name, 2) for name in ("kept", "gone", "again")], outcomes.__setitem__)
            for stream in "gone/0", "again/1":
                async with ns.open_writer(stream) as writer:
                    await writer.append(b"deleted")
            await admin.backup(tmp_path / "backup")
            await topics.delete_all({"gone": None, "again": None}, outcomes.__setitem__)
            wanted = [NewTopic(name, 3, {"retention.ms": "86400000"}) for name in ("again", "new", "other")]
            await topics.create_all(wanted, outcomes.__setitem__)
        before = await state()
        assert [name for name, *_ in before] == ["again", "kept", "new", "other"]
        for bookie in cluster.bookies:
            cluster.stop_bookie(bookie)
        for each in Path(cluster.uri.removeprefix("sqlite://")).parent.glob("meta.db*"):
            each.unlink()
        await run_old("restore")
        for bookie in cluster.bookies:
            cluster.start_bookie(bookie)
        await run_old("roll")
        assert await state() == before
        async with bookkeeper.open_namespace(address) as ns, ns.open_reader("again/1", tail=False) as reader:
            assert [each async for each in reader] == []
