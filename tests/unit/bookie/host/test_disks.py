"""The disk watch: what a series of measurements leads to."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.bookie.host.disks import DiskLimits, DiskVerdict, DiskWatch, entry_log_bytes, judge, sum_of_file_systems
from bookkeeper.bookie.host.mode import BookieState
from bookkeeper.config import ServerConfiguration
from bookkeeper.runtime import DiskUsage
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.types import BookieId

LIMITS = DiskLimits(full=0.95, almost_full=0.90, low_water=0.93, high_priority_bytes=3)
JOURNAL_LIMITS = DiskLimits(full=1.0, almost_full=1.0, low_water=1.0, high_priority_bytes=4, least_bytes=8)


def usage(used: int, device: int = 1) -> DiskUsage:
    return DiskUsage(total=100, usable=100 - used, device=device)


def watch(count: int = 2, kind: str = "ledger") -> DiskWatch:
    limits = JOURNAL_LIMITS if kind == "journal" else LIMITS
    return DiskWatch(kind, [f"{kind}{i}" for i in range(count)], limits)


def step(disks: DiskWatch, *used: int | None) -> DiskVerdict:
    disks.update(
        {
            f"{disks.kind}{i}": OSError("gone") if share is None else usage(share, device=i)
            for i, share in enumerate(used)
        }
    )
    return judge([disks], any_full_is_read_only=True)


def test_one_full_disk_and_back() -> None:
    """FX-54."""
    disks = watch()
    assert step(disks, 10, 10) == DiskVerdict()
    verdict = step(disks, 96, 10)
    assert verdict.full is not None
    assert "ledger directory ledger0 is full (96.0% used" in verdict.full
    assert disks.writable == ["ledger1"]
    assert judge([disks], any_full_is_read_only=False).full is None, "the other one takes writes"
    step(disks, 96, 91)
    assert disks.almost_full == ["ledger1"]
    assert step(disks, 94, 10).full is None
    assert (disks.writable, disks.almost_full) == (["ledger0", "ledger1"], ["ledger0"])


def test_all_full_returns_only_below_the_low_water_mark() -> None:
    """BI-18."""
    disks = watch()
    step(disks, 10, 10)
    for any_full in (False, True):
        step(disks, 96, 98)
        verdict = judge([disks], any_full)
        assert verdict.full is not None
        assert verdict.high_priority_allowed
    assert step(disks, 94, 94).full is not None, "below full, but not below low water"
    assert step(disks, 80, 94).full is None
    assert disks.almost_full == ["ledger1"]


def test_a_new_entry_log_needs_space_for_its_maximum_size() -> None:
    """Gap G15."""
    assert entry_log_bytes(ServerConfiguration(logSizeLimit=1000)) == 1000
    assert entry_log_bytes(ServerConfiguration(logSizeLimit=1000, minUsableSizeForEntryLogCreation=7)) == 7


def test_without_space_anywhere_recovery_writes_are_refused_too() -> None:
    disks = watch()
    assert not step(disks, 98, 99).high_priority_allowed


def test_a_disk_that_cannot_be_used_has_failed() -> None:
    assert step(watch(), 10, None).failed == "ledger directory ledger1: gone"


def test_a_write_that_found_no_space_counts_until_the_next_measurement() -> None:
    disks = watch()
    step(disks, 10, 10)
    disks.no_space()
    assert judge([disks], any_full_is_read_only=False).full is not None
    assert step(disks, 10, 10) == DiskVerdict()


def test_a_journal_disk_is_full_below_the_minimum_and_writable_at_twice_that() -> None:
    disks = watch(2, "journal")
    assert step(disks, 91, 10) == DiskVerdict(), "a journal may fill its disk"
    for any_full in (False, True):
        step(disks, 93, 10)
        verdict = judge([disks], any_full)
        assert verdict.full is not None, "ledgers of the one cannot go to the other"
    assert step(disks, 91, 10).full is not None
    assert step(disks, 84, 10) == DiskVerdict()


@given(
    ledger=st.lists(st.integers(0, 100), min_size=2, max_size=2),
    index=st.lists(st.integers(0, 100), min_size=2, max_size=2),
    journal=st.integers(0, 100),
    any_full=st.booleans(),
)
def test_one_kind_of_directory_cannot_override_another(
    ledger: list[int], index: list[int], journal: int, any_full: bool
) -> None:
    kinds = [watch(2, "ledger"), watch(2, "index"), watch(1, "journal")]
    alone = []
    for disks, used in zip(kinds, (ledger, index, [journal]), strict=True):
        step(disks, *used)
        alone.append(judge([disks], any_full))
    together = judge(kinds, any_full)
    assert (together.full is None) == all(each.full is None for each in alone)
    assert together.high_priority_allowed == all(each.high_priority_allowed for each in alone)


async def test_a_full_ledger_directory_keeps_the_bookie_read_only_while_index_usage_changes() -> None:
    ledgers, indexes = watch(2, "ledger"), watch(2, "index")
    state = BookieState(RealRuntime(), ServerConfiguration(), BookieId("b:1"), [], lambda *_: None)
    for index_used in (10, 99, 10):
        step(ledgers, 10, 99)
        step(indexes, index_used, 10)
        state.on_disks(judge([ledgers, indexes], any_full_is_read_only=True))
        assert state.read_only
    step(ledgers, 10, 10)
    state.on_disks(judge([ledgers, indexes], any_full_is_read_only=True))
    assert not state.read_only
    await state.close()


async def test_free_space_ends_read_only_mode_only_if_a_full_disk_caused_it() -> None:
    state = BookieState(RealRuntime(), ServerConfiguration(), BookieId("b:1"), [], lambda *_: None)
    state.to_read_only("another reason")
    state.on_disks(DiskVerdict())
    assert state.read_only
    state.on_disks(DiskVerdict(full="full"))
    state.on_disks(DiskVerdict())
    assert not state.read_only
    state.no_space("a write found none")
    assert state.read_only
    state.on_disks(DiskVerdict())
    assert not state.read_only
    await state.close()


def test_a_file_system_counts_once() -> None:
    assert sum_of_file_systems([usage(10), usage(10), usage(50, 2)]) == (200, 140)


@given(st.lists(st.tuples(st.integers(0, 100), st.integers(0, 100)), max_size=30))
def test_a_directory_above_the_threshold_is_never_writable(series: list[tuple[int, int]]) -> None:
    """FX-54."""
    disks = watch()
    for used in series:
        step(disks, *used)
        for i, share in enumerate(used):
            if share / 100 > LIMITS.full + 1e-9:
                assert f"ledger{i}" not in disks.writable


def test_unflushed_entries_count_against_the_free_space():
    disks = watch(1)
    disks.unflushed[0] = 49
    assert step(disks, 40).full is None
    assert step(disks, 50).full is not None
    disks.unflushed.clear()
    assert step(disks, 90).full is None


@pytest.mark.parametrize("total", [400 << 20, 4 << 30, 1 << 40])
@pytest.mark.parametrize(("free", "accepted"), [(0.025, True), (0.0005, False)])
def test_by_default_a_full_disk_of_any_size_has_room_for_groups_and_recovery(total, free, accepted) -> None:
    """A flush may overshoot the threshold up to 97.5%."""
    config = ServerConfiguration()
    watches = [
        DiskWatch("ledger", ["d"], DiskLimits.of(config)),
        DiskWatch("journal", ["d"], DiskLimits.of_journals(config)),
    ]
    for each in watches:
        each.update({"d": DiskUsage(total, int(free * total), 1)})
    verdict = judge(watches, False)
    assert (bool(verdict.full), verdict.high_priority_allowed, verdict.exceeds_reserve) == (True, accepted, accepted)


def test_a_disk_near_its_threshold_does_not_flap() -> None:
    disks = watch()
    disks.limits = DiskLimits.of(ServerConfiguration(diskUsageThreshold=0.905, diskUsageWarnThreshold=0.805))
    assert [bool(step(disks, used, 10).full) for used in (90, 91, 90, 89, 88, 90, 91)] == [0, 1, 1, 1, 0, 0, 1]
    disks.limits = DiskLimits.of(ServerConfiguration(diskUsageThreshold=0.915, diskUsageWarnThreshold=0.805))
    assert step(disks, 91, 10).full is None, "a raised threshold takes effect at once"
