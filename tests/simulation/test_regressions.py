"""Failures that random simulation found, each as a scripted fault sequence.

A seed reproduces a failure only on the code that it ran on, so none of these tests depends on one.
"""

from __future__ import annotations

import asyncio

import pytest

from bookkeeper.streams.errors import StagingLostError
from bookkeeper.streams.ledgers import StreamLedgers
from tests.simulator.checkers.wire import BookiePromises
from tests.simulator.workloads.presets.base import Preset
from tests.simulator.workloads.simulation import Simulation
from tests.simulator.workloads.streams.base import PATH, CrashableLedgers, namespace_of

from .healing import bad_copies, close, healers
from .scenario import play


def test_two_bookies_that_lack_an_entry_are_repaired_with_one_spare():
    """One bookie is replaced by the spare, and the other gets the missing entry in place."""

    async def scenario(s):
        writer = await s.create(await s.connect("w"), ensemble=3, write=3, ack=1)
        for bookie in s.stored(writer).last_ensemble[1][1:]:
            s.cut("w", bookie.partition(":")[0])
        await s.append(writer)
        await close(s, writer)
        s.cluster.machine("w").power_off()
        client = await s.connect("r")
        assert await bad_copies(s, client, writer.id)
        await s.on("r", s.cluster.driver("r").underreplication.mark(writer.id, s.stored(writer).last_ensemble[1][1:]))
        await healers(s, "h")
        await asyncio.sleep(20)
        assert not await bad_copies(s, client, writer.id)

    play(scenario, bookies=4)


def test_an_auditor_stops_although_it_cannot_resign():
    """The error from resigning must not replace the cancellation."""

    async def scenario(s):
        (healer,) = await healers(s, "h")
        await s.until(lambda: healer.daemon.auditor is not None)
        s.cut("h", "store")
        stopping = s.begin("h", healer.tasks.close())
        await s.until(stopping.done, seconds=120)
        await s.wait(stopping)

    play(scenario)


def test_a_staged_ledger_created_just_after_the_collectors_check_is_deleted(monkeypatch):
    """The order is: token written, collector finds no ledger, ledger created, token deleted."""

    async def scenario(s):
        namespace = namespace_of(s, await s.connect("m"))
        client = await s.connect("r")
        token_written, collector_looked, writer_done = asyncio.Event(), asyncio.Event(), asyncio.Event()
        create, delete = CrashableLedgers.create_as, StreamLedgers.delete

        async def create_late(*args, **kwargs):
            token_written.set()
            await collector_looked.wait()
            return await create(*args, **kwargs)

        async def delete_and_pause(*args, **kwargs):
            await delete(*args, **kwargs)
            if not collector_looked.is_set():
                collector_looked.set()
                await writer_done.wait()

        async def ledgers():
            return [ledger async for ledger in client.list_ledgers()]

        await s.on("r", client.context.driver.tree.make(PATH))
        await s.on("m", namespace.create("a"))
        staging = await s.on("m", namespace.stage("sink", 0))
        monkeypatch.setattr(CrashableLedgers, "create_as", create_late)
        monkeypatch.setattr(StreamLedgers, "delete", delete_and_pause)
        opening = s.begin("m", staging.open_segment("a"))
        await token_written.wait()
        await asyncio.sleep(2)
        collecting = s.begin("m", namespace.collect_staged(lost_after=1))
        with pytest.raises(StagingLostError):
            await s.wait(opening)
        writer_done.set()
        await s.wait(collecting)
        assert await s.on("r", ledgers()) == []

    play(scenario)


def test_the_checker_lets_a_restarted_bookie_forget_only_unsaved_fences_of_deleted_ledgers():
    promises = BookiePromises()
    promises.fenced.update(dict.fromkeys([1, 2]))
    promises.restarted(lambda ledger_id: ledger_id == 1)
    assert list(promises.fenced) == [1, 2]
    promises.fences_unsaved()
    promises.restarted(lambda ledger_id: ledger_id == 1)
    assert list(promises.fenced) == [2]


def test_a_simulated_client_retries_until_the_store_is_reachable():
    sim = Simulation(1)
    clients = Preset(sim)

    async def scenario():
        sim.cut("m", "store")
        sim.world.loop.call_later(60, sim.cut, "m", "store", False)
        return await clients.namespace("m")

    assert sim.execute(scenario).path == PATH
