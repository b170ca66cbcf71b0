"""Topics, groups and lag in the commands, `doctor`, the console and backups."""

import json
from contextlib import asynccontextmanager, closing

import confluent_kafka as ck
import pytest
from confluent_kafka.admin import AdminClient
from typer.testing import CliRunner

import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.config import ServerConfiguration
from bookkeeper.console.service import ConsoleOptions, serve_console
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.testing import EmbeddedCluster
from tests.support.browser import chromium
from tests.support.monitored import fetch, view
from tests.support.waiting import wait_until

from .test_python_clients import confluent_consumer, poll, result, send

GROUP = '"><img src=x class=injected>[bold]\x1b'


def command(uri, *words, code=0):
    done = CliRunner().invoke(app, list(map(str, words)), env={"BOOKKEEPER_URI": uri}, catch_exceptions=False)
    assert done.exit_code == code, done.output
    return json.loads(done.stdout) if "--json" in words else done.output


def findings(uri, *words):
    done = CliRunner().invoke(app, ["doctor", "--json", *words], env={"BOOKKEEPER_URI": uri}, catch_exceptions=False)
    return {each["name"]: (each["severity"], each["what"]) for each in json.loads(done.stdout)["findings"]}


def fall_behind(cluster, topic):
    """Return a member of `GROUP` that has committed 2 of the 5 records of partition 0, and nothing in partition 1."""
    command(cluster.uri, "topic", "create", topic, "--partitions", 2)
    assert send(cluster.bootstrap_servers, topic, [(b"k", b"v", [], 0)] * 5) == list(range(5))
    consumer = confluent_consumer(cluster.bootstrap_servers, GROUP, **{"enable.auto.commit": False})
    consumer.subscribe([topic])
    poll(consumer, 5)
    consumer.commit(offsets=[ck.TopicPartition(topic, 0, 2)], asynchronous=False)
    wait_until(lambda: [each["lag"] for each in command(cluster.uri, "group", "list", "--json")] == [3], "the lag")
    return consumer


@pytest.fixture(scope="module")
def behind(cluster):
    with closing(fall_behind(cluster, "orders")):
        yield cluster.uri


@asynccontextmanager
async def console(uri):
    config = ServerConfiguration.from_mapping({"metadataServiceUri": uri})
    async with serve_console(RealRuntime(), config, ConsoleOptions(port=0, interval=0.5)) as url:
        yield url


def test_a_topic_from_creation_to_deletion(cluster, servers):
    uri = cluster.uri
    assert "not compacted" not in command(uri, "topic", "create", "t", "--config", "cleanup.policy=compact")
    assert "already exists" in command(uri, "topic", "create", "t", code=1)
    assert "1 partition" in command(uri, "topic", "create", "t", "--partitions", 2, "--exist-ok")
    assert "topics-compacted" not in findings(uri)
    assert "no topic" in command(uri, "topic", "enable-compaction")
    command(uri, "topic", "alter", "t", "--partitions", 3, "--reset", "cleanup.policy", "--config", "retention.ms=9000")
    assert send(servers, "t", [(b"k", b"v", [], 0)]) == [0]
    wait_until(
        lambda: "t has at most 1 record in 3 partitions; retention.ms=9000" in command(uri, "topic", "info", "t"), "it"
    )
    assert {row["leader"] for row in command(uri, "topic", "info", "t", "--json")["offsets"]} == {*servers.split(",")}
    assert "retention.ms=9000" in command(uri, "topic", "list")
    assert "already has 3" in command(uri, "topic", "alter", "t", "--partitions", 2, code=1)
    for words in (["a/b"], ["x", "--config", "retention.ms=soon"], ["x", "--config", "retention.ms"]):
        command(uri, "topic", "create", *words, code=2)
    for words in (["create", "t"], ["append", "t", "--create"], ["delete", "t/1", "-f"], ["rename", "t/1", "u"]):
        assert "topic" in command(uri, "stream", *words, code=1)
    assert "nothing was changed" in command(uri, "topic", "delete", "t", code=1)
    command(uri, "topic", "delete", "t", "--force")
    assert "there is no topic t" in command(uri, "topic", "info", "t", code=1)


def test_lag_in_the_commands_and_doctor(behind):
    rows = command(behind, "group", "info", GROUP, "--json")["partitions"]
    described = [(row["committed"], row["end"], row["lag"], bool(row["member"])) for row in rows]
    assert described == [(2, 5, 3, True), (None, 0, None, True)]
    assert r"[bold]\x1b has 1 member and a lag of 3 records" in command(behind, "group", "info", GROUP)
    assert "orders" in command(behind, "group", "list")
    assert "there is no group" in command(behind, "group", "info", "other", code=1)
    assert [findings(behind, "--lag", lag)["consumer-lag"][0] for lag in "34"] == ["warning", "note"]


async def test_the_console_has_topics_and_lag(behind):
    async with console(behind) as url:
        listed = await view(f"{url}api/topics?q=ORD")
        (row,) = listed["topics"]["rows"]
        assert (row["name"], row["offline"], row["records"], row["lag"], len(listed["brokers"])) == (
            "orders",
            0,
            5,
            3,
            2,
        )
        group = {"name": GROUP, "members": 1, "topics": ["orders"], "lag": 3, "uncommitted": 0, "failure": None}
        assert (await view(f"{url}api/topic?name=orders"))["groups"]["rows"] == [group]
        assert (await view(f"{url}api/groups"))["groups"]["rows"] == [group]
        assert [(await fetch(f"{url}api/{kind}?name=x")).status for kind in ("topic", "group")] == [404, 404]


