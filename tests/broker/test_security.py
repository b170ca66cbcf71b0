"""TLS, client certificates and SASL, with real clients."""

import asyncio
import ssl
import subprocess

import aiokafka
import confluent_kafka as ck
import pytest

from bookkeeper import sync
from bookkeeper.broker import BrokerConfiguration
from bookkeeper.broker.errors import Code
from bookkeeper.errors import ConfigurationError
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.testing import EmbeddedCluster
from tests.simulator.workloads.broker.client import KafkaClient
from tests.support.certificates import Pki
from tests.support.waiting import wait_until

from . import java

USER, PASSWORD = "al,ice", "p\u00e4ss=#word"


class Secured:
    def __init__(self, directory):
        self.pki, self.users = Pki(directory), directory / "users"
        self.users.write_bytes(f"\ufeff# saved on Windows\r\n\r\n{USER} = {PASSWORD}\r\n".encode())
        self.ports = {name: free_port() for name in ("SSL", "SASL_SSL", "SASL_PLAINTEXT")}
        identity, self.client = self.pki.issue("broker"), self.pki.issue("client")
        self.settings = {
            "listeners": ",".join(f"{name}://127.0.0.1:{port}" for name, port in self.ports.items()),
            "ssl.keystore.location": identity.pkcs12,
            "ssl.keystore.password": identity.password,
            "ssl.truststore.location": self.pki.ca,
            "ssl.client.auth": "required",
            "sasl.users.file": str(self.users),
        }

    def produce(self, protocol, mechanism=None, user=USER, password=PASSWORD, identity=None):
        """Return "stored", or the first error that librdkafka reports."""
        outcomes, identity = [], self.client if identity is None else identity
        settings = {"bootstrap.servers": f"127.0.0.1:{self.ports[protocol]}", "security.protocol": protocol}
        if protocol.endswith("SSL"):
            settings["ssl.ca.location"] = self.pki.ca
        if protocol.endswith("SSL") and identity:
            settings |= {"ssl.key.location": identity.key, "ssl.certificate.location": identity.certificate}
        if mechanism:
            settings |= {"sasl.mechanism": mechanism, "sasl.username": user, "sasl.password": password}
        producer = ck.Producer(settings | {"error_cb": lambda error: outcomes.append(error.str())})
        producer.produce("t", b"value", on_delivery=lambda error, _: outcomes.append(str(error or "stored")))
        wait_until(lambda: producer.poll(0.05) and outcomes, "an outcome")
        producer.purge()
        return outcomes[0]


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    found = Secured(tmp_path_factory.mktemp("secured"))
    with EmbeddedCluster(1, brokers=1, broker_settings=found.settings):
        yield found


@pytest.mark.parametrize(
    ("protocol", "mechanism"),
    [("SSL", None), ("SASL_SSL", "PLAIN"), ("SASL_SSL", "SCRAM-SHA-512"), ("SASL_PLAINTEXT", "SCRAM-SHA-256")],
)
def test_valid_credentials_are_accepted_and_others_are_not(secured, protocol, mechanism):
    assert secured.produce(protocol, mechanism) == "stored"
    for wrong in ({"password": "wrong"}, {"user": "nobody"}) if mechanism else ():
        assert "invalid user name or password" in secured.produce(protocol, mechanism, **wrong)


def test_a_missing_or_untrusted_client_certificate_is_refused(secured, tmp_path):
    for identity in (False, Pki(tmp_path).issue("stranger")):
        assert secured.produce("SSL", identity=identity) != "stored"


def test_plain_is_not_offered_without_tls_and_users_are_reloaded(secured):
    assert "SCRAM-SHA-256,SCRAM-SHA-512" in secured.produce("SASL_PLAINTEXT", "PLAIN")
    with secured.users.open("a") as users:
        users.write("bob=new\n")
    assert secured.produce("SASL_PLAINTEXT", "SCRAM-SHA-512", "bob", "new") == "stored"


async def test_aiokafka_reads_a_large_record_through_tls_and_scram(secured):
    context = ssl.create_default_context(cafile=secured.pki.ca)
    context.load_cert_chain(secured.client.combined)
    settings = {
        "bootstrap_servers": f"127.0.0.1:{secured.ports['SASL_SSL']}",
        "security_protocol": "SASL_SSL",
        "ssl_context": context,
        "sasl_mechanism": "SCRAM-SHA-256",
        "sasl_plain_username": USER,
        "sasl_plain_password": PASSWORD,
    }
    async with aiokafka.AIOKafkaProducer(**settings) as producer:
        await producer.send_and_wait("large", bytes(900_000))
    async with aiokafka.AIOKafkaConsumer("large", auto_offset_reset="earliest", **settings) as consumer:
        assert (await consumer.getone()).value == bytes(900_000)


