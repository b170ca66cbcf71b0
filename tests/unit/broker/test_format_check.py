"""Kafka's features need the current format level, and older brokers are kept out (spec broker §2.7, §6.4)."""

from contextlib import asynccontextmanager

import pytest

import bookkeeper
from bookkeeper.administration.backup.namespaces import read_namespace
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.errors import ConfigurationError
from bookkeeper.metadata.cluster_state.format_level import read_format_level
from bookkeeper.streams import format_check
from bookkeeper.topics.errors import OldBrokerError
from bookkeeper.topics.members import read_brokers
from tests.support.formats import set_format_level, store_lists_whole

from .rig import simulated
from .test_lists import acl, new_namespace

LISTENER = BrokerConfiguration.from_mapping({"listeners": "PLAINTEXT://127.0.0.1:0"})


async def start_and_stop_broker(ns):
    async with Broker(ns, LISTENER):
        pass


CHANGES = {
    "start a broker": start_and_stop_broker,
    "create a topic": lambda ns: ns.topics.create("new"),
    "configure a topic": lambda ns: ns.topics.alter("t", configs={"retention.ms": "5"}),
    "add partitions": lambda ns: ns.topics.alter("t", partitions=2),
    "delete a topic": lambda ns: ns.topics.delete("t"),
    "add an ACL": lambda ns: ns.acls.add([acl(1)]),
    "set a password": lambda ns: ns.users.set_password("alice", b"secret"),
}


@pytest.fixture
async def client(tmp_path):
    async with new_namespace(tmp_path / "meta.db") as namespace:
        yield namespace.client


@asynccontextmanager
async def opened(client, path="/ns"):
    """Open a namespace that has not checked the format level yet."""
    async with bookkeeper.open_namespace(path, client=client, create=True) as namespace:
        yield namespace


async def level_of(client):
    store = client.context.driver
    return await read_format_level(store.tree, await store.cluster_directory())


async def postpone_the_upgrade(client, level):
    async with opened(client) as ns:
        await ns.topics.create("t")
        if level == 0:
            await store_lists_whole(ns)
    await set_format_level(client, level)


@pytest.mark.parametrize("level", [0, 2])
@pytest.mark.parametrize("change", CHANGES)
async def test_a_change_is_refused_without_a_trace_until_the_upgrade(client, change, level):
    await postpone_the_upgrade(client, level)
    async with opened(client) as ns:
        before = await read_namespace(ns.context.tree, ns.path)
        with pytest.raises(ConfigurationError, match="run `bookkeeper metadata upgrade`"):
            await CHANGES[change](ns)
        assert await read_namespace(ns.context.tree, ns.path) == before
        assert [topic.name for topic in await ns.topics.list()] == ["t"]
        await bookkeeper.Admin(client).cluster.upgrade()
        await CHANGES[change](ns)


async def test_a_cluster_without_a_level_and_without_topics_gets_the_level_when_it_needs_it(client):
    await set_format_level(client, 0)
    async with opened(client) as ns:
        await ns.create("stream")
        await ns.maintain()
        assert await level_of(client) == 0
        await ns.topics.create("t")
    assert await level_of(client) == 3


async def test_the_topics_of_another_namespace_need_the_upgrade_too(client):
    await postpone_the_upgrade(client, 0)
    async with opened(client, "/other") as other:
        with pytest.raises(ConfigurationError, match="metadata upgrade"):
            await other.topics.create("t")
    assert await level_of(client) == 0


async def test_the_first_topic_of_a_concurrent_client_is_not_taken_for_an_old_one(client, monkeypatch):
    async def overtaken(tree, search=format_check.find_namespaces):
        monkeypatch.undo()
        async with opened(client) as other:
            await other.topics.create("first")
        return await search(tree)

    await set_format_level(client, 0)
    monkeypatch.setattr(format_check, "find_namespaces", overtaken)
    async with opened(client) as ns:
        await ns.topics.create("second")
        assert [topic.name for topic in await ns.topics.list()] == ["first", "second"]


@simulated()
async def test_brokers_keep_older_ones_out_and_skip_the_records_that_do_so(k):
    directory = f"{k.ns.path}/.kafka/brokers"
    assert "this-namespace-needs-a-release-after-0.6.0" in (await k.ns.context.tree.children(directory)).names
    for release in "0.2.0", "0.3.0", "0.4.0", "0.5.0":
        await k.ns.context.tree.make(f"{directory}/this-namespace-needs-a-release-after-{release}")
    await k.restart()
    assert [(node.id, node.level) for node in (await read_brokers(k.ns)).values()] == [(1, 5)]


async def test_a_running_broker_of_release_0_6_0_prevents_the_upgrade_and_a_start(client):
    await postpone_the_upgrade(client, 2)
    async with opened(client) as ns:
        await ns.context.tree.make(path := "/ns/.kafka/brokers/broker-1-0000000000")
        await ns.context.tree.write(path, b'{"v": 1, "id": 9, "endpoints": {"PLAINTEXT": ["k9", 9092]}, "level": 4}')
        with pytest.raises(OldBrokerError, match="stop k9:9092"):
            await bookkeeper.Admin(client).cluster.upgrade()
        assert await level_of(client) == 2
        await set_format_level(client, 3)
        with pytest.raises(OldBrokerError, match="stop k9:9092"):
            await start_and_stop_broker(ns)
