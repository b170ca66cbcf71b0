"""No session owns more ephemeral paths than ZooKeeper can log when it ends (spec metadata §12.3)."""

import asyncio
from collections import Counter

import pytest

from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata.stores.zookeeper import ephemerals
from bookkeeper.metadata.stores.zookeeper.local_server import LocalZooKeeper
from bookkeeper.runtime.concurrency import gather_bounded
from tests.support.scale import scaled
from tests.support.zookeeper import expire_session, zookeeper_driver

pytestmark = pytest.mark.zookeeper

LIMIT = 4096


async def enter(driver, directory, count, length=200):
    """Create members concurrently, each in a directory of its own."""

    async def one(number):
        await driver.tree.make(path := f"{directory}/{number}")
        return await driver.tree.create_ephemeral(path, lambda session: f"{'é' * (length // 2)}-{session}-")

    await driver.tree.make(directory)
    return await gather_bounded(one, range(count), 200)


async def test_the_server_restarts_after_a_client_with_many_locks_has_ended(tmp_path):
    count = scaled(500, 20_000)
    server = LocalZooKeeper(tmp_path, durable=False, settings={"snapCount": 1_000_000})
    await server.start()
    driver = zookeeper_driver(server.uri)
    try:
        await driver.open()
        await enter(driver, "/locks", count, 7_000_000 // count)
        await driver.close()
        await server.restart()
        await (driver := zookeeper_driver(server.uri)).open()
        assert (await driver.tree.children(f"/locks/{count - 1}")).names == ()
    finally:
        await driver.close()
        await server.kill()


async def test_members_fill_one_session_after_another_and_reuse_its_room(cluster):
    driver = await cluster.init(zkJuteMaxBuffer=LIMIT)
    held, sizes = await enter(driver, f"{cluster.root}-locks", 40), Counter()
    for member in held:
        assert (await driver.tree.get(member.path)).session == member.session
        assert f"-{member.session}-" in member.path
        sizes[member.session] += len(member.path.encode()) + 4
    assert (len(sizes), max(sizes.values()) < LIMIT) == (4, True)
    await asyncio.gather(*(member.release() for member in held))
    held = await enter(driver, f"{cluster.root}-locks", 40)
    assert {member.session for member in held} == set(sizes)
    await driver.close()
    assert all(member.lost.is_set() for member in held)
    assert not any(await (await cluster.open()).tree.get_many([member.path for member in held]))


@pytest.mark.parametrize("index", [0, 1])
async def test_an_expired_session_loses_only_its_own_members(cluster, index):
    driver = await cluster.init(zkJuteMaxBuffer=LIMIT)
    held, session = await enter(driver, f"{cluster.root}-locks", 20), driver.ephemerals.sessions[index]
    expired = session.zk.session_id
    await expire_session(session)
    assert [each.lost.is_set() for each in held] == [each.session == expired for each in held]
    again = await enter(driver, f"{cluster.root}-again", sum(each.lost.is_set() for each in held))
    assert session.zk.session_id in {each.session for each in again}
    assert len(driver.ephemerals.sessions) == 2


async def test_the_number_of_sessions_is_bounded(cluster, monkeypatch):
    monkeypatch.setattr(ephemerals, "MAX_SESSIONS", 2)
    driver = await cluster.init(zkJuteMaxBuffer=LIMIT)
    first, _ = await enter(driver, f"{cluster.root}-locks", 2, 2000)
    with pytest.raises(ServiceUnavailable, match="close some writers"):
        await enter(driver, f"{cluster.root}-again", 1, 2000)
    await first.release()
    assert await enter(driver, f"{cluster.root}-again", 1, 2000)
