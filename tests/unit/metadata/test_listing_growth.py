"""Listings cost the store what they return, and keep several requests in flight."""

from bisect import bisect_left

import pytest

from bookkeeper.metadata.stores.etcd.messages import TXN
from bookkeeper.metadata.stores.records.store import Table
from tests.support.etcd import connection_of

from .test_etcd import listed, store  # noqa: F401

LAYOUTS = {
    "dense": lambda count: [2**32 + n for n in range(count)],
    "sparse": lambda count: [n * 10_007 for n in range(count)],
    "java's buckets": lambda count: [(n % 8 << 56) + n // 8 for n in range(count)],
    "old survivors": lambda count: [n * 999 for n in range(30)] + [10**7 + n for n in range(count - 31)] + [2**63 - 1],
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("count", [200, 2000])
@pytest.mark.long
async def test_etcd_visits_each_key_a_few_times_per_listing(store, layout, count):  # noqa: F811
    """etcd visits every key of a requested range, whatever the limit."""
    driver = await store.open()
    records, connection, ids = driver._link.store, connection_of(driver), sorted(LAYOUTS[layout](count))
    records.page_size = 20
    keys = [records.layout.encode(Table.LEDGERS, str(each)) for each in ids]
    for start in range(0, count, 100):
        await connection.call(TXN, {"success": [{"put": {"key": key}} for key in keys[start : start + 100]]})
    read, visits = records.read, []

    async def counting(requests, revision=0):
        ranges = [each for each in requests if "range_end" in each]
        visits.extend(bisect_left(keys, each["range_end"]) - bisect_left(keys, each["key"]) for each in ranges)
        return await read(requests, revision)

    records.read = counting
    for _ in range(2):
        visits.clear()
        assert await listed(driver) == ids
        assert sum(visits) < 10 * count
        assert len(visits) < 3 * count / 20 + 60
