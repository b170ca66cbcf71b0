"""What batches of a query read of logs that grow, roll, shrink and are made anew (spec streams §17.4, §17.5)."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.spark.errors import OptionError
from bookkeeper.spark.streaming.admission import Limits, MinBatch, record_shares
from bookkeeper.spark.streaming.offsets import LEDGERS, STREAMS, Offset
from bookkeeper.spark.streaming.sharing import share_entries
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.formats.segment import SegmentMetadata
from bookkeeper.streams.reading.ranges import Extent, Layout


def at(segment, entry, slot=0, after=None):
    return DLSN(segment, entry, slot).tagged(after)


def extent(number, ledger_id, entries=None, final=False, **sizes):
    return Extent(SegmentMetadata(number=number, ledger_id=ledger_id, first_txid=0), entries, final, **sizes)


def truncated(whole, **fields):
    return replace(whole, segment=replace(whole.segment, **fields))


POSITIONS = st.builds(
    at, st.integers(0, 9), st.integers(0, 2**40), st.integers(0, 3), st.none() | st.integers(0, 2**62)
)
MANY = st.dictionaries(st.text(max_size=4), POSITIONS, max_size=3)
OFFSETS = st.builds(Offset, st.sampled_from((STREAMS, LEDGERS)), MANY, st.none() | MANY, st.booleans())
LIMITS = st.builds(Limits, *[st.none() | st.integers(1, 30)] * 3)


def text(offset: Offset) -> str:
    return json.dumps(offset.to_json())


@given(OFFSETS)
def test_an_offset_is_read_as_it_was_written(offset: Offset) -> None:
    assert Offset.from_json(json.loads(text(offset))) == offset


@given(OFFSETS, st.randoms())
def test_equal_offsets_are_equal_texts(offset: Offset, chance: st.DrawFn) -> None:
    names = list(offset.positions)
    chance.shuffle(names)  # type: ignore[attr-defined]
    other = replace(offset, positions={name: offset.positions[name] for name in names})
    assert text(other) == text(offset)
    assert text(offset) == json.dumps(offset.to_json(), sort_keys=True)


@pytest.mark.parametrize(
    "wrong", [{}, {"v": 2, "s": {}}, {"v": 1}, {"v": 1, "s": {"a": {"l": -1, "e": 0}}}, {"v": 1, "s": {"a": 3}}]
)
def test_a_malformed_offset_is_an_error(wrong: dict[str, object]) -> None:
    with pytest.raises(OptionError):
        Offset.from_json(wrong)


def test_a_replayed_first_batch_keeps_its_start() -> None:
    """Whatever Spark is told of the start by then."""
    start = Offset(STREAMS, {"a": at(1, 7)}, first=True)
    end = start.to({"a": at(1, 9)})
    moved = Offset(STREAMS, {"a": at(3, 0)}, first=True)
    assert moved.start_for(end).positions == start.positions
    assert start.to(start.positions) != start, "the start is stored at once"
    following = end.to({"a": at(2, 0)})
    assert following.initial is None
    assert end.start_for(following) == end
    assert end.to(end.positions) is end


def test_a_discovered_stream_keeps_its_start() -> None:
    """Also when the batch is repeated, and the stream has been truncated meanwhile."""
    start = Offset(STREAMS, {"a": at(1, 7)})
    end = start.to({"a": at(1, 7), "b": at(2, 3)}, {"b": at(2, 0)})
    again = Offset.from_json(json.loads(text(end)))
    assert start.start_for(again).positions == {"a": at(1, 7), "b": at(2, 0)}
    assert again.to(again.positions) is again


# --- logs ---


class GrowingStream:
    """A stream as its writers make it: what is in it, and how it looks now."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.extents: list[Extent] = []
        self.ledgers = 0

    def step(self, action: int) -> None:
        last = self.extents[-1] if self.extents else None
        if last is None or last.final:
            self.ledgers += 1
            self.extents.append(extent(last.segment.number + 1 if last else 1, self.ledgers, entries=0))
        elif action == 0 and last.entries == 0:  # taken back; another ledger gets its number
            self.extents.pop()
        elif action == 0:
            self.extents[-1] = replace(last, final=True)
        else:
            end = (last.entries or 0) + action
            self.extents[-1] = replace(last, entries=end, bytes=last.bytes + action * action * 10, records=2 * end)

    def entries(self) -> list[tuple[int, int]]:
        return [(each.segment.ledger_id, entry) for each in self.extents for entry in range(each.entries or 0)]

    @property
    def log(self) -> Layout:
        return Layout(tuple(self.extents))


