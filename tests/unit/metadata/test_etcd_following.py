"""A connection follows the members of an etcd that nodes run."""

import asyncio

import pytest

from bookkeeper.metadata.stores.etcd.following import NAME_PREFIX, Follower
from bookkeeper.metadata.stores.etcd.messages import MEMBER_LIST
from bookkeeper.runtime.real import RealRuntime


class Listing:
    tls = True

    def __init__(self, prefix):
        self.hosts = ["old:1"]
        self._members = [{"name": prefix + h, "client_urls": [f"https://{h}:1"], "is_learner": h == "c"} for h in "abc"]

    async def call(self, _method, _request):
        return MEMBER_LIST.response(members=self._members)

    def use(self, hosts):
        self.hosts = hosts


@pytest.mark.parametrize(("prefix", "expected"), [(NAME_PREFIX, ["a:1", "b:1"]), ("external-", ["old:1"])])
async def test_only_the_voters_of_nodes_are_followed(prefix, expected):
    connection = Listing(prefix)
    assert await Follower(RealRuntime(), connection, ["old:1"], []).voters() == connection.hosts == expected


@pytest.mark.parametrize("iterations", range(6))
async def test_following_ends_when_it_is_cancelled_just_after_a_fail_over(iterations):
    follower = Follower(RealRuntime(), Listing(NAME_PREFIX), ["old:1"], [])
    follower.note_disconnect()
    task = asyncio.create_task(follower.run())
    for _ in range(iterations):
        await asyncio.sleep(0)
    task.cancel()
    for _ in range(20):
        await asyncio.sleep(0)
    assert task.cancelled()
