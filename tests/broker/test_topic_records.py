"""`topic produce`, `topic consume` and the console's topic page, beside Kafka's clients."""

import gzip
import json
from contextlib import closing
from datetime import date
from decimal import Decimal
from urllib.parse import urlencode

import confluent_kafka as ck
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext
from typer.testing import CliRunner

import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.config import ServerConfiguration
from bookkeeper.console.service import ConsoleOptions, serve_console
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.acls import Acl, Operation, PatternType, ResourceType
from tests.support.browser import chromium
from tests.support.monitored import view
from tests.support.schema_registry import SchemaRegistry
from tests.support.waiting import until, wait_until

from .test_operations import command, findings
from .test_python_clients import confluent_consumer, poll

pytestmark = pytest.mark.slow

MARKUP = '"><img src=x class=injected>Größe'
NOON = 1_717_243_200_000  # 2024-06-01 12:00 UTC
FIELDS = {
    "n": "int",
    "note": "string",
    "day": {"type": "int", "logicalType": "date"},
    "price": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
}


def consumed(uri, *words):
    done = CliRunner().invoke(app, ["topic", "consume", "--json", *words], env={"BOOKKEEPER_URI": uri})
    assert done.exit_code == 0, done.output
    return [json.loads(line) for line in done.stdout.splitlines()]


def produce(cluster, topic, records):
    before = len(consumed(cluster.uri, topic))
    with ck.Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "partitioner": "murmur2", "enable.idempotence": True}
    ) as producer:
        for record in records:
            producer.produce(topic, **record)
        assert producer.flush(120) == 0
    wait_until(lambda: len(consumed(cluster.uri, topic)) == before + len(records), "the records")


@pytest.fixture(scope="module")
def cluster():
    """Its brokers have an authorizer, because `registry` stores ACLs."""
    authorizer = {"authorizer.class.name": "StandardAuthorizer", "super.users": "User:ANONYMOUS"}
    with EmbeddedCluster(3, brokers=2, broker_settings={"num.partitions": 2} | authorizer) as running:
        yield running


@pytest.fixture(scope="module")
def registry(cluster):
    """The topic `sales` has 60 Avro records, a minute apart, in three partitions."""
    command(cluster.uri, "topic", "create", "sales", "--partitions", 3, "--config", "retention.bytes=123456789")
    schema = {"type": "record", "name": "Sale", "fields": [{"name": k, "type": v} for k, v in FIELDS.items()]}
    with SchemaRegistry() as server, SchemaRegistryClient({"url": server.url}) as client:
        encode, records = AvroSerializer(client, json.dumps(schema)), []
        for n in range(60):
            row = {"n": n, "note": MARKUP if n % 20 == 17 else "", "day": date(2024, 6, 1), "price": Decimal("1.10")}
            value, time = encode(row, SerializationContext("sales", "value")), NOON + 60_000 * n
            records.append(
                {"value": value, "key": f"<i>{n}", "partition": n % 3, "timestamp": time, "headers": {"trace": "t1"}}
            )
        produce(cluster, "sales", records)
        with bookkeeper.sync.connect(cluster.uri) as bk, bookkeeper.sync.open_namespace("/streams", client=bk) as ns:
            ns.acls.add(
                [
                    Acl("User:ann", Operation.READ, ResourceType.TOPIC, name, PatternType.PREFIXED)
                    for name in ("sal", "x")
                ]
            )
            assert [each.key for each in ns.topics.read("sales", -1)] == [b"<i>57", b"<i>58", b"<i>59"]
        command(cluster.uri, "stream", "read", "sales/1", "--subscriber", "audit", "-n", 1)
        yield server


def console(uri, registry):
    config = ServerConfiguration.from_mapping({"metadataServiceUri": uri})
    return serve_console(RealRuntime(), config, ConsoleOptions(port=0, interval=0.5, registry={"url": registry.url}))


