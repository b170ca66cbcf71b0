"""Batch reads of striped ledgers from healthy, failing, incomplete and older bookies (spec client §9.7)."""

import numpy as np
import pytest

from bookkeeper.client.reads.batch import read_packed
from bookkeeper.client.reads.columns import decoder
from bookkeeper.client.reads.fetch import LedgerReads, covering_orders
from bookkeeper.errors import DigestMismatchError, NoSuchEntryError
from bookkeeper.protocol.messages import BatchReadRequest, ReadRequest, Status
from bookkeeper.quorum.distribution import Distribution
from bookkeeper.spark.replicas import check_copies
from tests.support.fake_bookie import CLOSE, SILENT

from ..support import DIGEST, make_ledger, payload, refuse, stop_reads
from .test_batch_reads import batches

COUNT = 200
PAYLOADS = [*map(payload, range(COUNT))]
EACH_BOOKIE = pytest.mark.parametrize("index", range(3))


@pytest.fixture
async def ledger(cluster):
    return await make_ledger(cluster, COUNT, quorums=(3, 2, 2))


def singles(cluster):
    return sum(bookie.count(ReadRequest) for bookie in cluster.bookies)


async def iterate(reader):
    return [entry.data async for entry in reader]


async def read_range(reader):
    return [entry.data for entry in await reader.read(np.int64(0), np.int64(COUNT - 1))]


async def read_arrow(reader):
    return [data async for batch in reader.read_arrow() for data in batch["payload"].to_pylist()]


@pytest.mark.parametrize("read", [iterate, read_range, read_arrow])
async def test_each_entry_is_requested_once_from_the_fewest_bookies(cluster, ledger, read):
    assert await read(await ledger.open(await cluster.connect())) == PAYLOADS
    counts = [request.max_count for request in batches(cluster)]
    assert (len(counts), sum(counts), singles(cluster)) == (2, COUNT, 0)


