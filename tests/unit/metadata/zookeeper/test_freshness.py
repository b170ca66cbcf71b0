"""Reads from a lagging follower (MF-3), large transactions, and ensembles restored from a snapshot."""

import threading
from contextlib import aclosing

import pytest

from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata.api import BookieServiceInfo, Endpoint, Mode
from bookkeeper.metadata.stores.zookeeper import tree as zookeeper_tree
from bookkeeper.metadata.tree import Create, Delete
from tests.support.metadata_stores import ledger
from tests.support.waiting import until
from tests.support.zookeeper import LossyKazoo, Proxy

pytestmark = pytest.mark.zookeeper

A = "127.0.0.1:1"


class Follower:
    """Serves reads from an older copy of the root until the next `sync`."""

    def __init__(self, driver, older_root):
        self._real, self._root, self._older_root = driver.zk._kazoo, driver.zk.root, older_root
        self.lagging = True
        driver.zk._kazoo = self

    def __getattr__(self, name):
        real = getattr(self._real, name)
        if name == "sync_async":
            self.lagging = False
        if self.lagging and name in ("get_async", "exists_async", "get_children_async"):
            return lambda path, **options: real(path.replace(self._root, self._older_root, 1), **options)
        return real


async def test_a_long_listing_is_reused_only_while_it_is_current(cluster, monkeypatch):
    monkeypatch.setattr(zookeeper_tree, "LONG_LISTING", 2)
    tree, parent = (await cluster.init()).tree, f"{cluster.root}/parent"
    await tree.commit([Create(parent), Create(f"{parent}/a"), Create(f"{parent}/b")])
    first = await tree.children(parent)
    assert await tree.children(parent) is first
    with monkeypatch.context() as patch:
        patch.setattr(tree._zk, "session_id", -1)
        assert await tree.children(parent) is not first
    await tree.commit([Delete(f"{parent}/b"), Create(f"{parent}/c")])
    second = await tree.children(parent)
    assert second.names == ("a", "c")
    await tree.commit([Delete(f"{parent}/a"), Delete(f"{parent}/c"), Delete(parent)])
    assert await tree.children(parent) is None


async def test_a_response_does_not_overtake_an_earlier_watch_event(cluster):
    zk, path, events = (await cluster.init()).zk, f"{cluster.root}/node", []
    busy = threading.Event()
    zk._handler.callback_queue.put(busy.wait)  # kazoo's own thread for events is late
    try:
        await zk.exists(path, lambda: events.append("created"))
        await zk.create(path)
        assert await zk.exists(path)
        assert events == ["created"]
    finally:
        busy.set()


async def test_a_lagging_follower_hides_nothing(cluster):
    older = await cluster.init()
    await older.ledgers.create(1, ledger(1, password=b"old"))
    root = cluster.root = cluster.server.new_root()
    driver = await cluster.init()
    await driver.restores.set_instance_id(await driver.admin.instance_id(), await older.admin.instance_id())
    for ledger_id in (1, 2):
        await driver.ledgers.create(ledger_id, ledger(ledger_id, password=b"new"))
    await driver.cookies.create(A, b"cookie")
    await driver.underreplication.mark(2, [A])
    follower = Follower(driver, older.zk.root)

    async def lagging(call):
        follower.lagging = True
        return await call

    assert (await lagging(driver.ledgers.read(1))).value.password == b"old"
    assert (await lagging(driver.ledgers.read(1, fresh=True))).value.password == b"new"
    assert await lagging(driver.ledgers.read(2))
    assert await lagging(driver.cookies.read(A))
    assert await lagging(driver.underreplication.info(2))
    assert await lagging(driver.tree.get(f"{root}/cookies"))
    assert "cookies" in (await lagging(driver.tree.children(root))).names
    async with aclosing(driver.ledgers.watch(2)) as watch:
        assert await lagging(anext(watch))


async def test_an_outage_during_get_many_raises_a_plain_error(cluster):
    driver = await cluster.init(zkRetryBackoffMaxRetries=0)
    LossyKazoo(driver).lose("batch", applied=False)
    with pytest.raises(ServiceUnavailable):
        await driver.tree.get_many([cluster.root] * 3)


async def test_the_server_accepts_the_largest_transaction_that_the_limits_allow(cluster):
    tree = (await cluster.init(zkRetryBackoffMaxRetries=0)).tree
    creates = [Create(f"{cluster.root}/{number:060d}", bytes(100)) for number in range(10_000)]
    count = tree.limits.bytes // tree.limits.cost(creates[0])
    assert len(await tree.commit(creates[:count])) == count > 4000


async def test_a_layout_with_short_ids_skips_by_using_them_up(cluster, monkeypatch):
    monkeypatch.setattr("bookkeeper.metadata.stores.zookeeper.ids.SHORT_MARGIN", 10)
    driver = await cluster.init(scheme="zk+flat")
    await driver.restores.skip_ids(100, [700, 2**40])
    assert 700 < await driver.restores.next_id() == await driver.ids.allocate() < 2000


async def test_a_bookie_reconnects_to_a_server_that_is_behind_what_it_has_seen(cluster):
    async with Proxy(cluster.server.server.port) as proxy:
        driver = await cluster.init(address=proxy.address)
        await driver.registration.register(A, Mode.WRITABLE, BookieServiceInfo((Endpoint("bookie", "127.0.0.1", 1),)))
        await driver.discovery.list_all()
        events = []
        driver.add_session_listener(events.append)
        driver.zk._kazoo.last_zxid += 10**9
        proxy.drop()
        await until(lambda: events and driver.zk.connected)
        assert await driver.registration.is_registered(A)
        await driver.close()
