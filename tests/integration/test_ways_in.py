"""One profile opens every tool of a secure node, with no more rights than its role has."""

import asyncio
import contextlib
import json
import re
import socket
import ssl
import urllib.error
import urllib.request

import pytest

import bookkeeper
from bookkeeper import BookKeeperError
from tests.chaos.process import Process, until
from tests.support.browser import chromium
from tests.support.joined import COMMAND, joined_cluster

from .test_secure_cluster import profile, refused

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ALONE = "--bookies", 3, "--set", "allowTooFewMachines=true"


async def findings(cluster, *how):
    done = await cluster.run("doctor", "--json", "--lag", 1, *how, check=False)
    assert done.stdout.startswith("{"), done.stdout
    return done.returncode, {each["name"]: each["what"] for each in json.loads(done.stdout)["findings"]}


async def use_everything(namespace):
    async with namespace.client.create_ledger() as ledger:
        await ledger.append(b"entry")
    await (await namespace.client.open_ledger(ledger.id, recover=True)).close()
    await namespace.client.delete_ledger(ledger.id)
    async with namespace.open_writer("team/events", create=True) as writer:
        await writer.append(b"first")
        await writer.roll()
        position = await writer.append(b"second")
    await namespace.subscriptions("team/events").commit("audit", position)
    await namespace.truncate("team/events", position)
    await namespace.rename("team/events", "renamed")
    assert (await namespace.last("renamed")).payload == b"second"
    await namespace.delete("renamed")
    for name in "orders", "drafts":
        await namespace.topics.create(name, 2, configs={"retention.ms": "86400000"})
    async with namespace.topics.open_producer("orders") as producer:
        await producer.send(b"order")
    assert [each.value async for each in namespace.topics.read("orders", "earliest")] == [b"order"]
    await namespace.topics.alter("drafts", partitions=3)
    await namespace.topics.create("compacted", configs={"cleanup.policy": "compact"})
    await namespace.topics.delete("drafts")


async def use_kafka_profile(path):
    import aiokafka
    import kafka

    async with aiokafka.AIOKafkaProducer(**bookkeeper.kafka_arguments(path)) as producer:
        await producer.send_and_wait("orders", b"aiokafka")

    def consume():
        options = {"group_id": "billing", "auto_offset_reset": "earliest", "enable_auto_commit": False}
        with contextlib.closing(
            kafka.KafkaConsumer("orders", **options, **bookkeeper.kafka_arguments(path))
        ) as consumer:
            values = {next(consumer).value, next(consumer).value}
            consumer.commit()
        return values

    assert await asyncio.to_thread(consume) == {b"order", b"aiokafka"}


def fetch(browser, url):
    try:
        with browser.open(url, timeout=60) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


async def check_console(cluster, role):
    console = Process(cluster.root / f"console-{role}.log")
    console.spawn(
        *COMMAND, "console", "--port", 0, "--interval", 1, BOOKKEEPER_PROFILE=f"{cluster.root}/{role}.profile"
    )
    try:
        await until(lambda: "console=" in console.output(), "the console's address")
        address, root = re.search(r"console=((http://127.0.0.1:\d+/)\?secret=\S+)", console.output()).groups()
        own, other = (urllib.request.build_opener(urllib.request.HTTPCookieProcessor()) for _ in range(2))

        async def get(browser, url):
            return await asyncio.to_thread(fetch, browser, url)

        assert (await get(own, f"{root}api/cluster"))[0] == (await get(own, f"{root}?secret=guess"))[0] == 403
        assert (await get(own, address))[0] == (await get(own, address))[0] == 200
        assert (await get(other, address))[0] == (await get(other, f"{root}api/cluster"))[0] == 403
        assert (await get(other, re.search(r"another browser, open (\S+)", console.output())[1]))[0] == 200

        async def has_charts():
            view = json.loads((await get(own, f"{root}api/cluster"))[1])
            measured = [each for each in view["bookies"] if "adds" in each["traffic"]]
            assert not {"incomplete", "streams-unchecked"} & {each["name"] for each in view["findings"]}, view
            return len(measured) == 3 and view["status"]["scan_age"] is not None

        await until(has_charts, "the metrics of all bookies", interval=0.5)
        view, (machine,) = json.loads((await get(other, f"{root}api/machines"))[1]), cluster.machines
        assert [(each["name"], len(each["bookies"])) for each in view["machines"]] == [(machine.host, 3)]
        assert view["voters"] == [{"address": f"{machine.host}:{cluster.etcd_port}", "error": None}]
        assert view["brokers"]["value"][0]["listeners"] == [f"SASL_SSL://{machine.host}:{machine.broker_port}"]
        assert (await get(own, f"{root}api/topic?name=orders"))[0] == 200
    finally:
        await console.stop()


