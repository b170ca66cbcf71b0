"""Runs every example that a command's help prints, and checks its effect.

The examples of `stream read` are run, in their order, by `check_stream_read`, and so on. Only the port and the bookie
that they name are replaced. Each check has its own working directory and namespace.
"""

import asyncio
import contextlib
import gzip
import json
import os
import re
import shutil
import subprocess
import sys

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

import bookkeeper
from bookkeeper.cli.examples import EXAMPLES
from bookkeeper.cli.local.localbookie import SMALL_FILES
from bookkeeper.cli.reference import all_commands, commands_page
from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from tests.support.commands import run_command
from tests.support.waiting import until

PRINT_ARGUMENTS_AND_INPUT = r"""bookkeeper() { printf '%s\0' "$@"; cat; }; """


class Terminal:
    """A user's shell, and the examples that are still to be run in it."""

    def __init__(self, directory, uri):
        self.directory, self.examples = directory, []
        self.port, self.bookie = free_port(), None
        self.environ = {key: value for key, value in os.environ.items() if not key.startswith(("BK_", "BOOKIE_"))}
        self.environ.update(
            BOOKKEEPER_URI=uri, BOOKKEEPER_NAMESPACE=f"/{directory.name}", TMPDIR=str(directory), COLUMNS="80"
        )

    def _parse(self, command, stdin=""):
        """Return the arguments and input that a real shell gives to `command`, or else to the next example."""
        if command:
            line = f"bookkeeper {command}"
        else:
            ours = {"9092": str(self.port), "bookie1:3181": self.bookie}
            line = re.sub("|".join(ours), lambda found: ours[found[0]], self.examples.pop(0))
        printed = subprocess.check_output(["sh", "-c", PRINT_ARGUMENTS_AND_INPUT + line], input=stdin, text=True)
        *words, stdin = printed.split("\0")
        return words, stdin.encode()

    async def run(self, command, stdin="", code=0):
        words, stdin = self._parse(command, stdin)
        ended = await run_command(words, self.environ, stdin, cwd=self.directory)
        assert ended.code == code, (words, ended)
        return ended.out.decode()

    async def json(self, command):
        return json.loads(await self.run(f"{command} --json"))

    async def example(self, stdin="", code=0):
        return await self.run(None, stdin, code)

    @contextlib.asynccontextmanager
    async def background(self, ready, command=None):
        """Start `command` or the next example, and wait until it prints `ready`. Yields a reader of its output."""
        log = self.directory / "output.txt"
        with log.open("w") as out:
            words = [sys.executable, "-m", "bookkeeper", *self._parse(command)[0]]
            process = await asyncio.create_subprocess_exec(
                *words, env=self.environ, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=out, stderr=out
            )

        def output():
            assert process.returncode is None, log.read_text()
            return log.read_text()

        try:
            await until(lambda: ready in output(), f"{words} prints {ready!r}", pause=0.05)
            yield output
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            await process.wait()
        assert process.returncode == 0, log.read_text()

    def broker(self, command=None):
        return self.background(f"bootstrap.servers=127.0.0.1:{self.port}", command)

    @contextlib.asynccontextmanager
    async def own_cluster(self, count, **options):
        """Switch from the shared cluster to one that the check may change. Examples mean its first bookie."""
        async with LocalCluster(RealRuntime(), self.directory / "own", count, initial=SMALL_FILES, **options) as own:
            self.environ["BOOKKEEPER_URI"], self.bookie = own.uri, own.bookies[0].id
            shutil.copy(own.bookies[0].configuration, self.directory)
            yield own

    def write_settings(self):
        """Write the settings of a bookie whose cluster does not exist yet."""
        del self.environ["BOOKKEEPER_URI"]
        (self.directory / "bk_server.conf").write_text(
            f"metadataServiceUri=sqlite://{self.directory}/meta.db\nbookiePort={self.port}\n"
            "advertisedAddress=127.0.0.1\nallowLoopback=true\nlisteningInterface=lo\n"
            f"journalDirectories={self.directory}/journal\nledgerDirectories={self.directory}/ledgers\n"
            "diskUsageThreshold=0.99\ndiskUsageWarnThreshold=0.98\n"
        )


