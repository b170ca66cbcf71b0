"""Mutations of the merging of small segments."""

from dataclasses import replace

from bookkeeper.streams.compaction import merging
from bookkeeper.streams.formats.blocks import Block
from bookkeeper.streams.formats.segment import SegmentMetadata
from bookkeeper.streams.retention import merge_choice

from .registry import mutation
from .searches import Seeds


def merges(violation, program="keyed readers"):
    """Search the runs that merge beside `program`, without brokers, which take time."""

    def where(run):
        return {"mergers", program} <= run.programs.keys() and "brokers" not in run.programs

    return Seeds("combined", compacting=program.startswith("keyed"), violation=violation, where=where)


@mutation(merges("a live record was deleted", "stream writers"))
def a_merge_omits_the_last_record_of_each_block(monkeypatch):
    add = merging.SurvivorWriter.add

    async def add_fewer(self, block, wanted):
        self.records += 1
        await add(self, block, [*wanted[:-1], False])

    monkeypatch.setattr(merging.SurvivorWriter, "add", add_fewer)


@mutation(merges("has moved|skipped"))
def merged_entries_keep_their_own_numbers(monkeypatch):
    shifted = Block.shifted
    monkeypatch.setattr(Block, "shifted", lambda self, _entries, records: shifted(self, 0, records))


@mutation(merges("does not stand for"))
def a_merged_segment_is_as_old_as_its_first_member(monkeypatch):
    def joined(parts, *rest):
        return replace(merge_choice.joined(parts, *rest), completed_ms=parts[0].completed_ms)

    monkeypatch.setattr(merging, "joined", joined)


@mutation(merges("a reader of .* failed"))
def readers_do_not_follow_a_segment_into_a_merged_one(monkeypatch):
    monkeypatch.setattr(SegmentMetadata, "holds", lambda self, other: self.ledger_id == other.ledger_id)
