"""Checks that no live record of a stream is deleted, hidden, skipped or stored twice, whoever wrote it.

Each record has a unique payload. The checker finds it in the entries that bookies receive, and follows streams and
segments in the metadata store. It knows a stream by identity, through renames, reused names and restores. An
acknowledged record is *live* until the operator gives permission to delete it from that very stream.
"""

from __future__ import annotations

import re
from bisect import insort
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.stores.records.store import Record, Table
from bookkeeper.streams.catalog.pages import segment_records
from bookkeeper.streams.catalog.settings import settings_path
from bookkeeper.streams.formats.segment import SegmentMetadata, Truncation, decode_segment
from bookkeeper.streams.segments.tags import ledger_ids

from ..world.cluster import SimulatedCluster
from .history import Violation
from .metadata_states import MetadataChecker
from .wire import WireTap

MERGED = "merged segments"

PAYLOAD = re.compile(rb"<record \d+>")
MAX_AGE = re.compile(rb'"max_age":([\d.]+)')
KEY = re.compile(r"\d\d/namespace/(?P<stream>.+)/<default>(?P<segment>/ledgers/(?:logrecs|inprogress)_[^/]+)?")


@dataclass(eq=False)
class Stream:
    """One stream from its creation to its deletion, and what may be deleted from it."""

    name: str
    doomed: bool = False
    """Whether the operator has begun to delete it."""
    max_age: float | None = None
    """The shortest retention time that it has been given."""
    truncated_before: int = 0
    """The highest segment number before which the operator has begun to truncate it."""
    gone_before: float = 0
    """The segments below this number must stay gone, because their deletion or truncation has a receipt."""
    committed: int = 0
    """A lower bound of the Kafka consumer group's committed offset."""
    records: list[StreamRecord] = field(default_factory=list)
    """Its acknowledged records."""
    segments: list[SegmentMetadata] = field(default_factory=list)
    """Its segments as the metadata store has them, oldest first."""


@dataclass(eq=False)
class Segment:
    stream: Stream
    number: int
    ledger_id: int
    stored_in: int | None = None
    """The ledger that holds its records now, which merging changes."""


@dataclass(eq=False)
class StreamRecord:
    payload: bytes
    offered_at: float
    entries: dict[tuple[int, int], None] = field(default_factory=dict)
    """The ledger and entry id of each attempt to store it, and of each copy by merging."""
    acknowledged_at: float = 0.0
    segment: Segment | None = None
    entry_id: int = -1