@pytest.mark.parametrize("path", EXAMPLES)
async def test_examples(path, tmp_path_factory, shared_uri):
    sh = Terminal(tmp_path_factory.mktemp("examples"), shared_uri)
    _, *printed = (await sh.run(f"{path} --help")).partition("\nExamples")[2].strip().split("\n\n")
    sh.examples = [re.fullmatch(r"  .+:\n    (.+)", each)[1] for each in printed]
    assert sh.examples == list(EXAMPLES[path].values())
    assert all(f"bookkeeper {path}" in line for line in sh.examples)
    await globals()[f"check_{path.replace(' ', '_')}"](sh)
    assert sh.examples == [], "these examples were not run"


def test_the_reference_has_a_block_for_each_example():
    blocks = re.findall(r"(?s):\n\n```sh\n(.*?)\n```", commands_page())
    assert sorted(blocks) == sorted(line for each in EXAMPLES.values() for line in each.values())


def test_no_help_has_untested_examples_of_its_own():
    assert [path for path, each in all_commands().items() if each.epilog or "Example" in each.help] == []


def numbers(first, last):
    return "".join(f"{number}\n" for number in range(first, last + 1))


async def states(sh, options=""):
    return [each["state"] for each in await sh.json(f"bookies list {options}")]


async def write_ledgers(sh, bookies, count):
    """Start a cluster, write ledgers that all of its bookies store, and stop it."""
    async with sh.own_cluster(bookies) as own, bookkeeper.connect(own.uri) as client:
        for _ in range(count):
            writer = await client.create_ledger(ensemble_size=bookies, write_quorum=bookies, ack_quorum=bookies)
            await writer.append(b"entry")
            await writer.close()


async def ledgers_on_bookie(sh):
    return sum(sh.bookie in str(each) for each in await sh.json("ledger list"))


async def produce(sh):
    """Send a record to the topic orders, and return the topic's partitions."""
    async with AIOKafkaProducer(bootstrap_servers=f"127.0.0.1:{sh.port}", enable_idempotence=True) as producer:
        await producer.send_and_wait("orders", b"hello", partition=0)
        return await producer.partitions_for("orders")


async def check_localbookie(sh):
    async with sh.background("3 bookies are running") as output:
        uri = re.search(r"metadataServiceUri=(\S+)", output())[1]
        assert await states(sh, f"--uri {uri}") == ["writable"] * 3
        (store,) = sh.directory.glob("*/meta.db")
    assert not store.parent.exists()
    async with sh.broker():
        await produce(sh)
    assert "1 partition" in await sh.run(f"topic info orders -N /streams -u sqlite://{sh.directory}/bk-data/meta.db")


async def check_bookie(sh):
    sh.write_settings()
    await sh.run("shell initnewcluster --conf bk_server.conf")
    for state in ("writable", "read-only"):
        async with sh.background(f"bookie 127.0.0.1:{sh.port} serves\n"):
            assert await states(sh, "--conf bk_server.conf") == [state]


async def check_broker(sh):
    async with sh.broker():
        assert await produce(sh) == {0}
    await sh.run("topic delete orders --force")
    (sh.directory / "broker.properties").write_text(f"listeners=PLAINTEXT://127.0.0.1:{sh.port}\nnum.partitions=2\n")
    async with sh.broker():
        assert await produce(sh) == set(range(6))


async def check_doctor(sh):
    async with sh.own_cluster(3):
        assert "nothing needs to be done" in " ".join((await sh.example()).split())
        del sh.environ["BOOKKEEPER_URI"]
        assert "no auditor" in str(json.loads(await sh.example())["findings"])


async def check_config_check(sh):
    sh.write_settings()
    assert re.search(rf"bookiePort +{sh.port} .*bk_server.conf, line 2", await sh.example())


