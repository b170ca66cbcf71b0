"""Repair of one ledger: retries, batch reads, diagnosis and ranking."""

import pytest

from bookkeeper.autorecovery.blockers import Blockers
from bookkeeper.autorecovery.priority import MAX_RANKED, Ranking, decode_tiers
from bookkeeper.autorecovery.repair import repair_with
from bookkeeper.config import ServerConfiguration
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords
from bookkeeper.protocol.messages import AddRequest, BatchReadRequest, ReadRequest
from tests.support.fake_bookie import CLOSE
from tests.unit.client.support import make_ledger

from .test_copy import world_of


def requests(cluster, kind):
    return sum(isinstance(request, kind) for bookie in cluster.bookies for request in bookie.requests)


async def test_retry_writes_nothing_while_the_failed_entry_is_unreadable(cluster):
    """FX-67."""
    for bookie in cluster.bookies:
        bookie.space = (1 << 30, 1 << 29)
    ledger = await make_ledger(cluster, 300, quorums=(2, 2, 2))
    lost, other = ledger.bookies
    intact = other.ledger(ledger.id).entries[290]
    lost.ledger(ledger.id).entries.clear()
    await cluster.unregister(lost)
    ledger.corrupt(other, 290)
    client = await cluster.connect()
    repair = repair_with(cluster.runtime, ServerConfiguration.from_mapping({}), cluster.driver, client)
    record = await client.get_versioned_metadata(ledger.id)
    damages = await repair.damages(record.value, 299, 0)
    mover = repair.mover(await cluster.driver.underreplication.acquire(ledger.id))
    for _ in range(5):
        assert await repair.repair(mover, record.value, damages) == 0
    assert 0 < requests(cluster, AddRequest) <= 290

    await cluster.driver.auditor.campaign(other.id)
    blockers = Blockers(cluster.driver, repair, lost.id)
    assert await blockers.reason(ledger.id) == ""
    assert "entry 290 has no readable copy" in await blockers.reason(ledger.id)

    other.ledger(ledger.id).entries[290] = intact
    assert await repair.repair(mover, record.value, damages) == 1
    assert not await repair.damages(await client.get_ledger_metadata(ledger.id), 299, 100)


@pytest.mark.parametrize("copies", [2, 3])
async def test_a_refilling_bookie_takes_only_last_copies_until_its_first_round_ends(cluster, copies):
    ledger = await make_ledger(cluster, 10, quorums=(copies, copies, 2))
    await cluster.unregister(ledger.bookies[0])
    spares = [bookie for bookie in cluster.bookies if bookie not in ledger.bookies]
    for bookie in spares:
        bookie.space = (1 << 30, 1 << 29)
        await BookieRecords(cluster.driver).announce_refill(bookie.id, first_round=True)
    client = await cluster.connect()
    repair = repair_with(cluster.runtime, ServerConfiguration.from_mapping({}), cluster.driver, client)
    record = await client.get_ledger_metadata(ledger.id)
    damages = await repair.damages(record, 9, 0)
    mover = repair.mover(await cluster.driver.underreplication.acquire(ledger.id))
    if copies == 3:
        assert await repair.repair(mover, record, damages) == 0
        await BookieRecords(cluster.driver).announce_refill(spares[0].id)  # some of its ledgers are still incomplete
        repair.bookie_cache.invalidate()
    assert await repair.repair(mover, record, damages) == 1


async def test_small_entries_are_read_in_batches(cluster):
    world = await world_of(cluster, sizes=[100] * 1500)
    await world.copy({0: cluster.bookies[4]})
    assert world.entries(cluster.bookies[4]) == world.entries(world.ledger.bookies[0])
    assert (requests(cluster, BatchReadRequest), requests(cluster, ReadRequest)) == (2, 0)


async def test_bookies_without_batch_reads_are_asked_for_single_entries(cluster):
    world = await world_of(cluster, 300)
    for bookie in world.ledger.bookies:
        bookie.on_request = lambda request: CLOSE if isinstance(request, BatchReadRequest) else None
    await world.copy({0: cluster.bookies[4]})
    assert world.entries(cluster.bookies[4]) == world.entries(world.ledger.bookies[0])
    assert requests(cluster, BatchReadRequest) == 3


def test_ranking_is_bounded_and_keeps_the_most_urgent():
    ranking = Ranking()
    for number in range(MAX_RANKED + 5):
        ranking.add(2**63 - 1 - number, 2)
    assert ranking.encode(0) == b""
    for ledger_id, copies in ((7, 1), (8, 0), (9, 3)):
        ranking.add(ledger_id, copies)
    first, second = decode_tiers(ranking.encode(0))
    assert (first, len(second)) == ([7], MAX_RANKED - 1)
    assert len(ranking.encode(0)) < 1 << 19


@pytest.mark.parametrize("record", [b"", b"2 0\n5", b"1 0\n-5", b"\xff"])
def test_unknown_repair_order_is_ignored(record):
    assert decode_tiers(record) == []
