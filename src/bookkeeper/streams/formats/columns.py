"""Decodes the user records of ledger entries into column arrays (spec streams §5.2, §15.8). Needs numpy and pyarrow.

For speed, headers and payloads are extracted from all entries at once. Record sets and corrupt entries are left to the
`records` module.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, count, pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ..errors import CorruptEntryError
from . import buffers
from .blocks import decode_addresses
from .buffers import Bytes, Int64s, Mask
from .entry import open_either, open_entry
from .field_table import IRREGULAR, FieldTable
from .kafka_batch import Batch
from .keyed_fields import HAS_HEADERS, HAS_KEY, HAS_TIME, MAGIC, NO_VALUE
from .kinds import FLAGS
from .record_starts import record_starts
from .records import HEADER_SIZE, SET, decode_records, encode_record, leading_control_size
from .visibility import Visibility

FIELDS = np.dtype([("meta", ">i8"), ("txid", ">i8"), ("length", ">i4")])
_RANGE = np.dtype([("at", "<i4"), ("size", "<i4")])
PLACES = np.dtype([(name, "<i8") for name in ("txid", "entry", "position", "slot")])
RANGES = np.dtype([("time", "<i8"), ("flags", "<i4"), ("header_count", "<i4"), ("key", _RANGE), ("value", _RANGE)])
HEADER_RANGES = np.dtype([("name", _RANGE), ("content", _RANGE)])
"""The rows of the three tables of a `FieldTable`. The size of a header's content is -1 for null."""
HEADERS = pa.list_(pa.field("element", pa.struct([("key", pa.string()), ("value", pa.binary())])))


class Spans(NamedTuple):
    """Byte strings as ascending ranges of one buffer, so that only the parts that a reader wants are copied."""

    data: Bytes
    starts: Int64s
    ends: Int64s

    def array(self) -> pa.Array:
        return buffers.slices(*self)

    def where(self, wanted: Mask) -> Spans:
        return Spans(self.data, self.starts[wanted], self.ends[wanted])


class KeyedSpans(NamedTuple):
    """The fields of keyed records as ranges of one buffer. Each method that returns a field copies only that one."""

    data: Bytes
    ranges: npt.NDArray[np.void]
    header_ranges: npt.NDArray[np.void]

    @classmethod
    def of(cls, data: Bytes, table: FieldTable) -> KeyedSpans:
        ranges = np.frombuffer(table.ranges.getvalue(), RANGES)
        return cls(data, ranges, np.frombuffer(table.header_ranges.getvalue(), HEADER_RANGES))

    def array(self) -> pa.Array:
        """Return the payloads, none of which may be irregular."""
        assert not self.irregular().any()
        return join_keyed(values=self.values(), keys=self.keys(), headers=self.headers(), times=self.times())

    def where(self, wanted: Mask) -> KeyedSpans:
        header_ranges = self.header_ranges[np.repeat(wanted, self.ranges["header_count"])]
        return KeyedSpans(self.data, self.ranges[wanted], header_ranges)

    def irregular(self) -> Mask:
        """Select the payloads that encoding their fields would not reproduce."""
        return self._flagged(IRREGULAR)

    def values(self) -> pa.Array:
        return self._bytes(self.ranges["value"], ~self._flagged(NO_VALUE))

    def keys(self) -> pa.Array:
        return self._bytes(self.ranges["key"], self._flagged(HAS_KEY))

    def times(self) -> pa.Array:
        """Return the timestamps, in milliseconds since 1970."""
        return buffers.wrap(self.ranges["time"], valid=self._flagged(HAS_TIME))

    def headers(self) -> pa.Array:
        """Return lists of the type `HEADERS`, with null for a record without headers."""
        if not len(self.header_ranges):
            return pa.nulls(len(self.ranges), HEADERS)
        counts = self.ranges["header_count"]
        names = self.header_ranges["name"]
        contents = self.header_ranges["content"]
        fields = [
            self._bytes(names, names["size"] >= 0).view(pa.string()),
            self._bytes(contents, contents["size"] >= 0),
        ]
        pairs = pa.StructArray.from_arrays(fields, fields=list(HEADERS.value_type))
        own = [buffers.bitmap(counts > 0), pa.py_buffer(buffers.offsets_of(counts))]
        return pa.Array.from_buffers(HEADERS, len(counts), own, children=[pairs])

    def _flagged(self, flag: int) -> Mask:
        flagged: Mask = self.ranges["flags"] & flag != 0
        return flagged

    def _bytes(self, ranges: npt.NDArray[np.void], valid: Mask) -> pa.Array:
        if not valid.any():
            return pa.nulls(len(valid), pa.binary())
        starts = ranges["at"].astype(np.int64)
        return buffers.with_nulls(buffers.slices(self.data, starts, starts + np.maximum(ranges["size"], 0)), valid)


class RecordColumns(NamedTuple):
    entries: Int64s
    slots: Int64s
    positions: Int64s
    txids: Int64s
    payloads: Spans | KeyedSpans

    def where(self, wanted: Mask) -> RecordColumns:
        if wanted.all():
            return self
        payloads = self.payloads.where(wanted)
        return RecordColumns(
            self.entries[wanted], self.slots[wanted], self.positions[wanted], self.txids[wanted], payloads
        )


