"""Checks the compaction and merging of keyed streams (spec safety LC-5).

Each metadata transaction is compared with a model of the stream (`keyed_log`), so a wrong removal fails the run at
once, whether or not anybody reads. Readers must then get exactly the records that the model has left.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from operator import attrgetter

from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.streams.catalog import layout
from bookkeeper.streams.catalog.intents import Intent
from bookkeeper.streams.formats.keyed import KeyedRecord
from bookkeeper.streams.formats.segment import SegmentMetadata, Truncation
from bookkeeper.streams.policies.compaction import CompactionPolicy
from bookkeeper.streams.segments.tags import ledger_ids

from ..world.cluster import SimulatedCluster
from ..world.world import EPOCH_MS
from .history import Violation
from .keyed_log import KeyedLog, LedgerContents, Row
from .metadata_states import MetadataChecker
from .records import RecordChecker, Stream

COMPACTED_STREAM, COMPACTED_TOPIC = "a compacted stream", "a compacted topic"
TOMBSTONE_EXPIRED = "an expired tombstone"

CLOCK_ERROR = 0.1
"""Seconds by which a deadline may be early, because the time is agreed on over the network."""

LONG_GRACE = 6 * 3600.0
"""A grace period for replaced ledgers that no run outlasts, whatever the faults do to its clocks."""

LEDGER_RECORD = re.compile(r"/compaction/.+_(\d+)$")
"""Matches the key of a metadata record that names an unpublished or replaced ledger."""

_IMMUTABLE = attrgetter("ledger_id", "sequence_id", "records", "first_txid", "last_txid", "completed_ms", "end", "tag")
_MEMBER = attrgetter("number", "ledger_id", "sequence_id", "records", "end", "tag")


class CompactionChecker:
    """Follows the streams that have one of `names`, all of which are compacted with `policy` or not at all."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        metadata: MetadataChecker,
        records: RecordChecker,
        names: Collection[str],
        policy: CompactionPolicy,
    ) -> None:
        self._cluster, self._world, self._metadata, self._records = cluster, cluster.world, metadata, records
        self._names, self._policy, self._now = names, policy, cluster.world.loop.time
        self.contents = LedgerContents()
        self._logs: dict[Stream, KeyedLog] = {}
        self._created: set[int] = set()
        """The ledgers that were created for these streams."""
        self.in_grace: dict[int, KeyedLog] = {}
        """The ledgers that compaction has replaced, and that must be kept for restores."""
        self.guards_grace = policy.grace >= LONG_GRACE
        records.listeners.append(self._changed)
        metadata.listeners.append(self._ledger_changed)

    def log(self, name: str) -> KeyedLog | None:
        """Return the model of the stream that has this name now."""
        return self._logs.get(stream) if (stream := self._records.streams.get(name)) else None

    def is_current(self, log: KeyedLog, name: str) -> bool:
        """Whether a stream still has this name, and is not being deleted."""
        return self.log(name) is log and not log.stream.doomed

    # --- what clients report ---

    def acknowledged(self, records: Sequence[KeyedRecord], offset: int) -> KeyedLog | None:
        """Check that records are stored from `offset` on. Returns their stream, unless that is being deleted."""
        if self.is_of_deleted_stream(records):
            return None
        expected = dict(enumerate(records, offset))
        for log in self._logs.values():
            if expected.items() <= {at: row.record for at, row in log.rows().items()}.items():
                log.acknowledged |= expected
                return log
        raise Violation(f"record {records[0].headers} was acknowledged at offset {offset}, but is not there")

    def is_of_deleted_stream(self, records: Collection[KeyedRecord]) -> bool:
        """Whether these records may be from a deleted stream, whose writer or broker has not noticed yet."""
        return any(log.sent().issuperset(records) for log in self._logs.values() if log.stream.doomed)

    def delivered(self, log: KeyedLog, offsets: range, records: Mapping[int, KeyedRecord], since: float) -> None:
        """Check all records that a reader got from a range of offsets.

        - `since`: the time of the oldest state of the stream that the reader may see.
        """
        rows, name = log.rows(), log.stream.name
        if [*records] != [offset for offset in offsets if offset in records] or not rows.keys() >= set(offsets):
            raise Violation(f"a reader of {name}, which has {len(rows)} offsets, got {[*records]} from {offsets}")
        for row in map(rows.__getitem__, offsets):
            if row.offset in records:
                if records[row.offset] != row.record:
                    raise Violation(f"a reader of {name} got {records[row.offset]} instead of {row}")
                if log.removed_at.get(row.offset, since) < since:
                    raise Violation(f"a reader of {name} got {row}, which compaction had removed")
            elif row.offset in log.removed_at:
                self._world.sometimes(
                    "compaction: a reader " + ("passed", "began in")[row.offset == offsets[0]] + " a gap"
                )
            elif not self._may_truncate(log, row):
                raise Violation(f"a reader of {name} skipped {row}")

    def restored(self) -> None:
        """Follow a restore of the metadata. It may undo truncations and compactions, and fill gaps with segments."""
        for stream, before in self._logs.items():
            if not stream.doomed:
                self._check_restored(before)
        for stream in self._records.streams.values():
            if (old := self._logs.get(stream)) is None or stream.doomed:
                continue
            first = next(iter(stream.segments), None)
            log = self._logs[stream] = KeyedLog(stream, self.contents, old.compacts, truncated_to=old.truncated_to)
            log.completed = [row for row in old.completed if first and row.position.segment < first.number]
            log.removed_at = {offset: at for offset, at in old.removed_at.items() if offset < len(log.completed)}
            for segment in stream.segments:
                log.segments[segment.number] = segment
                if segment.ledger_id not in old.ledger_ids:  # it fills a gap
                    log.completed += old.completed[segment.sequence_id : segment.sequence_id + segment.records]
                elif segment.completed:
                    self._complete(log, segment)
                self._remove(log, segment)
            log.completed_at, log.ledger_ids = log.completed_at | old.completed_at, old.ledger_ids
            same = dict(log.rows().items() & old.rows().items())  # a later segment may have reused an open one's offset
            log.acknowledged = {at: record for at, record in old.acknowledged.items() if at in same}
            if len(log.removed_at) < len(old.removed_at):
                self._world.sometimes("compaction: undone by a restore")
        found = filter(None, map(LEDGER_RECORD.search, self._cluster.store.records(Table.TREE)))
        self._created &= self._in_use() | {int(match[1]) for match in found}  # a backup omits intents
        self.in_grace.clear()
        self._changed()

    def _check_restored(self, log: KeyedLog) -> None:
        """Check that every acknowledged record that was neither compacted nor truncated is back at its offset."""
        rows, back = log.rows(), dict[int, KeyedRecord]()
        for each in log.stream.segments if log.stream in self._records.streams.values() else ():
            if each.truncation is not Truncation.TRUNCATED and self._metadata.current(each.stored_ledger_id or 0):
                stored = self.contents.rows(each.stored_ledger_id, each.number, each.sequence_id)
                back |= {row.offset: row.record for row in stored if row.offset < each.sequence_id + each.records}
        for at, record in log.acknowledged.items():
            if back.get(at) != record and at not in log.removed_at and not self._may_truncate(log, rows[at]):
                raise Violation(f"the restore has lost {rows[at]} of {log.stream.name}")

    def leaked(self) -> list[int]:
        """Return the existing ledgers that were created for these streams, and that no segment uses."""
        return sorted(self._created.intersection(self._metadata.ledger_ids()) - self._in_use())

    def _in_use(self) -> set[int | None]:
        return {segment.stored_ledger_id for stream in self._records.streams.values() for segment in stream.segments}

    # --- what the cluster does ---

    def _ledger_changed(self, before: LedgerMetadata | None, now: LedgerMetadata) -> None:
        suffix = f"/{layout.INTENTS.name}/{now.ledger_id}"
        for key, record in self._cluster.store.records(Table.TREE).items() if before is None else ():
            if key.endswith(suffix) and Intent.decode(record.data, key).stream in self._names:
                self._created.add(now.ledger_id)

    def _changed(self) -> None:
        for stream in filter(None, map(self._records.streams.get, self._names)):
            log = self._logs.setdefault(stream, KeyedLog(stream, self.contents, compacts="/" in stream.name))
            log.ledger_ids.update(ledger_id for _, ledger_id in ledger_ids(stream.segments))
            if not stream.doomed:
                changed = [each for each in stream.segments if each != log.segments.get(each.number)]
                self._check_removal(log, [row for segment in changed for row in self._update(log, segment)])
                self._check_kept(log)
        for ledger_id, log in self.in_grace.items() if self.guards_grace else ():
            if self._metadata.current(ledger_id) is None and not (log.stream.doomed or log.may_be_truncated):
                raise Violation(f"ledger {ledger_id} of {log.stream.name} was deleted within its grace period")

    def _update(self, log: KeyedLog, segment: SegmentMetadata) -> list[Row]:
        """Apply a segment's new metadata to the model, and return the records that it has lost."""
        before, log.segments[segment.number] = log.segments.get(segment.number), segment
        if before is None or not before.completed:
            if segment.completed:
                self._complete(log, segment)
            return []
        if segment.last_number > before.last_number:
            return self._merge(log, before, segment)
        if _IMMUTABLE(before) != _IMMUTABLE(segment):
            raise Violation(f"a completed segment of {log.stream.name} changed from {before} to {segment}")
        if before.stored_ledger_id == segment.stored_ledger_id:
            return []
        if before.stored_ledger_id is not None:
            self.in_grace[before.stored_ledger_id] = log
        return self._remove(log, segment)

    def _merge(self, log: KeyedLog, first: SegmentMetadata, merged: SegmentMetadata) -> list[Row]:
        """Check that a merged segment stands for the segments that it replaces, and has all their records."""
        later = [number for number in log.segments if first.number < number <= merged.last_number]
        parts = [first, *map(log.segments.pop, sorted(later))]
        old = [_MEMBER(part.member(number)) for part in parts for number in range(part.number, part.last_number + 1)]
        new = [_MEMBER(merged.member(number)) for number in range(merged.number, merged.last_number + 1)]
        if old != new or merged.end != parts[-1].end or any(part.completed_ms > merged.completed_ms for part in parts):
            raise Violation(f"{merged} of {log.stream.name} does not stand for {parts}")
        self.in_grace |= {part.stored_ledger_id: log for part in parts if part.stored_ledger_id is not None}
        if removed := self._remove(log, merged):
            raise Violation(f"merging lost {removed[0]} of {log.stream.name}")
        return []

    def _complete(self, log: KeyedLog, segment: SegmentMetadata) -> None:
        """Append a completed segment's records. They must include all acknowledged ones, and repeat none."""
        name, offset = log.stream.name, len(log.completed)
        log.completed += log.original_rows(segment)
        log.completed_at |= dict.fromkeys(range(segment.number, segment.last_number + 1), self._now())
        if (segment.sequence_id, segment.records) != (offset, len(log.completed) - offset):
            raise Violation(f"{name} has the offsets {offset} to {len(log.completed) - 1} in {segment}")
        stored, rows = {row.record for row in log.completed}, log.rows()
        if lost := [at for at, record in log.acknowledged.items() if at not in rows or rows[at].record != record]:
            raise Violation(f"{name} has lost the acknowledged offsets {lost}")
        if len(stored) < len(log.completed) and not log.may_be_truncated:  # which can delete the producers' state
            raise Violation(f"segment {segment.number} of {name} stores a record for the second time")

    def _remove(self, log: KeyedLog, segment: SegmentMetadata) -> list[Row]:
        """Compare a segment's present ledger with the model. Marks the missing records as removed, and returns them."""
        if segment.survivors is None:
            return []
        rows, content = log.rows_of(segment), attrgetter("offset", "txid", "record")
        copies = [*self.contents.rows(segment.stored_ledger_id, segment.number, segment.sequence_id)]
        kept = {row.offset for row in copies}
        if [*map(content, copies)] != [content(row) for row in rows if row.offset in kept]:
            raise Violation(f"compaction changed or revived a record in segment {segment.number} of {log.stream.name}")
        removed = [row for row in rows if row.offset not in kept]
        log.removed_at |= {row.offset: self._now() for row in removed}
        self._world.note(
            log.stream.name, f"segment {segment.number} keeps {sorted(kept)} in {segment.stored_ledger_id}"
        )
        return removed

    def _check_removal(self, log: KeyedLog, removed: Sequence[Row]) -> None:
        for row in removed:
            if row.position < log.segments[max(each for each in log.segments if each <= row.position.segment)].first:
                continue
            if objection := self._objection(log, row):
                raise Violation(f"compaction of {log.stream.name} removed {row}, {objection}")
            self._world.feature(COMPACTED_TOPIC if "/" in log.stream.name else COMPACTED_STREAM)

    def _objection(self, log: KeyedLog, row: Row) -> str | None:
        """Return why compaction may not remove a record, or None if it may."""
        key = row.record.key
        if not log.compacts:
            return "although it was never enabled"
        if key is None:
            return "which has no key"
        if log.unread is not None and row.offset >= log.unread:
            return "which its subscriber has not read"
        if not self._has_passed(self._policy.min_lag, _created_at(row)):
            return "before the minimum lag"
        if log.newest()[key] != row:
            return None
        if row.record.value is not None:
            return "which is the key's last"
        if row.offset == max(log.rows()):
            return "which is the stream's last record"
        if older := [each for each in log.visible() if each.record.key == key]:
            return f"which brings back {older[-1]}"
        if not self._has_passed(self._policy.delete_retention, log.completed_at[row.position.segment]):
            return "before its retention ended"
        self._world.feature(TOMBSTONE_EXPIRED)
        return None

    def _check_kept(self, log: KeyedLog) -> None:
        """Check that only permitted truncations hide records, and that the ledgers of all others exist."""
        visible = log.visible()
        for row in log.completed[: visible[0].offset if visible else None]:
            if row.offset not in log.removed_at and not self._may_truncate(log, row):
                raise Violation(f"{log.stream.name} was truncated beyond {row}")
        if visible and len(visible) + sum(at > visible[0].offset for at in log.removed_at) < (
            len(log.completed) - visible[0].offset
        ):
            raise Violation(f"a segment in the middle of {log.stream.name} is hidden or missing")
        for segment in log.stream.segments:
            ledger_id, needed = segment.stored_ledger_id, segment.truncation is not Truncation.TRUNCATED
            if ledger_id is not None and needed and segment.completed and not self._metadata.current(ledger_id):
                raise Violation(
                    f"ledger {ledger_id} is deleted, but holds segment {segment.number} of {log.stream.name}"
                )

    def _may_truncate(self, log: KeyedLog, row: Row) -> bool:
        max_age = log.stream.max_age
        return row.offset < log.truncated_to or (max_age is not None and self._has_passed(max_age, _created_at(row)))

    def _has_passed(self, seconds: float, since: float) -> bool:
        """Whether the cluster may believe that this much time has passed. It may if most clocks are wrong."""
        if self._now() - since >= seconds - CLOCK_ERROR:
            return True
        return not self._cluster.most_clocks_are_right()


def _created_at(row: Row) -> float:
    """Convert a record's timestamp to virtual time."""
    assert row.record.event_ms is not None
    return (row.record.event_ms - EPOCH_MS) / 1000