@pytest.mark.parametrize(("size", "quorum"), [(3, 1), (3, 2), (4, 2), (5, 2), (5, 3), (7, 3)])
def test_rotations_use_all_bookies_but_few_at_a_time(size, quorum):
    used = [{order[0] for order in covering_orders(Distribution(size, quorum, 1), turn)} for turn in range(size)]
    assert {len(each) for each in used} == {-(-size // quorum)}
    assert set().union(*used) == set(range(size))


@EACH_BOOKIE
@pytest.mark.parametrize("fault", [CLOSE, SILENT, Status.EIO, Status.ENOLEDGER])
async def test_other_replicas_replace_a_failing_bookie(cluster, ledger, index, fault):
    reader = await ledger.open(await cluster.connect(speculativeReadTimeout=20))
    stop_reads(ledger.bookies[index], fault)
    assert await iterate(reader) == PAYLOADS
    assert singles(cluster) == 0


async def test_holes_in_every_replica_take_few_batches(cluster, ledger):
    for entry_id in range(4, COUNT, 5):
        del ledger.replicas(entry_id)[entry_id % 2].ledger(ledger.id).entries[entry_id]
    assert await iterate(await ledger.open(await cluster.connect())) == PAYLOADS
    assert len(batches(cluster)) < 10


@pytest.mark.parametrize("lost", [0, 1, 2, 100, 101])
@pytest.mark.parametrize("error", [NoSuchEntryError, DigestMismatchError])
async def test_a_lost_entry_fails_after_all_earlier_ones(cluster, ledger, lost, error):
    for bookie in ledger.replicas(lost):
        ledger.corrupt(bookie, lost)
        if error is NoSuchEntryError:
            del bookie.ledger(ledger.id).entries[lost]
    entries = aiter(await ledger.open(await cluster.connect()))
    assert [(await anext(entries)).data for _ in range(lost)] == PAYLOADS[:lost]
    with pytest.raises(error) as caught:
        await anext(entries)
    assert caught.value.entry_id == lost


@pytest.mark.parametrize("damaged", [100, 101, 102])
async def test_damage_is_blamed_on_the_bookie_that_served_it(cluster, ledger, damaged):
    source, other = ledger.replicas(damaged)
    ledger.corrupt(source, damaged)
    stop_reads(other, Status.EIO)
    blamed, context = [], (await cluster.connect()).context
    reads = LedgerReads(context, DIGEST, lambda: ledger.metadata, on_damage=lambda *copy: blamed.append(copy))
    run = await read_packed(reads, 1, COUNT - 1, 0, decoder(ledger.id, DIGEST, COUNT))
    assert (run.last, blamed) == (damaged - 1, [(source.id, damaged)])


async def test_batches_keep_their_limits_and_end_with_an_open_ledger(cluster):
    ledger = await make_ledger(cluster, closed=False, quorums=(3, 2, 2), sizes=[1000] * 100)
    reader = await ledger.open(await cluster.connect())
    assert 40 < len(await reader.batch_read(1, max_count=100, max_size=50_000)) <= 50
    assert sum(request.max_size for request in batches(cluster)) <= 50_000
    for first in (0, 97, 98, 99):
        assert [entry.id for entry in await reader.batch_read_unconfirmed(first, max_count=2**64)] == [
            *range(first, 100)
        ]
    with pytest.raises(NoSuchEntryError):
        await reader.batch_read_unconfirmed(100, max_count=100)


@EACH_BOOKIE
async def test_an_older_bookie_is_avoided_until_it_is_needed(cluster, ledger, index):
    ledger.bookies[index].serves_stripes = False
    reader = await ledger.open(await cluster.connect())
    assert await iterate(reader) == PAYLOADS
    before = singles(cluster)
    assert await iterate(reader) == PAYLOADS
    assert singles(cluster) == before
    stop_reads(ledger.bookies[index - 1], Status.EIO)
    assert await iterate(reader) == PAYLOADS


@pytest.mark.parametrize("has_batches", [True, False])
async def test_a_cluster_of_older_bookies_is_read_singly(cluster, ledger, has_batches):
    for bookie in ledger.bookies:
        bookie.serves_stripes = False
        bookie.on_request = None if has_batches else refuse(CLOSE, BatchReadRequest)
    reader = await ledger.open(await cluster.connect())
    for _ in range(8):
        assert await iterate(reader) == PAYLOADS
    assert len(batches(cluster)) <= 6


@pytest.mark.parametrize("read", [iterate, read_range, read_arrow])
async def test_a_bookie_without_batch_reads_replaces_a_failing_one(cluster, ledger, read):
    for failing, older in (ledger.replicas(0), ledger.replicas(0)[::-1]):
        reader = await ledger.open(await cluster.connect())
        stop_reads(failing, Status.EIO)
        older.on_request = refuse(CLOSE, BatchReadRequest)
        assert await read(reader) == PAYLOADS
        failing.on_request = older.on_request = None


async def test_single_reads_take_over_if_every_replica_fails_the_batch(cluster, ledger):
    """Each replica may have a bad sector at a different entry of the range."""
    for bookie in ledger.bookies:
        bookie.on_request = refuse(Status.EIO, BatchReadRequest)
    assert await iterate(await ledger.open(await cluster.connect())) == PAYLOADS


async def test_a_scrub_reads_every_replica_in_batches(cluster, ledger):
    ledger.corrupt(ledger.replicas(50)[1], 50)
    del ledger.replicas(190)[0].ledger(ledger.id).entries[190]
    check = await check_copies(await cluster.connect(), ledger.metadata, DIGEST, 1, COUNT - 1)
    assert check.bad_copies() == {50: {ledger.replicas(50)[1].id: None}, 190: {ledger.replicas(190)[0].id: None}}
    assert check.good_copies.sum() == 2 * (COUNT - 1) - 2
    assert singles(cluster) < 10
