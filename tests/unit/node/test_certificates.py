"""A node's certificate directory: issuing, renewal, and the steps of replacing the CA, checked by real handshakes."""

import asyncio
import errno
import ssl
from contextlib import nullcontext, suppress

import pytest

from bookkeeper.broker import BrokerConfiguration
from bookkeeper.config import ClientConfiguration, ServerConfiguration
from bookkeeper.errors import ConfigurationError
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.cluster_state.ca_status import CaStatus, read_ca_statuses, request_exclusive
from bookkeeper.node import certificates
from bookkeeper.node.certificates import NodeCertificates
from bookkeeper.node.secure_defaults import advertised_names, secure_settings
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.security.cluster_ca import ClusterCa
from bookkeeper.security.secret_files import require_private, write_secret
from bookkeeper.security.settings import BookieSecurity, ClientSecurity
from bookkeeper.web.messages import text
from bookkeeper.web.security import secured_server


class Machine:
    def __init__(self, path, ca, address="host1", names=()):
        self.path, self.ca = path, ca
        self.settings = {"certsDir": str(path)}
        self.certificates = NodeCertificates(RealRuntime(), path, address, lambda: self.ca, names)
        self.certificates.refresh()

    def carry(self, ca):
        self.ca = ca
        self.certificates.refresh()

    def files(self):
        return {each.name: each.read_bytes() for each in self.path.iterdir()}

    def serves(self, client, host="host1"):
        """Return whether a client with these settings and the machine's bookie accept each other."""
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        ends = [
            ClientSecurity(ClientConfiguration(**client)).tls.current().wrap_bio(down, up, server_hostname=host),
            BookieSecurity(ServerConfiguration(**self.settings)).tls.current().wrap_bio(up, down, server_side=True),
        ]
        try:
            for end in ends * 2:
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
        except ssl.SSLError:
            return False
        return all(end.getpeercert() for end in ends)


@pytest.fixture
def ca():
    return ClusterCa.decode(ClusterCa.create().encode(), "host1.join")


@pytest.fixture
def machine(tmp_path, ca):
    return Machine(tmp_path / "certs", ca)


def test_only_the_clusters_clients_connect(machine, ca):
    with ca.client_settings() as own, ClusterCa.create().client_settings() as foreign:
        assert machine.serves(own)
        assert not machine.serves(own, "host2")
        assert not machine.serves(own | {"tlsClientAuthentication": False})
        assert not machine.serves(foreign | {"tlsTrustStore": str(machine.path / "ca.crt")})


def test_files_are_private_and_lack_the_key_of_the_ca(machine, ca):
    assert {each.stat().st_mode & 0o77 for each in [machine.path, *machine.path.iterdir()]} == {0}
    secret = ca.encode().splitlines()[2]
    assert secret not in repr(ca) + repr(machine.files())


def test_a_restart_keeps_a_fresh_certificate_unless_the_address_changed(machine, ca):
    assert machine.files() == Machine(machine.path, ca).files()
    assert Machine(machine.path, ca, "fd00::2").serves(machine.settings, "fd00::2")


def test_the_certificate_covers_every_advertised_name(machine, ca):
    given = {
        "broker.listeners": "A://:1, B://:2,C://inner:3,D://0.0.0.0:4",
        "broker.advertised.listeners": "a://kafka.example.test:1,B://[fd00::7]:2",
    }
    names = advertised_names(secure_settings(machine.path, "host1", given, broker=True), "own")
    assert names == ["kafka.example.test", "fd00::7", "inner", "own"]
    restarted = Machine(machine.path, ca, names=names)
    assert all(restarted.serves(machine.settings, name) for name in ["host1", *names])


@pytest.mark.parametrize("days", [59, -400])
def test_an_aging_or_expired_certificate_is_renewed(machine, ca, days):
    old = ca.issue_node("host1", days)
    write_secret(machine.path / "tls.key", old.key + old.chain)
    assert old.key not in Machine(machine.path, ca).files()["tls.key"]
    assert machine.serves(machine.settings)


@pytest.mark.parametrize("name", ["ca.crt", "tls.crt", "tls.key"])
def test_a_damaged_file_is_replaced(machine, name):
    (machine.path / name).write_bytes(machine.files()[name][:100])
    machine.certificates.refresh()
    assert machine.serves(machine.settings)


def test_a_full_disk_postpones_the_renewal(machine, ca, monkeypatch, caplog):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    old = ca.issue_node("host1", 10)
    write_secret(machine.path / "tls.key", old.key + old.chain)
    monkeypatch.setattr("bookkeeper.security.secret_files.write_secret", full)
    assert Machine(machine.path, ca).serves(machine.settings)
    assert "cannot renew" in caplog.text


def test_machines_switch_to_a_new_ca_in_any_order(tmp_path, ca):
    machines = [Machine(tmp_path / name, ca) for name in "abc"]
    machines[0].carry(ca.successor())
    machines[1].carry(ca.successor())  # from a second run of the command
    assert all(server.serves(client.settings) for server in machines for client in machines)


def test_an_empty_disk_does_not_bring_the_old_ca_back(tmp_path, machine, ca):
    assert not Machine(tmp_path / "empty", ca.successor()).serves(machine.settings)


def test_a_running_node_refuses_another_clusters_file(machine):
    before = machine.files()
    with pytest.raises(ConfigurationError, match="unrelated CA"):
        machine.carry(ClusterCa.create())
    assert machine.files() == before


