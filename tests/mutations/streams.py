"""Mutations of publishing, truncation and delivery in streams."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from itertools import takewhile
from typing import Any

import pytest

from bookkeeper import StreamReader
from bookkeeper.errors import RecordRefused
from bookkeeper.metadata.tree import Create, Write
from bookkeeper.streams.catalog.locks import LogLock
from bookkeeper.streams.catalog.sinks import store_marker
from bookkeeper.streams.formats.segment import SegmentMetadata, Truncation
from bookkeeper.streams.formats.sink_marker import Marker, State
from bookkeeper.streams.publishing import publisher
from bookkeeper.streams.reading import scan, segment_list
from bookkeeper.streams.retention import truncation
from bookkeeper.streams.segments import abandoned
from bookkeeper.streams.segments import named as named_segments
from bookkeeper.streams.segments.named import NamedSegments
from bookkeeper.streams.writing.sender import Sender

from .registry import mutation, returning
from .searches import Seeds

STREAMS, DELIVERY = Seeds("streams", limit=1000), Seeds("delivery")


@mutation(STREAMS)
def published_segments_lack_their_last_record(monkeypatch: pytest.MonkeyPatch) -> None:
    place = publisher.place

    def placed(*arguments: Any, **keywords: Any) -> list[SegmentMetadata]:
        found, lost = [], 0
        for segment in place(*arguments, **keywords):
            fewer = 1 if segment.records > 1 else 0
            found.append(
                replace(
                    segment,
                    records=segment.records - fewer,
                    last_slot=segment.last_slot - fewer,
                    start_sequence_id=segment.start_sequence_id - lost,
                )
            )
            lost += fewer
        return found

    monkeypatch.setattr(publisher, "place", placed)


@mutation(STREAMS)
def the_marker_is_written_after_the_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    def afterwards(tx: Any, path: str, marker: Marker) -> None:
        if marker.state is State.DONE and not marker.parts:
            _store_separately(tx, path, marker, is_first=False)
        else:
            store_marker(tx, path, marker)

    monkeypatch.setattr(publisher, "store_marker", afterwards)


def _store_separately(tx: Any, path: str, marker: Marker, *, is_first: bool) -> None:
    """Store a marker in a commit of its own, before or after the transaction's, unless that is discarded."""
    store_marker(tx, path, marker)

    async def commit_in_two() -> None:
        operations = await tx.operations()
        markers = [each for each in operations if _is_marker(each)]
        others = [each for each in operations if not _is_marker(each)]
        for some in filter(None, (markers, others) if is_first else (others, markers)):
            try:
                await tx._tree.commit(some)
            except RecordRefused as error:
                tx.refusal = error
                raise

    tx.commit = commit_in_two


def _is_marker(operation: Any) -> bool:
    return isinstance(operation, Create | Write) and b'"fingerprint"' in operation.data


@mutation(Seeds("streams", calm=True))
def publishers_ignore_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Safety does not depend on the lock, so only a calm run detects this."""

    class Unlocked(LogLock):
        async def acquire(self, timeout: float | None = 30.0) -> None:
            """Nothing."""

        async def guard(self) -> list:
            return []

        def check(self) -> None:
            """Nothing."""

    initialise = publisher._StreamLocks.__init__

    def ignoring(self: Any, context: Any, timeout: Any) -> None:
        context = copy(context)
        context.new_lock = lambda directory, _role: Unlocked(context.tree, context.runtime, directory, "nobody")
        initialise(self, context, timeout)

    monkeypatch.setattr(publisher._StreamLocks, "__init__", ignoring)


@mutation(STREAMS)
def partly_truncated_segments_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:

    def deletable(segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
        whole = [segment for segment in segments if segment.completed][:-1]
        return list(takewhile(lambda segment: segment.truncation is not Truncation.ACTIVE, whole))

    monkeypatch.setattr(truncation, "deletable", deletable)


@mutation(STREAMS)
def an_intent_advances_before_its_segments_are_published(monkeypatch: pytest.MonkeyPatch) -> None:
    def early(tx: Any, path: str, marker: Marker) -> None:
        if marker.next:
            _store_separately(tx, path, marker, is_first=True)
        else:
            store_marker(tx, path, marker)

    monkeypatch.setattr(publisher, "store_marker", early)


@mutation(STREAMS)
def takeovers_do_not_fence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NamedSegments, "recover", NamedSegments.open)


@mutation(STREAMS)
def readers_skip_to_the_newest_segment(monkeypatch: pytest.MonkeyPatch) -> None:

    def newest(segments: Sequence[SegmentMetadata], position: Any, **options: Any) -> Any:
        later = [segment for segment in segments if segment.number > position.segment > 0]
        return segment_list.find_start(segments, later[-1].first if later else position, **options)

    monkeypatch.setattr(scan, "find_start", newest)


@mutation(STREAMS)
def pipelined_records_are_acknowledged_when_sent(monkeypatch: pytest.MonkeyPatch) -> None:

    send = Sender._send

    def at_once(self: Sender, segment: Any, batch: Any) -> None:
        send(self, segment, batch)
        if self._in_flight:
            self._requeue(self._segment.packer.records)

    monkeypatch.setattr(Sender, "_send", at_once)


@mutation(DELIVERY)
def positions_have_no_tags(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(named_segments, "needs_tag", lambda previous, ledger_id: False)


@mutation(DELIVERY)
def abandoned_segments_are_not_recovered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(abandoned.Abandoned, "hidden", returning(None))


@mutation(DELIVERY)
def retention_trusts_one_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(truncation, "with_safe_times", lambda segments, seen, now_ms: segments)


@mutation(DELIVERY)
def ack_nowait_covers_every_record_that_was_read(monkeypatch: pytest.MonkeyPatch) -> None:
    defer = StreamReader._defer
    monkeypatch.setattr(StreamReader, "_defer", lambda self, _: defer(self, self._cursor.at))
