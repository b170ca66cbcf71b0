"""Mutations of publishing, truncation and delivery in streams."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from itertools import takewhile
from typing import Any

import pytest

from bookkeeper.metadata.tree import Write
from bookkeeper.streams import named_segments
from bookkeeper.streams.catalog.locks import LogLock
from bookkeeper.streams.catalog.staging import sink_path
from bookkeeper.streams.formats.segment import SegmentMetadata, Truncation
from bookkeeper.streams.formats.sink_marker import encode_marker
from bookkeeper.streams.named_segments import NamedSegments
from bookkeeper.streams.publishing import publisher
from bookkeeper.streams.publishing.publisher import Publisher
from bookkeeper.streams.reading import scan, segment_list
from bookkeeper.streams.retention import truncation
from bookkeeper.streams.segments import abandoned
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
    closing, publish = Publisher._closing, Publisher._publish

    def without(self: Publisher, order: Any, marker: Any, run: Any) -> Any:
        vars(self)["noted"] = marker
        return [each for each in closing(self, order, marker, run) if not _is_marker(each)]

    async def then(self: Publisher, order: Any, locks: Any) -> Any:
        done = await publish(self, order, locks)
        if done is not None and done.streams and vars(self).pop("noted", None) is not None:
            marker, version = await self.load(order.key.sink)
            if marker is None or marker.epoch < order.key.epoch:
                note = await self._marker(order, None, done.streams, 0)
                assert note is not None
                path = sink_path(self._namespace, order.key.sink)
                await self._tree.write(path, encode_marker(note), version if version is not None else -1)
        return done

    monkeypatch.setattr(Publisher, "_closing", without)
    monkeypatch.setattr(Publisher, "_publish", then)


def _is_marker(operation: Any) -> bool:
    return isinstance(operation, Write) and b'"fingerprint"' in operation.data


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

    locked = Publisher._locked

    def ignoring(self: Publisher, names: Any, timeout: Any) -> Any:
        context = copy(self._context)
        context.new_lock = lambda directory, _role: Unlocked(context.tree, context.runtime, directory, "nobody")
        other = Publisher(context)
        return locked(other, names, timeout)

    monkeypatch.setattr(Publisher, "_locked", ignoring)


@mutation(STREAMS)
def partly_truncated_segments_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:

    def deletable(segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
        whole = [segment for segment in segments if segment.completed][:-1]
        return list(takewhile(lambda segment: segment.truncation is not Truncation.ACTIVE, whole))

    monkeypatch.setattr(truncation, "deletable", deletable)


@mutation(STREAMS)
def an_intent_advances_before_its_segments_are_published(monkeypatch: pytest.MonkeyPatch) -> None:
    publish_part = Publisher._publish_part

    async def early(self: Publisher, intent: Any, drafts: Any, locks: Any) -> bool:
        tree = self._tree

        class Split:
            limits = tree.limits

            def __getattr__(self, name: str) -> Any:
                return getattr(tree, name)

            async def commit(self, operations: Sequence[Any]) -> Any:
                await tree.commit([each for each in operations if _is_marker(each)])
                return await tree.commit([each for each in operations if not _is_marker(each)])

        other = copy(self)
        other._tree = Split()
        return await publish_part(other, intent, drafts, locks)

    monkeypatch.setattr(Publisher, "_publish_part", early)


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
