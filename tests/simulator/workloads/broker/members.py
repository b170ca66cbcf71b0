"""Members of a group with the consumer protocol, and the checks of their partitions and commits."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import Any

from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import Message

from ...checkers.history import Violation
from .client import RETRIABLE, KafkaClient
from .requests import RequestFailed, checked

Partition = tuple[bytes, int]
"""A topic's id and an index."""

SESSION_SECONDS = 12.0
SETTINGS = {"group.consumer.session.timeout.ms": int(1000 * SESSION_SECONDS)}
FENCED = {Code.UNKNOWN_MEMBER_ID, Code.FENCED_MEMBER_EPOCH}


class Member:
    """Sends all its fields to join and after a failure, and otherwise only what has changed."""

    def __init__(self, client: KafkaClient, group: str, member_id: str, **fields: Any) -> None:
        self.client, self.group, self.id, self.epoch = client, group, member_id, 0
        self.fields: Message = {"rebalance_timeout_ms": 300_000, "subscribed_topic_names": [], **fields}
        self.assigned: set[Partition] = set()
        self.owned: set[Partition] = set()
        """What it reports. The caller brings this in line with `assigned`."""
        self.owned_since: dict[Partition, int] = {}
        self.released_in: dict[Partition, int] = {}
        """The epoch in which it last gave up each partition."""
        self._sent: Message = {}

    async def heartbeat(self, **overrides: Any) -> Message:
        ids, owned = sorted({each for each, _ in self.owned}), sorted(self.owned)
        topics = [{"topic_id": one, "partitions": [index for each, index in owned if each == one]} for one in ids]
        current, sent, self._sent = self.fields | {"topic_partitions": topics}, self._sent, {}
        body: Message = {"subscribed_topic_names": None, "topic_partitions": None}
        body |= {key: value for key, value in current.items() if key == "instance_id" or sent.get(key) != value}
        body |= {"member_id": self.id, "member_epoch": self.epoch, **overrides}
        response = await self.client.to_group("ConsumerGroupHeartbeat", self.group, **body)
        if response["error_code"] in FENCED or response["member_epoch"] < 0:
            self.epoch, self.assigned, self.owned, self.released_in = 0, set(), set(), {}
        elif not response["error_code"]:
            self.epoch, self._sent = response["member_epoch"], current
            if (given := response["assignment"]) is not None:
                self.assigned = {
                    (each["topic_id"], n) for each in given["topic_partitions"] for n in each["partitions"]
                }
        return response


class ConsumerProtocolGroup:
    """Members join, leave, die and are slow to release. One counts as an owner until its session may have ended."""

    def __init__(self, name: str, rng: random.Random, now: Callable[[], float], counts: Counter[str]) -> None:
        self.churning = True
        self.topics: dict[bytes, str] = {}
        """The names by id of the topics that the members commit to, which must not be deleted."""
        self._name, self._rng, self._now, self._counts = name, rng, now, counts
        self._owners: dict[Member, float] = {}
        self._numbers = count()

    def owned(self) -> list[Partition]:
        return sorted(each for member, until in self._owners.items() if self._now() < until for each in member.owned)

    async def run(self, client: KafkaClient, **fields: Any) -> None:
        """Run one member after another, until cancelled."""
        while True:
            member = Member(client, self._name, f"m{next(self._numbers)}", **fields)
            try:
                while not self.churning or self._rng.random() < 0.9:
                    await self._step(member)
            finally:
                self._owners.pop(member, None)
            if member.epoch and self._rng.random() < 0.8:
                member.owned = member.assigned = set()
                await self._step(member, member_epoch=-2 if "instance_id" in fields else -1)

    async def _step(self, member: Member, **overrides: Any) -> None:
        await asyncio.sleep(self._rng.uniform(0, 1))
        if self._rng.random() < 0.6:
            member.released_in |= dict.fromkeys(sorted(member.owned - member.assigned), member.epoch)
            member.owned &= member.assigned
        sent_at, refusals = self._now(), {Code.UNRELEASED_INSTANCE_ID}
        try:
            response = await member.heartbeat(**overrides)
            checked(response, RETRIABLE | FENCED | refusals)
        except (OSError, RequestFailed):
            member.client.reset()
            return
        self._counts["partitions assigned by heartbeat"] += len(member.assigned - member.owned)
        member.owned_since |= dict.fromkeys(sorted(member.assigned - member.owned), member.epoch)
        member.owned, self._owners[member] = member.owned | member.assigned, sent_at + SESSION_SECONDS
        if len(owned := self.owned()) != len({*owned}):
            raise Violation(f"a partition has two owners: {[(each.id, sorted(each.owned)) for each in self._owners]}")
        if member.owned and self._rng.random() < 0.3:
            await self._check_commits(member)

    async def _check_commits(self, member: Member) -> None:
        """A commit is valid with the epoch in which its member got the partition, and not with one from before."""
        partition = self._rng.choice(sorted(member.owned))
        if partition[0] not in self.topics:
            return
        since, released = member.owned_since[partition], member.released_in.get(partition)
        for epoch in [since] if released is None else [since, released]:
            identity = {"member_id": member.id, "generation_id_or_member_epoch": epoch}
            try:
                result = await member.client.commit(self._name, self.topics[partition[0]], partition[1], 0, **identity)
            except OSError:
                member.client.reset()
                return
            if result["error_code"] not in (Code.NONE, Code.STALE_MEMBER_EPOCH):
                return
            if (result["error_code"] == Code.NONE) != (epoch == since != released):
                raise Violation(f"{member.id} owns {partition} since epoch {since}, but in {epoch} got {result}")
            self._counts["commits with an earlier epoch"] += epoch < member.epoch
