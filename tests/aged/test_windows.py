"""Operations that read only parts of a long segment list or offload index give the results of reading all of it."""

import asyncio
import json
from dataclasses import replace

import pytest

from bookkeeper import LATEST, RetentionMode, RetentionPolicy
from bookkeeper.errors import BookKeeperError
from bookkeeper.spark.errors import StreamLossError
from bookkeeper.spark.streaming.offsets import STREAMS as KIND
from bookkeeper.spark.streaming.offsets import Offset
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.reading.starts import SequenceId, TxId
from bookkeeper.streams.segments import windows
from bookkeeper.topics.offsets import stream_offsets
from bookkeeper.web.messages import Request
from tests.simulator.workloads.broker.client import decode_batches

from .broker_apis import log_dirs, partition, started, topic_of
from .cluster import BROKER, Cluster, frozen_heap
from .history import DAY_MS, Age, build, publish_batch
from .stream_calls import RECORD, planner
from .tools import console

AGE = Age(3, 40)
NUMBERS = (1, 4, 9, 10, 17, 24, 25, 30, 36, 37, 38, 50)
"""Segments at both ends, and on both sides of the truncation point and of the last offloaded one."""


@pytest.fixture(scope="module")
def state(tmp_path_factory):
    built = build(AGE, tmp_path_factory.mktemp("archive"))
    with frozen_heap():
        yield built


async def attempt(work):
    try:
        return repr(await work)
    except (BookKeeperError, StreamLossError) as error:
        return type(error), str(error)


async def read(ns, name, start, count=2):
    async with ns.open_reader(name, start, tail=False) as reader:
        return [(str(record.position), record.sequence_id) for record in await reader.read(count)]


async def read_all(ns, name):
    async with ns.open_reader(name, tail=False) as reader:
        return [record async for record in reader]


async def calls(cluster, name, records):
    ns, positions = cluster.ns, [DLSN(number, 1, number % 2) for number in NUMBERS]
    for record in records:
        await ns.subscriptions(name).commit(f"at-{record.sequence_id}", record.position)
    yield ns.subscriptions(name).list()
    yield from_each(ns.first(name), ns.last(name), stream_offsets(ns, name), read(ns, name, LATEST))
    yield from_each(*(read(ns, name, -count) for count in (1, 7, 25, 200, 10**6)))
    for position in positions:
        yield from_each(read(ns, name, position), ns.count(name, position), ns.count(name, until=position))
        yield from_each(*(ns.count(name, position, until) for until in positions[2::4]))
    for record in records:
        yield from_each(read(ns, name, SequenceId(record.sequence_id)), read(ns, name, TxId(record.txid)))


async def from_each(*works):
    return [await attempt(work) for work in works]


async def plans(cluster, name, records):
    async def batch(**options):
        found = await planner(cluster.ns, name, streaming=False, **options).batch_partitions()
        return [replace(each, ranges=[piece.ledger_id for piece in each.ranges]) for each in found]

    async def resume(position, **options):
        driver, start = planner(cluster.ns, name, **options), Offset(KIND, {name: position})
        end = await driver.latest_offset(start, limited=True)
        return end.to_json(), await planner(cluster.ns, name, **options).partitions(start, end)

    async def initial(**options):
        return (await planner(cluster.ns, name, **options).initial_offset()).to_json()

    yield from_each(initial(startingOffsets="earliest"), initial(startingOffsets="latest"), batch())
    for record in records:
        offsets = json.dumps({name: record.sequence_id})
        yield from_each(initial(startingOffsets=offsets), initial(startingTxid=str(record.txid)))
        yield batch(startingOffsets=json.dumps({name: records[0].sequence_id}), endingOffsets=offsets)
    for number in NUMBERS[::2]:
        yield resume(DLSN(number, 0, 0), maxRecordsPerTrigger="12", failOnDataLoss="false")
    yield from_each(resume(DLSN(17, 9, 0)), resume(DLSN(17, 0, 0).tagged(10**9), failOnDataLoss="false"))


