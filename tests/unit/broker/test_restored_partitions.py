"""Partitions and listings work without an old ledger, and a restored broker admits no revoked client."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper.administration import Admin
from bookkeeper.broker.errors import Code
from bookkeeper.client.readable import ReadableLedger
from bookkeeper.errors import BookieUnavailableError
from bookkeeper.streams.catalog.truncation_mark import load_mark
from bookkeeper.topics.topic import State
from tests.support.deleting import write_mark

from .rig import simulated
from .test_partitions import delete_records
from .test_restored_transactions import back_up, lose_store, restore_store
from .test_users import logs_in, start

pytestmark = pytest.mark.slow


async def forget_start_offset(k):
    """Leave the truncation mark as release 0.5.0 writes it."""
    mark = await load_mark(tree := k.ns.context.tree, k.ns.context.logs.paths("t/0"))
    await write_mark(tree, replace(mark, offset=None))


@simulated(bookie_settings={"gcWaitTime": 10_000, "flushInterval": 10_000})
async def test_records_that_were_deleted_before_and_after_the_backup_stay_deleted(k):
    await k.create()
    await k.send(b"a", b"b", b"c")
    await delete_records(k, 1)
    backup = await back_up(k)
    await k.send(b"d", b"e")
    for has_receipt in (False, True):  # the client repeats a request whose broker did not get that far
        k.brokers.running["k1"].authorizer._namespace.context.decisions.enabled = has_receipt
        await delete_records(k, 4)
    await asyncio.sleep(25)
    assert not any(each.gaps for each in (await lose_store(k, backup)).streams)
    assert (await k.send(b"f"), await k.offset(-2), await k.values()) == (5, 4, [b"e", b"f"])


@pytest.mark.parametrize("has_offset", [True, False])
@simulated()
async def test_a_lost_oldest_ledger_stops_only_its_own_readers(k, has_offset):
    for name in "tu":
        await k.create(name)
        await k.send(b"a", b"b", topic=name)
        await k.commit(1, group=name, topic=name)
    await delete_records(k, 1)
    await k.send(b"c")
    if not has_offset:
        await forget_start_offset(k)
    await k.ns.client.delete_ledger((await k.ns.info("t/0")).segments[0].ledger_id, ignore_stream=True)
    await k.restart()
    assert (await k.send(b"d"), await k.values(start=2)) == (3, [b"c", b"d"])
    assert (await k.client.fetch("t", 0, 1))["error_code"] == Code.KAFKA_STORAGE_ERROR
    await asyncio.sleep(2)
    listed = [(each.lag, each.unreadable) for each in await k.ns.groups.list()]
    assert listed == [(3, ()) if has_offset else (0, (("t", 0),)), (1, ())]
    assert await delete_records(k, 2) == 2


@simulated()
async def test_deleted_records_stay_hidden_when_their_ledger_returns(k, monkeypatch):
    async def fail(*_):
        raise BookieUnavailableError

    await k.create()
    await k.send(b"a", b"b")
    await delete_records(k, 1)
    await forget_start_offset(k)
    with monkeypatch.context() as patch:
        patch.setattr(ReadableLedger, "read_entry", fail)
        await k.restart()
        assert await k.offset(-2) == 0
    assert (await k.fetch(0))["error_code"] == Code.OFFSET_OUT_OF_RANGE
    assert await k.values() == [b"b"]


@simulated(brokers=0)
async def test_no_client_connects_before_revocations_are_repeated(k):
    for name in ("stays", "left"):
        await k.ns.users.set_password(name, b"secret")
    backup = await back_up(k)
    await k.ns.users.delete("left")
    await k.sim.cluster.stop_bookie("b1")
    await restore_store(k, backup)
    await start(k)
    with pytest.raises(ConnectionError):
        await k.call("ApiVersions")
    await k.sim.cluster.start_bookie("b1")
    while k.brokers.running["k1"].service.awaits_revocations:
        await asyncio.sleep(0.01)
    assert [logs_in(k, name) for name in ("stays", "left")] == [True, False]
    assert not (await k.call("ApiVersions"))["error_code"]
    assert "repeated: deleted user left" in str(await Admin(k.ns.client).roll_forward())


@simulated()
async def test_a_broker_whose_watch_lags_lists_a_topic_once_its_creation_has_returned(k):
    await k.create()
    cluster = k.brokers.running["k1"].cluster
    await asyncio.sleep(1)
    cluster.topics = {**cluster.topics, "t": replace(cluster.topics["t"], partitions=0, state=State.CHANGING)}
    assert [each["name"] for each in (await k.call("Metadata", topics=None))["topics"]] == ["t"]
