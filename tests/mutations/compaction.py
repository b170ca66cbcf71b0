"""Mutations of the compaction of keyed streams."""

import math

from bookkeeper.streams.catalog.compaction_ledgers import CompactionLedgers, TrackingRecord
from bookkeeper.streams.compaction import compactor, marking, writing
from bookkeeper.streams.compaction.choice import Choice
from bookkeeper.streams.reading.compacted import CompactedSegment
from bookkeeper.streams.retention.truncation import Truncation

from .registry import mutation, returning
from .searches import Seeds


def compacting(violation, program="compactors"):
    """Search the runs with `program` for `violation`. Brokers take time, so they run only where it needs them."""

    def where(run):
        return program in run.programs and ("brokers" in run.programs) == (program == "keyed producers")

    return Seeds("combined", compacting=True, violation=violation, where=where)


@mutation(compacting("the key's last|before its retention"))
def a_pass_checks_its_own_records(monkeypatch):
    check = marking.Superseded._check
    monkeypatch.setattr(marking.Superseded, "_check", lambda self, segment, stop: check(self, segment, stop + 1))


@mutation(compacting("the key's last"))
def empty_values_count_as_tombstones(monkeypatch):
    monkeypatch.setattr(compactor, "is_tombstone", lambda payload: not payload.endswith(b"v") and payload[3] & 1)


@mutation(compacting("has no key|the key's last"))
def missing_keys_count_as_empty(monkeypatch):
    key_of = marking.key_of
    monkeypatch.setattr(marking, "key_of", lambda payload: key_of(payload) or b"")


@mutation(compacting("brings back"))
def clean_segments_are_not_checked_again(monkeypatch):
    monkeypatch.setattr(marking.Superseded, "_check", returning(None))


@mutation(compacting("before its retention"))
def tombstones_expire_at_once(monkeypatch):
    left = Choice._tombstones_left
    monkeypatch.setattr(Choice, "_tombstones_left", lambda self, segment: left(self, segment) - 60)


@mutation(compacting("the stream's last record"))
def the_last_tombstone_expires(monkeypatch):
    monkeypatch.setattr(compactor.Compactor, "_final_tombstone", returning(None))


@mutation(compacting("tombstone .* remains"))
def tombstones_never_expire(monkeypatch):
    monkeypatch.setattr(Choice, "_tombstones_left", lambda *_: math.inf)


@mutation(compacting("before the minimum lag"))
def the_minimum_lag_is_ignored(monkeypatch):
    monkeypatch.setattr(Choice, "_min_lag_left", lambda *_: 0.0)


@mutation(compacting("subscriber has not read", "subscribers"))
def subscribers_are_ignored(monkeypatch):
    monkeypatch.setattr(Truncation, "unread", returning(None))


def _change_blocks(monkeypatch, column, change):
    def changed(block, *rest):
        setattr(block.records, column, change(getattr(block.records, column)))
        return encode(block, *rest)

    encode = writing.encode_block
    monkeypatch.setattr(writing, "encode_block", changed)


@mutation(compacting("changed or revived"))
def survivors_get_consecutive_offsets(monkeypatch):
    _change_blocks(monkeypatch, "positions", lambda old: range(old[0], old[0] + len(old)))


@mutation(compacting("changed or revived"))
def survivors_share_one_time(monkeypatch):
    _change_blocks(monkeypatch, "txids", lambda old: [old[-1]] * len(old))


@mutation(compacting("has moved"))
def survivors_lose_their_slots(monkeypatch):
    _change_blocks(monkeypatch, "slots", lambda old: [slot + 1 for slot in old])


@mutation(compacting("skipped"))
def readers_resume_at_the_next_entry(monkeypatch):
    def rounded_up(self, start, *window):
        return blocks(self, start._replace(entry=start.entry + bool(start.slot), slot=0), *window)

    blocks = CompactedSegment.blocks
    monkeypatch.setattr(CompactedSegment, "blocks", rounded_up)


@mutation(compacting("unused ledger"))
def drafts_of_crashed_runs_are_kept(monkeypatch):
    monkeypatch.setattr(CompactionLedgers, "draft_seconds_left", returning(math.inf))


@mutation(compacting("unused ledger", "keyed operators"))
def deleting_a_stream_forgets_replaced_ledgers(monkeypatch):
    monkeypatch.setattr(CompactionLedgers, "clear", returning(None))


@mutation(compacting("within its grace period"))
def replaced_ledgers_are_deleted_at_once(monkeypatch):
    monkeypatch.setattr(TrackingRecord, "seconds_left", lambda *_: 0.0)


@mutation(compacting("is deleted, but holds"))
def a_deleted_draft_can_still_be_published(monkeypatch):
    async def discard(self, ledger_id):
        await self._ledgers.delete(ledger_id, lambda _: True)

    monkeypatch.setattr(CompactionLedgers, "discard", discard)


@mutation(compacting("second time|records were stored|OUT_OF_ORDER", "keyed producers"))
def producer_markers_are_dropped(monkeypatch):
    finish = writing.SurvivorWriter.finish
    monkeypatch.setattr(writing.SurvivorWriter, "finish", lambda self, controls: finish(self, controls[:1]))


@mutation(compacting("broker has not removed", "keyed producers"))
def nothing_becomes_due_by_time(monkeypatch):
    monkeypatch.setattr(compactor.Compactor, "_due", lambda *_: None)