async def requests(cluster, name, records):
    async def call(api, body):
        return await cluster.kafka.call(BROKER, api, 7 if api == "ListOffsets" else None, **body)

    async def fetch(offset, size):
        response = await call("Fetch", partition(topic, fetch_offset=offset, partition_max_bytes=size))
        found = response["responses"][0]["partitions"][0]
        return found | {"records": list(decode_batches(bytes(found["records"] or b"")))}

    topic = topic_of(name)
    await started(cluster)
    for time_ms in (-1, -2, -3, 0, *(record.txid + shift for record in records for shift in (0, 1))):
        yield call("ListOffsets", partition(topic, timestamp=time_ms))
    for record in reversed(records):
        yield from_each(fetch(record.sequence_id, 200), fetch(record.sequence_id, 2**20))
    yield from_each(fetch(0, 200), call("DescribeLogDirs", log_dirs(topic, None)))
    yield call("DeleteRecords", partition(topic, offset=records[len(records) // 2].sequence_id))
    yield from_each(fetch(0, 200), call("DescribeLogDirs", log_dirs(topic, None)))


async def pages(cluster, name, _):
    views = await console(cluster)
    for start in ("0", "25"):
        yield views["stream"](Request("GET", "/", {"name": name, "segments.start": start}))
    for start in ("", "earliest", "17/0/0"):
        yield views["records"](Request("GET", "/", {"name": name, "from": start}))


async def purges(cluster, name, records):
    ns = cluster.ns
    await ns.subscriptions(name).commit("old", records[-2].position)
    await ns.subscriptions(name).commit("recent", records[-1].position)
    yield ns.purge(name, RetentionPolicy(RetentionMode.EXPLICIT))
    for days in (9, 4.9, 4.5, 3, 0):
        yield ns.purge(name, RetentionPolicy(RetentionMode.AUTO, max_age=days * DAY_MS / 1000))
        yield from_each(ns.first(name), ns.count(name))
    yield ns.info(name)


async def results(cluster, name, shape, probes):
    if shape == "open":
        writer = await cluster.ns.open_writer(name)
        await writer.append(RECORD, txid=2**41)
        await writer.flush()
    elif shape != "whole":
        await cluster.ns.truncate(name, DLSN(9, 1, 3), delete=shape == "deleted", force=True)
    records = await read_all(cluster.ns, name)
    some = [*records[:: len(records) // 5], records[-1]]
    return [repr(records), *[await attempt(work) async for work in probes(cluster, name, some)]]


CASES = [(name, "whole") for name in ("plain/0", "table/0", "archive/0")]
CASES += [("unmerged", "open"), ("plain/0", "truncated"), ("unmerged", "deleted"), ("archive/0", "deleted")]


@pytest.mark.parametrize("probes", [calls, plans, requests, pages, purges])
@pytest.mark.parametrize(
    ("name", "shape"), [CASES[-1], *(pytest.param(*case, marks=pytest.mark.long) for case in CASES[:-1])]
)
def test_results_equal_those_of_the_whole_list(state, monkeypatch, name, shape, probes):
    found = []
    for short in (4, 10**9):
        monkeypatch.setattr(windows, "SHORT", short)
        with Cluster(state) as cluster:
            found.append(cluster.run(results(cluster, name, shape, probes)))
    for windowed, whole in zip(*found, strict=True):
        assert windowed == whole


def test_broker_loses_no_record_when_many_segments_follow_an_open_one(state):
    """The segment that was open is then neither among the oldest nor among the newest."""

    async def run(cluster):
        await started(cluster)
        async with cluster.ns.open_writer("unmerged") as writer:
            await writer.append(RECORD)
            await writer.flush()
            end = (await cluster.kafka.retry(lambda: cluster.kafka.list_offset("unmerged", 0)))["offset"]
            log = cluster.broker.partitions.open["unmerged", 0].log
            await log._refreshing.acquire()
        for epoch in range(10):
            await publish_batch(cluster.ns, "unmerged", 1000 + epoch)
        refreshed = asyncio.ensure_future(log.refresh())
        await asyncio.sleep(0)
        log._refreshing.release()
        await refreshed
        assert (log.lost_records, log.end) == (False, end + 10)

    with Cluster(state) as cluster:
        cluster.run(run(cluster))