@given(st.lists(st.tuples(st.integers(0, 1), st.integers(0, 5), st.booleans(), LIMITS), max_size=40))
def test_batches_read_each_entry_once_and_in_order(story: list[tuple[int, int, bool, Limits]]) -> None:
    grown = [GrowingStream("a"), GrowingStream("b")]
    starts = {one.name: one.log.earliest for one in grown}
    read: dict[str, list[tuple[int, int]]] = {"a": [], "b": []}
    for which, action, look, limits in [*story, *[(0, 1, True, Limits(entries=3))] * 3, (0, 1, True, Limits())]:
        grown[which].step(action)
        if not look:
            continue
        logs = {one.name: one.log for one in grown}
        for name, start in starts.items():
            assert logs[name].resume(start) == (start, None)
        ends = {name: logs[name].end(start) for name, start in starts.items()}
        stops = share_entries(logs, starts, ends, limits)
        new = {name: logs[name].between(start, stops[name]) for name, start in starts.items()}
        for name, some in new.items():
            assert stops[name] <= ends[name]
            read[name] += [
                (part.extent.segment.ledger_id, n) for part in some for n in range(part.first, part.last + 1)
            ]
        count = sum(part.last - part.first + 1 for some in new.values() for part in some)
        waiting = any(logs[name].between(starts[name], ends[name]) for name in starts)
        assert bool(count) == waiting, "a query goes on"
        assert limits.entries is None or count <= limits.entries
        if limits.bytes is not None and count > 1:
            taken = sum((r.last - r.first + 1) * r.extent.entry_bytes for some in new.values() for r in some)
            assert taken <= limits.bytes + 1e-6
        starts = stops
    assert read == {one.name: one.entries() for one in grown}


def log(*extents: Extent) -> Layout:
    return Layout(extents)


THREE = (extent(1, 11, 5, True), extent(2, 12, 4, True), extent(3, 13, 2))


def test_the_last_entry_may_be_read_in_part() -> None:
    ranges = log(*THREE).between(at(1, 3, 2), at(2, 1, 4))
    assert [(r.extent.segment.number, r.first, r.last, r.first_slot, r.stop_slot) for r in ranges] == [
        (1, 3, 4, 2, None),
        (2, 0, 1, 0, 4),
    ]
    assert log(*THREE).between(at(1, 3, 2), at(1, 3, 2)) == []


def test_truncation_of_unread_records_is_a_loss() -> None:
    shorter = log(truncated(THREE[0], status=2), truncated(THREE[1], status=1, min_entry=2, min_slot=1), THREE[2])
    position, lost = shorter.resume(at(1, 3, after=11))
    assert repr(position) == repr(at(2, 2, 1, 12))
    assert lost is not None
    assert "truncated" in lost
    assert shorter.resume(at(2, 2, 1, 12))[1] is None
    assert shorter.resume(at(2, 1, 0, 12))[1] is not None
    purged = log(THREE[2])
    assert purged.resume(at(3, 0, after=12))[1] is None, "all of it was read before it was purged"
    assert purged.resume(at(2, 4, after=12))[1] is not None


@pytest.mark.parametrize("start", [at(2, 1, after=12), at(2, 0, after=11), at(4, 0), at(1, 6, after=21)])
def test_a_recreated_stream_is_detected(start: DLSN) -> None:
    anew = log(extent(1, 21, 5, True), extent(2, 22, 4))
    position, lost = anew.resume(start)
    assert repr(position) == repr(at(1, 0))
    assert lost is not None
    assert "recreated" in lost


