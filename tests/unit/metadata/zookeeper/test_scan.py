"""The bulk scan in a real ZooKeeper: layouts, limits and failures within a page (spec metadata §5.8)."""

import asyncio

import pytest
from kazoo.exceptions import ConnectionLoss, UnimplementedError
from kazoo.security import make_digest_acl

from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata.stores.zookeeper.layout import MANAGERS
from bookkeeper.metadata.stores.zookeeper.session.multi import PageRead
from tests.support.zookeeper import expire_session

from .conftest import ledger

pytestmark = pytest.mark.zookeeper


async def create(driver, ids, **changes):
    await asyncio.gather(*(driver.ledgers.create(each, ledger(each, **changes)) for each in ids))


async def ids_of(pages):
    return [stored.ledger_id async for page in pages for stored in page]


def page_reads(driver, monkeypatch, *errors):
    """Return the list of the page requests sent from now on. The first ones fail with `errors`."""
    send, sent = driver.zk._kazoo._call, []

    def call(request, result):
        if isinstance(request, PageRead):
            sent.append(request)
            if len(sent) <= len(errors):
                return result.set_exception(errors[len(sent) - 1]())
        return send(request, result)

    monkeypatch.setattr(driver.zk._kazoo, "_call", call)
    return sent


@pytest.mark.parametrize("manager", MANAGERS, ids=lambda each: each.type)
async def test_every_layout_is_scanned_with_one_request_per_page(cluster, monkeypatch, manager):
    await (await cluster.init()).zk.set(f"{cluster.root}/LAYOUT", f"2\n{manager.factory_class}:1".encode())
    driver = await cluster.open(scheme="zk+null")
    chosen = (0, 1, 9999, 10000, 10**8, 2**31 - 2, 2**31 - 1, 10**10 - 1, 10**10, 2**63 - 1)
    ids = [each for each in chosen if each < manager.scheme.trees[-1].limit]
    await create(driver, ids)
    assert await driver.zk.exists(f"{cluster.root}/{manager.scheme.path(1)}")
    sent = page_reads(driver, monkeypatch)
    monkeypatch.delattr(type(driver.ledgers), "_read_alone")
    pages = [page async for page in driver.ledgers.scan()]
    assert len(sent) == len(pages) < len(ids)
    expected = [(await driver.ledgers.read(each)).value for each in ids]
    assert [stored.decode() for page in pages for stored in page] == expected


async def test_a_response_may_exceed_the_limit_of_a_request(cluster):
    driver = await cluster.init()
    await create(driver, range(4), custom_metadata={"large": bytes(1_040_000)})
    (page,) = [page async for page in driver.ledgers.scan()]
    assert [len(stored.decode().custom_metadata["large"]) for stored in page] == [1_040_000] * 4


async def test_requests_stay_within_a_small_limit(cluster, monkeypatch):
    await create(await cluster.init(), range(100))
    driver = await cluster.open(zkJuteMaxBuffer=2048)
    sent = page_reads(driver, monkeypatch)
    assert await ids_of(driver.ledgers.scan()) == list(range(100))
    assert max(len(request.serialize()) for request in sent) < 2048


@pytest.mark.parametrize(("error", "requests"), [(ConnectionLoss, 3), (UnimplementedError, 1)])
async def test_a_page_is_read_after_a_lost_response_and_without_multi_read(cluster, monkeypatch, error, requests):
    driver = await cluster.init()
    await create(driver, range(4))
    sent = page_reads(driver, monkeypatch, error)
    assert (await ids_of(driver.ledgers.scan(limit=2)), len(sent)) == ([0, 1, 2, 3], requests)


async def test_a_scan_continues_in_a_new_session(cluster):
    driver = await cluster.init()
    await create(driver, [0, 1, 2, 10000])
    pages = driver.ledgers.scan(limit=2)
    await anext(pages)
    await expire_session(driver)
    assert await ids_of(pages) == [2, 10000]


async def test_a_record_that_may_not_be_read_fails_the_scan(cluster):
    driver = await cluster.init()
    await create(driver, range(3))
    acl = [make_digest_acl("other", "secret", all=True)]
    await asyncio.to_thread(driver.zk._kazoo.set_acls, f"{cluster.root}/00/0000/L0001", acl)
    with pytest.raises(ServiceUnavailable, match="NoAuth"):
        await ids_of(driver.ledgers.scan())


async def test_a_node_with_null_data_is_an_empty_record(cluster):
    driver = await cluster.init()
    await create(driver, [0, 2])
    await asyncio.to_thread(driver.zk._kazoo.create, f"{cluster.root}/00/0000/L0001", None)
    (page,) = [page async for page in driver.ledgers.scan()]
    assert [(stored.ledger_id, bool(stored.data)) for stored in page] == [(0, True), (1, False), (2, True)]
