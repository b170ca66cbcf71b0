"""When the journal writes a batch and runs its callbacks. The tests control the clock and complete the I/O."""

import asyncio
from collections import deque
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.bookie.journal.journal import CALLBACKS_PER_ITERATION, MAX_UNSYNCED_BATCHES, Journal
from bookkeeper.bookie.journal.space import Growth
from bookkeeper.config import ServerConfiguration
from tests.support.waiting import loop_turns

FULL = 1000


class Harness:
    """A journal, with this object as its runtime and its writer."""

    def __init__(self, **settings):
        self.files = None
        self.time = 100.0
        self.timers = []
        self.batches = []  # record counts, in write order
        self.writes, self.syncs = deque(), deque()  # completions of the I/O in flight
        self.appended, self.acked = 0, []
        self.file = SimpleNamespace(journal_id=1, end=0, synced=0, close=lambda: None)
        config = ServerConfiguration(journalBufferedWritesThreshold=FULL, journalMaxMemorySizeMb=1, **settings)
        self.journal = Journal(self, config, 0, "/journal", None, lambda error: None)
        self.journal._writer = self
        self.journal._opened(self.file)

    workers = background_sync = last_synced = Mock()
    close = AsyncMock()

    def buggify(self, name):
        return False

    def now(self):
        return self.time

    def call_later(self, delay, call):
        self.timers.append((delay, call))
        return SimpleNamespace(cancel=partial(self.timers.remove, (delay, call)))

    def write_and_sync(self, file, pieces, count, done):
        assert not self.syncs
        self.write_then_sync(file, pieces, count, done, None)

    def write_then_sync(self, file, pieces, count, written, synced):
        assert not self.writes
        file.end += sum(map(len, pieces))
        self.batches.append(count)
        self.writes.append(partial(written, file.end, None))
        if synced:
            self.syncs.append(partial(synced, file.end, None))

    def append(self, size=1, count=1, done=None, **options):
        self.journal.append([bytes(size)], size, count, done or partial(self.acked.append, self.appended), **options)
        self.appended += 1

    def complete(self):
        while self.writes or self.syncs:
            (self.writes or self.syncs).popleft()()


async def test_appends_of_one_loop_iteration_share_a_batch():
    h = Harness()
    h.append()
    h.append()
    assert h.batches == []
    await asyncio.sleep(0)
    assert (h.batches, h.acked) == ([2], [])
    h.complete()
    await loop_turns(3)
    assert (h.batches, h.acked) == ([2], [0, 1])


@pytest.mark.parametrize("unsynced", [0, 1, MAX_UNSYNCED_BATCHES - 1, MAX_UNSYNCED_BATCHES])
@pytest.mark.parametrize("kind", ["plain", "deferred sync", "full"])
async def test_only_full_and_deferred_batches_overlap_syncs(unsynced, kind):
    h = Harness()
    for _ in range(unsynced):
        h.append(FULL)
        h.writes.popleft()()
    h.append(FULL if kind == "full" else 1, ack_before_sync=kind == "deferred sync")
    allowed = unsynced < (1 if kind == "plain" else MAX_UNSYNCED_BATCHES)
    assert bool(h.writes) == (allowed and kind == "full")
    await loop_turns(3)
    assert bool(h.writes) == allowed
    assert h.acked == []


async def after_batch_of(records, idle=0.0, **settings):
    h = Harness(journalMaxGroupWaitMSec=2, **settings)
    h.append(FULL, records)
    h.complete()
    h.time += idle
    h.append()
    await loop_turns(3)
    return h


@pytest.mark.parametrize(("records", "idle", "delay"), [(70, 0, 0.0007), (5000, 0, 0.001), (5000, 0.0002, 0.0008)])
async def test_linger_grows_with_the_previous_batch_up_to_a_limit(records, idle, delay):
    h = await after_batch_of(records, idle)
    h.append()
    await loop_turns(3)
    ((actual, expire),) = h.timers
    assert (actual, h.batches) == (pytest.approx(delay), [records])
    expire()
    assert h.batches == [records, 2]


@pytest.mark.parametrize(
    ("records", "options"), [(1, {}), (40, {}), (5000, {"idle": 0.0006}), (5000, {"journalFlushWhenQueueEmpty": True})]
)
async def test_no_linger(records, options):
    h = await after_batch_of(records, **options)
    assert (h.timers, h.batches) == ([], [records, 1])


async def test_filling_the_batch_ends_its_linger():
    h = await after_batch_of(5000)
    h.append(FULL)
    assert (h.timers, h.batches) == ([], [5000, 2])


async def test_close_ends_the_linger_and_waits_for_all_callbacks():
    h = await after_batch_of(5000)
    for _ in range(10 * CALLBACKS_PER_ITERATION):
        h.append()
    closing = asyncio.create_task(h.journal.close())
    await loop_turns(3)
    assert (h.timers, len(h.writes), closing.done()) == ([], 1, False)
    h.complete()
    await closing
    assert h.acked == list(range(h.appended))


async def test_a_forced_batch_is_synced_whatever_follows():
    h = Harness(journalSyncData=False)
    h.journal.force(partial(h.acked.append, "forced"))
    h.append()
    await asyncio.sleep(0)
    h.writes.popleft()()
    assert h.acked == [0]
    h.syncs.popleft()()
    assert h.acked == [0, "forced"]


async def test_callbacks_are_spread_over_iterations_and_survive_an_exception():
    h = Harness()
    h.append(done=lambda: 1 / 0)
    for _ in range(3 * CALLBACKS_PER_ITERATION):
        h.append()
    await asyncio.sleep(0)
    with pytest.raises(ZeroDivisionError):
        h.complete()
    for iteration in range(4):
        assert h.acked == list(range(1, 1 + iteration * CALLBACKS_PER_ITERATION))
        await asyncio.sleep(0)


async def test_no_callback_runs_after_a_failure():
    h = Harness()
    h.append()
    h.append(done=partial(h.journal._failed, OSError("another batch failed")))
    h.append()
    await asyncio.sleep(0)
    h.complete()
    await loop_turns(3)
    assert h.acked == [0]


@given(st.lists(st.sampled_from([1, 400, FULL, "writes", "syncs", "iterate"]), min_size=10))
def test_any_interleaving_acknowledges_in_order_and_only_below_the_mark(steps):
    async def program():
        h = Harness(journalBufferedEntriesThreshold=3)
        sizes = []
        for step in [*steps, *["iterate", "writes", "syncs"] * len(steps)]:
            if isinstance(step, int):
                sizes.append(step)
                h.append(step)
            elif step == "iterate":
                await asyncio.sleep(0)
            elif getattr(h, step):
                getattr(h, step).popleft()()
            assert sum(sizes[: len(h.acked)]) <= h.journal.mark().offset
        assert h.acked == list(range(len(sizes)))
        assert sum(h.batches) == h.journal.stats.records == len(sizes)
        assert all(count <= 3 for count in h.batches)

    asyncio.run(program())


@given(st.integers(1, 50), st.lists(st.integers(1, 100)))
def test_growth_triggers_a_disk_check_at_every_step(step: int, sizes: list[int]) -> None:
    growth = Growth()
    growth.written(1000)
    told: list[int] = []
    growth.watch(step, lambda: told.append(1))
    growth.written(0)  # what was written before is told with the first
    since, expected = 0, 1
    for size in sizes:
        growth.written(size)
        since += size
        if since >= step:
            since, expected = 0, expected + 1
    assert len(told) == expected
