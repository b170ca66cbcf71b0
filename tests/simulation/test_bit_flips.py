"""Corruption that TCP's checksum misses. Digests cover entries (RI-12); nothing covers the headers of responses."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper.errors import AddEntryQuorumTimeoutError, LedgerRecoveryError
from tests.simulator.checkers.history import Violation
from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options
from tests.simulator.world.network import SimulatedTransport
from tests.support.scale import scaled

from .scenario import play

V2_ADD = b"\x01"


def test_no_reader_gets_wrong_bytes():
    reports = [run_seed(seed, Options(corrupt_network=True)) for seed in range(scaled(3, 40))]
    failed = {report.seed: report.violation for report in reports if report.violation}
    assert not failed, "replay: python -m tests.simulator --corrupt-network --seed N"
    assert any("network: a bit was flipped" in report.seen for report in reports)


def flip_in_responses(s, monkeypatch, bit):
    """Flip a bit of the entry id, which is the last field, in b1's v2 acknowledgements."""
    s.world.options = replace(s.world.options, network=replace(s.world.options.network, fragment_chance=0.0))
    arrived = SimulatedTransport._arrived

    def damaged(self, data):
        is_ack = self.peer_machine == "b1" and data[5:6] == V2_ADD
        arrived(self, data[:-1] + bytes([data[-1] ^ bit]) if is_ack else data)

    monkeypatch.setattr(SimulatedTransport, "_arrived", damaged)


async def append_with_a_damaged_acknowledgement(s, monkeypatch):
    writer = await s.create(await s.connect("w"), 1, 1, 1)
    await s.append(writer)
    flip_in_responses(s, monkeypatch, 0x40)
    (append,) = s.push(writer)
    await asyncio.sleep(60)
    return append


def test_limit_an_append_whose_acknowledgement_has_a_wrong_id_stays_pending(monkeypatch):
    async def scenario(s):
        assert not (await append_with_a_damaged_acknowledgement(s, monkeypatch)).done()

    play(scenario, bookies=1, protocol="v2")


def test_the_quorum_timeout_ends_such_an_append(monkeypatch):
    async def scenario(s):
        append = await append_with_a_damaged_acknowledgement(s, monkeypatch)
        assert isinstance(append.exception(), AddEntryQuorumTimeoutError)

    play(scenario, bookies=1, protocol="v2", addEntryQuorumTimeoutSec=10)


def test_the_quorum_timeout_also_ends_a_recovery(monkeypatch):
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 1, 1, 1)
        await s.append(writer)
        recoverer = await s.connect("r")
        with monkeypatch.context() as patch:
            flip_in_responses(s, patch, 0x40)
            with pytest.raises(LedgerRecoveryError, match="recovery failed: The ack quorum was not reached in time"):
                await asyncio.wait_for(s.open(recoverer, writer.id, recover=True), 60)
        await s.recover(recoverer, writer.id)
        assert s.stored(writer).last_entry_id == 0

    play(scenario, bookies=1, protocol="v2", addEntryQuorumTimeoutSec=10)


def test_limit_a_wrong_id_can_acknowledge_another_entry_in_flight(monkeypatch):
    async def scenario(s):
        writer = await s.create(await s.connect("w"), 2, 2, 1)
        await s.append(writer, 2)
        await asyncio.sleep(0.1)
        flip_in_responses(s, monkeypatch, 1)
        s.mute("b1", "w")
        await s.append(writer)
        await asyncio.sleep(0.1)
        s.mute("w", "b1")
        s.mute("w", "b2")
        (append,) = s.push(writer)
        await asyncio.sleep(0.1)
        s.mute("b1", "w", False)
        await s.wait(append)

    with pytest.raises(Violation, match="entry 3 was acknowledged to the application"):
        play(scenario, bookies=2, protocol="v2")