class RecordChecker:
    """The true contents of the streams in one namespace."""

    def __init__(
        self, cluster: SimulatedCluster, metadata: MetadataChecker, tap: WireTap, fail: Callable[[Violation], None]
    ) -> None:
        self._cluster, self._metadata, self._fail = cluster, metadata, fail
        self._now = cluster.world.loop.time
        self.streams: dict[str, Stream] = {}
        """The existing streams, by their present names."""
        self.retention_at_creation: dict[str, float | None] = {}
        """For a partition's name, the retention time of the topic that was created last."""
        self.listeners: list[Callable[[], None]] = []
        """Called after streams or segments have changed, or a ledger was deleted. They may raise `Violation`."""
        self.on_restore: Callable[[], None] = lambda: None
        self.suspended = False
        self._by_id: dict[int, Stream] = {}
        self._records: dict[bytes, StreamRecord] = {}
        self._segments: dict[int, Segment] = {}
        self._visible: set[int] = set()
        """The ledgers of the segments that exist and are not truncated."""
        self._ends: dict[int, int] = {}
        self._seen: dict[str, Record] = {}
        self._next_listener = cluster.store.on_change
        cluster.store.on_change = self._changed
        metadata.listeners.append(self._ledger_changed)
        tap.entry_listeners.append(self._entry_sent)

    # --- what clients report ---

    def offer(self, count: int) -> list[bytes]:
        """Return the payloads of `count` new records."""
        payloads = [b"<record %d>" % (len(self._records) + index) for index in range(count)]
        self._records |= {payload: StreamRecord(payload, self._now()) for payload in payloads}
        return payloads

    def acknowledged(self, payloads: Sequence[bytes]) -> None:
        """Check that each record is in a segment once, and expect it there from now on."""
        for record in map(self._records.__getitem__, payloads):
            places = [
                (self._segments[ledger_id], entry_id)
                for ledger_id, entry_id in record.entries
                if ledger_id in self._segments and entry_id <= self._ends.get(ledger_id, entry_id)
            ]
            if not places:
                raise Violation(f"{record.payload!r} was acknowledged, but is in no segment: {[*record.entries]}")
            (record.segment, record.entry_id), record.acknowledged_at = places[-1], self._now()
            record.segment.stream.records.append(record)
            self._check_kept(record)

    def delivered(self, payloads: Sequence[bytes], *, from_start: bool) -> None:
        """Check consecutive records that a reader got: none is repeated or out of order, and no live one is skipped."""
        if len(got := set(payloads)) < len(payloads) or not got <= self._records.keys():
            raise Violation(f"a reader got a record twice, or one that nobody wrote: {payloads}")
        records = [record for record in map(self._records.__getitem__, payloads) if record.segment is not None]
        newest = 0.0
        for record in records:
            if record.acknowledged_at < newest:
                raise Violation(f"{record.payload!r} was read after a record that was appended later")
            newest = max(newest, record.offered_at)
        if records and records[-1].segment is not None:
            begin = -1.0 if from_start else records[0].acknowledged_at
            for record in self.live(records[-1].segment.stream):
                if begin < record.offered_at and record.acknowledged_at < newest and record.payload not in got:
                    raise Violation(f"a reader skipped {self._describe(record)}")

    def live(self, stream: Stream) -> list[StreamRecord]:
        """Return the acknowledged records that a reader of the stream must get now."""
        if stream.doomed:
            return []
        return [
            record
            for record in stream.records
            if record.segment is not None
            and record.segment.ledger_id in self._visible
            and record.segment.number >= stream.truncated_before
        ]

    def store_lost(self) -> None:
        """Stop following the store until it was restored and rolled forward."""
        self.suspended = True

    def rolled_forward(self, ids: Mapping[str, int]) -> None:
        """Check that every live record is back, and no deleted one. `ids` has each stream's id in the backup."""
        self.suspended = False
        kept = {record: None for stream in self.streams.values() for record in self.live(stream)}
        try:
            self.streams = self._identify(ids)
            self._read_store()
            for each in map(self._segments.__getitem__, sorted(self._visible)):
                if each.number < each.stream.gone_before:
                    raise Violation(f"the restore has revived segment {each.number} of {each.stream.name}")
            if any(each.gone_before for each in self._by_id.values()):
                self._cluster.world.sometimes("restore: deleted segments stay deleted")
            for record in self._records.values():
                if record not in kept:
                    record.segment = None
            for stream in self._by_id.values():
                stream.records = [record for record in stream.records if record in kept]
            for record in kept:
                assert record.segment is not None
                if record.segment.ledger_id not in self._visible or not self._metadata.current(
                    record.segment.stored_in or 0
                ):
                    raise Violation(f"the restore has lost {self._describe(record)}")
                self._check_kept(record)
            self.on_restore()
        except Violation as violation:
            self._fail(violation)

    def _identify(self, ids: Mapping[str, int]) -> dict[str, Stream]:
        """Recognise the restored streams by their segments, which must be committed ones of a single stream."""
        tree = self._cluster.store.records(Table.TREE)
        listed: dict[str, list[Segment]] = {}
        for match, record in ((match, record) for key, record in tree.items() if (match := KEY.fullmatch(key))):
            segments = listed.setdefault(match["stream"], [])
            stored = segment_records(match["segment"], record.data) if match["segment"] else ()
            for number, ledger_id in ledger_ids([*map(decode_segment, stored)]):
                if (known := self._segments.get(ledger_id)) and known.number == number:
                    segments.append(known)
                elif self._metadata.current(ledger_id):
                    raise Violation(f"ledger {ledger_id} was never committed as segment {number} of {match['stream']}")
        found: dict[str, Stream] = {}
        for name in sorted(listed, key=lambda name: -max((each.number for each in listed[name]), default=0)):
            if len({each.stream for each in listed[name]}) > 1:
                raise Violation(f"the restore has mixed several streams in {name}")
            stream = listed[name][0].stream if listed[name] else self._by_id.get(ids.get(name, -1))
            if stream is None or stream in found.values():  # empty, or the deleted start of a renamed stream
                stream = Stream(name, doomed=bool(listed[name]))
            settings = next(
                (each.data for key, each in tree.items() if key[2:] == settings_path("/namespace", name)), b""
            )
            if age := MAX_AGE.search(settings):  # of an empty stream, whose identity is unknown
                stream.max_age = stream.max_age if listed[name] else float(age[1])
            found[name] = stream
        return found

    # --- what the cluster does ---

    def _entry_sent(self, ledger_id: int, entry_id: int, entry: bytes) -> None:
        for payload in PAYLOAD.findall(entry):
            if payload in self._records:
                self._records[payload].entries[ledger_id, entry_id] = None

    def _ledger_changed(self, _before: LedgerMetadata | None, now: LedgerMetadata) -> None:
        if now.closed:
            self._ends[now.ledger_id] = now.last_entry_id

    def _changed(self, table: Table, key: str, record: Record | None) -> None:
        if self._next_listener is not None:
            self._next_listener(table, key, record)
        if self.suspended:
            return
        try:
            if table is Table.LEDGERS:
                for segment in self._segments.values():
                    if segment.stored_in == int(key):
                        self._check_segment(segment.ledger_id)
                if record is None:
                    self._notify()
            elif table is Table.TREE and self._seen.get(key) is not record and KEY.fullmatch(key):
                before = self._visible
                moved = self._read_store()
                for ledger_id in sorted(before - self._visible | moved):
                    self._check_segment(ledger_id)
                self._notify()
        except Violation as violation:  # raising it would disturb the store
            self._fail(violation)

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()

    def _read_store(self) -> set[int]:
        """Catch up with one transaction, and return the original ledgers of the segments that it moved to another. If
        it removed a stream and added another, it was a rename."""
        self._seen = self._cluster.store.records(Table.TREE)
        found = [(match, record) for key, record in self._seen.items() if (match := KEY.fullmatch(key))]
        roots = {match["stream"]: record for match, record in found if not match["segment"]}
        removed = [self.streams.pop(name) for name in [*self.streams] if name not in roots]
        for name, record in roots.items():
            if name not in self.streams:
                max_age = self.retention_at_creation.get(name)
                self.streams[name] = removed.pop() if removed else Stream(name, max_age=max_age)
            self.streams[name].name, self.streams[name].segments = name, []
            self._by_id[record.version] = self.streams[name]
        self._visible, moved = set(), set()
        for match, record in found:
            for data in segment_records(match["segment"], record.data) if match["segment"] else ():
                stored, stream = decode_segment(data), self.streams[match["stream"]]
                insort(stream.segments, stored, key=lambda each: each.number)
                for number, ledger_id in ledger_ids([stored]):
                    segment = self._segments.setdefault(ledger_id, Segment(stream, number, ledger_id, ledger_id))
                    if segment.stored_in != stored.stored_ledger_id:
                        segment.stored_in = stored.stored_ledger_id
                        moved.add(ledger_id)
                    if stored.truncation is not Truncation.TRUNCATED and number >= stored.first.segment:
                        self._visible.add(ledger_id)
                if stored.merged is not None:
                    self._cluster.world.feature(MERGED)
        return moved

    def _check_segment(self, ledger_id: int) -> None:
        for record in self._segments[ledger_id].stream.records if ledger_id in self._segments else ():
            if record.segment is not None and record.segment.ledger_id == ledger_id:
                self._check_kept(record)

    def _check_kept(self, record: StreamRecord) -> None:
        assert record.segment is not None
        segment, stream = record.segment, record.segment.stream
        if stream.doomed or segment.number < stream.truncated_before:
            return
        if record.entry_id > (end := self._ends.get(segment.ledger_id, record.entry_id)):
            raise Violation(f"a ledger was closed at entry {end}, before {self._describe(record)}")
        copies = [entry for ledger_id, entry in record.entries if ledger_id == segment.stored_in]
        if segment.ledger_id in self._visible and copies and self._metadata.current(segment.stored_in or 0) is not None:
            return
        knows_time = self._cluster.most_clocks_are_right()
        if stream.max_age is None or (self._now() - record.offered_at < stream.max_age and knows_time):
            raise Violation(f"a live record was deleted: {self._describe(record)}, with retention {stream.max_age}")
        self._cluster.world.feature("retention")

    @staticmethod
    def _describe(record: StreamRecord) -> str:
        assert record.segment is not None
        segment = record.segment
        return (
            f"{record.payload!r} in entry {record.entry_id} of ledger {segment.ledger_id}, segment {segment.number} of "
            f"stream {segment.stream.name}"
        )
