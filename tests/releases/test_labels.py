"""Release 0.4.0 reads and takes over labelled segments, and its backups roll forward (spec streams §5.7)."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import bookkeeper
from bookkeeper import Codec, CompactionPolicy, StreamPolicy, Visibility, WritePolicy
from bookkeeper.testing import EmbeddedCluster
from tests.support.long_streams import publish_batch
from tests.support.lost_store import restart

pytestmark = pytest.mark.slow

RELEASE = "54a07ed4"

CLIENT = """
import asyncio, json, sys
import bookkeeper
from bookkeeper.administration import Admin

async def main(uri, backup):
    found = {}
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk) as ns:
        async for name in ns.list():
            async with ns.open_writer(name) as writer:
                await writer.append(b"o", **({"key": b"o"} if name == "compacted" else {}))
            async with ns.open_reader(name, tail=False) as reader:
                found[name] = " ".join([f"{each.sequence_id}{each.value.decode()}" async for each in reader])
        assert not (await ns.maintain()).failed
        await Admin(bk).backup(backup)
    print(json.dumps(found))

asyncio.run(main(*sys.argv[1:]))
"""


async def write(uri):
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk, create=True) as ns:
        for name, entries in {"one": 1, "flushed": 1, "two": 2}.items():
            writer = await ns.open_writer(name, create=True, policy=WritePolicy(visibility=Visibility.MANUAL))
            for _ in range(entries):
                await writer.append(b"n")
            if name == "flushed":
                await writer.flush()
            await writer.abort()
        for name in ("published", "compacted"):
            await ns.create(name)
        await publish_batch(ns, "published", 7)
        await ns.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy()), "compacted")
        async with ns.open_writer("compacted") as writer:
            for value in (b"a", b"b"):
                await writer.append(value, key=b"k")
        await ns.compact("compacted")


async def append_and_read(uri, value):
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk) as ns:
        async with ns.open_writer("one") as writer:
            await writer.append(value)
        async with ns.open_reader("one", tail=False) as reader:
            return b"".join([each.value async for each in reader])


def test_the_previous_release_continues_labelled_streams_and_its_backup_rolls_forward(tmp_path):
    source = subprocess.check_output(["git", "archive", RELEASE, "src"], cwd=Path(__file__).parents[2])
    subprocess.run(["tar", "x", "-C", tmp_path], input=source, check=True)
    released = os.environ | {"PYTHONPATH": str(tmp_path / "src"), "BOOKKEEPER_COMPILED": "0"}
    with EmbeddedCluster(3) as cluster:
        asyncio.run(write(uri := cluster.uri))
        output = subprocess.check_output([sys.executable, "-c", CLIENT, uri, tmp_path / "backup"], env=released)
        assert json.loads(output) == {
            "one": "0n 1o",
            "flushed": "0n 1o",
            "two": "0n 1n 2o",
            "published": "07 1o",
            "compacted": "1b 2o",
        }
        asyncio.run(append_and_read(uri, b"x"))
        restart(cluster, tmp_path / "backup")
        assert asyncio.run(append_and_read(uri, b"y")) == b"noxy"
