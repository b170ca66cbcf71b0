"""Nodes with join files, and the `cluster` commands, with real processes."""

import asyncio
import os
import shutil
import signal
import socket
from contextlib import aclosing
from pathlib import Path

import pytest

import bookkeeper
from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata.stores.etcd import messages
from bookkeeper.metadata.stores.etcd.connection import QuotaExceeded
from bookkeeper.node.etcd.registry import Registry
from bookkeeper.node.join_file import JoinFile
from bookkeeper.runtime.real import RealRuntime
from tests.chaos.process import Process, until
from tests.support.joined import COMMAND, joined_cluster

from .test_instances import children

pytestmark = pytest.mark.timeout(1200)


async def append(cluster, machine, text, stream="log"):
    (file := cluster.root / "input").write_text(text)
    await cluster.run("stream", "append", stream, file, "--create", "--conf", machine.conf)


async def read(cluster, machine, stream="log"):
    return (await cluster.run("stream", "read", stream, "--conf", machine.conf)).stdout


async def healthy(cluster, machine):
    reports = []

    async def passes():
        reports.append(await cluster.run("doctor", "--conf", machine.conf, check=False))
        return not reports[-1].returncode

    try:
        await until(passes, "doctor to exit with 0", interval=3)
    finally:
        print(reports[-1].stdout)


async def resume_gc(cluster, machine):
    async def resumes():
        print((done := await cluster.run("metadata", "resume-gc", "--conf", machine.conf, check=False)).stdout)
        return not done.returncode

    await until(resumes, "all bookies to report", interval=3)


def etcd_of(machine):
    pids = children(machine.process.pid)
    return next((pid for pid in pids if "--data-dir" in Path(f"/proc/{pid}/cmdline").read_text()), None)


def data_of(machine):
    (path,) = machine.directory.glob("etcd/data-*")
    return path


async def refusal(machine, *options, **how):
    machine.start(*options, **how)
    assert await machine.process.exit_code() == 1
    return machine.output()


@pytest.mark.slow
async def test_three_nodes_form_a_cluster_that_outlives_its_first_machine(tmp_path):
    async with joined_cluster(tmp_path, start=False) as cluster:
        first, second, third = cluster.machines
        await cluster.create()
        await cluster.start(first, second)
        async with bookkeeper.connect_admin(config=first.config()) as admin:
            assert "etcd-one-member" in str(await admin.diagnose())
            await cluster.start(third)
            await cluster.await_voters(first, second, third)
            assert "etcd-one-member" not in str(await admin.diagnose())
        await append(cluster, first, "one\n")
        refused = await cluster.command("retire", first.host, check=False)
        assert refused.returncode
        assert "first start or invite another. Nothing was changed" in refused.stdout
        assert "has no machine" in (await cluster.command("retire", "127.0.0.9", check=False)).stdout

        only_first = f"etcd://{first.host}:{cluster.etcd_port}/ledgers"
        async with bookkeeper.connect_admin(only_first, config=first.config()) as admin:
            await admin.cluster.status()
            await first.stop()
            assert await first.process.exit_code() == 0
            assert len(await admin.bookies.ids()) == 3
        async with bookkeeper.connect_admin(only_first, config=first.config()) as later:
            assert len(await later.bookies.ids()) == 3
            report = str(await later.diagnose())
            assert "bookkeeper cluster status" in report
            assert "etcdctl" not in report
        assert await read(cluster, second) == "one\n"


@pytest.mark.slow
async def test_a_cluster_forms_only_once_and_mistakes_are_refused(tmp_path):
    async with joined_cluster(tmp_path, 2, start=False) as cluster:
        first, second = cluster.machines
        await cluster.create()
        assert first.join.stat().st_mode & 0o777 == 0o600
        assert "belongs to a cluster already" in (await cluster.create(check=False)).stdout
        assert "pass --join" in await refusal(first, "--init", join=False)
        assert "remove --init" in await refusal(first, "--init")
        assert f"belongs to {first.host}" in await refusal(first, "--join", second.join)
        with socket.create_server((first.host, cluster.etcd_port)):
            assert "stop any other" in await refusal(first)
        (tmp_path / "etcd").write_text("#!/bin/sh\necho etcd Version: 3.99.0\n")
        (tmp_path / "etcd").chmod(0o755)
        assert "cannot skip a minor release" in await refusal(first, PATH=f"{tmp_path}:{os.environ['PATH']}")

        shutil.rmtree(first.directory)
        secret = first.join.read_bytes()
        assert "has another cluster" in (await cluster.create(check=False)).stdout
        assert first.join.read_bytes() == secret
        first.start(BOOKIE_CONF=str(first.conf))
        await first.logs("no machine serves the cluster's etcd")
        assert not children(first.process.pid)


@pytest.mark.long
async def test_members_that_crash_hang_or_lose_their_data_return_without_an_operator(tmp_path):
    async with joined_cluster(tmp_path, 3, "--replace-after", 10, "--hang-timeout", 15) as cluster:
        first, second, third = machines = [*cluster.machines]
        await append(cluster, first, "one\n")
        os.kill(etcd_of(first), signal.SIGSTOP)
        await first.logs("etcd has hung")
        await cluster.await_voters(*machines)

        for damage, reason in [
            (lambda data: shutil.rmtree(data / "member" / "wal"), "its data is lost"),
            (lambda data: (data / "member" / "snap" / "db").write_bytes(b"x" * 65536), "it keeps failing"),
        ]:
            await second.stop()
            damage(old := data_of(second))
            await cluster.start(second)
            await second.logs(reason)
            await cluster.await_voters(*machines)
            assert data_of(second) != old

        await cluster.start(spare := await cluster.invite())
        assert etcd_of(spare) is None
        await third.stop()
        await cluster.await_voters(first, second, spare)
        await cluster.start(third)
        await third.logs("the cluster has removed it")
        await healthy(cluster, third)
        assert await read(cluster, third) == "one\n"


