"""Advice about streams, topics and consumer groups."""

import asyncio
from contextlib import closing
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

import bookkeeper
from bookkeeper.config import ClientConfiguration
from bookkeeper.doctor.namespaces import orphans
from bookkeeper.runtime.ports import free_port
from bookkeeper.streams.compaction.compactor import Compactor
from bookkeeper.streams.policies.writing import Visibility, WritePolicy
from bookkeeper.streams.segments import abandoned
from bookkeeper.streams.writing.segment_writer import SegmentWriter
from bookkeeper.topics.catalog import Topics
from tests.support.archives import expire_like_0_7, files_in, offload
from tests.support.formats import set_format_level
from tests.support.waiting import until
from tests.unit.streams.test_orphans import leave_ledger

from .operator import ENTRIES, follows


@pytest.fixture
async def ns(op):
    for _ in range(3):
        await op.add()
    async with (
        bookkeeper.connect(op.uri, config=ClientConfiguration(explicitLacInterval=0)) as client,
        bookkeeper.open_namespace("/streams", client=client, create=True) as namespace,
    ):
        yield namespace


async def records(ns, name):
    async with ns.open_reader(name, tail=False) as reader:
        return [bytes(record.payload) async for record in reader]


@follows("orphan-ledgers", "orphan-entries")
async def test_unreferenced_ledgers_are_deleted(op, ns, monkeypatch):
    monkeypatch.setattr(orphans, "ORPHAN_AGE_MS", -1)
    await op.write()
    await leave_ledger(ns)
    full = await leave_ledger(ns, b"saved")
    await (await op.advice("orphan-ledgers")).run("stream maintain", "--orphan-grace", 0, code=None)
    advice = await op.advice("orphan-entries")
    await advice.run("ledger delete", LEDGER=full)
    await advice.run("stream maintain")
    await op.cured()


@follows("stream-records-hidden", "segment-ledger-missing")
async def test_the_segments_of_dead_writers_are_completed(op, ns, monkeypatch):
    monkeypatch.setattr(abandoned, "GRACE_SECONDS", 0)
    monkeypatch.setattr(SegmentWriter, "abandon", lambda _: asyncio.sleep(0))  # a dead writer closes nothing
    writer = await ns.open_writer("s", create=True, policy=WritePolicy(visibility=Visibility.MANUAL))
    await writer.append_batch(ENTRIES)
    await writer.abort()
    await (await op.advice("stream-records-hidden")).run("stream maintain")
    await op.cured()
    writer = await ns.open_writer("s")
    await writer.append(b"lost with its ledger")
    await writer.abort()
    await ns.client.delete_ledger((await ns.info("s")).segments[-1].ledger_id, ignore_stream=True)
    await (await op.advice("segment-ledger-missing")).run("stream recover", STREAM="s")
    await op.cured()
    assert await records(ns, "s") == ENTRIES


@follows("merging-disabled")
async def test_a_namespace_of_an_earlier_release_merges_after_one_command(op, ns):
    await ns.context.defaults.update(lambda _: {})  # as release 0.3.0 created it
    for entry in ENTRIES[:3]:
        async with ns.open_writer("s", create=True) as writer:
            await writer.append(entry)
    await op.gone("merging-disabled")
    await op.run("stream policy s --merge --merge-segments 2")
    assert not (await ns.compact("s")).merged
    await (await op.advice("merging-disabled")).run("stream enable-merging")
    await op.gone("merging-disabled")
    await op.run("stream maintain")
    assert (len((await ns.info("s")).segments), await records(ns, "s")) == (2, ENTRIES[:3])


async def write_segments(ns, name):
    for entry in ENTRIES:
        async with ns.open_writer(name, create=True) as writer:
            await writer.append(entry)


@follows("retention-limit-unused")
async def test_a_limit_without_a_mode_is_turned_on(op, ns):
    await write_segments(ns, "s")
    await ns.update_policy("s", mode="none", max_bytes=1)
    await (await op.advice("retention-limit-unused")).run("stream policy", STREAM="s")
    await op.cured()
    await op.run("stream maintain")
    assert await records(ns, "s") == ENTRIES[-1:]


