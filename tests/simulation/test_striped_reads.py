"""Clients read striped ledgers across holes, ensemble changes and mixed versions (spec client §9.7)."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper.bookie.server.reads import ReadPath
from bookkeeper.client.wire.batch_support import STRIPE_RETRY_SECONDS
from tests.simulator.checkers.history import payload

from .scenario import play
from .test_empty_bookie import members
from .test_limbo import restart, until_restored

STRIPED = "read: striped batch"


@pytest.fixture
def older(monkeypatch):
    """The names of the bookies that do not see a request's stripe, like those of earlier releases."""
    names, batch_read = set(), ReadPath._batch_read

    def read(self, call):
        if call.request.stripe and self._runtime.hostname() in names:
            call.request = replace(call.request, stripe=None, max_count=1)
        return batch_read(self, call)

    monkeypatch.setattr(ReadPath, "_batch_read", read)
    return names


async def read_all(s, reader):
    """Check every entry, and return the number of striped responses that this took."""

    async def read():
        return [entry.data async for entry in reader.entries(window_bytes=120_000)]

    before = s.world.seen.get(STRIPED, 0)
    assert await s.on(s.home(reader), read()) == [payload(reader.id, i) for i in range(s.ledger(reader).sent)]
    return s.world.seen.get(STRIPED, 0) - before


async def stop(s, *names):
    for name in names:
        await s.cluster.stop_bookie(name)


@pytest.mark.parametrize("old_count", [0, 1, 2])
def test_holes_ensemble_changes_and_mixed_versions(older, old_count):
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 4, 3, 2)
        await s.append(writer, 100)
        lagging = members(s, writer)[1]
        s.cut("w", lagging)
        await s.append(writer, 60)  # the other replicas acknowledge these
        s.cluster.machine(lagging).kill()
        s.cut("w", lagging, False)
        await asyncio.sleep(10)
        await s.append(writer, 150)
        await s.on("w", writer.close())
        await s.start(lagging)
        assert not s.tap.promises[lagging].has(writer.id, 121)
        assert list(s.stored(writer).ensembles)[1] >= 160
        older.update(members(s, writer)[:old_count])
        reader = await s.open(await s.connect("r"), writer.id)
        assert await read_all(s, reader)
        for name in s.cluster.names:  # each restart also moves a bookie's entries from its cache to its logs
            await stop(s, name)
            await read_all(s, reader)
            await s.start(name)
        assert await read_all(s, await s.open(await s.connect("r2"), writer.id))

    play(scenario, bookies=5, seed=old_count)


def test_a_client_notices_an_upgrade_and_a_downgrade(older):
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 3, 2, 2)
        await s.append(writer, 200)
        await s.on("w", writer.close())
        reader = await s.open(await s.connect("r"), writer.id)
        assert await read_all(s, reader)
        older.update(s.cluster.names)
        assert not await read_all(s, reader)
        older.clear()
        await asyncio.sleep(STRIPE_RETRY_SECONDS)
        assert await read_all(s, reader)

    play(scenario)


def test_a_cold_read_and_a_refill_take_few_log_reads():
    def log_reads(s):
        return sum(bookie.storage.directories[0].reads.of_logs for bookie in s.cluster.bookies.values())

    async def scenario(s):
        writer = await s.create(await s.connect("w"), 3, 2, 2)
        await s.append(writer, 600)
        await s.on("w", writer.close())
        await stop(s, *s.cluster.names)
        await restart(s, *s.cluster.names)
        assert 0 < await read_all(s, await s.open(await s.connect("r"), writer.id)) < 30
        assert 0 < log_reads(s) < 50
        await stop(s, "b1")
        s.cluster.format_bookie("b1")
        before = s.world.seen[STRIPED]
        await restart(s, "b1")
        await until_restored(s, "b1")
        assert 0 < s.world.seen[STRIPED] - before < 10

    play(scenario)
