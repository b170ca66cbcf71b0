"""Computes the DataFrame columns of a stream read from the decoded records of one segment."""

from __future__ import annotations

import base64
from functools import cached_property
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from ...streams.formats import buffers
from ...streams.formats.columns import KeyedSpans, RecordColumns, shown, split_keyed
from .partitions import SegmentSlice
from .subscription import topic_partition

LATEST_MS = 253_402_300_799_999
"""The greatest valid timestamp, in epoch milliseconds: the end of the year 9999."""

_DLSN = np.dtype([("version", "u1"), ("segment", ">i8"), ("entry", ">i8"), ("slot", ">i8"), ("fill", "V2")])
"""The binary form of a DLSN, padded to a multiple of three bytes so that one base64 call encodes many."""


class _Written(NamedTuple):
    """Where each record was first written, which compaction and merging do not change."""

    segment: buffers.Int64s
    ledger_id: buffers.Int64s
    entry_id: buffers.Int64s


class Columns:
    """Builds Arrow columns from the decoded records that lie within a task's range."""

    def __init__(
        self,
        records: RecordColumns,
        part: SegmentSlice,
        txid_as_timestamp: bool,
        *,
        subscribed: bool = False,
    ) -> None:
        self._topic, self._partition = topic_partition(part.stream) if subscribed else (part.stream, 0)
        wanted = _from(records, *part.first)
        if part.stop is not None:
            wanted &= ~_from(records, *part.stop)
        if part.visibility.bounds:
            wanted &= shown(part.visibility, records.positions + (part.segment.sequence_id - 1))
        self._records = records.where(wanted)
        self._part, self._segment = part, part.segment
        self._txid_as_timestamp = txid_as_timestamp
        self.rows = len(self._records.slots)

    def column(self, name: str, kind: pa.DataType) -> pa.Array:
        """Build one column of the records, such as `payload` or `txid`, as an array."""
        records, part, segment = self._records, self._part, self._segment
        match name:
            case "payload" | "value":
                return self._keyed.values() if part.keyed else records.payloads.array()
            case "key":
                return self._keyed.keys() if part.keyed else pa.nulls(self.rows, kind)
            case "headers":
                return self._keyed.headers() if part.keyed else pa.nulls(self.rows, kind)
            case "raw_payload":
                return self._raw_payloads()
            case "stream" | "topic":
                text = part.stream if name == "stream" else self._topic
                return buffers.equal_parts(text.encode() * self.rows, self.rows).view(kind)
            case "dlsn":
                return self._dlsns().view(kind)
            case "timestamp" | "event_time":
                return self._times(kind, by_txid=name == "timestamp" and self._txid_as_timestamp)
            case "segment" | "ledger_id" | "entry_id":
                return buffers.wrap(getattr(self._written, name))
            case "slot":
                return buffers.wrap(records.slots.astype(np.int32))
            case "txid":
                return buffers.wrap(self._txids())
            case "sequence_id" | "offset":
                return buffers.wrap(records.positions + (segment.sequence_id - 1))
            case "partition" | "timestampType":
                return buffers.wrap(np.full(self.rows, self._partition if name == "partition" else 0, np.int32))
        raise AssertionError(name)

    @cached_property
    def _written(self) -> _Written:
        segment, entries = self._segment, self._records.entries
        if segment.merged is None:
            numbers, ledgers = (np.full(self.rows, each, np.int64) for each in (segment.number, segment.ledger_id))
            return _Written(numbers, ledgers, entries)
        members = segment.members
        starts = np.array(members.entries, np.int64)
        index = np.searchsorted(starts, entries, "right") - 1
        return _Written(index + segment.number, np.array(members.ledger_ids, np.int64)[index], entries - starts[index])

    @cached_property
    def _keyed(self) -> KeyedSpans:
        return split_keyed(self._records.payloads)

    def _raw_payloads(self) -> pa.Array:
        """Return keyed records' original bytes for offloading, with null where the other columns can rebuild them."""
        millis = buffers.unwrap(self._keyed.times(), np.int64)  # 0 without a timestamp
        needed = self._keyed.irregular() | (millis < 0) | (millis > LATEST_MS)
        if not needed.any():
            return pa.nulls(self.rows, pa.binary())
        return buffers.spread(self._records.payloads.where(needed).array(), needed)

    def _txids(self) -> buffers.Int64s:
        """Return the records' transaction ids, using the segment's first id as a minimum. Records from the Spark sink
        may store lower ids, because they are written before their segment joins the stream."""
        return np.maximum(self._records.txids, self._segment.first_txid)

    def _times(self, kind: pa.DataType, *, by_txid: bool) -> pa.Array:
        millis = self._txids() if by_txid else np.full(self.rows, -1, np.int64)
        if self._part.keyed:
            own = self._keyed.times()
            millis = np.where(buffers.validity(own), buffers.unwrap(own, np.int64), millis)
        return buffers.wrap(millis * 1000, kind, (millis >= 0) & (millis <= LATEST_MS))

    def _dlsns(self) -> pa.Array:
        positions = np.zeros(self.rows, _DLSN)
        positions["version"], positions["segment"] = 1, self._written.segment
        positions["entry"], positions["slot"] = self._written.entry_id, self._records.slots
        text = np.frombuffer(bytearray(base64.b64encode(positions.tobytes())), np.uint8)
        text.reshape(-1, _DLSN.itemsize // 3 * 4)[:, -2:] = ord("=")
        plain, segment = buffers.equal_parts(text, self.rows), self._segment
        if segment.tag is None:
            return plain
        if segment.merged is None:
            return buffers.join([plain, b"@%d" % segment.tag], self.rows)
        tags = buffers.wrap(self._written.ledger_id).cast(pa.string()).view(pa.binary())
        return buffers.join([plain, b"@", tags], self.rows)


def _from(records: RecordColumns, entry: int, slot: int) -> buffers.Mask:
    """Select the records at or after an entry and slot."""
    return np.where(records.entries == entry, records.slots >= slot, records.entries > entry)
