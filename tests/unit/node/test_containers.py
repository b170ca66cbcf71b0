"""Containers create one cluster, and pass its join file to each other. tests/deploy runs this with real engines."""

import random
import shutil
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest

from bookkeeper.errors import ConfigurationError
from bookkeeper.node.containers.exchange import SharedDirectory
from bookkeeper.node.containers.preparing import ATTEMPTS, JOIN_ENTRY, Preparation
from bookkeeper.node.directory import NodeDirectory, NodeRecord
from bookkeeper.node.etcd.storage import RECORD, MachineRecord
from bookkeeper.node.join_file import FORMAT, JoinFile
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.security.cluster_ca import ClusterCa

FOUNDERS = ("a", "b", "c")


class CrashError(Exception):
    pass


class Containers:
    """Volumes in one directory. A creation writes what `cluster create` does, in the same order, but runs no etcd."""

    def __init__(self, root):
        self.root, self.files, self.said = root, RealRuntime().files, []
        self.shared = root / "shared" / JOIN_ENTRY
        self.clusters, self.may_crash = 0, lambda: None
        self.lose("shared")

    def lose(self, volume):
        shutil.rmtree(self.root / volume, ignore_errors=True)
        (self.root / volume / "lost+found").mkdir(parents=True)

    async def create(self, host, out):
        self.clusters += 1
        join = JoinFile(f"cluster-{self.clusters}", host, FOUNDERS, 2379, ClusterCa.create().encode())
        join.write(out / f"{host}.join", replace=True)
        self.may_crash()
        (self.root / host / "etcd/machine.json").write_bytes(RECORD.encode(MachineRecord(join.cluster, host)))
        self.may_crash()

    def preparation(self, host, volume=None):
        exchange, create = SharedDirectory(self.shared.parent), partial(self.create, host)
        return Preparation(self.files, self.root / (volume or host), host, FOUNDERS, exchange, create)

    async def step(self, host, volume=None):
        return await self.preparation(host, volume).step(self.said.append)

    def join(self, host):
        return JoinFile.read(self.root / host / "node.join")


@pytest.fixture
async def formed(tmp_path):
    containers = Containers(tmp_path)
    assert "needs b, c to start" in await containers.step("a")
    assert [await containers.step(host) is None for host in "bcabc"] == [False, False, True, True, True]
    return containers


@pytest.mark.parametrize("seed", range(20))
async def test_crashes_and_losses_form_no_second_cluster_while_one_copy_survives(tmp_path, seed):
    containers, chance, started = Containers(tmp_path), random.Random(seed), set()
    copies = {host: tmp_path / host / "node.join" for host in FOUNDERS} | {"shared": containers.shared}

    def may_crash():
        if chance.random() < 0.3:
            raise CrashError

    containers.may_crash = may_crash
    for _ in range(80):
        volume, host = chance.choice([*copies]), chance.choice("abcd")
        if chance.random() < 0.4 and (not started or any(copies[each].exists() for each in copies.keys() - {volume})):
            containers.lose(volume)
        with suppress(CrashError):
            if await containers.step(host) is None:
                started.add(containers.join(host).cluster)
    containers.may_crash = lambda: None
    assert [await containers.step(host) for host in "abcd" * 2][4:] == [None] * 4
    assert len(started | {containers.join(host).cluster for host in "abcd"}) == 1
    assert [containers.join(host).host for host in "abcd"] == [*"abcd"]


async def test_data_without_a_join_file_prevents_a_new_cluster(tmp_path):
    containers = Containers(tmp_path)
    await containers.step("b")
    (tmp_path / "b/ledgers").mkdir(parents=True)
    (tmp_path / "b/ledgers/0.log").touch()
    assert "is not empty" in await containers.step("b")
    assert all([await containers.step(host) for host in "caca"])
    assert not containers.clusters


@pytest.mark.parametrize("replacements", [1, 3])
async def test_the_newest_ca_reaches_every_container(formed, replacements):
    ca = formed.join("b").authority()
    for _ in range(replacements):
        ca = ca.successor()
    replace(formed.join("b"), ca=ca.encode()).write(formed.root / "b/node.join", replace=True)
    formed.lose("shared")
    for host in "abcad":
        assert await formed.step(host) is None
    assert {formed.join(host).ca for host in "abcd"} == {ca.encode()}


@pytest.mark.parametrize("fault", ["damaged", "of another cluster"])
async def test_a_wrong_shared_file_replaces_no_copy(formed, fault):
    own = formed.join("a")
    formed.shared.write_bytes(wrong := b"x" if fault == "damaged" else FORMAT.encode(replace(own, cluster="other")))
    assert await formed.step("a") is None
    assert fault in formed.said[-1]
    assert (formed.join("a"), formed.shared.read_bytes()) == (own, wrong)
    (formed.root / "a/node.join").unlink()
    assert fault in await formed.step("a")


@pytest.mark.parametrize("harm", [lambda path: path.chmod(0o660), lambda path: path.write_text("x")])
async def test_a_damaged_or_opened_copy_is_repaired(formed, harm):
    own = formed.join("a")
    harm(formed.root / "a/node.join")
    assert await formed.step("a") is None
    assert formed.join("a") == own


async def test_only_a_node_that_has_served_starts_without_the_exchange(formed):
    shutil.rmtree(formed.shared.parent)
    preparation = formed.preparation("a")
    for _ in range(ATTEMPTS):
        assert "cannot use" in await preparation.step(print)
    NodeDirectory(formed.files, formed.root / "a").write_record(NodeRecord("id", 1, None, "a"))
    assert await preparation.step(print) is None


async def test_the_volume_of_another_container_is_refused(formed):
    with pytest.raises(ConfigurationError, match="belongs to a, not b"):
        await formed.step("b", volume="a")
