"""Elects the auditor in ZooKeeper: the oldest vote wins (spec metadata §9.5).

    underreplication/auditorelection             the last winner's vote, for information
    underreplication/auditorelection/V_<number>  a candidate's vote (ephemeral, sequential)

Each candidate watches only the vote before its own, so an election wakes one process. After a creation with an unknown
outcome, this session's untracked votes are deleted. Such a vote could otherwise win with no auditor behind it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing

from .....errors import ConfigurationError, CorruptMetadata, MetadataError, ServiceUnavailable, SessionLost
from .....runtime.tasks import TaskScope
from .....types import BookieId, parse_bookie_id
from ....formats.underreplication import encode_vote, parse_vote
from ..ids import sequence_number
from ..locks import OwnedNode, OwnedNodes
from ..session.client import NoNode, ZooKeeper
from ..session.watching import Pacer, Subscription

log = logging.getLogger(__name__)

PREFIX = "V_"


class ZooKeeperLeadership:
    """The leadership of the elected auditor, held through its vote (implements `Leadership`)."""

    def __init__(self, election: ZooKeeperAuditorElection, owned: OwnedNode, watcher: asyncio.Task[None]) -> None:
        self.lost = owned.lost
        self._election = election
        self._owned = owned
        self._watcher = watcher

    async def resign(self) -> None:
        self._watcher.cancel()
        await self._election.votes.release(self._owned)


class ZooKeeperAuditorElection:
    """Elects one auditor per cluster by ephemeral sequential znodes (implements `AuditorElection`)."""

    def __init__(self, zk: ZooKeeper, tasks: TaskScope, pacer: Pacer) -> None:
        self._zk = zk
        self._tasks = tasks
        self._pacer = pacer
        self._directory = zk.root + "/underreplication/auditorelection"
        self.votes = OwnedNodes(zk, tasks)

    async def campaign(self, bookie_id: BookieId) -> ZooKeeperLeadership:
        await self._zk.ensure(self._directory)
        while True:
            vote = await self._vote(bookie_id)
            try:
                if await self._wait_elected(vote):
                    await self._zk.set(self._directory, encode_vote(bookie_id))
                    if not vote.lost.is_set():
                        watcher = self._tasks.spawn(self._watch_own(vote), name="own-vote")
                        return ZooKeeperLeadership(self, vote, watcher)
            except BaseException:
                await self._withdraw(vote)
                raise

    async def _withdraw(self, vote: OwnedNode) -> None:
        try:
            await self.votes.release(vote)
        except MetadataError as error:
            log.debug("the vote %s remains until the session ends: %s", vote.path, error)

    async def _vote(self, bookie_id: BookieId) -> OwnedNode:
        data = encode_vote(bookie_id)
        failures = 0
        while True:
            try:
                path = await self._zk.create_sequential(f"{self._directory}/{PREFIX}", data, retry=False)
            except NoNode:
                await self._zk.ensure(self._directory)
                continue
            except ServiceUnavailable as error:
                if self._zk.closed():
                    raise
                failures = await self._pacer.after_failure("auditor election", error, failures)
                await self._drop_forgotten()
                continue
            except asyncio.CancelledError:
                if not self._zk.closed():
                    self._tasks.spawn(self._drop_forgotten(), name="drop-forgotten-vote")
                raise
            try:
                return self.votes.hold(path)
            except SessionLost:
                continue

    async def _drop_forgotten(self) -> None:
        """Delete this session's untracked votes, which a creation without a response may have left."""
        await self.votes.disown_untracked(self._directory, await self._names())

    async def _names(self) -> list[str]:
        """List the znode names of all votes, oldest first."""
        try:
            names, _ = await self._zk.children(self._directory, sync=True)
        except NoNode:
            return []
        return sorted((name for name in names if name.startswith(PREFIX)), key=_number)

    async def _wait_elected(self, vote: OwnedNode) -> bool:
        """Wait until the vote is the oldest. Returns False if it is lost first, so that the caller must vote again."""
        own = vote.path.rpartition("/")[2]
        while not vote.lost.is_set():
            names = await self._names()
            if own not in names:
                self.votes.forget(vote)
                return False
            place = names.index(own)
            if place == 0:
                return True
            await self._until_gone(f"{self._directory}/{names[place - 1]}", vote)
        return False

    async def _until_gone(self, path: str, vote: OwnedNode) -> None:
        """Wait until the vote at `path` is deleted or our own `vote` is lost. Session events wake this wait too."""
        subscription = Subscription(self._zk, path)
        try:
            while not vote.lost.is_set() and await subscription.stat() is not None:
                await subscription.changed()
        finally:
            subscription.close()

    async def _watch_own(self, vote: OwnedNode) -> None:
        """Watch the auditor's vote, and flag its leadership as lost once the vote is deleted."""
        subscription = Subscription(self._zk, vote.path)

        async def read() -> tuple[bool, bool]:
            gone = vote.lost.is_set() or await subscription.stat() is None
            return gone, gone

        async with aclosing(subscription.follow(read, self._pacer, "the auditor's vote")) as states:
            async for gone in states:
                if gone:
                    self.votes.forget(vote)
                    return

    async def current(self) -> BookieId | None:
        for name in await self._names():
            try:
                data, _ = await self._zk.get(f"{self._directory}/{name}")
            except NoNode:
                continue
            try:
                return parse_bookie_id(parse_vote(data))
            except ConfigurationError as error:
                raise CorruptMetadata(f"the auditor's vote {name} names no bookie: {error}") from None
        return None


def _number(name: str) -> int:
    return sequence_number(name, PREFIX)
