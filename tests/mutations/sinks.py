"""Mutations of the exactly-once and at-least-once Spark sinks."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from bookkeeper.errors import ServiceUnavailable
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.spark.writing import committing, tasks
from bookkeeper.spark.writing.appending import TaskAppender
from bookkeeper.spark.writing.tasks import TaskResult, TaskWriter
from bookkeeper.streams.catalog.staging import PART, Run, RunState
from bookkeeper.streams.formats.sink_marker import Decision, Marker, PublishKey
from bookkeeper.streams.publishing import publisher, staged
from bookkeeper.streams.publishing.collecting import Collector
from bookkeeper.streams.publishing.drafts import SegmentDraft
from bookkeeper.streams.writing.writer import StreamWriter
from tests.simulator.workloads.presets import exactly_once

from .registry import mutation
from .searches import Seeds

SINKS = Seeds("sinks", limit=1000)


@mutation(SINKS)
def repeated_epochs_are_published_again(monkeypatch: pytest.MonkeyPatch) -> None:
    decide = publisher.decide

    def again(marker: Marker | None, key: PublishKey, *, reset: bool = False) -> Decision:
        decision = decide(marker, key, reset=reset)
        return Decision.PUBLISH if decision is Decision.DONE else decision

    monkeypatch.setattr(publisher, "decide", again)
    monkeypatch.setattr(tasks, "is_published", lambda *_: False)


@contextmanager
def commits_fail_after_publishing():
    """Random faults seldom do this, because they already fail the requests that precede the publication."""
    publish = committing._publish

    async def failing(namespace, *others):
        await publish(namespace, *others)
        if namespace.context.runtime.random("late failures").random() < 0.3:
            raise ServiceUnavailable("the response was lost")

    with patch.object(committing, "_publish", failing), patch.object(exactly_once, "COMMIT_SECONDS", (0.1,)):
        yield


class LateFailures(Seeds):
    detect = commits_fail_after_publishing()(Seeds.detect)


@mutation(LateFailures("sinks", limit=20))
def abort_deletes_without_checking_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed commit is assumed not to have published its batch."""
    end_runs = committing.end_runs

    async def deleting(namespace: Namespace, messages: Sequence[TaskResult | None], *others: Any) -> None:
        for drafts in committing.drafts_of(messages).values():
            for draft in drafts:
                await namespace.context.ledgers.delete(draft.ledger_id)
        await end_runs(namespace, messages, *others)

    monkeypatch.setattr(exactly_once, "end_runs", deleting)


@mutation(SINKS)
def fingerprints_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch is identified by its number alone."""

    async def no_difference(*_: Any) -> None:
        return None

    monkeypatch.setattr(committing, "difference", no_difference)


@mutation(SINKS)
def skipped_batches_count_as_published(monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch that the tasks skipped is not compared with the published one."""
    fingerprints_are_ignored(monkeypatch)
    monkeypatch.setattr(committing, "decide", lambda *_, **__: Decision.DONE)


@mutation(SINKS)
def live_runs_are_collected(monkeypatch: pytest.MonkeyPatch) -> None:

    async def give_up(self: Collector, run: Run, *_: Any) -> bool:
        return await self._sweep(run)

    monkeypatch.setattr(Collector, "_give_up", give_up)


@mutation(SINKS)
def ledgers_are_deleted_before_their_run_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:

    async def give_up(self: Collector, run: Run, marker: Any) -> bool:
        if (await self._clock.bounds()).earliest - run.time < 1000:
            return False
        tokens = await self._tree.children(run.path, fresh=True)
        for name in () if tokens is None else tokens.names:
            if not name.startswith(PART):
                await self._delete_ledger(int(name))
        return await self._sweep(run)

    monkeypatch.setattr(Collector, "_give_up", give_up)


@mutation(Seeds("sinks", calm=True))
def tasks_send_no_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """This only makes operations fail, so it needs a calm run."""

    async def silent(self: TaskWriter) -> None:
        """Nothing."""

    monkeypatch.setattr(TaskWriter, "_keep_alive", silent)


@mutation(SINKS)
def losing_attempts_are_published(monkeypatch: pytest.MonkeyPatch) -> None:
    finish, drafts_of = TaskWriter.finish, committing.drafts_of
    told: dict[str, list[tuple[str, SegmentDraft]]] = {}

    async def remembering(self: TaskWriter, partition: int) -> TaskResult:
        written = await finish(self, partition)
        told.setdefault(written.batch.run, []).extend(
            (stream, SegmentDraft.from_json(draft)) for stream, draft in written.drafts
        )
        return written

    def every(messages: Sequence[TaskResult | None]) -> dict[str, list[SegmentDraft]]:
        found = drafts_of(messages)
        runs = {each.batch.run for each in messages if each is not None}
        for stream, draft in (each for run in sorted(runs) for each in told.get(run, ())):
            if draft not in found.setdefault(stream, []):
                found[stream].append(draft)
        return found

    monkeypatch.setattr(TaskWriter, "finish", remembering)
    monkeypatch.setattr(committing, "drafts_of", every)