@follows("archive-not-allowed", "offload-gap", "offloaded-files-undecided", "offloaded-files-undeleted")
async def test_an_archive_is_allowed_and_later_deleted(op, ns):
    await write_segments(ns, "s")
    await offload(ns, "s", archive := op.root / "archive", [1, 2])
    await op.run("stream archives --remove", archive)
    await (await op.advice("archive-not-allowed")).run("stream archives")
    assert await records(ns, "s") == ENTRIES
    await expire_like_0_7(ns, "s", 5)
    await (await op.advice("offload-gap")).run("stream truncate", STREAM="s", POSITION="5/0/0")
    await (await op.advice("offloaded-files-undecided")).run("stream policy", STREAM="s", CHOICE="delete")
    await (await op.advice("offloaded-files-undeleted")).run("stream purge", STREAM="s")
    await op.cured()
    assert (await records(ns, "s"), files_in(archive)) == (ENTRIES[4:], [])


@follows("offload-overdue")
async def test_retention_stops_waiting_for_an_offload(op, ns):
    await write_segments(ns, "s")
    await offload(ns, "s", archive := op.root / "archive", [1])
    await op.run("stream policy s --max-bytes 1")
    await (await op.advice("offload-overdue")).run("stream policy", STREAM="s")
    await op.run("stream maintain")
    await op.cured()
    assert (await records(ns, "s"), files_in(archive)) == (ENTRIES[-1:], [])


@follows("formats-outdated")
async def test_a_cluster_of_an_earlier_release_gets_the_current_formats(op, ns):
    topic = await Topics(ns).create("t")
    await set_format_level(ns.client, 2)
    await (await op.advice("formats-outdated")).run("metadata upgrade")
    await op.gone("formats-outdated")
    assert await Topics(ns).list() == [topic]


@follows("partition-ends-in-gap")
async def test_a_partition_gets_a_last_record_again(op, ns, monkeypatch):
    monkeypatch.setattr(Compactor, "_final_tombstone", AsyncMock(return_value=None))  # as release 0.3.0 did
    await op.run("topic create t --partitions 3 --config cleanup.policy=compact --config delete.retention.ms=0")
    for index, values in enumerate([(b"v", b"v", None), (None, b"v", b"v"), (None,)]):
        async with ns.open_writer(f"t/{index}") as writer:
            await writer.append_batch(
                [bookkeeper.KeyedRecord(value, b"%d" % at).encode() for at, value in enumerate(values)]
            )

        async def tombstone_is_gone(name=f"t/{index}", values=values):
            await ns.compact(name)
            return await ns.count(name) == len(values) - 1

        await until(tombstone_is_gone)
    finding = (await op.findings())["partition-ends-in-gap"]
    assert (finding["severity"], finding["what"].rpartition(": ")[2]) == ("note", "t/0, t/2")
    for name in "t/0", "t/2":
        await (await op.advice("partition-ends-in-gap")).pipe("stream append", b"unused\n", STREAM=name)
    await op.gone("partition-ends-in-gap")


@follows("topics-shadowed")
async def test_a_stream_no_longer_shadows_a_topic(op, ns):
    await ns.topics.create("t")
    await ns.create("t", ignore_topic=True)
    await (await op.advice("topics-shadowed")).run("stream rename", STREAM="t", NEW="t-old")
    await op.cured()


@follows("topic-replicas-unmet", "topic-configs-ignored")
async def test_settings_that_release_0_7_0_ignored_are_enforced_or_removed(op, ns):
    catalog, stored = Topics(ns), {"min.insync.replicas": "3", "remote.storage.enable": "true"}
    topic = await ns.topics.create("t")
    await catalog.update(lambda topics: {"t": replace(topics["t"], configs=stored)})
    await catalog.factors.update(AsyncMock(return_value={topic.id: 5}))
    advice = await op.advice("topic-replicas-unmet")
    await advice.run("topic alter", TOPIC="t", COUNT=3)
    assert "min.insync.replicas=3" in (await op.findings())["topic-replicas-unmet"]["what"]
    await advice.run("topic alter", TOPIC="t", COUNT=3)
    await op.gone("topic-replicas-unmet")
    await (await op.advice("topic-configs-ignored")).run("topic alter", TOPIC="t", NAME="remote.storage.enable")
    await op.cured()