async def test_a_writer_uses_all_data_and_a_reader_every_tool(tmp_path, caplog):
    async with joined_cluster(tmp_path, 1, "--broker", *ALONE) as cluster:
        for role in "write", "read":
            await profile(cluster, "create", role, "--role", role)
        await profile(cluster, "create", "shop", "--kafka", "--read=orders", "--write=orders", "--group=billing")
        async with bookkeeper.open_namespace("/streams", create=True, profile=tmp_path / "write.profile") as namespace:
            await use_everything(namespace)
            assert "has the role write" not in caplog.text, "not even in the background"
            forbidden = (
                namespace.users.set_password("mine", b"secret"),
                namespace.users.list(),
                namespace.acls.list(),
                bookkeeper.open_namespace("/own", create=True, client=namespace.client),
            )
            *refusals, created = await asyncio.gather(*forbidden, namespace.create("beside"), return_exceptions=True)
            for each in refusals:
                assert isinstance(each, BookKeeperError)
                assert "the profile write has the role write" in str(each)
            if isinstance(created, Exception):
                raise created  # a refusal must fail no other call of its batch
            await use_kafka_profile(tmp_path / "shop.librdkafka.json")
            for words in ("stream", "maintain"), ("topic", "info", "orders"):
                assert "so it cannot" not in (await cluster.run(*words, "--profile", "write.profile")).stdout
            await refused(cluster.run("topic", "list", "--profile=shop.librdkafka.json", check=False), "Kafka profile")
            async with namespace.topics.open_producer("orders") as producer:
                await producer.send(b"unread")
                await producer.send(b"unread")
        await refused(cluster.run("metadata", "backup", "b", "--profile=write.profile", check=False), "role write")
        for role in "read", "write":
            code, found = await findings(cluster, "--profile", f"{role}.profile")
            assert (code, "consumer-lag" in found, "not-permitted" in found) == (1, True, role == "write"), found
            await check_console(cluster, role)


@pytest.mark.long
async def test_a_browser_signs_in_with_the_secret_and_loses_its_data_when_the_profile_is_revoked(tmp_path):
    async with joined_cluster(tmp_path, 1, *ALONE) as cluster, chromium(tmp_path / "browser") as browser:
        for role in "write", "read":
            await profile(cluster, "create", role, "--role", role)
        async with bookkeeper.open_namespace("/streams", create=True, profile=tmp_path / "write.profile") as namespace:
            await namespace.topics.create("orders", 1)
            async with namespace.topics.open_producer("orders") as producer:
                await producer.send(b"confidential")
        console = Process(tmp_path / "console.log")
        console.spawn(*COMMAND, "console", "--port", 0, "--interval", 1, "--profile", tmp_path / "read.profile")
        try:
            await until(lambda: "console=" in console.output(), "the console's address")
            address, root = re.search(r"console=((http://127.0.0.1:\d+/)\?secret=\S+)", console.output()).groups()
            await browser.open(f"{root}#topics")
            await browser.shows("No access", "Open the newest address")
            await browser.open(address)
            await browser.shows("3 of 3")
            assert await browser.run("return [location.href, document.cookie]") == [root, ""]
            await browser.command("/cookie", "DELETE")
            await browser.open(address)
            await browser.shows("open the newest address")
            await browser.open(re.search(r"another browser, open (\S+)", console.output())[1])
            await browser.click("Topics")
            await browser.shows_rows("Topics", lambda rows: rows[0]["Records"] == "1")
            await browser.click("orders")
            await browser.shows("confidential")

            await profile(cluster, "revoke", "read")
            await browser.shows("No access", "profile read was revoked")
            assert "confidential" not in await browser.text()
            await browser.click("Topics")
            await browser.shows("No access")
            assert "orders" not in await browser.text()
            assert await browser.errors() == []
        finally:
            await console.stop()


@pytest.mark.long
async def test_a_taken_gateway_port_is_reported_and_a_token_alone_admits_nobody(tmp_path):
    (token := tmp_path / "read.token").write_text("0123456789abcdef")
    settings = (
        f"httpServerReadOnlyTokenPath={token}",
        "httpServerTlsClientAuthentication=false",
        "httpServerHost=0.0.0.0",
    )
    async with joined_cluster(tmp_path, 1, start=False) as cluster:
        (machine,), port = cluster.machines, cluster.etcd_port + 2

        def page(path, *, has_certificate=True):
            context = ssl.create_default_context(cafile=machine.directory / "certs/ca.crt")
            if has_certificate:
                context.load_cert_chain(machine.directory / "certs/tls.crt", machine.directory / "certs/tls.key")
            browser = urllib.request.build_opener(urllib.request.HTTPSHandler(context=context))
            browser.addheaders = [("authorization", f"Bearer {token.read_text()}")]
            return fetch(browser, f"https://127.0.0.1:{machine.status_port}{path}")

        await cluster.create()
        with socket.create_server((machine.host, port)):
            machine.start(*(word for each in settings for word in ("--set", each)))
            await machine.ready()
            await until(lambda: page("/ready")[0] == 200, "the node to be ready", interval=0.5)
            assert f"until port {port} is free" in page("/ready")[1].decode()
            assert b'gateway_up{process="node"} 0' in page("/metrics")[1]
            _, found = await findings(cluster, "--conf", machine.conf)
            assert f"{machine.host}:{port}" in found["gateway-down"]
            assert page("/metrics", has_certificate=False)[0] == 403
        await until(lambda: page("/ready") == (200, b"OK\n"), "the gateway to take its port", interval=0.5)
        await machine.stop()
        await cluster.start(machine)
        assert "gateway-down" not in (await findings(cluster, "--conf", machine.conf))[1]
