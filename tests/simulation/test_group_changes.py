"""Resets and deletions of a group race with its members and with restarts of its coordinator (spec broker §5.3).

Each consumer owns one partition, and every commit and reset writes an offset of its own. So each offset that is read
identifies its write, which must not have been superseded.
"""

import asyncio
import itertools
import math
import random
from collections import Counter
from dataclasses import dataclass

import pytest

from bookkeeper import NotFoundError, NotOwnerError, UnsafeOperationError
from bookkeeper.broker.errors import Code
from bookkeeper.topics.group_admin import GroupAdmin
from tests.support.scale import scaled
from tests.unit.broker.rig import simulated
from tests.unit.broker.test_groups import Member, form

PARTITIONS = (0, 1)
RECORDS = 200
"""Per partition. Resets write lower offsets, and commits higher ones."""
SECONDS = 15
SESSION_MS = 1500
NO_OFFSET = -1


@dataclass
class Write:
    """A commit, reset or deletion. `start` and `end` are its place in the order of all calls and responses."""

    offset: int
    start: int
    end: float = math.inf
    acknowledged: bool = False
    resumed_from: list | None = None
    """For a commit, the writes that its member may have read after joining."""

    def precedes(self, other):
        """A commit precedes every reset or deletion that its member did not see, however late it arrives."""
        if self.resumed_from and not other.resumed_from and all(each.end < other.start for each in self.resumed_from):
            return True
        return self.end < other.start


class Race:
    def __init__(self, k, seed):
        self.k, self.random, self.counts = k, random.Random(seed), Counter()
        self.order, self.commits, self.resets = itertools.count(1), itertools.count(RECORDS + 1), itertools.count()
        self.writes = {partition: [Write(NO_OFFSET, 0, 0, True)] for partition in PARTITIONS}
        self.running = True

    async def pause(self, longest):
        await asyncio.sleep(self.random.uniform(0, self.random.choice([0.02, longest])))

    async def read(self, partition):
        """Fetch a committed offset, check it, and return the writes that it may come from."""
        writes = self.writes[partition]
        done = [each for each in writes if each.acknowledged]
        offset = await self.k.committed(partition=partition)
        sources = [each for each in writes if each.offset == offset and not any(map(each.precedes, done))]
        assert sources, f"partition {partition} has the superseded offset {offset}, after {done[-3:]}"
        return sources

    async def commit(self, member, partition, resumed_from):
        write = Write(next(self.commits), next(self.order), resumed_from=resumed_from)
        self.writes[partition].append(write)
        identity = {"member_id": member.id, "generation_id_or_member_epoch": member.generation}
        code = await self.k.commit(write.offset, partition=partition, **identity)
        write.end, write.acknowledged = next(self.order), code is Code.NONE  # a refused retry may follow a stored one
        self.counts["commits" if write.acknowledged else "refused commits"] += 1
        return write.acknowledged

    async def consume(self, partition):
        while self.running:
            member = Member(self.k, session_ms=SESSION_MS)
            if await member.join() is Code.NONE and await member.sync() is Code.NONE:
                resumed_from = await self.read(partition)
                while await self.commit(member, partition, resumed_from) and self.random.random() < 0.7:
                    await self.pause(self.random.choice([0.3, 0.3, 4]))  # the longest outlasts the session
            if self.random.random() < 0.8:
                await member.call("LeaveGroup", members=[{"member_id": member.id}])
            member.client.reset()
            await self.pause(8)

    async def change(self, kind):
        write = Write(next(self.resets) if kind == "resets" else NO_OFFSET, next(self.order))
        for writes in self.writes.values():
            writes.append(write)
        try:
            groups = self.k.ns.groups
            await (groups.reset("g", write.offset, topic="t") if kind == "resets" else groups.delete("g"))
        except (UnsafeOperationError, NotFoundError, NotOwnerError) as error:
            kind = type(error).__name__
            for writes in self.writes.values():
                writes.remove(write)
        else:
            write.end, write.acknowledged = next(self.order), True
        self.counts[kind] += 1

    async def administer(self):
        while self.running:
            await self.change(self.random.choice(["resets", "resets", "resets", "deletions"]))
            await self.read(self.random.choice(PARTITIONS))
            await self.pause(2)

    async def restart_brokers(self):
        brokers = self.k.brokers
        while self.running:
            await self.pause(10)
            name = self.random.choice(brokers.names)
            if self.random.random() < 0.3:
                await brokers.stop(name)
            brokers.kill(name)
            await self.pause(2)
            self.k.sim.cluster.expire_session(name)
            await brokers.start()
            self.counts["restarts"] += 1

    async def run(self):
        await self.k.create(partitions=len(PARTITIONS))
        for partition in PARTITIONS:
            while (offset := await self.k.send(*[b"x"] * RECORDS, partition=partition)) == "UNKNOWN_TOPIC_OR_PARTITION":
                await asyncio.sleep(0.1)  # the leader has not seen the new topic yet
            assert offset == 0
        await self.read(0)
        actors = asyncio.gather(*map(self.consume, PARTITIONS), self.administer(), self.restart_brokers())
        await asyncio.wait([actors], timeout=SECONDS)
        self.running = False
        await actors

        await form(member := Member(self.k))
        for partition in PARTITIONS:
            assert await self.commit(member, partition, await self.read(partition)), "the group is not served"
        await self.k.restart()
        for partition in PARTITIONS:
            await self.read(partition)


def search(seeds):
    counts = Counter()

    async def race(k, seed):
        await (each := Race(k, seed)).run()
        counts.update(each.counts)

    for seed in seeds:
        try:
            simulated(brokers=1 + seed % 2, seed=seed)(race)(seed=seed)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return counts


def test_resets_and_deletions_are_never_overwritten_and_lose_no_commit():
    counts = search(range(scaled(4, 200)))
    assert counts.keys() >= {"resets", "deletions", "UnsafeOperationError", "commits", "refused commits", "restarts"}


def test_the_search_detects_a_reset_of_a_running_group(monkeypatch):
    monkeypatch.setattr(GroupAdmin, "_stopped", GroupAdmin._existing)
    with pytest.raises(AssertionError, match="superseded"):
        search(range(20))
