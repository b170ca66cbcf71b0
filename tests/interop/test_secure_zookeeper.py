"""Java's clients and ours share ledgers and streams in a ZooKeeper with mutual TLS, SASL and ACLs."""

import asyncio
from contextlib import closing

import pytest

from bookkeeper import ClientConfiguration, open_namespace
from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.real import RealRuntime
from tests.interop.support import peer
from tests.interop.support.report import verifies
from tests.interop.support.streams import JavaStreams
from tests.support.certificates import PASSWORD, Pki
from tests.support.secure_zookeeper import SecureZooKeeper


@pytest.fixture
def server(tmp_path, monkeypatch):
    """Both sides are configured by the same system properties."""
    hosts = ("127.0.0.1", "localhost")  # the ZooKeeper client of 4.18 verifies the name that the address resolves to
    with closing(SecureZooKeeper(tmp_path / "zookeeper", Pki(tmp_path), hosts=hosts)) as running:
        settings = running.client_settings()
        options = (
            "-Dzookeeper.client.secure=true -Dzookeeper.clientCnxnSocket=org.apache.zookeeper.ClientCnxnSocketNetty "
            f"-Dzookeeper.ssl.keyStore.location={settings['zkTlsKeyStore']} -Dzookeeper.fips-mode=false "
            f"-Dzookeeper.ssl.keyStore.password={PASSWORD} -Dzookeeper.ssl.trustStore.location={running.pki.ca} "
            f"-Djava.security.auth.login.config={settings['saslJaasConfigFile']}"
        )
        environment = peer.environment(f"{peer.SMALL_JVM} {options}")
        monkeypatch.setattr(peer, "environment", lambda: environment)
        monkeypatch.setenv("BOOKIE_EXTRA_OPTS", options)
        yield running


@verifies("Security", "each continues the other's stream on a secured ZooKeeper")
async def test_each_side_continues_the_others_stream(server, tmp_path):
    uri, address = server.uri("/ledgers"), server.uri("/streams", scheme="distributedlog")
    settings = {"zkEnableSecurity": "true", "zkTimeout": 30_000}
    config = ClientConfiguration.from_mapping(settings | {"zkAclId": "team"})
    with closing(peer.JavaSession(tmp_path / "java.log", "streams")) as session:
        java = JavaStreams(session, address, zkAclId="team", bkc__zkEnableSecurity=True)
        async with (
            LocalCluster(RealRuntime(), tmp_path / "bookies", 3, uri=uri, settings=settings),
            open_namespace(address, create=True, ledgers=uri, config=config) as ours,
        ):
            await ours.create("ours")
            await java.create("theirs")
            for name in ("ours", "theirs"):
                writer = await java.writer(name)
                await writer.write([(1, b"from Java")])
                await writer.close()
                async with ours.open_writer(name) as writer:
                    await writer.append(b"from Python")
                assert [each.payload for each in (await java.read(name)).records] == [b"from Java", b"from Python"]
                assert (await ours.first(name)).payload == b"from Java"
            ledgers = [f"/ledgers/00/0000/L{each.ledger_id:04d}" for each in (await ours.info("ours")).segments]
            kazoo = ours.client.context.driver.unwrapped.zk._kazoo
            for paths, others_read in ((["/streams/ours", "/streams/theirs"], True), (ledgers, False)):
                acls = [(await asyncio.to_thread(kazoo.get_acls, path))[0] for path in paths]
                first, second = ({(*entry.id, entry.perms) for entry in acl} for acl in acls)
                assert first == second
                assert ("sasl", "bookkeeper", 31) in first
                assert (("world", "anyone", 1) in first) == others_read
