"""A drain finishes beside topics, groups and stream writers, and fails none (spec autorecovery-admin §7.7)."""

import asyncio

import pytest

from bookkeeper import Admin
from bookkeeper.broker.errors import Code
from bookkeeper.config import ServerConfiguration
from bookkeeper.streams.catalog.intents import RecordedLedgers
from bookkeeper.streams.formats.binding import Binding, encode_binding
from bookkeeper.streams.writing.sender import Sender
from tests.simulator.workloads.combined.drains import read_only
from tests.simulator.workloads.streams.base import namespace_on

from .rig import batch_of, simulated
from .test_groups import Member, form


async def drain(k, name, warnings=None):
    """Make a bookie read-only and drain it."""
    await k.ns.context.tree.write(k.ns.path, encode_binding(Binding.to("memory://simulation")))
    await k.ns.context.tree.make(path := f"{k.ns.path}/.cluster")
    await k.ns.context.tree.write(path, (await k.ns.client.context.driver.instance_id()).encode())
    admin, reports = Admin(k.ns.client, config=ServerConfiguration(flushInterval=1000)), []
    with read_only(k.sim.cluster, name):
        result = await admin.bookies.drain(f"{name}:3181", progress=reports.append)
        assert result.done == (not await admin.repair.affected_ledgers([f"{name}:3181"]))
    await asyncio.sleep(1)
    if warnings is not None:
        warnings += [each.warning for each in reports if each.warning]
    return result


def host_of(ledger):
    return ledger.metadata.last_ensemble[1][0].partition(":")[0]


@pytest.mark.parametrize("segment_ms", [2000, 7_200_000], ids=["empty segments", "written segments"])
@simulated(bookies=4)
async def test_no_request_of_a_producer_or_group_fails(k, segment_ms):
    await k.create("t", 3, segment_ms=segment_ms)
    await form(member := Member(k, session_ms=300_000))
    producer, counts = await k.producer_id(), [0, 0, 0]

    async def send(partition):
        batch = batch_of(b"%d" % counts[partition], producer=(producer, 0, counts[partition]))
        result = await k.client.produce("t", partition, batch)
        assert (result["error_code"], result["base_offset"]) == (0, counts[partition])
        counts[partition] += 1

    for name in k.sim.cluster.names:
        await send(1), await send(2)
        await asyncio.sleep(3)
        draining = asyncio.ensure_future(drain(k, name))
        while not draining.done():
            await send(0)
            await asyncio.sleep(0.3)
        assert draining.result().done
        assert await member.commit(k, counts[0]) is Code.NONE
    for _ in range(2):
        for partition, count in enumerate(counts):
            assert await k.values("t", partition) == [b"%d" % each for each in range(count)]
        assert await k.committed() == counts[0]
        await k.restart()


@pytest.mark.parametrize("rolled", [False, True])
@simulated(bookies=4)
async def test_an_idle_writer_and_its_reader_continue(k, rolled):
    async with k.ns.open_writer("a", create=True) as writer, k.ns.open_reader("a") as reader:
        for value in b"1", b"2", b"3":
            reading = asyncio.ensure_future(reader.read())
            if value != b"1":
                assert (await drain(k, host_of(writer.core.open_segment.ledger))).done
            await writer.append(value)
            assert [each.value for each in await reading] == [value]
            if rolled:
                await writer.roll()


@simulated(bookies=4)
async def test_the_ledgers_of_a_dead_writer_are_closed(k):
    async def write():
        await (await namespace.open_writer("a", create=True)).append(b"x")
        await RecordedLedgers(k.ns.context.tree, k.ns.context.logs.paths("a"), namespace.context.ledgers).create()

    namespace = await namespace_on(k.sim, "w")
    await k.sim.on("w", write())
    k.sim.cluster.machine("w").kill()
    for name in "b1", "b2":
        assert (await drain(k, name)).done
    async with k.ns.open_writer("a") as writer:
        await writer.append(b"y")
    assert await k.ns.count("a") == 2


@simulated(bookies=4)
async def test_an_older_broker_yields_and_other_writers_are_not_fenced(k, monkeypatch):
    monkeypatch.setattr(Sender, "_check_bookies", lambda _: None)
    await k.create("t", 4)
    for partition in range(4):
        await k.send(b"x", partition=partition)
    await k.commit(1)
    plain = await k.ns.client.create_ledger(ensemble_size=3)
    async with plain, k.ns.open_writer("a", create=True) as writer:
        await writer.append(b"x")
        ledger = writer.core.open_segment.ledger
        shared = min({*plain.metadata.last_ensemble[1]} & {*ledger.metadata.last_ensemble[1]})
        result = await drain(k, shared.partition(":")[0], warnings := [])
        assert {each.ledger_id for each in result.remaining.blocked} == {plain.id, ledger.id}
        assert sum("stream a in /ns may stay open" in each for each in warnings) == 1
        await writer.append(b"y"), await plain.append(b"y")
    assert (await k.send(b"y"), await k.committed()) == (1, 1)


@simulated()
async def test_a_writer_keeps_its_segment_without_a_spare_bookie(k):
    async with k.ns.open_writer("a", create=True) as writer:
        await writer.append(b"x")
        with read_only(k.sim.cluster, "b1"):
            await asyncio.sleep(20)
            assert (await writer.append(b"y")).segment == 1