async def test_nothing_is_served_before_authentication(secured):
    client, address = KafkaClient(RealRuntime(), []), ("127.0.0.1", secured.ports["SASL_PLAINTEXT"])
    with pytest.raises(ConnectionError):
        await client.call(address, "Metadata", topics=None)
    with pytest.raises(ConnectionError):
        await client.call(address, "SaslAuthenticate", auth_bytes=bytes(100_000))
    assert (await client.call(address, "SaslAuthenticate"))["error_code"] == Code.ILLEGAL_SASL_STATE
    connection = await client.new_connection(address)
    connection.send("SaslHandshake", mechanism="SCRAM-SHA-256")
    connection.send("SaslAuthenticate", auth_bytes=b"n,,n=bob,r=nonce")  # only the first of its two steps
    with pytest.raises(ConnectionError):
        await connection.send("Metadata", topics=None)
    client.reset()
    await asyncio.sleep(0)


@pytest.mark.interop
@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-512"])
def test_java_authenticates(secured, tmp_path, mechanism):
    module = "plain.PlainLoginModule" if mechanism == "PLAIN" else "scram.ScramLoginModule"
    password = PASSWORD.replace("\u00e4", "\\u00e4")
    (tmp_path / "client").write_text(
        f"security.protocol=SASL_SSL\nsasl.mechanism={mechanism}\n"
        f"ssl.truststore.type=PEM\nssl.truststore.location={secured.pki.ca}\nssl.keystore.type=PKCS12\n"
        f"ssl.keystore.location={secured.client.pkcs12}\nssl.keystore.password={secured.client.password}\n"
        f'sasl.jaas.config=org.apache.kafka.common.security.{module} required username="{USER}" password="{password}";'
    )
    options = "--bootstrap-server", f"127.0.0.1:{secured.ports['SASL_SSL']}", "--command-config", tmp_path / "client"
    command = java.command("TopicCommand", *options, "--create", "--topic", mechanism)
    assert "Created" in subprocess.check_output(command, text=True, timeout=600)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"listeners": "SSL://:1"}, "needs ssl.keystore.location"),
        (
            {"listeners": "SASL_PLAINTEXT://:1", "sasl.users.file": "x", "sasl.enabled.mechanisms": "PLAIN"},
            "without TLS",
        ),
        ({"sasl.users.file": "x"}, "no listener uses SASL"),
        ({"ssl.client.auth": "required"}, "no listener uses SSL"),
        ({"authorizer.class.name": "x"}, "not supported"),
        ({"ssl.client.auht": "required"}, "did you mean ssl.client.auth"),
        ({"sasl.enabled.mechanisms": "GSSAPI"}, "GSSAPI is not supported"),
        ({"listeners": "INTERNAL://:1"}, "no security protocol"),
        ({"listeners": "localhost:9092"}, "NAME://HOST:PORT"),
        ({"advertised.listeners": "PLAINTEXT://0.0.0.0:1"}, "clients can connect to"),
        ({"num.partitions": "0"}, "num.partitions"),
    ],
)
def test_unsafe_or_invalid_settings_are_refused(settings, problem):
    with pytest.raises(ConfigurationError, match=problem):
        BrokerConfiguration.from_mapping(settings)


def test_the_default_listener_is_on_loopback():
    assert [(each.host, each.port) for each in BrokerConfiguration().bound()] == [("127.0.0.1", 9092)]


@pytest.mark.parametrize("protocol", ["SSL", "SASL_PLAINTEXT"])
def test_doctor_reaches_a_secured_broker_without_credentials(secured, protocol):
    settings = secured.settings | {"listeners": f"{protocol}://127.0.0.1:{free_port()}"}
    unused = "sasl." if protocol == "SSL" else "ssl."
    settings = {key: value for key, value in settings.items() if not key.startswith(unused)}
    with EmbeddedCluster(1, brokers=1, broker_settings=settings) as cluster, sync.connect(cluster.uri) as bk:
        with sync.open_namespace("/streams", client=bk) as namespace:
            namespace.topics.create("t")
        with sync.Admin(bk) as admin:
            assert not {"broker-unreachable", "streams-unchecked"} & {each.name for each in admin.diagnose().findings}