@follows("partitions-missing", "partitions-offline", "topics-compacted", "consumer-lag")
async def test_a_topic_is_served_again(op, ns):
    kafka = pytest.importorskip("confluent_kafka")
    await op.run("topic create t --partitions 2 --config cleanup.policy=compact")
    await Topics(ns).update(lambda topics: {"t": replace(topics["t"], compaction_enabled=False)})  # as 0.2.0 left it
    await (await op.advice("topics-compacted")).run("topic enable-compaction")
    await ns.delete("t/1", ignore_topic=True)
    advice = await op.advice("partitions-missing")
    await advice.run("stream create", STREAM="t/1")
    await advice.run("stream policy", STREAM="t/1")
    await (await op.advice("partitions-offline")).start("broker", "--port", port := free_port())
    await op.cured()
    settings = {"bootstrap.servers": f"127.0.0.1:{port}"}
    producer = kafka.Producer(settings)
    producer.produce("t", b"value", b"key", partition=1)
    assert await asyncio.to_thread(producer.flush, 80) == 0
    with closing(kafka.Consumer(settings | {"group.id": "g", "enable.auto.commit": False})) as consumer:
        await asyncio.to_thread(consumer.commit, offsets=[kafka.TopicPartition("t", 1, 0)], asynchronous=False)
        await (await op.advice("consumer-lag", "--lag", 1)).run("group info", NAME="g")
        consumer.assign([kafka.TopicPartition("t", 1)])
        (message,) = await until(lambda: asyncio.to_thread(consumer.consume, 1, 1))
        assert message.value() == b"value"
        await asyncio.to_thread(consumer.commit, message, asynchronous=False)
    await op.cured()


@follows("consumer-past-end")
async def test_a_group_past_the_end_skips_no_new_record(op, ns):
    kafka = pytest.importorskip("confluent_kafka")
    await op.run("topic create t")
    async with ns.open_writer("t/0") as writer:
        await writer.append(bookkeeper.KeyedRecord(b"unread", b"key").encode())
    await (await op.advice("partitions-offline")).start("broker", "--port", port := free_port())
    await op.gone("partitions-offline")
    with closing(kafka.Consumer({"bootstrap.servers": f"127.0.0.1:{port}", "group.id": "g"})) as consumer:
        await asyncio.to_thread(consumer.commit, offsets=[kafka.TopicPartition("t", 0, 5)], asynchronous=False)
    await (await op.advice("consumer-past-end")).run("group reset", NAME="g", TOPIC="t", TIME="2020-01-01")
    await op.cured()
    assert (await ns.groups.info("g")).lag == 1


@follows("transaction-open")
async def test_an_old_transaction_is_aborted(op, ns, monkeypatch):
    kafka = pytest.importorskip("confluent_kafka")
    monkeypatch.setattr("bookkeeper.doctor.namespaces.topics.TRANSACTION_SECONDS", -1)
    await op.run("topic create t")
    await (await op.advice("partitions-offline")).start("broker", "--port", port := free_port())
    await op.gone("partitions-offline")
    producer = kafka.Producer(
        {"bootstrap.servers": f"127.0.0.1:{port}", "transactional.id": "a b", "transaction.timeout.ms": 600_000}
    )
    await asyncio.to_thread(producer.init_transactions, 120)
    producer.begin_transaction()
    producer.produce("t", b"value")
    assert await asyncio.to_thread(producer.flush, 120) == 0
    await (await op.advice("transaction-open")).run("transaction abort")
    await op.gone("transaction-open")
    assert await ns.count("t/0") == 0
