"""The ledger table: keys, LAC, eviction, fenced-and-deleted memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from bookkeeper.bookie.deleted_fences import DeletedFences
from bookkeeper.bookie.ledgers import (
    FENCED_AND_DELETED_SECONDS,
    MAX_FENCED_AND_DELETED,
    TRIM_LOOK,
    LedgerTable,
)
from bookkeeper.errors import FencedAndDeletedError, NoEntryError, NoLedgerError, UnauthorizedAccessError
from bookkeeper.runtime.real import RealRuntime
from tests.support.bookie import DIGEST, KEY, entry

OTHER = b"y" * 20


class MemoryStorage:
    """The attributes of ledgers, and their last entries."""

    def __init__(self) -> None:
        self.keys: dict[int, bytes] = {}
        self.fenced: set[int] = set()
        self.limbo: set[int] = set()
        self.lacs: dict[int, bytes] = {}
        self.last: dict[int, bytes] = {}
        self.reads = 0

    def ledger_exists(self, ledger_id: int) -> bool:
        return ledger_id in self.keys

    def master_key(self, ledger_id: int) -> bytes | None:
        return self.keys.get(ledger_id)

    def set_master_key(self, ledger_id: int, key: bytes) -> None:
        self.keys[ledger_id] = key

    def is_fenced(self, ledger_id: int) -> bool:
        return ledger_id in self.fenced

    def is_limbo(self, ledger_id: int) -> bool:
        return ledger_id in self.limbo

    def explicit_lac(self, ledger_id: int) -> bytes | None:
        return self.lacs.get(ledger_id)

    async def last_entry(self, ledger_id: int) -> bytes:
        self.reads += 1
        if ledger_id not in self.last:
            raise NoEntryError
        return self.last[ledger_id]


class Clock(RealRuntime):
    def __init__(self) -> None:
        super().__init__()
        self.time = 1000.0

    def now(self) -> float:
        return self.time


def table(limit: int = 100) -> tuple[LedgerTable, MemoryStorage, Clock]:
    storage: Any = MemoryStorage()
    clock = Clock()
    return LedgerTable(clock, storage, limit), storage, clock


def test_a_key_is_compared_with_the_stored_one_also_without_a_handle() -> None:
    """SEC-12, BI-3, gap G11."""
    ledgers, storage, _ = table()
    storage.keys[1] = KEY
    with pytest.raises(UnauthorizedAccessError):
        ledgers.open(1, OTHER)
    with pytest.raises(UnauthorizedAccessError):
        ledgers.open(1, b"")
    with pytest.raises(UnauthorizedAccessError):
        ledgers.open(1, bytes(20))
    assert ledgers.open(1, KEY).key == KEY
    with pytest.raises(UnauthorizedAccessError):
        ledgers.open(1, OTHER)


@pytest.mark.parametrize("placeholder", [b"", bytes(20), bytes(3)])
def test_a_placeholder_is_replaced_by_a_key_which_is_journaled_again(placeholder: bytes) -> None:
    """Gap G11."""
    ledgers, storage, _ = table()
    handle = ledgers.open(1, placeholder)
    handle.key_journaled = True
    assert ledgers.open(1, KEY) is handle
    assert storage.keys[1] == KEY
    assert not handle.key_journaled
    with pytest.raises(UnauthorizedAccessError):
        ledgers.open(1, placeholder)


def test_a_read_finds_only_what_exists() -> None:
    ledgers, storage, _ = table()
    with pytest.raises(NoLedgerError):
        ledgers.find(1)
    storage.keys[1] = KEY
    storage.fenced.add(1)
    handle = ledgers.find(1)
    assert handle.fenced
    assert ledgers.open(1, KEY) is handle


async def test_idle_handles_go_least_recently_used_first_and_pinned_ones_stay() -> None:
    ledgers, _, _ = table(limit=3)
    handles = [ledgers.open(i, KEY) for i in range(3)]
    handles[0].fence_waiters = []
    ledgers.open(1, KEY)
    ledgers.open(3, KEY)
    ledgers.open(4, KEY)
    assert len(ledgers) == 5, "not before the turn is over"
    await asyncio.sleep(0)
    assert len(ledgers) == 3
    assert ledgers.open(0, KEY) is handles[0]
    assert ledgers.open(4, KEY).ledger_id == 4
    assert ledgers.open(1, KEY) is not handles[1]


@pytest.mark.parametrize(
    ("last", "explicit", "expected"),
    [
        (None, None, -1),
        (entry(1, 9), None, 8),
        (None, DIGEST.package_lac(1, 5), 5),
        (entry(1, 9), DIGEST.package_lac(1, 5), 8),
        (entry(1, 9), DIGEST.package_lac(1, 50), 50),
        (b"short", b"short", -1),
    ],
)
async def test_the_stored_lac_is_loaded_once(last: bytes | None, explicit: bytes | None, expected: int) -> None:
    ledgers, storage, _ = table()
    storage.keys[1] = KEY
    if last:
        storage.last[1] = last
    if explicit:
        storage.lacs[1] = explicit
    handle = ledgers.find(1)
    assert await ledgers.load_lac(handle) == expected
    assert await ledgers.load_lac(handle) == expected
    assert storage.reads == 1


async def test_the_lac_only_grows_and_a_new_ledger_needs_no_loading() -> None:
    ledgers, storage, _ = table()
    due: list[int | None] = []
    listener: Callable[[Any, int | None], None] = lambda _, lac: due.append(lac)  # noqa: E731
    ledgers.on_polls_due = listener
    handle = ledgers.open(1, KEY)
    handle.polls = [object()]  # type: ignore[list-item]
    for lac in (3, 2, 3, 7):
        ledgers.raise_lac(handle, lac)
    assert (handle.lac, due) == (7, [3, 7])
    assert await ledgers.load_lac(handle) == 7
    assert storage.reads == 0


def delete(ledgers: LedgerTable, storage: MemoryStorage, ids: Sequence[int]) -> None:
    for ledger_id in ids:
        ledgers.ledger_deleted(ledger_id)
        del storage.keys[ledger_id]
        storage.fenced.discard(ledger_id)


async def test_the_cost_of_eviction_does_not_grow_with_the_table() -> None:
    ledgers, _, _ = table(limit=5000)
    for ledger_id in range(5000):
        ledgers.open(ledger_id, KEY)
    looked: list[int] = []

    class Watched(dict[int, Any]):
        def values(self) -> Any:
            for value in super().values():
                looked.append(1)
                yield value

    ledgers._handles = Watched(ledgers._handles)
    ledgers.open(5000, KEY)
    await asyncio.sleep(0)
    assert len(ledgers) == 5000
    assert len(looked) <= 2 * TRIM_LOOK


async def test_eviction_prefers_unused_handles_among_the_oldest() -> None:
    ledgers, _, _ = table(limit=10)
    for ledger_id in range(10):
        ledgers.open(ledger_id, KEY)
    ledgers.open(10, KEY)  # all have been used since they are here: the oldest goes
    await asyncio.sleep(0)
    assert sorted(ledgers._handles) == [*range(1, 11)]
    ledgers.find(1)
    ledgers.raise_lac(ledgers.find(2), 5)
    ledgers.open(3, KEY)
    ledgers.open(11, KEY)
    await asyncio.sleep(0)
    assert sorted(ledgers._handles) == [1, 2, 3, *range(5, 12)]


async def test_the_table_shrinks_after_a_burst_despite_pinned_handles() -> None:
    ledgers, _, _ = table(limit=10)
    for ledger_id in range(1000):
        ledgers.open(ledger_id, KEY).fence_waiters = [] if ledger_id < 3 * TRIM_LOOK and ledger_id % 2 else None
    for ledger_id in range(1000, 1100):
        ledgers.open(ledger_id, KEY)
        await asyncio.sleep(0)
    assert len(ledgers) == 3 * TRIM_LOOK // 2


def test_an_oversized_master_key_is_refused() -> None:
    ledgers, storage, _ = table()
    with pytest.raises(UnauthorizedAccessError, match="at most 64 bytes, not 65"):
        ledgers.open(1, b"k" * 65)
    assert not storage.keys
    ledgers.open(1, b"k" * 64)
    storage.keys[2] = b"k" * 1000  # from before there was a bound
    assert ledgers.open(2, b"k" * 1000).key == b"k" * 1000


def test_a_fenced_ledger_that_was_deleted_is_refused_for_a_week_after_its_last_use() -> None:
    """FX-12."""
    ledgers, storage, clock = table()
    for ledger_id in (1, 2, 3):
        ledgers.open(ledger_id, KEY)
    storage.fenced.add(1)
    storage.limbo.add(2)
    delete(ledgers, storage, [1, 2, 3])
    for ledger_id in (1, 2):
        with pytest.raises(FencedAndDeletedError):
            ledgers.open(ledger_id, KEY)
    ledgers.open(3, KEY)
    clock.time += FENCED_AND_DELETED_SECONDS - 1
    with pytest.raises(FencedAndDeletedError):
        ledgers.open(1, KEY)
    clock.time += 2
    assert ledgers.open(2, KEY).ledger_id == 2
    with pytest.raises(FencedAndDeletedError):
        ledgers.open(1, KEY)
    clock.time += FENCED_AND_DELETED_SECONDS + 1
    assert ledgers.open(1, KEY).ledger_id == 1


def test_a_deleted_ledger_is_refused_even_if_its_handle_was_evicted() -> None:
    """Found by simulation, seed 295. FX-12."""
    ledgers, storage, _ = table()
    storage.keys[1] = KEY
    storage.fenced.add(1)
    assert len(ledgers) == 0
    delete(ledgers, storage, [1])
    with pytest.raises(FencedAndDeletedError):
        ledgers.open(1, KEY)


def test_the_memory_of_deleted_ledgers_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    import bookkeeper.bookie.ledgers as module

    assert MAX_FENCED_AND_DELETED > 0
    monkeypatch.setattr(module, "MAX_FENCED_AND_DELETED", 2)
    ledgers, storage, _ = table()
    for ledger_id in range(3):
        ledgers.open(ledger_id, KEY)
        storage.fenced.add(ledger_id)
    delete(ledgers, storage, [0, 1, 2])
    assert ledgers.open(0, KEY).ledger_id == 0
    with pytest.raises(FencedAndDeletedError):
        ledgers.open(2, KEY)


async def test_saved_fences_survive_a_failed_write_a_damaged_copy_and_replay_until_they_expire(tmp_path) -> None:
    directories = [tmp_path / "a", tmp_path / "b"]

    def start(wall_ms, stored=()):
        ledgers, storage, clock = table()
        clock.wall_ms, storage.set_fenced = lambda: wall_ms, storage.fenced.add
        storage.keys = dict.fromkeys(stored, KEY)
        (saved := DeletedFences(clock, [*map(str, directories)], ledgers)).load()
        return ledgers, storage, saved, clock

    _, storage, saved, _ = start(5, stored=(1, 2, 3))
    storage.fenced |= {1, 2}
    await saved.save([1, 2, 3])
    for each in directories:
        each.mkdir()
    await saved.save([])
    stored = (tmp_path / "a/DELETED_FENCES").read_bytes()
    assert stored == b'{"v": 1, "passes": [[604800, [1, 2]]]}\n8efe3b4a\n'
    (tmp_path / "a/DELETED_FENCES").write_bytes(stored.replace(b"2]", b"3]"))

    ledgers, *_ = start(1000, stored=[2])
    with pytest.raises(FencedAndDeletedError):
        ledgers.open(1, KEY)
    assert [ledgers.open(each, KEY).fenced for each in (2, 3)] == [True, False]
    for run in (4, 5):  # the wall clock is centuries ahead, and only these two runs count
        ledgers, storage, saved, clock = start(10**13, stored=[run])
        with pytest.raises(FencedAndDeletedError):
            ledgers.open(1, KEY)
        clock.time += 0.6 * FENCED_AND_DELETED_SECONDS
        storage.fenced.add(run)
        await saved.save([run])
    ledgers, *_ = start(5)
    assert not ledgers.open(1, KEY).fenced
    with pytest.raises(FencedAndDeletedError):
        ledgers.open(4, KEY)