def decode_columns(entries: Sequence[bytes | memoryview], first: int, *, enveloped: bool) -> RecordColumns:
    """Decode the user records of consecutive entries, from entry id `first`, as columns. Raises `CorruptEntryError`."""
    opened = [open_either(memoryview(entry)) for entry in entries] if enveloped else entries
    if Batch in map(type, opened):
        with suppress(ValueError, OverflowError):  # the conversion below handles any record, and names any damage
            return _locate_fields(opened, first)
    bodies = [each.encoded() if isinstance(each, Batch) else each for each in opened]
    joined = b"".join(bodies)
    found, counted = record_starts(joined, list(accumulate(map(len, bodies))))
    if len(counted) < len(bodies):
        decode_records(bytes(bodies[len(counted)]))  # raises with the cause
        raise CorruptEntryError("an entry has no records", 0)
    data, starts, counts = np.frombuffer(joined, np.uint8), np.frombuffer(found, "<i8"), np.array(counted, np.int64)
    fields = buffers.gather(data, starts, FIELDS)
    meta = fields["meta"].astype(np.int64)
    if (meta & SET).any():
        return decode_columns([_without_sets(bytes(body)) for body in bodies], first, enveloped=False)
    users = meta & FLAGS == 0
    wanted = slice(None) if users.all() else users
    payloads = starts[wanted] + HEADER_SIZE
    return RecordColumns(
        np.repeat(np.arange(first, first + len(bodies)), counts)[wanted],
        (np.arange(len(starts)) - np.repeat(np.cumsum(counts) - counts, counts))[wanted],
        meta[wanted] >> 16 & 0x7FFFFFFF,
        fields["txid"].astype(np.int64)[wanted],
        Spans(data, payloads, payloads + fields["length"][wanted]),
    )


def _locate_fields(opened: Sequence[bytes | memoryview | Batch], first: int) -> RecordColumns:
    """Decode entries of which some hold producers' batches, and leave the records where they are."""
    bodies = [each.records if isinstance(each, Batch) else each for each in opened]
    joined = b"".join(bodies)
    table = FieldTable(joined)
    for entry, each, (start, end) in zip(count(first), opened, pairwise(accumulate(map(len, bodies), initial=0))):
        if isinstance(each, Batch):
            each.check_count(table.add_batch(start, end, entry, 1 if each.marker else 0, *each[3:]))
        else:
            table.add_body(start, end, entry)
    places = np.frombuffer(table.places.getvalue(), PLACES)
    if not len(places):
        raise ValueError("no records")
    payloads = KeyedSpans.of(np.frombuffer(joined, np.uint8), table)
    return RecordColumns(places["entry"], places["slot"], places["position"], places["txid"], payloads)


def decode_block_columns(blocks: Sequence[bytes | memoryview]) -> RecordColumns:
    """Decode compacted entries into columns, with the original entry and slot ids. Raises `CorruptEntryError`."""
    bodies = [open_entry(memoryview(block)) for block in blocks]
    columns = decode_columns(bodies, 0, enveloped=False)
    heads = (bytes(body[HEADER_SIZE : leading_control_size(body)]) for body in bodies)
    addresses = map(decode_addresses, heads, np.bincount(columns.entries, minlength=len(bodies)).tolist())
    entries, slots = (np.concatenate(each, dtype=np.int64) for each in zip(*addresses, strict=True))
    return columns._replace(entries=entries, slots=slots)


def shown(visibility: Visibility, sequence_ids: Int64s) -> Mask:
    """Apply `Visibility.shows` to a column."""
    return ~(np.searchsorted(visibility.bounds, sequence_ids, "right") & 1).astype(np.bool_)


def _without_sets(body: bytes) -> bytes:
    return b"".join(encode_record(each.payload, each.txid, each.position, each.flags) for each in decode_records(body))


def split_keyed(payloads: Spans | KeyedSpans) -> KeyedSpans:
    """Locate the fields of the payloads of a keyed stream. A malformed one is a value."""
    if isinstance(payloads, KeyedSpans):
        return payloads
    table = FieldTable(buffers.bytes_of(payloads.data))
    table.add_payloads(payloads.starts.astype("<i8").tobytes(), payloads.ends.astype("<i8").tobytes())
    return KeyedSpans.of(payloads.data, table)


def join_keyed(
    *, values: pa.Array, keys: pa.Array | None, headers: pa.Array | None, times: pa.Array | None
) -> pa.Array:
    """Encode columns as the payloads of a keyed stream. No header, and no header's name, may be null."""
    flags = ~buffers.validity(values) * NO_VALUE
    parts = []
    if times is not None:
        timed = buffers.validity(times)
        stored = buffers.unwrap(times, np.int64)[timed].astype(">i8")
        parts.append(buffers.spread(buffers.equal_parts(stored.view(np.uint8), len(stored)), timed))
        flags |= timed * HAS_TIME
    if keys is not None:
        keyed = buffers.validity(keys)
        parts += _varints(buffers.lengths_of(keys), keyed), keys
        flags |= keyed * HAS_KEY
    if headers is not None and headers.null_count < len(headers):
        counts = buffers.lengths_of(headers)
        parts += _varints(counts, counts > 0), buffers.joined_runs(_encoded_headers(headers.flatten()), counts)
        flags |= (counts > 0) * HAS_HEADERS
    return buffers.join([MAGIC, buffers.equal_parts(flags.astype(np.uint8), len(values)), *parts, values], len(values))


def _encoded_headers(pairs: pa.StructArray) -> pa.Array:
    names = pairs.field("key").cast(pa.binary())
    contents = pairs.field("value").cast(pa.binary())
    assert not pairs.null_count
    assert not names.null_count
    name_sizes = buffers.write_varints(buffers.lengths_of(names).view(np.uint64))
    content_sizes = buffers.write_varints((buffers.lengths_of(contents) + buffers.validity(contents)).view(np.uint64))
    return buffers.join([name_sizes, names, content_sizes, contents], len(pairs))


def _varints(numbers: Int64s, wanted: Mask) -> pa.Array:
    return buffers.spread(buffers.write_varints(numbers[wanted].view(np.uint64)), wanted)