@pytest.mark.long
async def test_an_interrupted_retirement_can_be_taken_back_or_repeated(tmp_path):
    async with joined_cluster(tmp_path, 4) as cluster:
        first, *others = cluster.machines
        for stream in "abcd":
            await append(cluster, first, "one\n", stream)

        async def interrupt():
            command = Process(tmp_path / "retire.log")
            command.spawn(*COMMAND, "cluster", "retire", first.host, "--join", first.join)
            await until(lambda: "forceReadOnlyBookie" in first.conf.read_text(), "the retirement", interval=0.02)
            await command.kill()

        await interrupt()
        await cluster.command("invite", first.host)
        await until(lambda: "forceReadOnlyBookie" not in first.conf.read_text(), "the invitation")
        await cluster.run("bookies", "list", "--wait", 4, "--conf", first.conf)
        await interrupt()
        for _ in range(2):
            await cluster.run("cluster", "retire", first.host, "--join", first.join)
        assert await first.process.exit_code() == 0
        assert "is retired" in await refusal(first)
        await cluster.await_voters(*others)
        await healthy(cluster, others[0])
        assert [await read(cluster, others[0], stream) for stream in "abcd"] == ["one\n"] * 4

        shutil.rmtree(first.directory)
        await cluster.command("invite", first.host)
        await cluster.start(first)


@pytest.mark.long
@pytest.mark.parametrize("lost", ["two disks", "all of etcd"])
async def test_a_lost_majority_is_recovered(tmp_path, lost):
    async with joined_cluster(tmp_path, 3) as cluster:
        first, second, third = cluster.machines
        recover = "cluster", "recover", "--force", "--dir", third.directory, "--join", third.join
        await append(cluster, first, "one\n")
        await cluster.run("metadata", "backup", "old.backup", "--conf", first.conf)
        await append(cluster, first, "two\n")
        await third.stop()
        assert "stop every node first" in (await cluster.run(*recover, check=False)).stdout
        await cluster.stop()
        if lost == "two disks":
            shutil.rmtree(first.directory)
            shutil.rmtree(second.directory)
        else:
            shutil.rmtree(second.directory / "etcd")
            shutil.rmtree(third.directory / "etcd")  # the first machine returns with its outdated member
            recover += "--backup", tmp_path / "old.backup"

        (command := Process(tmp_path / "recover.log")).spawn(*COMMAND, *recover)
        await until((third.directory / "etcd/forming/data/member").exists, "the restore", interval=0.02)
        await command.kill()
        for _ in range(2):
            assert ("surviving member" in (await cluster.run(*recover)).stdout) == (lost == "two disks")
        for machine in cluster.machines:
            machine.start()
        for machine in (first, second) if lost == "two disks" else ():
            await machine.logs(f"bookkeeper cluster refill {machine.host}")
            await cluster.command("refill", machine.host)
        await cluster.await_voters(*cluster.machines)
        await resume_gc(cluster, third)
        await append(cluster, first, "three\n")
        await healthy(cluster, first)
        assert "refilling" not in (await cluster.command("status")).stdout
        await third.stop()
        assert await read(cluster, first) == "one\ntwo\nthree\n"


@pytest.mark.long
async def test_nodes_defragment_and_clear_an_alarm_only_when_its_cause_is_gone(tmp_path):
    async with joined_cluster(tmp_path, 3, "--etcd-quota", "16MiB") as cluster:
        first = cluster.machines[0]
        async with aclosing(Registry(RealRuntime(), JoinFile.read(first.join), first.config())) as registry:
            etcd = registry.at(first.host)

            async def put(key, size=200_000):
                try:
                    return await etcd.call(messages.TXN, {"success": [{"put": {"key": key, "value": bytes(size)}}]})
                except QuotaExceeded:
                    return None
                except ServiceUnavailable:  # the leader has moved
                    await asyncio.sleep(1)
                    return await put(key, size)

            revisions = [(await put(b"/junk")).header.revision for _ in range(25)]
            await etcd.call(messages.COMPACT, {"revision": revisions[-1], "physical": True})
            await append(cluster, first, "one\n")
            await asyncio.gather(*(each.logs("defragmented etcd") for each in cluster.machines))

            assert not all([await put(b"/junk") for _ in range(200)]), "history fills the quota"
            await until(lambda: put(b"/junk", 1), "the alarm to end", interval=1)

            async def is_stuck():
                is_refused = await put(os.urandom(8)) is None
                return is_refused and any("a larger --etcd-quota" in each.output() for each in cluster.machines)

            await until(is_stuck, "current data to fill the quota", interval=0.05)
        await cluster.stop()
        for machine in cluster.machines:
            machine.start("--etcd-quota", "64MiB")
        await asyncio.gather(*(each.ready() for each in cluster.machines))
        await append(cluster, first, "two\n")
        assert await read(cluster, first) == "one\ntwo\n"