async def check_bookies_list(sh):
    assert (await sh.example()).count("writable") == 3
    assert (await sh.example()).count("writable") == 3


async def check_rebalance(sh):
    await write_ledgers(sh, bookies=1, count=4)
    async with sh.own_cluster(2, http=True):
        sh.environ["BOOKIE_CONF"] = "bk_server.conf"  # its thresholds allow moves on a machine with a fuller disk
        assert "2 ledgers" in await sh.example()
        assert await ledgers_on_bookie(sh) == 4
        await sh.example()
        assert await ledgers_on_bookie(sh) == 2
        await sh.run(f"bookies readonly {sh.bookie}")
        await sh.example()
        assert await ledgers_on_bookie(sh) == 0


async def check_losses(sh):
    await write_ledgers(sh, bookies=1, count=1)
    async with sh.own_cluster(2) as own:
        own.bookies[0].process.terminate()
        await until(lambda: not own.bookies[0].running, pause=0.05)
        assert "ledger 0" in await sh.example(code=1)
        await sh.example()
        assert await sh.json("losses") == []


async def check_metadata_backup(sh):
    await sh.example()
    assert "3 bookies" in await sh.run("metadata verify metadata.backup")


async def check_metadata_init(sh):
    sh.write_settings()
    await sh.example()
    assert re.search(r"[0-9a-f-]{36}", await sh.run("shell whatisinstanceid --conf bk_server.conf"))


async def check_repair_pause(sh):
    await sh.example()
    assert (await sh.json("repair status"))["paused"]
    await sh.run("repair resume")


async def check_repair_recover(sh):
    await write_ledgers(sh, bookies=2, count=1)
    async with sh.own_cluster(3):
        assert f"{sh.bookie}=1" in await sh.example()
        assert await ledgers_on_bookie(sh) == 1
        await sh.example(stdin="y\n")
        assert await ledgers_on_bookie(sh) == 0


async def check_stream_create(sh):
    await sh.example()
    assert await sh.run("stream list") == "orders\n"
    await sh.example()
    assert "price" in await sh.run("stream info sales")


async def check_stream_list(sh):
    await sh.run("stream create orders")
    await sh.run("stream create orders/eu")
    assert await sh.example() == "orders\n"
    assert await sh.example() == "orders\norders/eu\n"


async def check_stream_info(sh):
    await sh.run("stream append orders --create", numbers(1, 3))
    assert "orders has no writer; 3 records" in await sh.example()


async def check_stream_append(sh):
    (sh.directory / "orders.log.gz").write_bytes(gzip.compress(b"one\ntwo\n"))
    await sh.example()
    await sh.example()
    assert await sh.run("stream read orders") == "hello\none\ntwo\n"
    await sh.example()
    assert await sh.run("stream read prices --keys") == "tea\t3\ncake\t5\n"


async def check_stream_read(sh):
    await sh.run("stream append orders --create", numbers(1, 120))
    assert await sh.example() == numbers(1, 120)
    assert [json.loads(line)["data"] for line in (await sh.example()).splitlines()] == numbers(111, 120).split()
    assert await sh.example() == numbers(1, 120)
    assert await sh.example() == numbers(1, 100)
    assert await sh.run("stream read orders --subscriber billing") == numbers(101, 120)


async def check_stream_tail(sh):
    await sh.run("stream append orders --create", "earlier\n")
    async with sh.background("") as output:

        async def follows():  # the command does not announce when it has found the end
            await sh.run("stream append orders", "later\n")
            return "later\n" in output()

        await until(follows, pause=0.5)
        assert "earlier" not in output()
    await sh.run("stream append orders", numbers(1, 20))
    async with sh.background(numbers(11, 20)) as output:
        assert "10" not in output().splitlines()


