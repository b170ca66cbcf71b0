"""The basic simulated clients, which write, recover, tail, read and delete ledgers, and record every result for
checking.

Writers create three kinds of ledgers:

    plain     appended to in bursts
    advanced  written with explicit entry ids, each burst in shuffled order
    deferred  written with DEFERRED_SYNC, and forced now and then
"""

from __future__ import annotations

import asyncio
import functools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, TypeVar

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.readable import ReadableLedger
from bookkeeper.client.reader import LedgerReader
from bookkeeper.client.writer import LedgerAdvWriter, LedgerWriter
from bookkeeper.errors import BKError, BookKeeperError, NoSuchEntryError, NoSuchLedgerError
from bookkeeper.types import WriteFlag

from ...checkers.history import HandleChecker, History, LedgerHistory, Violation, payload
from ...world.cluster import SimulatedCluster
from ..planned_faults import RECOVERY_SECONDS
from .configuration import Configuration

PASSWORD = b"simulated"
T = TypeVar("T")

OPERATION_SECONDS = 60.0
"""Virtual seconds within which every client call must succeed or fail, under any fault (spec safety LV-2)."""


def check_writer(writer: LedgerWriter | LedgerAdvWriter) -> None:
    """Check the internal invariants of a writer's pending adds and ensemble."""
    try:
        writer._keeper.check()
    except AssertionError as error:
        raise Violation(f"ledger {writer.id}: {error}") from error


def unexpected(what: str, error: BaseException | None) -> Violation:
    """Return the error that reports a failed operation in a run where faults only cause delays (`calm`)."""
    return Violation(f"{what}: {error!r} in a calm run, where nothing may fail")


@asynccontextmanager
async def time_limit(what: str, operations: int = 1) -> AsyncIterator[None]:
    """Raise `Violation` if the block takes longer than `operations` times `OPERATION_SECONDS`."""
    try:
        async with asyncio.timeout(operations * OPERATION_SECONDS) as timeout:
            yield
    except TimeoutError as error:
        if not timeout.expired():
            raise
        raise Violation(f"{what} takes more than {operations * OPERATION_SECONDS:.0f} seconds") from error


