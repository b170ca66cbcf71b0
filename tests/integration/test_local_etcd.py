"""`bookkeeper localbookie --etcd`."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager

import pytest

from tests.support.commands import run_command
from tests.support.programs import require


@asynccontextmanager
async def localbookie(directory):
    command = [sys.executable, "-m", "bookkeeper", "localbookie", "1", "--etcd", "--dir", str(directory)]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        yield (await process.stdout.readline()).decode().strip().removeprefix("metadataServiceUri=")
    finally:
        process.terminate()
        await process.communicate()
    assert process.returncode == 0


@pytest.mark.long
async def test_a_restarted_cluster_has_its_address_and_identity(tmp_path):
    require("etcd")
    runs = []
    for _ in range(2):
        async with localbookie(tmp_path) as uri:
            assert uri.startswith("etcd://127.0.0.1:")
            identity = await run_command(["shell", "whatisinstanceid", "--uri", uri], os.environ)
            assert identity.code == 0, identity.err
            runs.append((uri, identity.out))
            second = await run_command(["localbookie", "1", "--etcd", "--dir", tmp_path], os.environ)
            assert b"etcd is running" in second.err
    assert runs[0] == runs[1]


async def test_a_missing_etcd_is_explained(tmp_path):
    ended = await run_command(["localbookie", "1", "--etcd"], {**os.environ, "PATH": str(tmp_path)})
    assert ended.code != 0
    assert b"etcd is not on PATH" in ended.err
