"""Spark's plans, checkpoints and rows do not change when a stream's segments are merged."""

import pytest

import bookkeeper.spark
import bookkeeper.sync
from bookkeeper import Codec, MergingPolicy, StreamPolicy
from bookkeeper.errors import Unsupported
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from bookkeeper.streams.compaction import writing

from .test_compacted import cluster, parse, plan, rows, uri, write

__all__ = ["cluster", "uri"]

COLUMNS = "sequence_id,dlsn,key,segment,ledger_id,entry_id,slot,txid"


@pytest.fixture
def namespace(uri, monkeypatch):
    """The first test's stream has plain positions. Those of later ones carry tags, because they reuse its name."""
    monkeypatch.setattr(writing, "BLOCK_BYTES", 100)
    with bookkeeper.sync.open_namespace(uri, create=True) as opened:
        opened.create("a")
        opened.set_policy(StreamPolicy(codec=Codec.KV1, merging=MergingPolicy(min_segments=2, grace=0)), "a")
        write(opened, "abcdefg", "hi", "j", "klmno", "p")
        yield opened
        opened.delete("a")


@pytest.mark.parametrize("target", ["1000000", "100"])
def test_a_plan_outlives_merges(namespace, uri, target):
    options, plans = parse(uri, targetPartitionBytes=target, columns=COLUMNS), []
    for _ in range(4):
        plans.append((partitions := plan(options), rows(options, partitions)))
        assert namespace.compact("a").deleted
        write(namespace, "qr", "s")
    assert namespace.info("a").segments[0].merged.level == 2
    for partitions, expected in plans:
        assert rows(options, partitions) == expected == rows(options, plan(options))[: len(expected)]


@pytest.mark.parametrize("limit", [{"maxRecordsPerTrigger": "3"}, {"maxEntriesPerTrigger": "2"}], ids=str)
def test_every_checkpoint_replays_its_batch_and_leads_to_the_same_next_one(namespace, uri, limit):
    options = parse(uri, streaming=True, columns=COLUMNS, **limit)

    def following(offset):
        return plan(options, StreamPlanner.latest_offset, offset, limited=True)

    def batch(start, end):
        return rows(options, plan(options, StreamPlanner.partitions, start, end))

    batches, start = [], plan(options, StreamPlanner.initial_offset)
    while (end := following(start)) != start:
        batches.append((start, end, batch(start, end)))
        start = end
    assert [row[0] for *_, some in batches for row in some] == list(range(16))
    assert namespace.compact("a").merged == 4
    for start, end, expected in batches:
        assert batch(start, end) == batch(start, following(start)) == expected


def test_a_condition_on_the_segment_selects_a_member(namespace, uri):
    namespace.compact("a")
    options = parse(uri, where="segment = 2", columns="key")
    assert rows(options, plan(options)) == [(b"h",), (b"i",)]


def test_offload_is_refused(namespace, uri, tmp_path):
    namespace.compact("a")
    with pytest.raises(Unsupported, match="compacted or merged"):
        bookkeeper.spark.offload(None, uri, str(tmp_path), stream="a", apply=True)