@mutation(SINKS)
def ledgers_are_created_before_their_token(monkeypatch: pytest.MonkeyPatch) -> None:
    open_segment = staged.Staging.open_segment

    async def late(self: staged.Staging, stream: str, policy: Any = None) -> staged.StagedSegment:
        ledgers = await self._ledgers(stream)
        made = await ledgers.create_as(await ledgers.reserve_id())

        class Made:
            delete = staticmethod(ledgers.delete)
            staging_mark = ledgers.staging_mark

            async def reserve_id(self) -> int:
                return made.id

            async def create_as(self, ledger_id: int) -> Any:
                return made

        async def ready(_: str) -> Any:
            return Made()

        return await open_segment(staged.Staging(self._tree, self._runtime, self.path, ready), stream, policy)

    monkeypatch.setattr(staged.Staging, "open_segment", late)


@mutation(SINKS)
def runs_that_were_given_up_are_published(monkeypatch: pytest.MonkeyPatch) -> None:
    async def any_run(tree: Any, path: str) -> Run:
        return Run(path, RunState.OPEN, 0, None, 0)

    monkeypatch.setattr(publisher, "take_run", lambda *_: None)
    monkeypatch.setattr(publisher, "take_tokens", lambda *_: None)
    monkeypatch.setattr(publisher, "open_run", any_run)


@mutation(SINKS)
def merged_ledgers_are_published_with_their_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    merge_small = committing.merge_small

    async def both(namespace: Namespace, run: str, drafts: Any, policy: Any) -> Any:
        merged = await merge_small(namespace, run, drafts, policy)
        return {name: [*some, *(draft for draft in drafts[name] if draft not in some)] for name, some in merged.items()}

    monkeypatch.setattr(committing, "merge_small", both)


@mutation(SINKS)
def ledgers_are_merged_in_reverse_order(monkeypatch: pytest.MonkeyPatch) -> None:
    merge = staged.Staging.merge

    async def backwards(self: staged.Staging, stream: str, drafts: Sequence[SegmentDraft], policy: Any) -> SegmentDraft:
        return await merge(self, stream, list(reversed(drafts)), policy)

    monkeypatch.setattr(staged.Staging, "merge", backwards)


@mutation(SINKS)
def merged_ledgers_get_their_token_last(monkeypatch: pytest.MonkeyPatch) -> None:
    merge = staged.Staging.merge

    class Bare(staged.Staging):
        async def open_segment(self, stream: str, policy: Any = None) -> staged.StagedSegment:
            ledgers = await self._ledgers(stream)
            ledger = await ledgers.create_as(await ledgers.reserve_id())
            return staged.StagedSegment(ledger, policy, lambda: ledgers.delete(ledger.id))

    async def merged(self: staged.Staging, *arguments: Any) -> SegmentDraft:
        draft = await merge(Bare(self._tree, self._runtime, self.path, self._ledgers), *arguments)
        await staged.add_token(self._tree, self.path, draft.ledger_id)
        return draft

    monkeypatch.setattr(staged.Staging, "merge", merged)


@mutation(Seeds("appends", calm=True))
def tasks_finish_before_the_acknowledgement(monkeypatch: pytest.MonkeyPatch) -> None:
    async def soon(self: TaskAppender, stream: str, payloads: list[bytes], txids: None, large: bool) -> None:
        writer = self._open.get(stream)
        if writer is None:
            writer = self._open[stream] = await self._begin(stream)
        for payload in payloads:
            writer.append_nowait(payload)

    async def let_go(self: TaskAppender) -> None:
        while self._open:
            await self._open.popitem()[1].abort()

    monkeypatch.setattr(TaskAppender, "_append", soon)
    monkeypatch.setattr(TaskAppender, "_close_writers", let_go)


@mutation(Seeds("appends", calm=True))
def tasks_wait_for_a_lock_while_holding_another(monkeypatch: pytest.MonkeyPatch) -> None:
    async def begin(self: TaskAppender, stream: str) -> StreamWriter:
        await self._namespace.create(stream, exist_ok=True)
        return await self._namespace.open_writer(stream, lock_timeout=self._timeout)

    monkeypatch.setattr(TaskAppender, "_begin", begin)