@pytest.mark.long
async def test_the_browser_shows_a_groups_name_as_text(behind, tmp_path):
    async with console(behind) as url, chromium(tmp_path / "profile") as browser:
        await browser.open(url)
        shown = GROUP.replace("\x1b", r"\u001b")
        for link, *texts in (
            ("Topics", "2 brokers", "online"),
            ("orders", "orders/1", shown),
            ("Groups", "Members", shown),
            (shown, "rdkafka at", "Generation"),
        ):
            await browser.click(link)
            await browser.shows(*texts)
            assert await browser.run("return document.querySelectorAll('.injected').length") == 0
        assert await browser.errors() == []


@pytest.mark.long
def test_doctor_reports_missed_records_and_offline_and_missing_partitions():
    with EmbeddedCluster(3, brokers=1) as cluster:
        fall_behind(cluster, "t").close()
        admin = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
        result(admin.delete_records([ck.TopicPartition("t", 0, 4)]))
        assert "partitions-offline" not in findings(cluster.uri)
        cluster.stop_broker()
        with bookkeeper.sync.connect(cluster.uri) as bk, bookkeeper.sync.open_namespace("/streams", client=bk) as ns:
            ns.delete("t/1", ignore_topic=True)
        found = findings(cluster.uri)
    assert "(2 records)" in found["consumer-records-missed"][1]
    assert (found["partitions-offline"][0], found["partitions-missing"][1][-3:]) == ("warning", "t/1")


@pytest.mark.long
def test_doctor_reports_a_lost_segment_and_then_the_groups_past_the_end():
    with EmbeddedCluster(3, brokers=1) as cluster:
        uri = cluster.uri
        fall_behind(cluster, "t").close()
        assert not {"segment-ledger-missing", "consumer-past-end"} & findings(uri).keys()
        with bookkeeper.sync.connect(uri) as bk, bookkeeper.sync.open_namespace("/streams", client=bk) as ns:
            bk.delete_ledger(ns.info("t/0").segments[-1].ledger_id, ignore_stream=True)
            assert [each.unreadable for each in ns.groups.list()] == [(("t", 0),)]
            for ask in (lambda: ns.topics.info("t"), lambda: list(ns.topics.read("t"))):
                with pytest.raises(bookkeeper.NoSuchLedgerError, match=r"offsets of t/0: .*doctor"):
                    ask()
        severity, what = findings(uri)["segment-ledger-missing"]
        assert (severity, what[-3:]) == ("danger", "t/0")
        command(uri, "stream", "recover", "--drop-missing", "t/0", "--force")
        found = findings(uri)
        assert "segment-ledger-missing" not in found
        assert "in t:0 (at 2, end 0)" in found["consumer-past-end"][1]
        assert send(cluster.bootstrap_servers, "t", [(None, b"new", [], 0)] * 3) == [0, 1, 2]
        with closing(confluent_consumer(cluster.bootstrap_servers, GROUP)) as consumer:
            consumer.subscribe(["t"])
            assert consumer.poll(60).offset() == 0
        wait_until(lambda: "consumer-past-end" not in findings(uri), "the group is within the log")


@pytest.mark.long
def test_topics_and_groups_return_with_a_backup_of_a_running_cluster(tmp_path):
    with EmbeddedCluster(3, brokers=1) as cluster:
        uri, backup = cluster.uri, tmp_path / "backup"
        with closing(fall_behind(cluster, "t")) as consumer:
            assert "with 1 topic" in command(uri, "metadata", "backup", backup)
            assert send(cluster.bootstrap_servers, "t", [(None, b"in the open segment", [], 0)]) == [5]
            consumer.commit(offsets=[ck.TopicPartition("t", 0, 4)], asynchronous=False)
        cluster.stop_broker()
        cluster.add_broker()
        assert send(cluster.bootstrap_servers, "t", [(None, b"later", [], 0)]) == [6]
        command(uri, "topic", "create", "later")
        cluster.stop_broker()
        for bookie in cluster.bookies:
            cluster.stop_bookie(bookie)
        command(uri, "shell", "nukeexistingcluster", "--force")
        command(uri, "metadata", "restore", backup)
        for bookie in cluster.bookies:
            cluster.start_bookie(bookie)
        servers = cluster.add_broker()
        assert send(servers, "t", [(None, b"new", [], 0)]) == [7]
        assert [each["topic"] for each in command(uri, "topic", "list", "--json")] == ["later", "t"]
        with closing(confluent_consumer(servers, GROUP)) as consumer:
            consumer.subscribe(["t"])
            assert [each.value() for each in poll(consumer, 4)] == [b"v", b"in the open segment", b"later", b"new"]


def test_a_topic_is_created_with_a_replication_factor(cluster, servers):
    command(cluster.uri, "topic", "create", "declared", "--replication-factor", 2)
    admin = AdminClient({"bootstrap.servers": servers})
    wait_until(lambda: "declared" in admin.list_topics(timeout=60).topics, "the brokers know the topic")
    assert len(admin.list_topics("declared", timeout=60).topics["declared"].partitions[0].replicas) == 2
    command(cluster.uri, "topic", "delete", "declared", "--force")


@pytest.mark.long
async def test_the_browser_names_the_transaction_that_blocks_a_topic(cluster, tmp_path):
    settings = {"transactional.id": "<b>stuck", "transaction.timeout.ms": 600_000}
    producer = ck.Producer({"bootstrap.servers": cluster.bootstrap_servers, **settings})
    producer.init_transactions(120)
    producer.begin_transaction()
    for _ in range(31):
        producer.produce("blocked", b"x", partition=1)
    assert not producer.flush(120)
    async with console(cluster.uri) as url, chromium(tmp_path / "profile") as browser:
        await browser.open(f"{url}#topic?name=blocked")
        await browser.shows("Open transactions", "<b>stuck\tblocked/1\t0\t31")
        assert await browser.errors() == []
