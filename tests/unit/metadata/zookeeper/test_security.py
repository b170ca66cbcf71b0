"""TLS, SASL and ACLs against a real server (spec metadata §4.4)."""

import asyncio
from contextlib import closing

import pytest
from kazoo.security import make_digest_acl_credential

from bookkeeper import ClientConfiguration, open_namespace
from bookkeeper.errors import ConfigurationError, ServiceUnavailable
from tests.support.certificates import PASSWORD as STORE_PASSWORD
from tests.support.certificates import Pki
from tests.support.fake_bookie import FakeCluster
from tests.support.kdc import kdc  # noqa: F401
from tests.support.long_streams import publish_batch
from tests.support.metadata_stores import ledger
from tests.support.secure_zookeeper import SecureZooKeeper
from tests.support.waiting import until
from tests.support.zookeeper import SESSION_MS, Proxy, zookeeper_driver

from .conftest import Cluster

pytestmark = pytest.mark.zookeeper


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    directory = tmp_path_factory.mktemp("secure-zookeeper")
    with closing(SecureZooKeeper(directory, Pki(directory))) as running:
        yield running


@pytest.fixture
async def secured(server):
    cluster = Cluster(server)
    yield cluster
    await cluster.close()


async def acls_below(driver, path):
    """The distinct ACLs of a subtree, each as a sorted tuple of (scheme, id, permissions)."""
    acl, _ = await asyncio.to_thread(driver.zk._kazoo.get_acls, path)
    found = {tuple(sorted((*entry.id, entry.perms) for entry in acl))}
    for name in (await driver.zk.children(path))[0]:
        if not name.startswith("ID-"):  # deleted in the background
            found |= await acls_below(driver, f"{path}/{name}")
    return found


@pytest.mark.parametrize("acl_id", [None, "team"])
async def test_every_node_of_a_cluster_and_its_streams_is_protected(server, secured, monkeypatch, acl_id):
    settings = server.client_settings() | {"zkAclId": acl_id, "zkTimeout": SESSION_MS}
    monkeypatch.setattr(FakeCluster, "_new_driver", lambda self: zookeeper_driver(self.uri, **settings))
    bookies, path = FakeCluster(3, server.uri(secured.root)), f"{secured.root}-streams"
    address, config = server.uri(path, scheme="distributedlog"), ClientConfiguration.from_mapping(settings)
    await bookies.start()
    try:
        async with open_namespace(address, create=True, ledgers=bookies.uri, config=config) as ns:
            await ns.create("a")
            await publish_batch(ns, "a", 0)
            await ns.truncate("a", "2/0/0")
            await asyncio.gather(*(bookies.driver.ledgers.create(n, ledger(n)) for n in range(100, 105)))
            async with ns.open_writer("a") as writer, ns.open_reader("a", subscriber="s"):
                await writer.append(b"x")
                [of_ledgers], [of_streams] = [await acls_below(bookies.driver, top) for top in (secured.root, path)]
    finally:
        await bookies.close()
    digest = [("digest", make_digest_acl_credential("team", "team"), 31)] if acl_id else []
    assert list(of_ledgers) == [*digest, ("sasl", "bookkeeper", 31), ("x509", "CN=zk-bookkeeper", 31)]
    assert set(of_streams) ^ set(of_ledgers) == ({("world", "anyone", 1)} if acl_id else set())
    other = await secured.open(**server.client_settings("other"))
    for call in (other.ledgers.read(100), other.ledgers.remove(100), other.tree.create(f"{path}/b")):
        with pytest.raises(ServiceUnavailable, match="ACL excludes this client"):
            await call


async def test_a_forbidden_node_in_a_batch_is_an_error_and_not_a_missing_node(server, secured):
    anonymous = await secured.init(address=server.server.address)
    await anonymous.ledgers.create(1, ledger(1))
    await (await secured.open(**server.client_settings())).ledgers.create(2, ledger(2))
    for call in (anonymous.ledgers.read, lambda n: anonymous.ledgers.write(n, ledger(n), 0)):
        allowed, forbidden = await asyncio.gather(call(1), call(2), return_exceptions=True)
        assert allowed.value.ledger_id == 1
        assert "ACL excludes" in str(forbidden)