async def check_stream_policy(sh):
    await sh.run("stream create orders")
    await sh.run("stream append prices --create --keys", "tea\t3\n")
    assert re.search(r"retention.max_age +none", await sh.example())
    await sh.example()
    retention = (await sh.json("stream policy orders"))["retention"]
    assert (retention["mode"], retention["max_age"], retention["max_bytes"]) == ("auto", 7 * 86400, 100 << 30)
    assert "compaction." in await sh.example()
    await sh.example()
    assert (await sh.json("stream policy orders"))["write"]["compression"] == "lz4"


async def check_stream_maintain(sh):
    await sh.run("stream append orders --create", "1\n")
    await sh.run("stream policy orders --max-bytes 1 --min-segments 1")
    await sh.run("stream append orders", "2\n")
    await sh.example()
    assert await sh.run("stream read orders") == "2\n"
    await sh.run("stream append orders", "3\n")

    async def expired():
        return len((await sh.json("stream info orders"))["segments"]) == 1

    async with sh.background("every 300 s"):
        await until(expired, pause=0.2)
    assert await sh.run("stream read orders") == "3\n"


async def check_topic_create(sh):
    await sh.example()
    await sh.example()
    topics = {each["topic"]: (each["partitions"], each["compacts"]) for each in await sh.json("topic list")}
    assert topics == {"orders": (6, False), "prices": (1, True)}


async def check_topic_list(sh):
    await sh.run("topic create orders --partitions 2")
    assert re.search(r"orders +2", await sh.example())


async def check_topic_info(sh):
    await sh.run("topic create orders --partitions 2")
    assert re.findall(r"orders/\d", await sh.example()) == ["orders/0", "orders/1"]


async def check_topic_consume(sh):
    await sh.run("topic create orders --partitions 2")
    await sh.run("topic produce orders --key refund --raw < /dev/null")
    assert "refund\t" in await sh.example()
    assert '"key": "refund"' in await sh.example()


async def check_topic_produce(sh):
    await sh.run("topic create orders --partitions 2")
    await sh.example()
    assert "order-7\tpaid" in await sh.run("topic consume orders --keys")


async def check_topic_subscribers(sh):
    await sh.run("topic create orders --partitions 2")
    await sh.run("stream read orders/1 --subscriber audit")
    assert re.search(r"audit +1", await sh.example())
    await sh.example()
    assert await sh.json("topic subscribers orders") == []


async def check_topic_alter(sh):
    await sh.run("topic create orders")
    for configs in ({}, {"retention.ms": "86400000"}, {}):
        await sh.example()
        (topic,) = await sh.json("topic list")
        assert (topic["partitions"], topic["configs"]) == (12, configs)


async def check_group_info(sh):
    await sh.run("topic create orders")
    await sh.run("stream append orders/0", numbers(1, 5))
    partition, address = TopicPartition("orders", 0), f"127.0.0.1:{sh.port}"
    async with (
        sh.broker(f"broker --port {sh.port}"),
        AIOKafkaConsumer(bootstrap_servers=address, group_id="billing", enable_auto_commit=False) as consumer,
    ):
        consumer.assign([partition])
        await consumer.position(partition)
        await consumer.commit({partition: 2})
    assert "a lag of 3 records" in await sh.example()


async def check_acl_add(sh):
    await sh.example()
    for resource in ("--topic orders", "--group billing"):
        assert "User:billing" in await sh.run(f"acl list {resource}")


async def check_quota_set(sh):
    await sh.example()
    await sh.example()
    listed = await sh.run("quota list")
    assert re.search(r"billing +producer_byte_rate +10,000,000", listed)
    assert re.search(r"\* +consumer_byte_rate +5,000,000", listed)


async def check_acl_list(sh):
    await sh.run("acl add --principal User:billing --operation Read --topic orders --topic prices")
    assert re.findall("orders|prices", await sh.example()) == ["orders"]


async def check_acl_remove(sh):
    await sh.run("acl add --principal User:billing --operation Read --topic orders --topic prices")
    await sh.example(stdin="y\n")
    assert re.findall("orders|prices", await sh.run("acl list")) == ["prices"]
