"""A force covers only what a bookie has received since it started (spec client §5.9, safety RI-14)."""

from __future__ import annotations

import asyncio

import pytest

from bookkeeper.client.adds.deadlines import IDLE_TICKS
from bookkeeper.client.writable import WritableLedger
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import BookieUnavailableError, WriteError
from bookkeeper.protocol.messages import V3
from bookkeeper.types import WriteFlag
from tests.simulator.checkers.history import Violation

from .scenario import BOOKIES, Scenario, play

PAUSES = pytest.mark.parametrize("pause", [0.1, 3 * IDLE_TICKS], ids=["active", "idle"])


async def deferred_writer(s: Scenario) -> LedgerWriter:
    writer = await s.create(await s.connect("w"), write_flags=WriteFlag.DEFERRED_SYNC)
    s.ledger(writer).deferred = True
    return writer


async def force(s: Scenario, writer: LedgerWriter) -> None:
    acked = s.ledger(writer).acked
    await s.on("w", writer.force())
    s.history.was_forced(writer.id, acked)


async def power_cycle(s: Scenario) -> None:
    for name in BOOKIES:
        s.cluster.machine(name).power_off()
    await asyncio.sleep(0.1)
    for name in BOOKIES:
        await s.cluster.start_bookie(name)


async def disconnect(writer: LedgerWriter) -> None:
    """End the client's pooled connections."""
    for connection in writer._context.bookies.connections:
        if not connection.close_when_idle:
            connection.lose(BookieUnavailableError(bookie=connection.bookie))


async def assert_force_stops(s: Scenario, writer: LedgerWriter, last_entry_id: int) -> None:
    with pytest.raises(WriteError, match="unforced"):
        await force(s, writer)
    assert isinstance(writer.failure, WriteError)
    await s.on("w", writer.close())
    assert writer.last_add_confirmed == s.stored(writer).last_entry_id == last_entry_id


@PAUSES
@pytest.mark.parametrize("noticed", [False, True])
def test_force_stops_the_writer_after_a_power_loss(pause: float, noticed: bool) -> None:
    """RI-14. Unless the client has `noticed`, it learns of the loss from the force request itself."""

    async def scenario(s: Scenario) -> None:
        writer = await deferred_writer(s)
        await s.append(writer, 2)
        await force(s, writer)
        await s.append(writer, 3)
        await asyncio.sleep(pause)
        assert (writer._active is None) == (pause > IDLE_TICKS)
        await power_cycle(s)
        if noticed:
            await s.on("w", disconnect(writer))
            await s.append(writer)  # on new connections
        await assert_force_stops(s, writer, 1)

    play(scenario)


@PAUSES
def test_connections_may_end_once_everything_is_forced(pause: float) -> None:
    async def scenario(s: Scenario) -> None:
        writer = await deferred_writer(s)
        for last in (1, 3):
            await s.append(writer, 2)
            await asyncio.sleep(pause)
            await force(s, writer)
            await s.on("w", disconnect(writer))
            await force(s, writer)
            assert writer.last_add_confirmed == last

    play(scenario)


def test_an_entry_in_flight_during_a_force_stays_unforced() -> None:
    async def scenario(s: Scenario) -> None:
        writer = await deferred_writer(s)
        await s.append(writer)
        (appending,) = s.push(writer)
        await force(s, writer)
        await s.wait(appending)
        await asyncio.sleep(0.1)
        await s.on("w", disconnect(writer))
        await assert_force_stops(s, writer, 0)

    play(scenario)


@pytest.mark.parametrize("restart", [False, True])
def test_adds_on_dedicated_connections(restart: bool) -> None:
    """The force goes over the pooled connections. The dedicated ones close when the writer rests, which is harmless."""

    async def occupy_pooled_connections(writer: LedgerWriter) -> None:
        for bookie in writer.metadata.last_ensemble[1]:
            writer._context.bookies.open_add_channel(bookie, writer.id, writer._adds.sender, version=V3).send(b"", 0)

    async def scenario(s: Scenario) -> None:
        writer = await deferred_writer(s)
        await s.on("w", occupy_pooled_connections(writer))
        await asyncio.sleep(0.5)
        await s.append(writer, 2)
        assert sum(connection.close_when_idle for connection in writer._context.bookies.connections) == 3
        if restart:
            await power_cycle(s)
            await s.on("w", disconnect(writer))
            await assert_force_stops(s, writer, -1)
        else:
            await asyncio.sleep(3 * IDLE_TICKS)
            assert not any(connection.close_when_idle for connection in writer._context.bookies.connections)
            await force(s, writer)
            assert writer.last_add_confirmed == 1

    play(scenario)


def test_the_checker_detects_a_force_after_a_power_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WritableLedger, "_check_unforced", lambda _: None, raising=False)

    async def scenario(s: Scenario) -> None:
        writer = await deferred_writer(s)
        await s.append(writer, 2)
        await asyncio.sleep(0.1)
        await power_cycle(s)
        await s.on("w", disconnect(writer))
        await force(s, writer)

    with pytest.raises(Violation, match="was forced"):
        play(scenario)
