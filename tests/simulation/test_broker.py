"""The `broker` workload. `python -m tests.simulator --workload broker` runs many more seeds."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from bookkeeper.broker.apis import retries
from bookkeeper.broker.errors import Code, KafkaError
from bookkeeper.broker.groups.consumer_group import ConsumerGroup
from bookkeeper.broker.partitions import appender
from bookkeeper.broker.partitions.writer_manager import WriterManager
from bookkeeper.streams.formats.producers import ProducerState
from bookkeeper.streams.writing.segment_writer import SegmentWriter
from tests.simulator.runner import check_seed, run_seed
from tests.simulator.workloads.options import Options
from tests.simulator.workloads.presets.broker import BrokerWorkload
from tests.support.scale import scaled

OPTIONS = Options("broker")


def test_no_record_or_commit_is_lost_duplicated_or_reordered():
    counts = sum((check_seed(seed, OPTIONS).counts for seed in range(scaled(5, 200))), Counter())
    assert counts["records"]
    assert counts["produce retries"]
    assert counts["native records"]
    assert counts["partitions assigned by heartbeat"]
    assert counts["incremental fetches"]
    assert counts["pipelined offset queries"]
    assert counts["upgrades left half done"]


def test_a_seed_repeats_its_run():
    assert check_seed(5, OPTIONS).trace_hash == check_seed(5, OPTIONS).trace_hash


def ignore_other_members(self, member_id, kept, reconciled=ConsumerGroup._reconciled):
    alone = SimpleNamespace(members={member_id: self.members[member_id]}, epoch=self.epoch)
    return reconciled(alone, member_id, kept)


@pytest.mark.long
@pytest.mark.parametrize(
    ("target", "mutant", "violation"),
    [
        ("groups.consumer_group.ConsumerGroup._reconciled", ignore_other_members, "two owners"),
        ("apis.fetch_sessions.Slot.watch", lambda self, partition: None, "omits records"),
    ],
    ids=["early hand-over", "unwatched partition"],
)
def test_the_workload_detects_a_mutation(monkeypatch, target, mutant, violation):
    monkeypatch.setattr(f"bookkeeper.broker.{target}", mutant)
    assert any(violation in (run_seed(seed, OPTIONS).violation or "") for seed in range(10))


def all_stored(self, marker, records, *more, add=ProducerState.add):
    return add(self, marker, marker.size - marker.skipped, *more)


async def tear_batches(self, send=SegmentWriter.send):
    """All brokers lose power before the last entry of a batch is sent. Random faults almost never hit that moment."""
    torn = []

    def send_a_part(writer, entries):
        if writer not in torn:
            if len(entries) > 2:
                torn.append(writer)
                entries = entries[:-1]
            send(writer, entries)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(appender, "ENTRY_BYTES", 1)
        patch.setattr(appender.Appender, "_is_kept_whole", lambda *_: False)  # such a batch is a single entry
        patch.setattr(SegmentWriter, "send", send_a_part)
        await asyncio.sleep(2)
        for name in self.brokers.names:
            self.brokers.kill(name, power_off=True)
    self.counts["torn batches"] += len(torn)


@pytest.mark.long
def test_torn_batches_are_completed_and_the_workload_detects_if_not(monkeypatch):
    monkeypatch.setattr(BrokerWorkload, "disturb", tear_batches)
    assert sum(check_seed(seed, OPTIONS).counts["torn batches"] for seed in range(5))
    monkeypatch.setattr(ProducerState, "add", all_stored)
    with pytest.raises(AssertionError, match=r"is not there|is stored after|not stored"):
        [check_seed(seed, OPTIONS) for seed in range(5)]


async def open_at_the_second_attempt(self, open_writer=WriterManager._open_writer):
    """A writer fails and recovers between two batches in flight. Random faults rarely end that quickly."""
    self.refused = not getattr(self, "refused", False)
    if self.refused:
        raise KafkaError(Code.NOT_ENOUGH_REPLICAS)
    return await open_writer(self)


@pytest.mark.long
def test_batches_behind_a_failed_one_are_retried_and_the_workload_detects_if_not(monkeypatch):
    monkeypatch.setattr(WriterManager, "_open_writer", open_at_the_second_attempt)
    assert all(check_seed(seed, OPTIONS).counts["produce retries"] for seed in range(10))
    monkeypatch.setattr(retries, "RETRIABLE", set())
    violations = (run_seed(seed, OPTIONS).violation or "" for seed in range(20))  # some runs only stall
    assert any("OUT_OF_ORDER_SEQUENCE_NUMBER" in each for each in violations)
