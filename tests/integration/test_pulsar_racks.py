"""Bookies with Pulsar's settings place and re-replicate ledgers across the racks in `/bookies`."""

import json

import pytest

import bookkeeper
from bookkeeper.config import ClientConfiguration
from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.real import RealRuntime
from tests.support.waiting import until
from tests.support.zookeeper import zookeeper_driver

RESOLVER = "org.apache.pulsar.zookeeper.ZkBookieRackAffinityMapping"


@pytest.mark.zookeeper
@pytest.mark.long
async def test_a_lost_bookie_is_repaired_across_racks(zookeeper_server, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("PULSAR_PREFIX_reppDnsResolverClass", RESOLVER)
    monkeypatch.setenv("PULSAR_PREFIX_autoRecoveryDaemonEnabled", "true")
    monkeypatch.setenv("PULSAR_PREFIX_bookieRestartGracePeriodSec", "0")
    chroot = zookeeper_server.new_root()
    uri = zookeeper_server.uri(chroot).replace("zk://", "metadata-store:zk:")
    driver = zookeeper_driver(uri)
    await driver.open()
    try:
        await driver.tree.make(chroot)
        config = ClientConfiguration(reppDnsResolverClass=RESOLVER)
        async with (
            LocalCluster(RealRuntime(), tmp_path, 4, uri=uri) as cluster,
            bookkeeper.connect(uri, config=config) as client,
        ):
            lost = cluster.bookies[0]
            racks = {bookie.id: f"r{number % 2}" for number, bookie in enumerate(cluster.bookies)}
            groups = {f"group-{bookie}": {bookie: {"rack": rack}} for bookie, rack in racks.items()}
            await driver.tree.create(f"{chroot}/bookies", json.dumps(groups).encode())
            await until(lambda: client._placement.location(lost.id) == "/r0", "the client sees the racks")
            ledgers = []
            for _ in range(32):
                async with await client.create_ledger(ensemble_size=2, write_quorum=2, ack_quorum=2) as writer:
                    await writer.append(b"entry")
                ledgers.append(writer.id)

            async def ensembles():
                return [(await driver.ledgers.read(ledger)).value.ensembles[0] for ledger in ledgers]

            async def repaired():
                return not any(lost.id in ensemble for ensemble in await ensembles())

            assert not await repaired()
            await cluster.terminate(lost)
            await until(repaired, "the lost bookie is replaced")
            assert all({racks[bookie] for bookie in ensemble} == {"r0", "r1"} for ensemble in await ensembles())

            await driver.tree.write(f"{chroot}/bookies", b"[broken")
            await until(lambda: "not a Pulsar rack mapping" in caplog.text, "the damage is reported")
            assert client._placement.location(lost.id) == "/r0"
            await driver.tree.delete(f"{chroot}/bookies")
            await until(lambda: client._placement.location(lost.id) == "/default-rack", "the racks are removed")
    finally:
        await driver.close()