async def test_each_refusal_names_its_cause(server, secured, tmp_path):
    good = server.client_settings()
    for change, cause in (
        (server.client_settings("other", "wrong"), "rejected the SASL credentials"),
        ({"zkTlsTrustStore": Pki(tmp_path).ca}, "not trusted"),
        ({"address": f"localhost:{server.tls_port}"}, "host name verification"),
        ({"zkTlsKeyStore": None}, "certificate"),
        ({"zkTlsKeyStore": server.pki.issue("old", expired=True).pkcs12}, "certificate"),
        ({"zkAuth": "unknown:x"}, "rejected zkAuth"),
        ({"address": server.server.address, "zkTls": False, "zkSasl": False}, "needs an identity"),
        ({"address": server.server.address, "zkTimeout": 400}, "secureClientPort"),
        ({"zkTls": False, "zkTimeout": 400}, "set zkTls"),
    ):
        with pytest.raises(ServiceUnavailable, match=cause):
            await secured.init(**good | change)


async def test_sasl_does_not_fall_back_on_a_server_without_it(server, cluster):
    with pytest.raises(ServiceUnavailable, match="zkSasl=false"):
        await cluster.open(**server.client_settings(), zkTls=False)


async def test_a_reconnect_authenticates_again_and_outlasts_a_wrong_password(server, secured, caplog):
    caplog.set_level(1, "kazoo")
    async with Proxy(server.tls_port) as proxy:
        driver = await secured.init(address=proxy.address, zkAuth="digest:u:auth-s3cret", **server.client_settings())
        session = driver.zk.session
        proxy.drop()
        await driver.ledgers.create(1, ledger(1, password=b"ledger-s3cret" * 20_000))
        assert driver.zk.session == session
        server.client_settings(password="wrong")
        proxy.drop()
        await until(lambda: driver.zk.generation > session.generation)
        assert not driver.zk.connected
        server.client_settings()
        assert len((await driver.ledgers.read(1)).value.password) == 260_000
        await driver.close()
    assert "Connecting" in caplog.text
    assert "s3cret" not in caplog.text


async def test_javas_system_properties_apply(server, secured, monkeypatch):
    settings = server.client_settings()
    monkeypatch.setenv(
        "BOOKIE_EXTRA_OPTS",
        f"-Dzookeeper.client.secure=true -Dzookeeper.ssl.trustStore.location={server.pki.ca} "
        f"-Dzookeeper.ssl.keyStore.location={settings['zkTlsKeyStore']} -Dzookeeper.ssl.enabledProtocols=TLSv1.2 "
        f"-Dzookeeper.ssl.keyStore.password={STORE_PASSWORD} "
        f"-Djava.security.auth.login.config={settings['saslJaasConfigFile']}",
    )
    driver = await secured.init(zkEnableSecurity=True)
    assert driver.zk._handler._socket.version() == "TLSv1.2"
    [acl] = await acls_below(driver, secured.root)
    assert ("sasl", "bookkeeper", 31) in acl


async def test_digest_credentials_come_from_a_file(cluster, tmp_path):
    (file := tmp_path / "auth").write_text("digest:u:p\n")
    await cluster.init(zkEnableSecurity=True, zkAuth="digest:u:p")
    assert await (await cluster.open(zkAuthPath=str(file))).admin.instance_id()
    file.write_text("\n")
    with pytest.raises(ConfigurationError, match="is empty"):
        await cluster.open(zkAuthPath=str(file))


@pytest.mark.parametrize(
    "settings", [{"zkSasl": True}, {"zkSaslSection": "Other"}, {"zkTls": "maybe"}, {"zkTlsTrustStore": "missing.pem"}]
)
def test_incomplete_security_settings_are_refused(settings):
    with pytest.raises(ConfigurationError):
        zookeeper_driver("zk://127.0.0.1:1/ledgers", **settings)


@pytest.mark.long
async def test_kerberos_principals_of_one_service_share_their_nodes(kdc, tmp_path):  # noqa: F811
    with closing(SecureZooKeeper(tmp_path, Pki(tmp_path), kdc, sessionRequireClientSASLAuth="true")) as server:
        cluster = Cluster(server)
        try:
            first = await cluster.init(**server.client_settings("bookkeeper/one"))
            await first.ledgers.create(1, ledger(1))
            assert await (await cluster.open(**server.client_settings("bookkeeper/two"))).ledgers.read(1)
            for change, cause in (
                ({}, "ACL excludes"),
                ({"zkSasl": False}, "requires authentication"),
                ({"zkSaslServiceName": "missing"}, "not found in Kerberos database"),
            ):
                with pytest.raises(ServiceUnavailable, match=cause):
                    await (await cluster.open(**server.client_settings("other") | change)).ledgers.read(1)
        finally:
            await cluster.close()
