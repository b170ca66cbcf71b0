"""Nodes of 0.5.0 read the records of identity, and no machine moves until `metadata upgrade`."""

import asyncio
import shutil
import subprocess
from contextlib import aclosing

import pytest

from bookkeeper.node.etcd.registry import CALL_REQUEST, CALLS, CallRequest, Registry
from bookkeeper.node.join_file import JoinFile
from bookkeeper.runtime.real import RealRuntime
from tests.integration.test_joined_nodes import append, read, refusal
from tests.support.joined import COMMAND, joined_cluster, voters_in

from .record import extract

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


async def test_the_release_works_until_the_upgrade_which_allows_a_move(tmp_path):
    source = extract("d37b58f7", tmp_path)
    released = "env", "-u", "PYTHONDONTWRITEBYTECODE", f"PYTHONPATH={source}", "BOOKKEEPER_COMPILED=0", *COMMAND

    def old(*words):
        return subprocess.run(
            [*released, *map(str, words)], cwd=tmp_path, check=True, text=True, stdout=subprocess.PIPE
        )

    async def restart(command, *machines):
        for each in machines:
            await each.stop()
            each.start(command=command)
        await asyncio.gather(*(each.ready() for each in machines))
        await cluster.await_voters(*cluster.machines)

    async with joined_cluster(tmp_path, start=False) as cluster:
        first, second, third = cluster.machines
        hosts = [each.host for each in cluster.machines]
        old("cluster", "create", *hosts, "--dir", first.directory, "--etcd-port", cluster.etcd_port)
        await restart(released, first, second, third)
        await restart(COMMAND, second)
        await restart(COMMAND, third)
        await append(cluster, third, "one\n")
        assert "surroundings" in (third.directory / "etcd/machine.json").read_text()
        async with aclosing(Registry(RealRuntime(), JoinFile.read(first.join), first.config())) as registry:
            await registry.put(first.host, f"{CALLS}t", CALL_REQUEST.encode(CallRequest(third.host, third.bookie_port)))
            await cluster.command("invite", third.host)
            status = old("cluster", "status", "--json", "--join", third.join)
            await registry.delete(first.host, f"{CALLS}t")
        assert voters_in(status) == {*hosts}
        assert '"down"' not in status.stdout
        move = "move", f"{third.host}=127.0.0.33", "--dir", third.directory
        assert (
            "first run `bookkeeper metadata upgrade`" in (await cluster.command(*move, "--force", check=False)).stdout
        )
        await restart(released, third)
        assert old("stream", "read", "log", "--conf", third.conf).stdout == "one\n"

        await cluster.stop()
        assert "Nothing was changed" in (await cluster.command(*move, check=False)).stdout
        await restart(COMMAND, first, second, third)
        await cluster.run("metadata", "upgrade", "--force", "--conf", first.conf)
        await third.stop()
        outdated = shutil.copy(third.join, tmp_path / "outdated.join")
        await cluster.command(*move)
        await restart(COMMAND, third)
        await third.logs("etcd's member has moved")
        assert "127.0.0.33" in (await cluster.run("cluster", "status", "--join", first.join)).stdout
        await third.stop()
        assert "has moved from" in await refusal(third, "--join", outdated, "--dir", tmp_path / "empty")

        await cluster.stop()
        await cluster.run("cluster", "recover", "--force", "--dir", third.directory, "--join", outdated)
        await restart(COMMAND, third, first, second)
        assert await read(cluster, third) == "one\n"