def test_produced_keys_share_their_partitions_with_a_kafka_client(cluster, tmp_path):
    command(cluster.uri, "topic", "create", "keys", "--partitions", 5)
    keys = [f"ключ{'x' * n}" for n in range(30)]
    produce(cluster, "keys", [{"key": key, "value": "client"} for key in keys])
    (file := tmp_path / "in.gz").write_bytes(gzip.compress("".join(f"{k}\tours\r\n" for k in keys).encode("utf-8-sig")))
    assert command(cluster.uri, "topic", "produce", "keys", file, "--keys", "-H", "a=b", "--json")["records"] == 30
    with closing(confluent_consumer(cluster.bootstrap_servers, "keys")) as consumer:
        consumer.subscribe(["keys"])
        seen = [
            (m.partition(), m.offset(), m.timestamp()[1], m.key().decode(), m.value().decode())
            for m in poll(consumer, 60)
        ]
    ours, theirs = ({each[3]: each[0] for each in seen if each[4] == value} for value in ("ours", "client"))
    assert (ours, len(ours)) == (theirs, 30)
    assert sorted(tuple(each.values())[:5] for each in consumed(cluster.uri, "keys")) == sorted(seen)


def test_the_lines_before_a_refused_one_are_stored(cluster, tmp_path):
    uri, file = cluster.uri, tmp_path / "in"
    command(uri, "topic", "create", "c", "--config", "cleanup.policy=compact", "--config", "max.message.bytes=100")
    for line, cause in (("\tv", "compacted"), ("k\t" + "v" * 100, "max.message.bytes"), ("k", "no tab")):
        file.write_text(f"k\tv\n{line}\nk\tlater\n")
        output = " ".join(command(uri, "topic", "produce", "c", file, "--keys", code=1).split())
        assert all(text in output for text in ("line 2", cause, "1 record")), output
    command(uri, "topic", "produce", "c", file, "--keys", "--tombstones")
    assert command(uri, "topic", "info", "c", "--json")["offsets"][0]["end"] == 6
    assert command(uri, "topic", "consume", "c", "--keys", "--from", "last:1") == "k\tlater\n"
    assert "only partition 0, but you selected 1" in command(uri, "topic", "produce", "c", file, "-p", 1, code=1)
    assert "expected earliest" in command(uri, "topic", "consume", "c", "--from", "soon", code=2)


def test_empty_lines_between_keyed_ones_are_skipped_but_numbered(cluster, tmp_path):
    command(cluster.uri, "topic", "create", "gaps")
    (file := tmp_path / "in").write_bytes(b"a\t1\r\n\r\nb\r\n\r\n")
    command(cluster.uri, "topic", "produce", "gaps", file, "--keys", "--tombstones")
    assert [(each["key"], each["value"]) for each in consumed(cluster.uri, "gaps")] == [("a", "1"), ("b", None)]
    assert "line 3" in " ".join(command(cluster.uri, "topic", "produce", "gaps", file, "--keys", code=1).split())
    assert command(cluster.uri, "topic", "produce", "gaps", file, "--json")["records"] == 4


def test_consume_warns_of_ambiguous_lines(cluster):
    command(cluster.uri, "topic", "create", "lines")
    produce(cluster, "lines", [{"value": "a\tb"}, {"key": "a\tb", "value": "v"}, {"value": "a\nb"}])
    assert "offset 1 has a line break" in command(cluster.uri, "topic", "consume", "lines", "--keys")
    assert "offset 2 has a line break" in command(cluster.uri, "topic", "consume", "lines")


def test_search_finds_text_that_json_has_escaped(cluster):
    command(cluster.uri, "topic", "create", "cities")
    produce(cluster, "cities", [{"value": json.dumps({"city": city})} for city in ("Bern", "Zürich")])
    assert [each["offset"] for each in consumed(cluster.uri, "cities", "--search", "zürich")] == [1]


def test_maps_and_floats_are_printed_as_they_were_written(cluster, registry):
    command(cluster.uri, "topic", "create", "maps")
    kind = {"type": "array", "items": {"type": "map", "values": ["null", "float"]}}
    schema = {"type": "record", "name": "Rates", "fields": [{"name": "rates", "type": kind}]}
    row = {"rates": [{"a": 0.1, "b": None}, {}]}
    with SchemaRegistryClient({"url": registry.url}) as client:
        value = AvroSerializer(client, json.dumps(schema))(row, SerializationContext("maps", "value"))
    produce(cluster, "maps", [{"value": value}])
    assert [json.loads(each["value"]) for each in consumed(cluster.uri, "maps", "--registry", registry.url)] == [row]


