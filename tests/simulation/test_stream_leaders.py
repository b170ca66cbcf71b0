"""A stream's owner stalls, and resumes after another owner has taken over (spec safety LC-1 to LC-3)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from bookkeeper.errors import BookKeeperError, NoSuchLedgerOnMetadataError, NotOwnerError
from bookkeeper.metadata.api import ANY
from bookkeeper.metadata.tree import Check, Operation, Write, Written
from bookkeeper.streams import maintenance
from bookkeeper.streams.catalog import layout
from bookkeeper.streams.catalog.locks import LogLock
from bookkeeper.streams.catalog.segments import LogHead
from bookkeeper.streams.policies.writing import WritePolicy
from tests.simulation.scenario import Scenario, play
from tests.simulator.workloads.streams.base import PATH, namespace_of
from tests.support.dying_tree import DyingTree, Life

POLICY = WritePolicy(buffer_bytes=0)


class StallingTree(DyingTree):
    """Blocks its client just before the commit that starts a given segment."""

    def __init__(self, tree: Any, segment: int) -> None:
        super().__init__(tree, Life(1_000_000, applied=True))
        self._name = f"inprogress_{segment:018d}"
        self.ledger: int | None = None
        self.reached, self.resume = asyncio.Event(), asyncio.Event()

    async def commit(self, operations: Sequence[Operation]) -> Written:
        begun = [each for each in operations if each.path.endswith(self._name)]
        if begun and not self.reached.is_set():
            self.ledger = int(begun[0].data.split(b";")[1])
            self.reached.set()
            await self.resume.wait()
        return await super().commit(operations)


async def scenario(s: Scenario) -> None:
    two = namespace_of(s, await s.connect("l2"))
    await s.on("l2", two.context.tree.make(PATH))
    await s.on("l2", two.create("a"))
    stalling = StallingTree((await s.connect("l1")).context.driver.tree, 2)
    one = namespace_of(s, await s.connect("l1"), stalling)

    async def lead() -> None:
        async with one.open_writer("a", policy=POLICY) as writer:
            await writer.append(b"0", txid=0)
            await writer.roll()  # stalls between its new ledger and the record that takes that up
            await writer.append(b"of a leader that is none any more", txid=5)

    async def take_over() -> None:
        lock = f"{PATH}/a/<default>/lock"
        listing = await two.context.tree.children(lock, fresh=True)
        assert listing is not None
        for member in listing.names:
            await two.context.tree.delete(f"{lock}/{member}")  # as if the session had ended
        async with two.open_writer("a", policy=POLICY) as writer:
            await writer.append(b"1", txid=1)

    async def check() -> None:
        async with two.open_reader("a", tail=False) as reader:
            assert [record.payload async for record in reader] == [b"0", b"1"]
        segments = (await two.info("a")).segments
        assert [segment.number for segment in segments] == [1, 2]
        assert all(segment.completed for segment in segments)
        assert stalling.ledger not in {segment.ledger_id for segment in segments}
        assert stalling.ledger is not None
        with pytest.raises(NoSuchLedgerOnMetadataError):
            await two.client.get_ledger_metadata(stalling.ledger)

    leading = s.begin("l1", lead())
    await s.until(stalling.reached.is_set)
    await s.on("l2", take_over())
    stalling.resume.set()
    with pytest.raises(NotOwnerError):
        await s.wait(leading)
    await s.on("l2", check())


def test_s17_a_leader_that_stalled_cannot_add_its_ledger_to_the_chain() -> None:
    """S-17, LC-1, LC-2, LC-3: the old leader has written nothing to its new ledger, and that ledger is deleted."""
    play(scenario, bookies=4)


def test_s17_without_versions_the_chain_has_two_leaders(monkeypatch: pytest.MonkeyPatch) -> None:
    commit = LogHead._commit

    async def careless(self: LogHead, changes: Sequence[Operation], **keywords: Any) -> Written:
        if any(each.path.endswith(f"inprogress_{2:018d}") for each in changes):  # a roll's completion is a check too
            changes = [each for each in changes if not each.path.endswith(f"_{1:018d}")]
        anyhow = [
            replace(each, expected=ANY) if isinstance(each, Write) else each
            for each in changes
            if not isinstance(each, Check)
            and f"/{layout.INTENTS.name}/" not in each.path  # deleting an intent is a check too
        ]
        return await commit(self, anyhow, **keywords)

    async def unguarded(self: LogLock) -> list[Check]:
        return []

    monkeypatch.setattr(LogHead, "_commit", careless)
    monkeypatch.setattr(LogLock, "guard", unguarded)
    with pytest.raises((AssertionError, BookKeeperError, pytest.fail.Exception)):
        play(scenario, bookies=4)


def test_a_maintainer_that_loses_its_session_while_waiting_warns_and_takes_over_later() -> None:
    records, rounds = [], {"l1": 0, "l2": 0}
    s = Scenario(1)
    s.create_cluster(3)
    s.on_log = records.append

    async def interrupted() -> None:
        async def maintain(name: str) -> asyncio.Task[None]:
            async def round_() -> Any:
                rounds[name] += 1

            return s.begin(name, maintenance.lead(namespace_of(s, await s.connect(name)).context, round_, 1.0))

        first = await maintain("l1")
        await s.until(lambda: rounds["l1"] > 0)
        second = await maintain("l2")
        await asyncio.sleep(1)
        s.cluster.expire_session("l2")
        await s.until(lambda: any("maintenance of streams" in record.getMessage() for record in records))
        first.cancel()
        await s.until(lambda: rounds["l2"] > 0)
        second.cancel()
        await asyncio.wait([first, second])
        assert not [record for record in records if record.exc_info]

    s.execute(interrupted)
