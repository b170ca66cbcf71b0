"""Existing nodes move to join files, and nodes change their etcd program."""

import asyncio
import json
import os
import subprocess

import pytest

from bookkeeper.node.etcd.program import Program, dotted
from tests.chaos.process import REPOSITORY
from tests.support.etcd import Etcd
from tests.support.joined import COMMAND, joined_cluster
from tests.support.programs import unavailable

from .test_joined_nodes import append, healthy, read, resume_gc

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

RELEASE = "54a07ed4"
CONDA_ETCD = REPOSITORY / "build/etcd/bin"


@pytest.fixture
def released(tmp_path):
    """The command of release 0.4.0."""
    source = subprocess.check_output(["git", "archive", RELEASE, "src"], cwd=REPOSITORY)
    subprocess.run(["tar", "x", "-C", tmp_path], input=source, check=True)
    return "env", "-u", "PYTHONDONTWRITEBYTECODE", f"PYTHONPATH={tmp_path}/src", "BOOKKEEPER_COMPILED=0", *COMMAND


def write_with(released, machine):
    for words in ("topic", "create", "orders"), ("stream", "append", "log", "--create"):
        subprocess.run([*released, *words, "--conf", machine.conf], input=b"one\n", check=True, timeout=300)


async def move_and_verify(cluster, *, rebalance=False):
    first = cluster.machines[0]
    assert "pass --restore" in (await cluster.create(check=False)).stdout
    await cluster.create("--restore", "move.backup")
    await cluster.start(*cluster.machines)
    await cluster.await_voters(*cluster.machines)
    await resume_gc(cluster, first)
    await append(cluster, first, "two\n")
    if rebalance:
        await cluster.run("rebalance", "--apply", "--conf", first.conf)
    await healthy(cluster, first)
    await cluster.run("profile", "create", "app", "--role", "full", "--join", first.join)
    assert "orders" in (await cluster.run("topic", "list", "--conf", "app.profile")).stdout
    await first.stop()
    assert (await cluster.run("stream", "read", "log", "--conf", "app.profile")).stdout == "one\ntwo\n"


async def test_a_cluster_of_the_last_release_moves(tmp_path, released):
    async with joined_cluster(tmp_path, start=False) as cluster:
        first, store = cluster.machines[0], Etcd(tmp_path / "old")
        try:
            options = "--uri", await store.start(), "--init", "--set", "allowLoopback=true"
            for machine in cluster.machines:
                machine.start(*options, "--address", machine.host, join=False, command=released)
            await asyncio.gather(*(machine.ready() for machine in cluster.machines))
            await asyncio.to_thread(write_with, released, first)
            await cluster.stop()
            await cluster.run("metadata", "backup", "move.backup", "--conf", first.conf)
        finally:
            await store.stop()
        await move_and_verify(cluster)


async def test_a_lone_node_of_the_last_release_moves(tmp_path, released):
    async with joined_cluster(tmp_path, 4, start=False) as cluster:
        del cluster.machines[0]  # it has the address that the lone node must leave
        lone = cluster.machines[0]
        lone.options = "--bookies", 3
        lone.start("--init", join=False, command=released)
        await lone.ready()
        await asyncio.to_thread(write_with, released, lone)
        await lone.stop()
        for port in range(lone.bookie_port, lone.bookie_port + 3):
            old, new = f"127.0.0.1:{port}", f"{lone.host}:{port}"
            cookies = [path for path in lone.directory.rglob("current/VERSION") if old in path.read_text()]
            for path in cookies:
                path.write_text(path.read_text().replace(old, new))
            await cluster.run("shell", "updateBookieInLedger", "-sb", old, "-db", new, "--conf", lone.conf)
            await cluster.run("shell", "cookie_create", new, "-cf", cookies[0], "--conf", lone.conf)
            await cluster.run("shell", "cookie_delete", old, "--conf", lone.conf)
        await cluster.run("metadata", "backup", "move.backup", "--conf", lone.conf)
        await move_and_verify(cluster, rebalance=True)


async def test_the_etcd_of_conda_forge_forms_a_cluster_and_replaces_debians(tmp_path, monkeypatch):
    if not CONDA_ETCD.exists():
        unavailable(f"run `micromamba create -p {CONDA_ETCD.parent} -c conda-forge etcd`")
    paths = os.environ["PATH"], f"{CONDA_ETCD}:{os.environ['PATH']}"
    (older, older_path), (newer, newer_path) = sorted((Program.find({"PATH": path}).version, path) for path in paths)
    for name, path, following in ("newer", newer_path, None), ("older", older_path, newer_path):
        if following is None and path == paths[0]:
            continue  # the other tests form clusters with Debian's
        monkeypatch.setenv("PATH", path)
        (root := tmp_path / name).mkdir()
        async with joined_cluster(root, 3, "--broker") as cluster:
            await append(cluster, cluster.machines[0], "one\n")
            for machine in cluster.machines if following else ():
                await machine.stop()
                if newer[1] > older[1] + 1:
                    machine.start(PATH=following)
                    await machine.logs("cannot skip a minor release")
                    await machine.ready()
                    await machine.stop()
                    machine.start()
                else:
                    machine.start(PATH=following)
                await cluster.await_voters(*cluster.machines)
            await asyncio.gather(*(machine.ready() for machine in cluster.machines))
            rows = json.loads((await cluster.command("status", "--json")).stdout)
            assert {row["etcd"] for row in rows} == {dotted(older if following and newer[1] > older[1] + 1 else newer)}
            assert await read(cluster, cluster.machines[0]) == "one\n"
