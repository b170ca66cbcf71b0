"""Release 0.3.0 refuses a merged stream, and neither misreads, deletes nor omits its data (spec streams §10.8)."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import bookkeeper.sync
from bookkeeper import Codec, KeyedRecord, MergingPolicy, StreamPolicy, WritePolicy
from bookkeeper.administration.backup.files import read_lines
from bookkeeper.metadata.cluster_state.backup_file import Ledger, TreeNode
from bookkeeper.testing import EmbeddedCluster

RELEASE = "1bcee8a2"

CLIENT = """
import asyncio, json, sys
import bookkeeper
from bookkeeper import Position, RetentionMode, RetentionPolicy
from bookkeeper.spark.writing.committing import commit
from bookkeeper.spark.writing.tasks import Batch, TaskWriter

async def main(uri):
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk) as ns:
        async def read(*start):
            async with ns.open_reader("a", *start, tail=False) as reader:
                return len([record async for record in reader])

        async def write():
            async with ns.open_writer("a") as writer:
                await writer.append(b"v", key=b"k")

        async def publish():
            task = TaskWriter(ns, Batch("sink", 0, "0" * 16, "query", counted=True))
            await task.begin()
            await task.add([("a", [b"v"])])
            try:
                await commit(ns, 0, [await task.finish(0)])
            finally:
                await task.abort()

        async def maintain():
            for _ in range(2):
                failed = (await ns.maintain(orphan_grace=0)).failed
            raise failed["a"]

        async def resume():
            return len([record async for record in begun])

        async def start_a_segment():
            try:
                await writer.append(b"v", key=b"k")
            finally:
                await writer.abort()

        writer = await ns.open_writer("a")
        begun = await ns.open_reader("a", tail=False)
        await begun.read(1)
        begun.position = begun.position  # drops what it has prefetched
        last = (await ns.last("a")).position
        print(flush=True)
        await asyncio.to_thread(input)
        calls = {
            "start a segment": start_a_segment,
            "resume": resume, "read": read, "read the end": lambda: read(last), "write": write, "publish": publish,
            "info": lambda: ns.info("a"), "count": lambda: ns.count("a"), "maintain": maintain,
            "truncate": lambda: ns.truncate("a", last, delete=True), "delete": lambda: ns.delete("a"),
            "purge": lambda: ns.purge("a", RetentionPolicy(RetentionMode.AUTO, max_bytes=0)),
        }
        outcomes = {}
        for name, call in calls.items():
            try:
                outcomes[name] = f"returned {await call()}"
            except bookkeeper.errors.BookKeeperError as error:
                outcomes[name] = str(error)
        print(json.dumps(outcomes))

asyncio.run(main(sys.argv[1]))
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The environment in which a process runs `RELEASE`."""
    directory = tmp_path_factory.mktemp("release")
    source = subprocess.check_output(["git", "archive", RELEASE, "src"], cwd=Path(__file__).parents[2])
    subprocess.run(["tar", "x", "-C", directory], input=source, check=True)
    return os.environ | {"PYTHONPATH": str(directory / "src"), "BOOKKEEPER_COMPILED": "0"}


def records(ns):
    with ns.open_reader("a", tail=False) as reader:
        return list(reader)


@pytest.mark.parametrize("large", [0, 40], ids=["short", "long enough to be read in part"])
def test_the_previous_release_fails_clearly_and_destroys_nothing(released, tmp_path, large):
    with (
        EmbeddedCluster(3) as cluster,
        bookkeeper.sync.connect(cluster.uri) as bk,
        bookkeeper.sync.open_namespace("/streams", client=bk, create=True) as ns,
    ):
        with ns.open_writer("a", create=True, keyed=True, policy=WritePolicy(roll_records=1)) as writer:
            for size in [1] * 4 + [5000] * large:
                writer.append_batch([KeyedRecord(bytes(size), b"k").encode()])
        before, pipes = records(ns), {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen([sys.executable, "-c", CLIENT, cluster.uri], env=released, **pipes) as old:
            old.stdout.readline()
            ns.set_policy(StreamPolicy(codec=Codec.KV1, merging=MergingPolicy(10_000, 2)), "a")
            assert ns.compact("a").merged >= 3
            ledgers = set(bk.list_ledgers())
            outcomes = json.loads(old.communicate("\n", timeout=120)[0])
        assert {name: text for name, text in outcomes.items() if "needs_a_newer_client" not in text} == {}
        assert records(ns) == before
        assert set(bk.list_ledgers()) >= ledgers

        backup = [sys.executable, "-m", "bookkeeper", "metadata", "backup", tmp_path / "backup", "--uri", cluster.uri]
        subprocess.run(backup, env=released, check=True, timeout=120)
        with (tmp_path / "backup").open("rb") as file:
            lines = list(read_lines(file))
        assert {line.id for line in lines if isinstance(line, Ledger)} >= ledgers
        nodes = [line.data for line in lines if isinstance(line, TreeNode) and "/ledgers/" in line.path]
        assert (len(nodes), sum(b";merged;" in data for data in nodes)) == (len(ns.info("a").segments), 1)
