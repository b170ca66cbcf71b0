"""A reader that misses records or loses its offsets leaves evidence."""

import asyncio

import pytest

from bookkeeper.broker.errors import Code
from bookkeeper.doctor.namespaces.topics import topic_findings

from .rig import simulated
from .test_cleaner import EAGER, cleaning, put
from .test_partitions import delete_records


@pytest.fixture
def logged(monkeypatch):
    texts = []
    monkeypatch.setattr("logging.Logger.warning", lambda _, text, *values, **__: texts.append(text % values))
    return lambda part: sum(part in each for each in texts)


@simulated()
async def test_fetches_of_deleted_records_are_logged_once(k, logged):
    await k.create()
    await k.send(b"a", b"b", b"c")
    await delete_records(k, 2)
    for _ in range(3):
        assert (await k.fetch(0))["error_code"] == Code.OFFSET_OUT_OF_RANGE
    assert logged("t/0 has missed offsets 0 to 1") == 1


@simulated(log_retention_check_interval_ms=1000, offsets_retention_minutes=0.2)
async def test_expired_offsets_are_logged(k, logged):
    await k.create()
    await k.commit(7)
    await asyncio.sleep(20)
    assert (await k.committed(), logged("t:0=7")) == (-1, 1)


@cleaning
async def test_doctor_names_a_group_that_is_behind_expired_tombstones(k):
    async def reported():
        return [each.what[-3:] for each in await topic_findings(k.ns, 100) if each.name == "consumer-deletions-missed"]

    await k.create(**EAGER, delete_retention_ms=20_000)
    await put(k, "ab"), await put(k, "a", None), await put(k, "c")
    await k.commit(2), await k.commit(4, "done"), await k.commit(0, "new")
    await asyncio.sleep(10)
    assert await reported() == []
    await asyncio.sleep(30)
    assert await reported() == [": g"]
