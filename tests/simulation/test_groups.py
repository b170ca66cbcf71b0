"""The combined workload reaches grouped creates, closes and takeovers, and recovery's batch reads, with failures."""

import asyncio

import pytest

from bookkeeper.metadata.stores.records.groups import ChangeGroups
from bookkeeper.metadata.stores.records.ledgers import LedgerIds
from bookkeeper.metadata.tree import ReadBatch
from bookkeeper.quorum.recovery import LedgerRecovery
from bookkeeper.streams import shared_reads
from tests.mutations.groups import GROUPED
from tests.mutations.searches import Seeds
from tests.simulator.runner import run_seed
from tests.simulator.workloads.combined import streams

PATHS = {
    *(("ledgers.create", each) for each in ("LedgerExists", "StoreRefused", "retried")),
    *(("ledgers.write", each) for each in ("VersionConflict", "StoreRefused", "retried")),
    ("ids.allocate", "given up"),
    *(("batch read", each) for each in ("whole", "short", "failed")),
}
"""A client lets its creates and closes finish when their callers are cancelled, but not its allocations."""

TAKEOVERS = Seeds("combined", production=False, where=lambda run: "takers" in run.programs and len(run.programs) <= 6)
TAKEOVER_PATHS = {
    *(("takeover", each) for each in ("NotOwnerError", "StreamNotFoundError", "CancelledError")),
    *(("shared read", each) for each in ("incomplete", "given up")),
}


def observe(monkeypatch, reached):
    """Record how members fail in groups of which another member succeeds."""
    apply, serve, on_run_answer = ChangeGroups._apply, LedgerIds._serve, LedgerRecovery.on_run_answer

    def applied(self, group, unknown, tx):
        outcomes = apply(self, group, unknown, tx)
        if len(group) > 1 and any(isinstance(each, int) for each in outcomes.values()):
            reached.update((self._name, type(each).__name__) for each in outcomes.values())
            reached.update([(self._name, "retried")] * unknown)
        return outcomes

    async def served(self, group):
        await serve(self, group)
        if {future.cancelled() for future in group} == {True, False}:
            reached.add(("ids.allocate", "given up"))

    def answered(self, run, code, entries=()):
        if len(run.entry_ids) > 1:
            reached.add(
                ("batch read", "whole" if len(entries) == len(run.entry_ids) else "short" if entries else "failed")
            )
        return on_run_answer(self, run, code, entries)

    monkeypatch.setattr(ChangeGroups, "_apply", applied)
    monkeypatch.setattr(LedgerIds, "_serve", served)
    monkeypatch.setattr(LedgerRecovery, "on_run_answer", answered)


def observe_takeovers(monkeypatch, reached):
    """Record how reads fail that several takeovers share, and how takeovers fail beside one that succeeds."""
    as_group, join, resolve = streams.as_group, shared_reads.SharedReads._join, shared_reads._Group.resolve
    taking, reads = set(), set()

    async def member(call):
        taking.add(asyncio.current_task())
        await call

    async def grouped(calls, rng):
        results = await as_group([member(call) for call in calls], rng)
        if None in results:
            reached.update(("takeover", type(each).__name__) for each in results)

    def joined(self, *arguments):
        read = join(self, *arguments)
        if asyncio.current_task() in taking:
            reads.add(read)
        return read

    def resolved(self, result):
        shared = reads.intersection(self.callers)
        if len(shared) > 1 and isinstance(result, ReadBatch):
            if len(result.nodes) < len(self.paths) or len(result.listings) < len(self.directories):
                reached.add(("shared read", "incomplete"))
            if {read.cancelled() for read in shared} == {True, False}:
                reached.add(("shared read", "given up"))
        resolve(self, result)

    monkeypatch.setattr(streams, "as_group", grouped)
    monkeypatch.setattr(shared_reads.SharedReads, "_join", joined)
    monkeypatch.setattr(shared_reads._Group, "resolve", resolved)


def run_until_reached(search, paths, reached):
    for _, seed in zip(range(60), search.seeds(), strict=False):
        assert run_seed(seed, search.options).violation is None, f"seed {seed}"
        if reached >= paths:
            return
    assert not paths - reached


@pytest.mark.long
def test_seeds_reach_every_grouped_path_with_a_partial_failure(monkeypatch):
    observe(monkeypatch, reached := set())
    run_until_reached(GROUPED, PATHS, reached)


@pytest.mark.long
def test_seeds_reach_grouped_takeovers_with_partial_failures(monkeypatch):
    observe_takeovers(monkeypatch, reached := set())
    run_until_reached(TAKEOVERS, TAKEOVER_PATHS, reached)
