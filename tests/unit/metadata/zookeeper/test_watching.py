"""The loop that turns reads and one-shot watches into a stream of changes, without a server."""

import asyncio
from types import SimpleNamespace

from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata.api import Mode
from bookkeeper.metadata.stores.zookeeper.discovery import ZooKeeperDirectory
from bookkeeper.metadata.stores.zookeeper.repair.switches import RepairSwitches
from bookkeeper.metadata.stores.zookeeper.session.client import NoNode


class ScriptedNode:
    """A ZooKeeper client and pacer whose one node takes the next state at each read, and then fires its watch."""

    root = "/r"

    def __init__(self, *states):
        self.states, self.failures, self.watched = list(states), [], False

    def closed(self):
        return not self.states

    async def get(self, path, changed):
        state, self.watched = self.states.pop(0), True
        if isinstance(state, Exception):
            raise state
        changed()
        if state is None:
            raise NoNode(path)
        return state[0], SimpleNamespace(mzxid=state[1], czxid=0, cversion=state[1])

    children = get

    async def exists(self, _path, changed):
        changed()

    def unwatch(self, *_):
        self.watched = False

    async def after_failure(self, _what, _error, failures):
        self.failures.append(failures)
        return failures + 1


async def test_the_delay_is_reported_once_per_write_and_failures_are_retried():
    down = ServiceUnavailable("down")
    zk = ScriptedNode(None, (b"5", 1), (b"5", 1), down, (b"x", 2), (b"5", 3), None, down, (b"0", 4))
    assert [each async for each in RepairSwitches(zk, zk).watch_lost_bookie_recovery_delay()] == [5, 5, 0]
    assert (zk.failures, zk.watched) == ([0, 1, 0], False)


async def test_bookie_lists_are_reported_when_they_change_with_growing_versions():
    zk = ScriptedNode(None, (["a:1"], 1), (["a:1", "readonly"], 2), None, None, (["b:1"], 7))
    directory = ZooKeeperDirectory(zk, SimpleNamespace(load_missing=lambda _: asyncio.sleep(0)), zk)
    lists = [(set(each.value), each.version) async for each in directory.watch(Mode.WRITABLE)]
    assert (lists, zk.watched) == ([(set(), 0), ({"a:1"}, 1), (set(), 2), ({"b:1"}, 7)], False)
