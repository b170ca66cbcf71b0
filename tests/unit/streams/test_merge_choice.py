"""The rule for merging keeps segments few, copies little, and delays no deletion for long (spec streams §10.8)."""

import random
from dataclasses import replace

import pytest

from bookkeeper import CompactionPolicy, MergingPolicy, RetentionMode, RetentionPolicy
from bookkeeper.errors import ConfigurationError
from bookkeeper.metadata.stores.id_blocks import BLOCK_BITS
from bookkeeper.streams.errors import SegmentFormatError
from bookkeeper.streams.formats.blocks import RECORD_OVERHEAD
from bookkeeper.streams.formats.members import Member
from bookkeeper.streams.formats.records import HEADER_SIZE
from bookkeeper.streams.formats.segment import (
    PRODUCER_STATE,
    TAGGED,
    TIME_CONFIRMED,
    Cleaned,
    SegmentMetadata,
    Survivors,
    decode_segment,
    encode_segment,
)
from bookkeeper.streams.retention.choice import expired
from bookkeeper.streams.retention.merge_choice import MergeChoice, MergeRule, joined, mergeable

DAY = 86_400
DEFAULT = MergeRule.of(MergingPolicy(), None)
PAIRS = MergeRule.of(MergingPolicy(min_segments=2), CompactionPolicy())


class Model:
    """A stream's metadata under the rule. Each record has `payload` bytes."""

    def __init__(self, rule=DEFAULT, payload=100):
        self.rule, self.payload = rule, payload
        self.segments, self.sizes, self.rewritten = [], {}, 0

    def append(self, records=10, seconds=10, **fields):
        last = self.segments[-1] if self.segments else SegmentMetadata(ledger_id=0, first_txid=0, start_sequence_id=0)
        number, time = last.last_number + 1, last.completed_ms + 1000 * seconds
        fields = {"ledger_id": 3 * number, "first_txid": time, "last_txid": time, "status": TIME_CONFIRMED} | fields
        fields |= {"completed_ms": time, "start_sequence_id": last.sequence_id + last.records}
        self.segments.append(
            SegmentMetadata(
                number=number, completed=True, records=records, last_entry=0, last_slot=records - 1, **fields
            )
        )
        self.sizes[fields["ledger_id"]] = records * (HEADER_SIZE + self.payload)

    def choice(self):
        return MergeChoice(mergeable(self.segments), self.rule, self.sizes)

    def merge(self):
        """Do what is due, and return each segment's count of members."""
        while (due := self.choice().by_count())[0]:
            for run in due[0]:
                members = [row for each in run for row in rows_of(each)]
                records = sum(each.records for each in run)
                size, copy = records * (RECORD_OVERHEAD + self.payload), Survivors(1, 1, records, len(members), 0, 0, 0)
                at, counted = self.segments.index(run[0]), records * (HEADER_SIZE + self.payload)
                self.segments[at : at + len(run)] = [joined(run, members, copy, due[1], (size, counted))]
                self.rewritten += size
        return [each.last_number - each.number + 1 for each in self.segments]


def rows_of(segment):
    own = Member(segment.ledger_id, 1, segment.records, 0, segment.last_slot)
    return segment.members.rows() if segment.merged else [own]


@pytest.mark.parametrize(("payload", "batches_per_round"), [(10, 32), (100, 37), (1000, 5000)])
@pytest.mark.slow
def test_100000_small_batches_stay_below_200_segments_and_3_bytes_copied_per_byte(payload, batches_per_round):
    model, rng, most = Model(payload=payload), random.Random(1), 0
    for batch in range(1, 100_001):
        model.append(rng.randint(1, 20))
        if batch % batches_per_round == 0 or batch == 100_000:
            most = max(most, len(model.merge()))
    assert most < 200
    assert sum(model.merge()) == 100_000
    assert model.rewritten <= 3 * sum(model.sizes.values())
    assert max(len(encode_segment(each)) for each in model.segments) < 100_000


def test_large_segments_stay_and_small_ones_between_them_merge():
    model = Model(payload=1 << 20)
    for records in (40, 1, 1, 40, 40, 30, 30, 30, 30, 30, 30, 1):
        model.append(records)
    assert model.merge() == [1, 2, 1, 1, 4, 1, 1, 1]