async def test_the_old_ca_is_dropped_on_request_and_reported_after_the_restart(tmp_path, machine, ca, monkeypatch):
    monkeypatch.setattr(certificates, "CHECK_SECONDS", 0.01)
    retired, new, restarts = Machine(tmp_path / "retired", ca), ca.successor(), []
    driver = open_driver("memory://certificates", RealRuntime())
    await driver.open(create=True)
    await driver.admin.init_new_cluster()

    async def restart():
        restarts.append((machine.serves(retired.settings), (await read_ca_statuses(driver))["host1"].exclusive))
        if len(restarts) == 1:
            raise OSError("the first attempt fails")

    async def reported(status):
        async with asyncio.timeout(60):
            while await read_ca_statuses(driver) != {"host1": status}:
                await asyncio.sleep(0.01)

    task = asyncio.create_task(machine.certificates.keep("host1", lambda: nullcontext(driver), restart))
    try:
        await reported(CaStatus(ca.fingerprint, True))
        machine.ca = new
        await reported(CaStatus(new.fingerprint, False))
        assert machine.serves(retired.settings)
        await request_exclusive(driver, new.fingerprint)
        await reported(CaStatus(new.fingerprint, True))
    finally:
        task.cancel()
        await asyncio.wait([task])
        await driver.close()
    assert restarts == [(False, False)] * 2
    assert not Machine(machine.path, new).serves(retired.settings)
    with pytest.raises(ConfigurationError, match="was replaced"):
        Machine(machine.path, ca)


def test_a_damaged_ca_is_refused_without_showing_it(ca):
    key, _, _ = ca.encode().partition("-----BEGIN CERT")
    for damaged in ("", key, ca.encode()[:-50], key + ClusterCa.create().pem.decode()):
        with pytest.raises(ConfigurationError, match=r"^the CA in x\.join is damaged: copy the file again$"):
            ClusterCa.decode(damaged, "x.join")


def test_a_secret_is_neither_overwritten_nor_accepted_when_readable_by_others(tmp_path):
    write_secret(path := tmp_path / "secret", b"first")
    with pytest.raises(FileExistsError):
        write_secret(path, b"second", replace=False)
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"first"]
    require_private(path, "join file")
    path.chmod(0o644)
    with pytest.raises(ConfigurationError, match="chmod 600"):
        require_private(path, "join file")


def test_explicit_settings_override_the_directory():
    config = ServerConfiguration.from_mapping({"certsDir": "/c", "etcdTls": "false", "tlsTrustStore": "/ca"})
    assert (config.tlsRequired, config.httpServerTlsEnable) == (True, True)
    for each in (config, config.client_settings()):
        assert (each.etcdCaFile, each.tlsTrustStore, each.zkTlsKeyStore) == (None, "/ca", "/c/tls.key")


def test_the_directory_serves_a_brokers_tls_listeners():
    options = BrokerConfiguration.from_mapping({"listeners": "SSL://:1"}, certs_dir="/c").tls_options()
    assert (options.key_store, options.certificate, options.trust_store) == ("/c/tls.key", "/c/tls.crt", "/c/ca.crt")
    assert BrokerConfiguration.from_mapping({}, certs_dir="/c").ssl_keystore_location is None


def test_a_secure_broker_advertises_the_address_of_its_certificate(tmp_path):
    given = {"broker.listeners": "SASL_SSL://[::]:1,SSL://[::1]:2", "broker.authorizer.class.name": ""}
    settings = secure_settings(tmp_path, "fd00::2", given, broker=True)
    assert settings["broker.advertised.listeners"] == "SASL_SSL://[fd00::2]:1,SSL://[::1]:2"
    assert settings["broker.authorizer.class.name"] == "StandardAuthorizer"


@pytest.mark.parametrize("key", ["certsDir", "profileFile"])
def test_settings_that_defeat_the_defaults_are_refused(tmp_path, key):
    with pytest.raises(ConfigurationError, match=key):
        secure_settings(tmp_path, "host1", {key: ":1"}, broker=True)


@pytest.mark.parametrize("key", ["httpServerTlsClientAuthentication", "httpServerTlsEnable"])
def test_with_a_join_file_a_token_alone_admits_nobody(tmp_path, key):
    given = {"httpServerReadOnlyTokenPath": "read.token", "httpServerHost": "0.0.0.0", key: "false"}
    config = ServerConfiguration.from_mapping(secure_settings(tmp_path, "host1", given, broker=False))
    assert config.httpServerTlsEnable
    assert config.httpServerTlsClientAuthentication


def test_a_client_that_keeps_the_first_ca_trusts_four_successors(machine, ca, tmp_path):
    write_secret(first := tmp_path / "first.crt", ca.pem)
    for is_trusted in (True, True, True, True, False):
        machine.carry(machine.ca.successor())
        assert machine.serves(machine.settings | {"tlsTrustStore": str(first)}) == is_trusted


async def test_dropping_a_ca_ends_open_http_connections(machine, ca):
    """The status address belongs to the node's own process, which a replacement does not restart."""

    async def metrics(_):
        return text("data")

    async def scrape():
        server.tls._checked_at -= 1
        server.look()
        writer.write(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await reader.readuntil(b"data")

    server = secured_server(RealRuntime(), ServerConfiguration(**machine.settings), "127.0.0.1", {"/metrics": metrics})
    await server.start("127.0.0.1", 0)
    context = ClientSecurity(ClientConfiguration(**machine.settings)).tls.current()
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=context)
    try:
        await scrape()
        machine.carry(ca.successor())
        await scrape()
        write_secret(machine.path / "ca.crt", machine.ca.pem)
        with pytest.raises((asyncio.IncompleteReadError, OSError)):
            await scrape()
    finally:
        writer.close()
        await server.close()