def test_a_segment_that_is_missing_in_the_middle_is_noticed() -> None:
    holed = log(THREE[0], THREE[2])
    end = holed.end(at(1, 0))
    assert repr(end) == repr(at(2, 0, 0, 11))
    assert repr(holed.resume(end)) == repr((at(3, 0), "segment 2 is missing"))


def test_one_large_entry_is_read_by_itself() -> None:
    big = {"x": log(extent(1, 11, 3, True, bytes=3000))}
    start = {"x": at(1, 0)}
    stop = share_entries(big, start, {"x": big["x"].end(start["x"])}, Limits(bytes=10))
    assert big["x"].between(start["x"], stop["x"])[0][1:3] == (0, 0)


def test_a_batch_waits_for_its_minimum_size() -> None:
    patience = MinBatch(100, 60.0)
    assert patience.is_due(1, None), "the first one comes at once"
    assert not patience.is_due(99, 59.0)
    assert patience.is_due(100, 0.0)
    assert patience.is_due(1, 60.0)
    logs = {"a": Layout((extent(1, 7, 30, final=True), extent(2, 8, 5))), "b": Layout((extent(1, 9, 4),))}
    starts = {"a": at(1, 10), "b": at(1, 4), "gone": at(3, 0)}
    ends = {"a": at(2, 5), "b": at(1, 4), "gone": at(3, 0)}
    assert sum(each.entries for name in logs for each in logs[name].between(starts[name], ends[name])) == 25


def test_a_small_backlog_is_not_starved() -> None:
    logs = {"large": Layout((extent(1, 11, 10_000, True),)), "small": Layout((extent(1, 12, 3, True),))}
    starts = {name: at(1, 0) for name in logs}
    ends = {name: one.end(at(1, 0)) for name, one in logs.items()}
    stops = share_entries(logs, starts, ends, Limits(entries=100))
    assert stops["small"].entry == 1
    assert 90 <= stops["large"].entry <= 99


@given(
    st.lists(st.lists(st.tuples(st.integers(1, 9), st.integers(1, 999), st.integers(1, 500)), max_size=3), max_size=5),
    LIMITS,
)
def test_record_shares_follow_the_backlog_within_the_limit(backlogs, limits) -> None:
    counts = [sum(part[2] for part in parts) for parts in backlogs]
    shares = list(record_shares(dict(enumerate(backlogs)), limits).values())
    assert all(0 <= share <= count for share, count in zip(shares, counts, strict=True))
    assert bool(sum(shares)) == bool(sum(counts))
    assert sum(shares) <= (limits.records or sum(counts))
    if limits.entries is limits.bytes is None:
        assert sum(shares) == min(sum(counts), limits.records or sum(counts))
    if sum(shares) >= sum(map(bool, counts)) > 0:
        for share, count in zip(shares, counts, strict=True):
            assert bool(share) == bool(count)
            assert abs(share - sum(shares) * count / sum(counts)) < len(counts)


def test_an_extent_is_found_by_its_segment_number():
    layout = Layout([extent(number, 100 + number) for number in (3, 4, 7, 8)])
    found = {number: each.segment.ledger_id for number in range(10) if (each := layout.at(number))}
    assert found == {3: 103, 4: 104, 7: 107, 8: 108}
    assert Layout(()).at(1) is None


@pytest.mark.parametrize("number", [1, 2])
def test_recreation_is_detected_within_the_first_entry(number):
    layout = log(extent(number, 7, 1))
    position = layout.position(number, 0, 100)
    assert layout.resume(position)[1] is None
    assert "recreated" in log(extent(1, 8, 1), extent(2, 9, 1)).resume(position)[1]


def test_a_restore_repeats_no_segment_before_one_with_a_lower_ledger_id():
    assert log(extent(1, 20, 1, True), extent(2, 10, 1, True)).resume(at(4, 0, after=15))[0] == (3, 0, 0)


def test_expired_segments_after_the_archive_are_no_gap_until_records_follow():
    layout = log(*THREE[:2], truncated(extent(4, 14), status=2))
    assert layout.resume(layout.latest) == ((3, 0, 0), None)
