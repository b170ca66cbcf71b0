"""A bookie repairs bit rot in its entry logs while it serves requests: random seeds (`--scrubbing`) and scenarios."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from bookkeeper.autorecovery.catch_up import CatchUp
from bookkeeper.autorecovery.repair import repair_with
from bookkeeper.bookie.repair.repairer import Repairer
from bookkeeper.bookie.storage.entry_log.format import HEADER_SIZE
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import NoSuchLedgerOnMetadataError
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.protocol.messages import ReadRequest, Status
from bookkeeper.types import BookieId
from tests.simulator.checkers.replicas import find_corrupt_replicas
from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options
from tests.support.scale import scaled

from .scenario import Scenario, play, power_off

SCRUBBING = Options(scrubbing=True)
OFF = {"localScrubInterval": 0}


@pytest.mark.parametrize("seed", range(scaled(2, 4)))
def test_every_replica_ends_intact(seed: int) -> None:
    """BI-10, RT-16: nothing acknowledged is lost, no wrong payload is served, and all corruption is repaired."""
    report = run_seed(seed, SCRUBBING)
    assert report.violation is None, f"{report.violation}\nreplay with --scrubbing --seed {seed}"


# --- scenarios ------------------------------------------------------------------------------------------------------


async def _written(s: Scenario, count: int = 20) -> Any:
    """Write and close a ledger, and restart b1 so that it has none of the entries cached."""
    writer = await s.create(await s.connect("w"))
    await s.append(writer, count)
    await s.on("w", writer.close())
    await _cold(s, "b1")
    return writer


async def _cold(s: Scenario, name: str) -> None:
    """Restart a bookie without the check that would fill its caches."""
    await power_off(s, name)
    assert await s.cluster.start_bookie(name)


def _flip(s: Scenario, name: str, where: int) -> None:
    """Flip a bit of the first entry log, `where` bytes after its header."""
    disk = s.cluster.machine(name).disk
    (path, *_) = sorted(path for path, inode in disk.names.items() if path.endswith(".log") and len(inode.seen) > 1024)
    disk.flip_bit(path, HEADER_SIZE + where)


async def _corrupt(s: Scenario, writer: Any) -> list[str]:
    bk = await s.connect("judge")
    return await s.on("judge", find_corrupt_replicas(bk, s.stored(writer), s.ledger(writer), ()))


async def _read_status(s: Scenario, writer: Any, bookie: str, entry_id: int) -> Status:
    bk = await s.connect("judge")
    request = ReadRequest(writer.id, entry_id)
    response = await s.on("judge", bk.context.bookies.request(BookieId(f"{bookie}:3181"), request))
    return Status(response.status)  # type: ignore[union-attr]


def test_reading_a_corrupt_entry_returns_an_error_and_triggers_its_repair() -> None:
    """BI-10: this needs neither the scrubber nor a restart, and the entry is never reported as missing."""

    async def scenario(s: Scenario) -> None:
        writer = await _written(s)
        _flip(s, "b1", 4)  # the ledger id of entry 0
        statuses = []
        while not statuses or statuses[-1] is not Status.EOK:
            statuses.append(await _read_status(s, writer, "b1", 0))
            await asyncio.sleep(0.05)
        assert {*statuses} == {Status.EIO, Status.EOK}
        assert s.cluster.bookies["b1"].parts.stats.scrubber.entriesRepaired == 1
        assert not await _corrupt(s, writer)
        await _cold(s, "b1")
        assert not await _corrupt(s, writer)
        await s.recover(await s.connect("r"), writer.id)

    play(scenario, settings=OFF)


@pytest.mark.parametrize("lacks_first", [False, True])
def test_one_attempt_rewrites_a_corrupt_copy_of_an_open_ledger(monkeypatch, lacks_first):
    monkeypatch.setattr(CatchUp, "run", lambda *_: asyncio.Event().wait())

    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        s.allow_unclosed(writer)
        if lacks_first:
            await power_off(s, "b1")
            await s.append(writer)
            await asyncio.sleep(30)
            assert await s.cluster.start_bookie("b1")
        while not s.tap.promises["b1"].has(writer.id, writer.last_add_confirmed):
            await s.append(writer)
            await asyncio.sleep(5)
        await _cold(s, "b1")
        _flip(s, "b1", 4 + 32 + 4 + 1)
        bk, runtime = await s.connect("h"), s.cluster.client_runtime("h")

        async def attempt():
            repair = repair_with(runtime, ServerConfiguration(), s.cluster.driver("h"), bk)
            assert await repair.fill_gaps(s.stored(writer), writer.last_add_confirmed, 0) == []
            assert 1 + lacks_first == repair.stats.NUM_FULL_OR_PARTIAL_LEDGERS_REPLICATED

        await s.on("h", attempt())

    play(scenario, settings=OFF)


def test_only_the_scrubber_finds_a_corrupt_payload() -> None:
    async def scenario(s: Scenario) -> None:
        writer = await _written(s)
        _flip(s, "b1", 4 + 32 + 4 + 1)
        assert len(await _corrupt(s, writer)) == 1
        stats = s.cluster.bookies["b1"].parts.stats.scrubber
        await s.until(lambda: stats.entriesRepaired == 1)
        assert not await _corrupt(s, writer)

    play(scenario, settings={"localScrubInterval": 5, "localScrubRateLimit": 0})


def test_a_corrupt_entry_without_another_replica_is_counted_as_unrepaired() -> None:
    async def scenario(s: Scenario) -> None:
        writer = await s.create(await s.connect("w"), ensemble=1, write=1, ack=1)
        await s.append(writer)
        await s.on("w", writer.close())
        (host,) = (bookie.split(":")[0] for bookie in s.stored(writer).last_ensemble[1])
        await _cold(s, host)
        _flip(s, host, 4)
        assert await _read_status(s, writer, host, 0) is Status.EIO
        stats = s.cluster.bookies[host].parts.stats.scrubber
        await s.until(lambda: stats.entriesNotRepaired == 1)
        assert await _read_status(s, writer, host, 0) is Status.EIO
        assert stats.entriesRepaired == 0

    play(scenario, settings=OFF)


async def _deleted_meanwhile(s: Scenario) -> None:
    """The ledger is deleted and garbage-collected while a repair waits for a peer's response."""
    writer = await _written(s)
    s.cut("b1", "b2")
    s.cut("b1", "b3")
    _flip(s, "b1", 4)
    assert await _read_status(s, writer, "b1", 0) is Status.EIO
    await asyncio.sleep(0.3)
    bk = await s.connect("d")
    s.ledger(writer).delete_started = True
    await s.on("d", bk.delete_ledger(writer.id))
    s.cut("b1", "b2", False)
    s.cut("b1", "b3", False)
    storage = s.cluster.bookies["b1"].storage
    storage.delete_ledger(writer.id)  # as garbage collection does, at the worst moment
    await asyncio.sleep(10)
    assert not storage.ledger_exists(writer.id), "the deleted ledger is here again"
    with pytest.raises(NoSuchLedgerOnMetadataError):
        await s.on("d", bk.get_ledger_metadata(writer.id))


def test_a_ledger_that_is_deleted_during_its_repair_stays_deleted() -> None:
    play(_deleted_meanwhile, settings={**OFF, "gcWaitTime": 600_000})


def test_a_repair_that_revives_a_deleted_ledger_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def mend(self: Repairer, peers: Any, metadata: LedgerMetadata, entry_id: int) -> bool:
        entry = await peers.fetch(metadata, entry_id)
        self._context.storage.set_master_key(metadata.ledger_id, b"")
        self._context.storage.add_entry(metadata.ledger_id, entry_id, entry)
        return True

    monkeypatch.setattr(Repairer, "_repair_entry", mend)
    with pytest.raises(AssertionError, match="here again"):
        play(_deleted_meanwhile, settings={**OFF, "gcWaitTime": 600_000})
