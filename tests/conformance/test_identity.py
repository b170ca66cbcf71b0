"""A driver neither trusts nor changes a store that holds another cluster, or none."""

import asyncio
from contextlib import aclosing

import pytest

from bookkeeper.metadata.api import BookieServiceInfo, Endpoint, Mode
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from bookkeeper.metadata.stores.identity import ClusterMismatch
from tests.support.metadata_stores import ledger
from tests.support.waiting import until

A = "127.0.0.1:1"
INFO = BookieServiceInfo((Endpoint("bookie", "127.0.0.1", 1),))


@pytest.mark.parametrize("reinitialised", [False, True])
async def test_every_call_is_refused_after_the_cluster_is_removed(store, reinitialised):
    old, operator = await store.open(), await store.open()
    await old.ledgers.create(1, ledger(1))
    assert await operator.admin.nuke()
    if reinitialised:
        assert await operator.admin.init_new_cluster()
        await operator.ledgers.create(2, ledger(2))
    for call in (
        lambda: old.ledgers.remove(2),
        lambda: old.ledgers.read(1),
        lambda: old.ledgers.read(2, fresh=True),
        lambda: old.ledgers.write(2, ledger(2), -1),
        lambda: old.ledgers.create(3, ledger(3)),
        lambda: anext(old.ledgers.ranges()),
        old.ids.allocate,
        lambda: old.cookies.read(A),
        old.discovery.list_all,
        lambda: old.registration.register(A, Mode.WRITABLE, INFO),
        lambda: old.underreplication.info(1),
        lambda: old.underreplication.mark(2, [A]),
        lambda: old.tree.get(store.tree_root),
        lambda: old.tree.children(store.tree_root),
        lambda: old.tree.create(store.tree_root),
        *((old.admin.format, old.admin.nuke) if reinitialised else ()),
    ):
        with pytest.raises(ClusterMismatch, match="metadata restore"):
            await call()
    if reinitialised:
        assert [found.ids async for found in operator.ledgers.ranges()] == [(2,)]


async def test_a_watch_reports_no_deletion_and_resumes_when_the_cluster_is_back(store, caplog):
    old, operator = await store.open(), await store.open()
    instance = await old.admin.instance_id()
    await old.ledgers.create(1, ledger(1))
    async with aclosing(old.ledgers.watch(1)) as watch:
        await anext(watch)
        change = asyncio.ensure_future(anext(watch))
        await operator.admin.format()
        await until(lambda: change.done() or "belongs to cluster" in caplog.text)
        await operator.ledgers.create(1, ledger(1, password=b"back"))
        await operator.restores.set_instance_id(await operator.admin.instance_id(), instance)
        assert (await change).value.password == b"back"


async def test_running_clients_follow_a_moved_id_counter(store):
    client, bookie = await store.open(), await store.open()
    issued = await client.ids.allocate()
    for _ in range(2):
        assert await bookie.restores.next_id() == issued + 1
        held = issued + 2**40
        await bookie.restores.skip_ids(0, [held, 2**63 - 1])
        await client.discovery.list_all()
        issued = await client.ids.allocate()
        assert held < issued < 2**53
    assert await RestoreRecords(client, await client.admin.instance_id()).hold() is None