def test_consume_decodes_and_searches(cluster, registry):
    words = "sales", "--registry", registry.url
    found = consumed(cluster.uri, *words, "--search", "GRÖSSE", "--from", "time:2024-06-01T12:30Z", "-n", "1")
    assert [json.loads(e["value"]) for e in found] == [{"n": 37, "note": MARKUP, "day": "2024-06-01", "price": "1.10"}]
    assert command(cluster.uri, "topic", "consume", "sales").count("--registry") == 1
    registry.failures = 1
    assert "503" in command(cluster.uri, "topic", "consume", *words, code=1)


def test_connects_json_is_decoded_on_request(cluster):
    command(cluster.uri, "topic", "create", "connect")
    day = {"field": "day", "type": "int32", "name": "io.debezium.time.Date"}
    values = [
        json.dumps({"schema": {"type": "struct", "fields": [day]}, "payload": {"day": n}}) for n in (1, 1 << 30, "x")
    ]
    produce(cluster, "connect", [{"value": value} for value in values])
    assert [each["value"] for each in consumed(cluster.uri, "connect")] == values
    decoded = [each["value"] for each in consumed(cluster.uri, "connect", "--decode")]
    assert decoded == ['{"day": "1970-01-02"}', '{"day": 1073741824}', values[2]]


def test_info_has_effective_settings_subscribers_and_acls(cluster, registry):
    output = " ".join(command(cluster.uri, "topic", "info", "sales").split())
    for text in ("retention.ms unlimited inherited", "retention.bytes 123456789 topic", "Subscribers: audit"):
        assert text in output
    assert [each["pattern"] for each in command(cluster.uri, "topic", "info", "sales", "--json")["acls"]] == [
        "prefixed sal"
    ]


def test_records_in_partitions_without_a_commit_are_counted(cluster, registry):
    with closing(confluent_consumer(cluster.bootstrap_servers, "partial")) as consumer:
        consumer.commit(offsets=[ck.TopicPartition("sales", 0, 15)], asynchronous=False)
    expected = {"group": "partial", "members": 0, "topics": ["sales"], "lag": 5, "uncommitted": 40}
    wait_until(lambda: expected in command(cluster.uri, "group", "list", "--json"), "the commit")
    assert "and up to 40 in partitions without a commit" in findings(cluster.uri)["consumer-lag"][1]


async def test_the_pages_of_a_topic_have_each_record_once(cluster, registry):
    async with console(cluster.uri, registry) as url:

        async def page(start="", **more):
            return (await view(f"{url}api/topic?{urlencode({'name': 'sales', 'from': start, **more})}"))["page"]

        def numbers(found):
            return [json.loads(each["value"]["text"])["n"] for each in found["value"]["records"]]

        seen, start = [], "earliest"
        while start:
            found = await page(start)
            seen, start = seen + numbers(found), found["value"]["newer"]
        assert seen == list(range(60))
        seen, before = [], ""
        while before is not None:
            found = await page(before=before)
            seen, before = seen + numbers(found), found["value"]["older"]
        assert seen == list(range(59, -1, -1))
        assert numbers(await page(found["value"]["newer"])) == list(range(10, 35))
        assert numbers(await page(before=(await page("10"))["value"]["older"])) == list(range(29, 4, -1))
        assert numbers(await page(q="größe", partition=0)) == [57]
        assert "expected earliest" in (await page("soon"))["error"]
        registry.failures = 1
        assert ["503" in each["error"] for each in (await page())["value"]["records"]] == [True] * 25


async def test_the_browser_shows_and_searches_records_as_text(cluster, registry, tmp_path):
    async with console(cluster.uri, registry) as url, chromium(tmp_path / "profile") as browser:
        await browser.open(f"{url}#topic?name=sales")
        await browser.shows("<i>59", '"day": "2024-06-01"', "unlimited", "audit", "User:ann", "before replication")
        await browser.run("document.querySelector('summary').click()")
        await browser.shows("trace: t1")
        await until(lambda: browser.run("return document.querySelector('[data-paused] details[open]')"), pause=0.1)
        await browser.click("⇤ First")
        await browser.shows("Oldest first; more follow")
        await browser.submit("input[name=q]", "größe")
        await browser.shows("3 found", "<img src=x class=injected>")
        await browser.submit("input[name=q]", '"n": 17,   "note"')
        await browser.shows("1 found", "<i>17")
        assert await browser.run("return document.querySelectorAll('.injected, td i').length") == 0
        await browser.resize(390, 800)
        assert await browser.run("return document.querySelector('summary').getBoundingClientRect().right") <= 390
        assert await browser.errors() == []
