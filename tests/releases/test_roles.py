"""A cluster of 0.5.0 gains roles and revocation under load, and can return to that release until it is upgraded."""

import asyncio
import json
import os
import re
import shutil
import subprocess

import pytest

import bookkeeper
from tests.chaos.process import PATIENCE, until
from tests.integration.test_roles import visitor_of
from tests.integration.test_secure_cluster import profile, refused
from tests.support import requests
from tests.support.joined import COMMAND, joined_cluster
from tests.support.ports import listening

from .record import extract

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1500)]

UPGRADE = "metadata", "upgrade", "--force", "--conf", "app.profile"


async def serves(cluster, machine, name):
    """Return whether the machine's bookie, gateway and status address each admit a profile."""
    visitor, info = visitor_of(cluster, name), requests.bookie_requests(0, bytes(20))[0]["info v3"]
    return [
        await requests.bookie_allows(visitor, machine.host, machine.bookie_port, info),
        await visitor.etcd(machine.host, cluster.etcd_port + 2),
        await visitor.http("127.0.0.1", machine.status_port, ["/metrics"]),
    ]


async def create_profiles(cluster):
    for name in "kept", "left":
        await profile(cluster, "create", name, "--role", "full")
    shutil.copy(cluster.root / "left.profile", cluster.root / "left-earlier.profile")
    await profile(cluster, "create", "left", "--replace")


async def start_without_admitting(cluster, machine):
    async def has_caught_up():
        is_serving = all(await serves(cluster, machine, "kept"))
        for name in "left", "left-earlier":
            assert not any(await serves(cluster, machine, name))
        return is_serving

    machine.start()
    await until(has_caught_up, f"{machine.host} to admit profiles", interval=0.5)
    await machine.ready()


async def test_a_cluster_gains_roles_under_load(tmp_path):
    release = {"PYTHONPATH": extract("d37b58f7", tmp_path), "BOOKKEEPER_COMPILED": "0"}

    async def old(*words):
        options = {"cwd": tmp_path, "env": os.environ | release, "text": True, "timeout": PATIENCE}
        return await asyncio.to_thread(subprocess.check_output, [*COMMAND, *map(str, words)], **options)

    async def restart(machine, **variables):
        await machine.stop()
        machine.start(**variables)
        await machine.ready()

    async def upgrade():
        for machine in first, second:
            await restart(machine)
        await refused(cluster.run(*UPGRADE, check=False), f"0.5.0 still runs on {third.host}")
        for options in ("--role=read",), ("--role=full", "--expires=1d"):
            await refused(profile(cluster, "create", "team", *options, check=False), "metadata upgrade")
        assert "cannot be revoked" in (await profile(cluster, "create", "between", "--role=full")).stdout
        await cluster.run("metadata", "backup", "early.backup", "--conf", "between.profile")

        await restart(second, **release)
        assert [row["name"] for row in json.loads(await old("profile", "list", "--json", *join))] == ["app", "between"]
        assert "events" in await old("stream", "list", "--conf", "between.profile")
        assert {row["node"] for row in json.loads(await old("cluster", "status", "--json", *join))} == {"ready"}
        await old("metadata", "restore", "early.backup", "--uri", f"sqlite://{tmp_path}/restored.db")

        await restart(second)
        await third.stop()
        await cluster.run(*UPGRADE)
        await profile(cluster, "create", "team", "--role", "read")
        third.start(**release)
        await third.logs("unknown format version 2")
        assert third.bookie_port not in listening(third.process.pid)
        assert not await visitor_of(cluster, "team").etcd(third.host, cluster.etcd_port)
        await restart(third)

        await profile(cluster, "create", "between", "--replace")
        await refused(profile(cluster, "revoke", "between", "--namespace", "/other", check=False), "replace-ca")
        await create_profiles(cluster)
        assert all(await serves(cluster, third, "left-earlier"))
        await third.stop()
        assert f"no confirmation from {third.host}." in (await profile(cluster, "revoke", "left")).stdout
        await start_without_admitting(cluster, third)

    async with joined_cluster(tmp_path, 3, start=False) as cluster:
        first, second, third = machines = cluster.machines
        join, hosts = ("--join", first.join), [each.host for each in machines]
        await old("cluster", "create", *hosts, "--dir", first.directory, "--etcd-port", cluster.etcd_port)
        await asyncio.gather(*(restart(each, **release) for each in machines))
        await cluster.await_voters(*machines)
        await old("profile", "create", "app", *join)
        async with (
            bookkeeper.open_namespace("/streams", profile=tmp_path / "app.profile") as namespace,
            namespace.open_writer("events", create=True) as writer,
            asyncio.TaskGroup() as tasks,
        ):
            upgrading, values = tasks.create_task(upgrade()), []
            while not upgrading.done():
                values.append(str(len(values)))
                await writer.append(values[-1].encode())
                await asyncio.sleep(0.2)
        for name in "app", "team":
            assert (await cluster.run("stream", "read", "events", "--conf", f"{name}.profile")).stdout.split() == values


async def test_a_revocation_survives_a_recovery(tmp_path):
    async with joined_cluster(tmp_path, 1) as cluster:
        (first,) = cluster.machines
        await cluster.run("metadata", "backup", "early.backup", "--conf", first.conf)
        await create_profiles(cluster)
        await profile(cluster, "revoke", "left")
        await cluster.run("metadata", "backup", "late.backup", "--conf", "kept.profile")
        for backup in "early.backup", "late.backup":  # only the machine's copy has the revocation, then only the backup
            await cluster.stop()
            if backup == "late.backup":
                (first.directory / "profiles.json").unlink()
            options = "--dir", first.directory, "--backups-only", "--backup", backup
            await cluster.command("recover", "--force", *options)
            await start_without_admitting(cluster, first)
            listed = (await profile(cluster, "list")).stdout
            assert re.findall(r"(\w+) +native +(\w+)", listed) == [("kept", "valid"), ("left", "revoked")]
