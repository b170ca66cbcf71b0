"""A stateful Kafka Streams application runs through the loss and restore of the metadata store.

It purges its repartition topic before and after the backup. The operator runs only `restore` and `resume-gc`.
"""

import asyncio
import subprocess
from collections import defaultdict
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

import bookkeeper
from bookkeeper.runtime.ports import free_port
from tests.broker import java
from tests.integration.test_commands import run
from tests.integration.test_node import Node
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.interop]

PARTITIONS, RECORDS, SECONDS = 2, 100, 400
REPARTITION = "ranks-ranks-repartition"


class Application:
    """Feeds `StreamsRanks`, and collects its committed output."""

    def __init__(self, stack, servers, directory):
        self.sent, self.lines = 0, []
        self._producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True})
        settings = {"bootstrap.servers": servers, "group.id": "follower", "enable.auto.commit": False}
        self._consumer = stack.enter_context(closing(Consumer(settings)))
        self._consumer.assign([TopicPartition("out", each, 0) for each in range(PARTITIONS)])
        words = java.command("StreamsRanks.java", servers, "in", "out", directory, version=java.NEWEST)
        self._process = stack.enter_context(subprocess.Popen(words))
        stack.callback(self._process.kill)

    async def feed(self):
        for number in range(self.sent, self.sent + RECORDS):
            self._producer.produce("in", str(number), partition=number // 10 % PARTITIONS)
        self.sent += RECORDS
        assert await asyncio.to_thread(self._producer.flush, SECONDS) == 0

    async def work(self):
        def has_all():
            assert self._process.poll() is None, "the application has failed"
            self.lines += [each.value().split() for each in self._consumer.consume(10_000, 0) if not each.error()]
            return len({value for _, value in self.lines}) == self.sent

        await self.feed()
        await until(has_all, seconds=SECONDS, pause=0.5)


async def test_the_results_are_exact(tmp_path):
    async def command(*words):
        result = await run(*words, uri=uri)
        assert result.code == 0, result.err
        return str(result.out)

    async def starts():
        async with bookkeeper.open_namespace(f"distributedlog-{uri}?namespace=/streams") as namespace:
            return [each.start for each in (await namespace.topics.info(REPARTITION)).partitions]

    async def work_until_purged():
        async def is_purged():
            await application.work()
            return sum(await starts()) > before

        before = application.sent
        await until(is_purged, seconds=SECONDS, pause=3)

    uri, servers = f"sqlite://{tmp_path}/node/meta.db", f"127.0.0.1:{free_port()}"
    options = ("--set", f"broker.listeners=PLAINTEXT://{servers}", "--set", "gcWaitTime=5000")
    node = Node(tmp_path / "node", "--bookies", 3, "--broker", *options)
    with ExitStack() as stack:
        async with node.ready("--init"):
            for name in ("in", "out"):
                await command("topic", "create", name, "--partitions", PARTITIONS)
            application = Application(stack, servers, tmp_path / "state")
            await work_until_purged()
            await command("metadata", "backup", tmp_path / "backup")
            for _ in range(2):  # so that bookies have collected the first purge's ledgers
                await work_until_purged()
            purged = await starts()
            await application.feed()
        for path in (tmp_path / "node").glob("meta.db*"):
            path.unlink()
        assert "Repeat any revocation" not in await command("metadata", "restore", tmp_path / "backup")
        async with node.ready():
            report = await command("metadata", "resume-gc")
            assert f"repeated: truncated stream {REPARTITION}/0" in report
            assert not any(text in report for text in ("check:", "may be missing", "are lost")), report
            assert all(now >= then for now, then in zip(await starts(), purged, strict=True))
            await work_until_purged()
            assert "ranks" in await command("group", "list")
    ranks = defaultdict(list)
    for rank, value in application.lines:
        ranks[int(value) % 10].append(int(rank))
    assert ranks == {digit: [*range(1, application.sent // 10 + 1)] for digit in range(10)}
