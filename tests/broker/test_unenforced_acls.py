"""A broker without an authorizer never serves a namespace that has ACLs, and its metrics need credentials."""

import asyncio

import confluent_kafka as ck
import pytest

import bookkeeper
from bookkeeper.broker import Broker, BrokerConfiguration, metrics
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import ConfigurationError
from bookkeeper.runtime.ports import free_port
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.acls import Acl, Acls, Operation, Permission, ResourceType
from bookkeeper.topics.members import read_brokers
from bookkeeper.web import security
from tests.chaos.process import Process, until
from tests.support.joined import COMMAND
from tests.support.monitored import fetch

DENIAL = Acl("User:*", Operation.ALL, ResourceType.TOPIC, "payroll", permission_type=Permission.DENY)
LISTENER = {"listeners": "PLAINTEXT://127.0.0.1:0"}


@pytest.fixture
def uri():
    with EmbeddedCluster(3) as cluster:
        yield cluster.uri


@pytest.fixture
async def namespace(uri):
    async with (
        bookkeeper.connect(uri) as client,
        bookkeeper.open_namespace("/streams", client=client, create=True) as n,
    ):
        yield n


def outcome(producer):
    errors = []
    producer.produce("payroll", b"salary", on_delivery=lambda error, _: errors.append(error))
    producer.flush(120)
    return errors[0].name() if errors[0] else "stored"


async def test_it_denies_open_connections_once_an_acl_appears_and_does_not_start_again(namespace):
    """An earlier release, or a restore, stores ACLs whatever the brokers do."""
    config = BrokerConfiguration.from_mapping(LISTENER)
    async with Broker(namespace, config) as broker:
        producer = ck.Producer({"bootstrap.servers": broker.bootstrap_servers, "log_level": 0})
        assert await asyncio.to_thread(outcome, producer) == "stored"
        await Acls(namespace).add([DENIAL])
        await until(broker.authorizer.unenforced.is_set, "the broker to see the ACL")
        assert await asyncio.to_thread(outcome, producer) == "TOPIC_AUTHORIZATION_FAILED"
    accepting = BrokerConfiguration.from_mapping(LISTENER | {"allowUnauthenticatedAccess": True})
    for each in config, accepting:
        with pytest.raises(ConfigurationError, match=r"has ACLs.* set authorizer\.class\.name"):
            await Broker(namespace, each).start()
    await namespace.acls.remove([DENIAL])
    async with Broker(namespace, config):
        pass


async def test_the_command_leaves_the_partitions_to_other_brokers(uri, namespace, tmp_path):
    process = Process(tmp_path / "broker.log")
    process.spawn(*COMMAND, "broker", "--uri", uri, "--port", free_port())
    try:
        await until(lambda: "bootstrap.servers" in process.output() or not process.running, "the broker")
        await Acls(namespace).add([DENIAL])
        assert await process.exit_code() == 2
    finally:
        await process.kill()
    assert "error: the namespace has ACLs" in process.output()
    assert not await read_brokers(namespace)


async def test_beyond_loopback_the_metrics_need_a_token_and_the_probes_do_not(namespace, tmp_path, monkeypatch):
    monkeypatch.setattr(security, "is_loopback", lambda _: False)
    (path := tmp_path / "read.token").write_text(token := "0123456789abcdef")
    config = BrokerConfiguration.from_mapping(LISTENER | {"metrics.address": "127.0.0.1:0"})
    settings = ServerConfiguration(httpServerReadOnlyTokenPath=str(path))
    async with Broker(namespace, config) as broker, metrics.serve_metrics(broker, settings) as address:
        statuses = [(await fetch(f"http://{address}/{page}")).status for page in ("ready", "heartbeat", "metrics")]
        assert statuses == [200, 200, 401]
        assert (await fetch(f"http://{address}/metrics", token=token)).status == 200
