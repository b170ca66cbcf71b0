"""Decodes the user records of ledger entries into column arrays (spec streams §5.2, §15.8). Needs numpy and pyarrow.

For speed, headers and payloads are extracted from all entries at once. Record sets and corrupt entries are left to the
`records` module.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, count, pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ..errors import CorruptEntryError
from . import buffers
from .blocks import decode_addresses
from .buffers import Bytes, Int64s, Mask
from .entry import open_either, open_entry
from .kafka_batch import Batch
from .keyed import _KEY, _LONGEST_VARINT, _NO_VALUE, _TIME, MAGIC, decode_keyed
from .kinds import FLAGS
from .record_starts import record_starts
from .records import HEADER_SIZE, SET, decode_records, encode_record, leading_control_size
from .transcode import FieldTable
from .visibility import Visibility

FIELDS = np.dtype([("meta", ">i8"), ("txid", ">i8"), ("length", ">i4")])
ROW = np.dtype(
    [(name, "<i8") for name in ("txid", "time", "entry", "position")]
    + [(name, "<i4") for name in ("slot", "flags", "key_at", "key_size", "value_at", "value_size")]
)
"""A row of a `FieldTable`."""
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
    """The fields of keyed records without headers. The flags of `kv1` tell which of them each record has."""

    flags: npt.NDArray[Any]
    times: Int64s
    keys: Spans
    values: Spans

    def array(self) -> pa.Array:
        """Return the payloads."""
        found = self.columns()
        return join_keyed(found.values, found.keys, found.times)

    def where(self, wanted: Mask) -> KeyedSpans:
        return KeyedSpans(self.flags[wanted], self.times[wanted], self.keys.where(wanted), self.values.where(wanted))

    def columns(self) -> KeyedColumns:
        timed, keyed, valued = self.flags & _TIME != 0, self.flags & _KEY != 0, self.flags & _NO_VALUE == 0
        return KeyedColumns(
            buffers.spread(self.values.where(valued).array(), valued),
            buffers.spread(self.keys.where(keyed).array(), keyed),
            pa.nulls(len(timed), HEADERS),
            buffers.wrap(self.times, valid=timed),
        )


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


class KeyedColumns(NamedTuple):
    values: pa.Array
    keys: pa.Array
    headers: pa.Array
    """Null for a record without headers."""
    times: pa.Array
    """Milliseconds since 1970."""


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
    data, rows = np.frombuffer(joined, np.uint8), np.frombuffer(table.rows.getvalue(), ROW)
    if not len(rows):
        raise ValueError("no records")

    def column(name: str) -> Int64s:
        return rows[name].astype(np.int64)

    keys, values = column("key_at"), column("value_at")
    spans = Spans(data, keys, keys + rows["key_size"]), Spans(data, values, values + rows["value_size"])
    payloads = KeyedSpans(column("flags"), column("time"), *spans)
    return RecordColumns(column("entry"), column("slot"), column("position"), column("txid"), payloads)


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


def split_keyed(payloads: Spans | KeyedSpans) -> KeyedColumns:
    """Split the payloads of a keyed stream into value, key, header and time columns. A malformed one is a value."""
    with suppress(ValueError, IndexError):
        return (payloads if isinstance(payloads, KeyedSpans) else _split_without_headers(payloads)).columns()
    records = list(map(decode_keyed, payloads.array().to_pylist()))
    return KeyedColumns(
        pa.array([each.value for each in records], pa.binary()),
        pa.array([each.key for each in records], pa.binary()),
        pa.array([list(each.headers) or None for each in records], HEADERS),
        pa.array([each.event_ms for each in records], pa.int64()),
    )


def _split_without_headers(payloads: Spans) -> KeyedSpans:
    data, ends = payloads.data, payloads.ends
    heads, at = buffers.gather(data, payloads.starts, ">i4"), payloads.starts + 4
    if (heads & ~(_KEY | _TIME | _NO_VALUE) != int.from_bytes(MAGIC) << 8).any():
        raise ValueError("headers, or no kv1 framing")
    timed, keyed, valued = heads & _TIME != 0, heads & _KEY != 0, heads & _NO_VALUE == 0
    times = np.zeros(len(at), np.int64)
    times[timed] = buffers.gather(data, at[timed], ">i8")
    at += 8 * timed
    keys = at.copy()
    lengths, keys[keyed] = buffers.read_varints(data, at[keyed])
    if (keys - at > _LONGEST_VARINT).any():
        raise ValueError("the length of a key is malformed")
    at[keyed] = keys[keyed] + lengths.view(np.int64)
    if (at != ends)[~valued].any():
        raise ValueError("a tombstone has a value")
    return KeyedSpans(heads, times, Spans(data, keys, at), Spans(data, at, ends))


def join_keyed(values: pa.Array, keys: pa.Array | None, times: pa.Array | None) -> pa.Array:
    """Encode value, key and time columns as the payloads of a keyed stream, without headers."""
    flags, parts = ~buffers.validity(values) * _NO_VALUE, []
    if times is not None:
        timed = buffers.validity(times)
        stored = buffers.unwrap(times, np.int64)[timed].astype(">i8")
        parts.append(buffers.spread(buffers.equal_parts(stored.view(np.uint8), len(stored)), timed))
        flags |= timed * _TIME
    if keys is not None:
        keyed = buffers.validity(keys)
        lengths = np.diff(buffers.bounds_of(keys))[keyed].view(np.uint64)
        parts += buffers.spread(buffers.write_varints(lengths), keyed), keys
        flags |= keyed * _KEY
    return buffers.join([MAGIC, buffers.equal_parts(flags.astype(np.uint8), len(values)), *parts, values], len(values))