async def eventually(failure: str, attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat `attempt` on a healthy cluster until it succeeds. Raises `Violation` after `RECOVERY_SECONDS`."""
    now = asyncio.get_running_loop().time
    deadline = now() + RECOVERY_SECONDS
    while True:
        try:
            return await attempt()
        except BookKeeperError as error:
            if now() > deadline:
                raise Violation(f"{failure} on a healthy cluster: {error!r}") from error
            await asyncio.sleep(1)


class Programs:
    """The basic actions of simulated clients, such as writing or reading a ledger. All clients share one instance."""

    def __init__(self, cluster: SimulatedCluster, history: History, configuration: Configuration) -> None:
        self.calm = configuration.variant == "calm"
        """Whether any failed operation is a violation."""
        self.cluster = cluster
        self.history = history
        self.configuration = configuration
        self.ledger_arguments: dict[str, Any] = {
            **dict(zip(("ensemble_size", "write_quorum", "ack_quorum"), configuration.quorums, strict=True)),
            "password": PASSWORD,
            "digest": configuration.digest,
        }
        self.stopped = False
        self.spared: set[int] = set()
        """The ledgers that no client recovers or deletes for now."""
        self._sent = 0
        self._started = cluster.world.loop.time()

    def sometimes(self, what: str) -> None:
        self.cluster.world.sometimes(what)

    async def bad_moment(self, seconds: float) -> bool:
        """Wait until another client stalls in the middle of an operation. Returns False after `seconds`."""
        self.cluster.faults.stalled.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.cluster.faults.stalled.wait()
        return self.cluster.faults.stalled.is_set()

    async def create_ledger(self, bk: BookKeeper) -> LedgerWriter:
        """Create a ledger whose writer assigns the entry ids, with this simulation's quorum sizes and digest type."""
        return await bk.create_ledger(**self.ledger_arguments)

    def track(self, ledger_id: int) -> LedgerHistory:
        """Start recording a new ledger's appends and reads for checking. Get payloads from `LedgerHistory.offer`."""
        ledger = self.history.created(ledger_id, self.configuration.quorums[2])
        ledger.offered = {}
        return ledger

    async def append(self, writer: LedgerWriter, ledger: LedgerHistory, padding: int = 0) -> None:
        """Append one unique payload, record it in the ledger's history, and check the acknowledgement against that
        history."""
        data = ledger.offer(padding)
        async with time_limit("an append"):
            entry_id = await writer.append(data)
        self.history.acknowledged_as(ledger, entry_id, data)

    # --- writers ---

    def _may_send(self) -> bool:
        """Whether writers may append now. This paces them, so that the run's appends are spread over its duration."""
        elapsed = self.cluster.world.loop.time() - self._started
        return self._sent <= self.configuration.total * elapsed / self.configuration.seconds

    async def write(self, bk: BookKeeper, rng: random.Random) -> None:
        """Create a ledger, append to it in bursts, and close it."""
        configuration = self.configuration
        if not self._may_send():
            await asyncio.sleep(0.2)
            return
        flavour = rng.choice(configuration.flavours)
        if flavour == "deferred" and bk.context.bookies.v2_only:
            flavour = "plain"
        deferred = flavour == "deferred"
        create = bk.create_ledger_adv if flavour == "advanced" else bk.create_ledger
        async with time_limit("creating a ledger"):
            writer: LedgerWriter | LedgerAdvWriter = await create(
                **self.ledger_arguments,
                write_flags=WriteFlag.DEFERRED_SYNC if deferred else WriteFlag.NONE,
                allow_degraded=not deferred and configuration.variant == "combined",
            )
        if writer._starts_degraded:
            self.sometimes("a ledger was created with an absent bookie")
        ledger = self.history.created(
            writer.id, configuration.quorums[2], deferred=deferred, advanced=flavour == "advanced"
        )
        self.cluster.world.note(f"ledger {writer.id}", f"created, {flavour}, on {writer.metadata.last_ensemble[1]}")
        count = rng.randint(0, 2 * configuration.entries)
        futures: dict[int, asyncio.Future[int]] = {}
        try:
            while ledger.sent < count and not self.stopped and not writer.closed:
                if self._may_send():
                    burst = rng.randint(1, 200 if self.calm else 20)  # 200 outlast the add timeout when throttled
                    await self._send(writer, ledger, futures, min(count - ledger.sent, burst), rng)
                if rng.random() < 0.2:
                    await self._wait(futures)
                if deferred and rng.random() < 0.3:
                    await self._force(writer, ledger)
                await asyncio.sleep(rng.expovariate(1 / configuration.pause))
        finally:
            await self._finish(writer, ledger, rng)
            await self._wait(futures)

    async def _send(
        self,
        writer: LedgerWriter | LedgerAdvWriter,
        ledger: LedgerHistory,
        futures: dict[int, asyncio.Future[int]],
        count: int,
        rng: random.Random,
    ) -> None:
        """Start `count` appends without waiting for their acknowledgements."""
        first = ledger.sent
        ids = list(range(first, first + count))
        if isinstance(writer, LedgerAdvWriter):
            rng.shuffle(ids)
        for entry_id in ids:
            data = payload(ledger.ledger_id, entry_id)
            # From here on the entry may exist, even if its append fails.
            ledger.sent = max(ledger.sent, entry_id + 1)
            self._sent += 1
            async with time_limit("sending an entry"):
                future: asyncio.Future[int]
                if isinstance(writer, LedgerAdvWriter) and self.calm:
                    # Concurrent writes: the entry that fills a gap must get through, however many others wait.
                    future = asyncio.ensure_future(writer.write(entry_id, data))
                elif isinstance(writer, LedgerAdvWriter):
                    # Waiting for capacity could deadlock, because only this task can fill the gap.
                    future = writer.write_nowait(entry_id, data)
                else:
                    future = await writer.append_soon(data)
            futures[entry_id] = future
            future.add_done_callback(functools.partial(self._append_done, ledger, entry_id))
        check_writer(writer)

    def _append_done(self, ledger: LedgerHistory, entry_id: int, future: asyncio.Future[int]) -> None:
        """Record an append's acknowledgement, and check its entry id. A `Violation` raised here fails the run through
        the loop's exception handler."""
        if not future.cancelled() and future.exception() is None:
            if future.result() != entry_id:
                raise Violation(f"ledger {ledger.ledger_id}: entry {entry_id} got the id {future.result()}")
            self.history.acknowledged(ledger.ledger_id, entry_id)
            self.cluster.world.feature("ledgers")
        elif self.calm:
            error = asyncio.CancelledError() if future.cancelled() else future.exception()
            raise unexpected(f"ledger {ledger.ledger_id}: append of entry {entry_id}", error)

    async def _wait(self, futures: dict[int, asyncio.Future[int]]) -> None:
        """Wait until all these appends have succeeded or failed."""
        if futures:
            async with time_limit("an append"):
                await asyncio.wait(futures.values())
            futures.clear()

    async def _force(self, writer: LedgerWriter | LedgerAdvWriter, ledger: LedgerHistory) -> None:
        acked = ledger.acked
        async with time_limit("a force"):
            await writer.force()
        self.history.was_forced(ledger.ledger_id, acked)

    async def _finish(self, writer: LedgerWriter | LedgerAdvWriter, ledger: LedgerHistory, rng: random.Random) -> None:
        async with time_limit("closing a ledger"):
            try:
                await writer.close(drain=rng.random() < 0.5 or self.calm)
            except BKError as error:
                if self.calm:
                    raise unexpected(f"ledger {ledger.ledger_id}: close", error) from error
                self.sometimes(f"close: {type(error).__name__}")
                return
        check_writer(writer)
        record = writer.metadata
        self.history.saw_closed(ledger.ledger_id, record.last_entry_id, record.length)

    # --- readers ---

    def _choose_ledger(self, rng: random.Random) -> LedgerHistory | None:
        """Choose a random ledger of this run, preferring recent and open ones. Returns None if no ledger exists."""
        candidates = [ledger for ledger in self.history.ledgers.values() if not ledger.delete_started]
        candidates = [ledger for ledger in candidates if ledger.ledger_id not in self.spared]
        if rng.random() < 0.6:
            candidates = [ledger for ledger in candidates if ledger.closed is None] or candidates
        if not candidates:
            return None
        return rng.choice(candidates[-3:] if rng.random() < 0.7 else candidates)

    async def recover_and_read(self, bk: BookKeeper, rng: random.Random) -> None:
        """Recover a random ledger, which fences its writer, and read all its entries."""
        await asyncio.sleep(rng.random() * min(2.0, 20 * self.configuration.pause))
        ledger = self._choose_ledger(rng)
        if ledger is not None:
            await recover_and_verify(bk, self.history, ledger)
            if ledger.read_up_to > 0:
                self.sometimes("read: range")

    async def _open_random(
        self, bk: BookKeeper, rng: random.Random
    ) -> tuple[LedgerReader, LedgerHistory, HandleChecker] | None:
        """After a random delay, open a random ledger without recovery. Returns None if there is no ledger."""
        await asyncio.sleep(rng.random() * 2)
        ledger = self._choose_ledger(rng)
        if ledger is None:
            return None
        async with time_limit("opening without recovery"):
            reader = await open_unfenced(bk, ledger.ledger_id)
        return reader, ledger, HandleChecker(self.history, ledger)

    async def follow(self, bk: BookKeeper, rng: random.Random) -> None:
        """Tail a random ledger for a few seconds."""
        opened = await self._open_random(bk, rng)
        if opened is None:
            return
        reader, _, checker = opened
        checker.start_sequence(0)
        try:
            async with asyncio.timeout(1 + rng.random() * 6):
                async for entry in reader.tail(0, parallel=rng.random() < 0.3):
                    checker.delivered(entry.entry_id, entry.data, reader.last_add_confirmed)
            self.sometimes("follower: came to the end of a closed ledger")
        except TimeoutError:
            self.sometimes("follower: stopped following")
        finally:
            await reader.close()

    async def browse(self, bk: BookKeeper, rng: random.Random) -> None:
        """Make random LAC reads, long polls, unconfirmed reads and batch reads of a random ledger."""
        opened = await self._open_random(bk, rng)
        if opened is None:
            return
        reader, ledger, checker = opened
        async with reader:
            for _ in range(rng.randint(1, 10)):
                async with time_limit("browsing"):
                    try:
                        await self._browse_once(reader, ledger, checker, rng)
                    except NoSuchLedgerError:
                        if not self.calm or ledger.acked >= 0:
                            raise
                await asyncio.sleep(rng.random() * 0.5)

    async def sample(self, bk: BookKeeper, rng: random.Random) -> None:
        """Open a few ledgers without recovery, and read random entries of all of them at once with `read_entry`."""
        await asyncio.sleep(rng.random())
        ledgers = [ledger for ledger in self.history.ledgers.values() if ledger.acked > 0 and not ledger.delete_started]
        async with AsyncExitStack() as stack:
            opened = []
            for ledger in rng.sample(ledgers, min(len(ledgers), rng.choice((1, 4)))):
                async with time_limit("opening without recovery"):
                    opened.append((await stack.enter_async_context(await open_unfenced(bk, ledger.ledger_id)), ledger))
            for _ in range(rng.randint(1, 3)):
                count = rng.choice((1, 1, 3, 12))
                async with time_limit("reading single entries"):
                    await complete_all([read_singly(reader, self, ledger, rng, count) for reader, ledger in opened])
                await asyncio.sleep(rng.random() * 0.3)

    async def _browse_once(
        self, reader: LedgerReader, ledger: LedgerHistory, checker: HandleChecker, rng: random.Random
    ) -> None:
        match rng.randrange(6):
            case 0:
                checker.lac(await reader.read_last_add_confirmed())
            case 1:
                checker.lac(await reader.try_read_last_add_confirmed())
            case 2:
                checker.lac(await reader.read_explicit_last_add_confirmed())
            case 3:
                found = await reader.read_last_add_confirmed_and_entry(reader.last_add_confirmed + 1, poll_timeout=1.0)
                checker.lac(found.last_add_confirmed)
                if found.entry is not None:
                    checker.start_sequence(found.entry.entry_id)
                    checker.delivered(found.entry.entry_id, found.entry.data, reader.last_add_confirmed)
            case 4:
                first = rng.randint(0, max(0, ledger.sent))
                try:
                    found_beyond = await reader.read_unconfirmed(first, first + 3)
                except (NoSuchEntryError, NoSuchLedgerError):  # a bookie may have no entry of the ledger yet
                    if not self.calm:
                        raise
                    found_beyond = []  # unconfirmed entries need not exist
                for entry in found_beyond:
                    self.history.content(ledger.ledger_id, entry.entry_id, entry.data)
            case _:
                lac = reader.last_add_confirmed
                if lac >= 0:
                    first = rng.randint(0, lac)
                    checker.start_sequence(first)
                    for entry in await reader.batch_read(first, max_count=rng.randint(1, 30)):
                        checker.delivered(entry.entry_id, entry.data, reader.last_add_confirmed)

    async def expire(self, bk: BookKeeper, rng: random.Random) -> None:
        """Write a ledger of large entries, and usually delete it at once, like a segment with a short retention."""
        async with time_limit("creating a ledger"):
            writer = await self.create_ledger(bk)
        ledger = self.track(writer.id)
        try:
            for _ in range(rng.randint(2, 6)):
                await self.append(writer, ledger, rng.randrange(8000))
        finally:
            await self._finish(writer, ledger, rng)
        if rng.random() < 0.7:
            await self._delete(bk, ledger)
        await asyncio.sleep(rng.random() * 2)

    async def delete(self, bk: BookKeeper, rng: random.Random) -> None:
        """Delete a random ledger, even if it is still being written."""
        await asyncio.sleep(1 + rng.random() * 4)
        if (ledger := self._choose_ledger(rng)) is not None:
            await self._delete(bk, ledger)

    async def _delete(self, bk: BookKeeper, ledger: LedgerHistory) -> None:
        ledger.delete_started = True
        self.cluster.world.note(f"ledger {ledger.ledger_id}", "is being deleted")
        async with time_limit("deleting a ledger"):
            await bk.delete_ledger(ledger.ledger_id)


async def open_unfenced(bk: BookKeeper, ledger_id: int) -> LedgerReader:
    """Open a ledger without recovery."""
    return await bk.open_ledger(ledger_id, password=PASSWORD)


async def recover(bk: BookKeeper, ledger_id: int) -> LedgerReader:
    """Open a ledger with recovery."""
    return await bk.recover_ledger(ledger_id, password=PASSWORD)


async def read_singly(
    handle: ReadableLedger, programs: Programs, ledger: LedgerHistory, rng: random.Random, count: int
) -> None:
    """Read `count` random confirmed entries concurrently, one per call. Ids may repeat, and a read may be cancelled."""
    lac = handle.last_add_confirmed
    if lac < 0:
        return

    async def read(entry_id: int) -> None:
        entry = await handle.read_entry(entry_id)
        checker = HandleChecker(programs.history, ledger)
        checker.start_sequence(entry_id)
        checker.delivered(entry.entry_id, entry.data, lac)
        programs.sometimes("read: single")

    reads = [asyncio.ensure_future(read(rng.randint(0, lac))) for _ in range(count)]
    if rng.random() < 0.2:
        await asyncio.sleep(rng.choice((0.0, 0.001)))
        reads[0].cancel()
    await complete_all(reads)


async def complete_all(operations: Sequence[Awaitable[None]]) -> None:
    """Wait for all operations. If any failed, raise one error, preferring one that is not a `BookKeeperError`."""
    errors = [each for each in await asyncio.gather(*operations, return_exceptions=True) if isinstance(each, Exception)]
    if errors:
        raise min(errors, key=lambda error: isinstance(error, BookKeeperError))


async def recover_and_verify(bk: BookKeeper, history: History, ledger: LedgerHistory) -> None:
    """Recover a ledger, read all its entries, and check them against its history."""
    safe_before = ledger.safe
    async with time_limit("opening with recovery"):
        reader = await recover(bk, ledger.ledger_id)
    checker = HandleChecker(history, ledger)
    async with reader:
        last = reader.last_add_confirmed
        if not ledger.delete_started:
            history.opened(ledger.ledger_id, safe_before, last, reader.metadata.length)
        checker.start_sequence(0)
        count = 0
        async with time_limit("reading a ledger"):
            async for entry in reader.entries():
                checker.delivered(entry.entry_id, entry.data, last)
                count += 1
        if count != last + 1:
            history.broken(f"ledger {ledger.ledger_id}: {count} entries read, the last one is {last}")
