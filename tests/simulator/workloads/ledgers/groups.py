"""A simulated client that creates and closes several ledgers at once, so that they share requests to the store.

Some members of each group are made to fail: their id is taken, their ledger has been recovered, or their caller is
cancelled. Every other member must still get its own result, which is compared with the store.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import TypeVar

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.writable import WritableLedger
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import BookKeeperError, LedgerExistError, MetadataVersionError
from bookkeeper.metadata.formats.ledger import parse
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.stores.records.ledgers import ledger_key
from bookkeeper.metadata.stores.records.store import Table

from ...checkers.history import Violation
from .programs import Programs, complete_all, recover_and_verify, time_limit

T = TypeVar("T")

LONG_TAIL = 30
"""The entries of a burst that is recovered, which is enough for batch reads."""


async def as_group(calls: Sequence[Awaitable[T]], rng: random.Random) -> list[T | BaseException]:
    """Start the calls in one loop iteration, and perhaps cancel one. Raises any error that a client may not report."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    if tasks and rng.random() < 0.4:
        asyncio.get_running_loop().call_later(rng.choice((0.0, 0.002, 0.02)), rng.choice(tasks).cancel)
    async with time_limit("a group of calls"):
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception) and not isinstance(result, BookKeeperError):
            raise result
    return results


class Groupers:
    """Simulated clients that create, write and close ledgers in groups."""

    def __init__(self, programs: Programs) -> None:
        self._programs = programs

    async def run(self, bk: BookKeeper, rng: random.Random) -> None:
        await asyncio.sleep(2 * rng.random())
        created = await as_group([self._create(bk) for _ in range(rng.randint(3, 5))], rng)
        writers = [each for each in created if isinstance(each, LedgerWriter)]
        others: list[WritableLedger] = []
        try:
            if writers:
                others.append(writers.pop())  # stays empty, and unknown to other clients
                others += await self._create_beside(others[0], bk, rng)
                await self._write(writers, bk, rng)
        finally:
            await as_group([self._close(writer) for writer in (*writers, *others)], rng)
            for writer in (*writers, *others):
                with suppress(BookKeeperError):
                    await self._close(writer)  # its caller may have been cancelled

    def _stored(self, ledger_id: int) -> LedgerMetadata | None:
        record = self._programs.cluster.store.records(Table.LEDGERS).get(ledger_key(ledger_id))
        return None if record is None else parse(record.data, ledger_id)

    def _expect(self, holds: bool, ledger_id: int, otherwise: str) -> None:
        """Raise `Violation` unless the condition holds, or a deletion or a restore can explain why it does not."""
        if not (holds or self._programs.configuration.restores or self._programs.history.is_deleted(ledger_id)):
            raise Violation(f"ledger {ledger_id}: {otherwise}")

    async def _create(self, bk: BookKeeper) -> LedgerWriter:
        writer = await self._programs.create_ledger(bk)
        self._expect(self._stored(writer.id) is not None, writer.id, "its create succeeded, but it is not stored")
        self._programs.cluster.world.feature("groups")
        return writer

    async def _create_beside(self, taken: WritableLedger, bk: BookKeeper, rng: random.Random) -> list[WritableLedger]:
        """Create a ledger with a new id in the same group as one with the id of `taken`."""
        async with time_limit("allocating an id"):
            ids = [await bk.context.driver.ids.allocate(), taken.id]
        rng.shuffle(ids)
        arguments = self._programs.ledger_arguments

        async def create(ledger_id: int) -> WritableLedger:
            return await bk.create_ledger_adv(ledger_id=ledger_id, **arguments)

        results = await as_group([create(each) for each in ids], rng)
        for ledger_id, result in zip(ids, results, strict=True):
            if ledger_id == taken.id:
                self._expect(isinstance(result, BaseException), ledger_id, "it was created twice")
            elif isinstance(result, LedgerExistError):  # right only after a lost response, if the token is gone
                stored = self._stored(ledger_id)
                self._expect(stored is not None and not stored.ctoken, ledger_id, "its free id was reported as taken")
        return [each for each in results if isinstance(each, WritableLedger)]

    async def _write(self, writers: Sequence[LedgerWriter], bk: BookKeeper, rng: random.Random) -> None:
        """Append to each ledger. Then perhaps recover one after a burst, so that its close meets a conflict."""
        programs = self._programs
        ledgers = [programs.track(writer.id) for writer in writers]
        await complete_all([programs.append(*each) for each in zip(writers, ledgers, strict=True)])
        if writers and rng.random() < 0.6:
            index = rng.randrange(len(writers))
            burst = range(rng.choice((1, LONG_TAIL)))
            await complete_all([programs.append(writers[index], ledgers[index]) for _ in burst])
            await recover_and_verify(bk, programs.history, ledgers[index])

    async def _close(self, writer: WritableLedger) -> None:
        history = self._programs.history
        try:
            await writer.close()
        except MetadataVersionError:
            stored = self._stored(writer.id)
            self._expect(stored is not None and stored.closed, writer.id, "its close met another ledger's conflict")
            return
        stored, end = self._stored(writer.id), writer.metadata.last_entry_id
        closed = stored is not None and stored.closed and stored.last_entry_id == end
        self._expect(closed, writer.id, f"its close at entry {end} succeeded, but is not stored")
        if writer.id in history.ledgers:
            history.saw_closed(writer.id, end, writer.metadata.length)