@pytest.mark.parametrize(
    "limits", [{"max_age": 1000}, {"max_bytes": 100_000}, {"max_bytes": 10**6, "keep_bytes": 10**6}]
)
def test_retention_is_never_early_and_late_by_at_most_a_tenth(limits):
    policy = RetentionPolicy(RetentionMode.AUTO, **limits)
    plain, merged = Model(), Model(MergeRule.of(MergingPolicy(), None, policy))
    for step in range(1200):
        plain.append()
        merged.append()
        if step % 7 == 0:
            merged.merge()
            sizes = merged.sizes | {each.ledger_id: each.counted_bytes for each in merged.segments if each.merged}
            now = plain.segments[-1].completed_ms
            exact = len(expired(plain.segments, policy, now, sizes=plain.sizes))
            gone = max((each.last_number for each in expired(merged.segments, policy, now, sizes=sizes)), default=0)
            assert 0 <= exact - gone <= (step + 1 - exact) // 10 + 2
    assert gone
    assert len(merged.segments) < 200


def test_a_merged_segment_spans_at_most_30_days():
    model = Model()
    for _ in range(100):
        model.append(seconds=DAY)
    assert model.merge() == [31, 31, 31] + [1] * 7


@pytest.mark.parametrize(
    "change", [{"status": TAGGED}, {"ledger_id": 1 << BLOCK_BITS}, {"first_txid": 0}, {"version": 4}], ids=str
)
def test_segments_that_differ_in_what_is_stored_once_stay_apart(change):
    model = Model(PAIRS)
    for fields in ({}, {}, change, {}):
        model.append(**fields)
    assert model.merge() == [2, 1, 1]


def test_the_segment_with_the_newest_producer_state_stays():
    model = Model(PAIRS)
    for status in (PRODUCER_STATE,) * 3 + (0,) * 3:
        model.append(status=status)
    assert model.merge() == [2, 1, 2, 1]


def test_tombstones_are_postponed_by_at_most_a_tenth_of_their_retention():
    model = Model(PAIRS)
    for hour in range(9):
        model.append(cleaned=Cleaned(hour * 3_600_000, hour != 3, 100))
    model.append()
    assert model.merge() == [4, 1, 3, 1, 1]
    assert [each.cleaned.time_ms // 3_600_000 for each in model.segments[:-1]] == [2, 4, 7, 8]


def test_the_budget_after_a_compaction_goes_to_the_newest_clean_segments():
    model = Model(PAIRS)
    for cleaned in [Cleaned(0, 0, 100)] * 5 + [None] * 2:
        model.append(cleaned=cleaned)
    assert [[each.number for each in run] for run in model.choice().within(350)] == [[3, 4, 5]]
    assert model.choice().within(199) == []


@pytest.mark.parametrize("cleaned", [None, Cleaned(5, 1, 100)])
def test_the_record_of_a_merged_segment_is_decoded_whole_and_damage_is_refused(cleaned):
    model = Model(PAIRS)
    for records in (3, 1, 4, 1):
        model.append(records, cleaned=cleaned)
    originals = model.segments[:3]
    model.merge()
    merged = model.segments[0]
    assert decode_segment(encode_segment(merged)) == merged
    for old in originals:
        new = merged.member(old.number)
        assert (new.ledger_id, new.sequence_id, new.end) == (old.ledger_id, old.sequence_id, old.end)
    with pytest.raises(SegmentFormatError, match="damaged"):
        replace(merged, merged=merged.merged._replace(table=merged.merged.table[4:])).member(2)
    with pytest.raises(SegmentFormatError, match="needs a newer client"):
        decode_segment(encode_segment(merged).replace(b";merged;", b";merged;7;"))


@pytest.mark.parametrize("values", [{"segment_bytes": -1}, {"min_segments": 1}, {"grace": float("nan")}], ids=str)
def test_invalid_policies_are_refused(values):
    with pytest.raises(ConfigurationError, match="is invalid: expected"):
        MergingPolicy(**values)
