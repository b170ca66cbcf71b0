"""Distinguishing bookies without batch reads from transient disconnects."""

from __future__ import annotations

from bookkeeper.client.wire.batch_support import SUSPICION_SECONDS, BatchSupport
from bookkeeper.protocol.messages import BatchReadRequest, ReadRequest
from bookkeeper.types import BookieId
from tests.support.fake_bookie import CLOSE, FakeCluster

from ..support import make_ledger

OLD, NEW = BookieId("old:3181"), BookieId("new:3181")


def test_unconfirmed_bookie_is_suspect_for_a_while_after_a_disconnect() -> None:
    support = BatchSupport()
    assert not support.is_suspect(OLD, 0)
    support.record_disconnect(OLD, 0)
    assert support.is_suspect(OLD, SUSPICION_SECONDS - 1)
    assert not support.any_usable([OLD], 0)
    assert support.any_usable([OLD, NEW], 0)
    assert not support.is_suspect(OLD, SUSPICION_SECONDS)


def test_suspicion_ends_after_a_minute_however_often_it_was_raised() -> None:
    support = BatchSupport()
    for now in range(0, 1200, 60):
        support.record_disconnect(OLD, now)
        support.record_disconnect(OLD, now + 1)  # with the same connection
        assert support.is_suspect(OLD, now + 59)
        assert not support.is_suspect(OLD, now + 60)


def test_confirmed_bookie_tolerates_some_disconnects() -> None:
    support = BatchSupport()
    support.record_response(NEW)
    for _ in range(10):
        support.record_disconnect(NEW, 0)
        support.record_disconnect(NEW, 0)
        assert not support.is_suspect(NEW, 0)
        support.record_response(NEW)
    for _ in range(3):  # it was replaced by an older one
        support.record_disconnect(NEW, 0)
    assert support.is_suspect(NEW, 0)
    support.record_response(NEW)
    assert not support.is_suspect(NEW, 0)


def test_a_bookie_is_known_as_long_as_none_is_lost() -> None:
    support = BatchSupport()
    assert not support.is_confirmed(NEW)
    support.record_response(NEW)
    assert support.is_confirmed(NEW)
    support.record_disconnect(NEW, 0)  # it may be an older one now
    assert not support.is_confirmed(NEW)
    support.record_response(NEW)
    assert support.is_confirmed(NEW)


async def test_a_moment_without_connections_does_not_end_batch_reads(cluster: FakeCluster) -> None:
    ledger = await make_ledger(cluster, 1000)
    reader = await ledger.open(await cluster.connect())
    assert len([entry async for entry in reader]) == 1000
    for bookie in cluster.bookies:
        bookie.on_request = lambda request: CLOSE if isinstance(request, BatchReadRequest) else None
    assert len(await reader.batch_read(0, max_count=10)) == 10  # entry by entry
    for bookie in cluster.bookies:
        bookie.on_request = None
        bookie.requests.clear()
    assert len([entry async for entry in reader]) == 1000
    assert not any(bookie.count(ReadRequest) for bookie in cluster.bookies)


async def test_old_bookie_is_tried_last_for_batch_reads(cluster: FakeCluster) -> None:
    ledger = await make_ledger(cluster, 300)
    old = ledger.replicas(0)[0]
    old.on_request = lambda request: CLOSE if isinstance(request, BatchReadRequest) else None
    client = await cluster.connect(bookieFailureHistoryExpirationMSec=0)  # 'slow' is not what keeps it last
    reader = await ledger.open(client)
    assert len(await reader.batch_read(0, max_count=100)) == 100
    for first in range(0, 290, 7):
        await reader.batch_read(first, max_count=3)
    assert old.count(BatchReadRequest) == 1
    assert all(bookie.count(BatchReadRequest) for bookie in cluster.bookies)


async def test_batch_support_is_shared_by_all_ledgers_of_a_client(cluster: FakeCluster) -> None:
    client = await cluster.connect()
    for bookie in cluster.bookies:
        bookie.on_request = lambda request: CLOSE if isinstance(request, BatchReadRequest) else None
    for _ in range(3):
        ledger = await make_ledger(cluster, 10)
        assert len(await (await ledger.open(client)).batch_read(0, max_count=10)) == 10
    assert [bookie.count(BatchReadRequest) for bookie in cluster.bookies] == [1, 1, 1]
