"""Clients and bookies of both kinds on one etcd, with Java's etcd driver."""

import json
import signal
import subprocess
from contextlib import closing

import pytest

from bookkeeper.runtime.ports import free_port
from tests.interop.support import peer
from tests.interop.support.clients import JavaClient, expected
from tests.interop.support.cluster import JAVA, OURS, Bookie, Cluster
from tests.interop.support.report import verifies
from tests.support.programs import require

DEFAULT_VERSION = "4.17.3"
"""Its etcd driver is known to be available, so these tests are never skipped for it."""


class EtcdCluster(Cluster):
    @property
    def uri(self):
        return f"etcd://{self.address}{self.root}"


class EtcdBookie(Bookie):
    def _registration(self):
        key = f"{self.cluster.root}/bookies/writable/{self.id}"
        command = [require("etcdctl"), f"--endpoints={self.cluster.address}", "get", key, "-w", "json"]
        found = json.loads(subprocess.run(command, capture_output=True).stdout or "{}")
        return sum(kv["create_revision"] for kv in found.get("kvs", ()))


@pytest.fixture(scope="module")
def java(etcd_server, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PEER_ETCD", "1")
        try:
            peer.set_up()
        except RuntimeError as error:
            if peer.version() == DEFAULT_VERSION or "Unable to find artifact" not in str(error):
                raise
            pytest.skip(f"the Maven repository has no metadata-stores-etcd {peer.version()}")
        with closing(peer.JavaSession(tmp_path_factory.mktemp("etcd-session") / "log.txt")) as session:
            yield session


@pytest.fixture(params=[OURS, JAVA])
def on_etcd(request, java, etcd_server, tmp_path):
    """One bookie, in a cluster that the other implementation initialised."""
    cluster = EtcdCluster(None, etcd_server.address, f"/{request.param}", tmp_path)
    if request.param == JAVA:
        cluster.init_by_us()
    else:
        with closing(peer.Tools(tmp_path / "tools.txt")) as tools:
            cluster.init_by_java(tools)
    bookie = EtcdBookie(cluster, request.param, free_port(), tmp_path / "bookie")
    bookie.configure({})
    try:
        bookie.start()
        yield cluster
    finally:
        bookie.stop(signal.SIGKILL)


@verifies("Metadata", "on etcd, each client writes, fences, reads, lists and deletes on either kind of bookie")
async def test_both_clients_share_a_cluster_on_etcd(on_etcd, java, connect):
    ours = await connect(on_etcd, "ours-auto")
    theirs = await JavaClient.connect(java, on_etcd.uri, "v3", addEntryTimeoutSec=30, readEntryTimeoutSec=30)
    for first, second in ((ours, theirs), (theirs, ours)):
        writer = await first.create(e=1, qw=1, qa=1)
        await writer.fill(50)
        reader = await second.open(writer.ledger)
        assert await reader.read() == expected([100] * 50)
        with pytest.raises(peer.Refused):
            await writer.append(100)
        assert (await (await first.open(writer.ledger)).state()).closed
        assert await second.list() == [writer.ledger]
        await second.delete(writer.ledger)
        assert await first.list() == []
    await theirs.close()
