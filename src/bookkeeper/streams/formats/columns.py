"""Decodes the user records of ledger entries into column arrays (spec streams §5.2, §15.8). Needs numpy and pyarrow.

For speed, headers and payloads are extracted from all entries at once. Record sets and corrupt entries are left to the
`records` module.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from ..errors import CorruptEntryError
from . import buffers
from .blocks import decode_addresses
from .buffers import Bytes, Int64s, Mask
from .entry import open_entry
from .keyed import _KEY, _LONGEST_VARINT, _NO_VALUE, _TIME, MAGIC, decode_keyed
from .kinds import FLAGS
from .record_starts import record_starts
from .records import HEADER_SIZE, SET, decode_records, encode_record, leading_control_size
from .visibility import Visibility

FIELDS = np.dtype([("meta", ">i8"), ("txid", ">i8"), ("length", ">i4")])
HEADERS = pa.list_(pa.field("element", pa.struct([("key", pa.string()), ("value", pa.binary())])))


class Spans(NamedTuple):
    """Byte strings as ascending ranges of one buffer, so that only the parts that a reader wants are copied."""

    data: Bytes
    starts: Int64s
    ends: Int64s

    def array(self) -> pa.Array:
        return buffers.slices(*self)


class RecordColumns(NamedTuple):
    entries: Int64s
    slots: Int64s
    positions: Int64s
    txids: Int64s
    payloads: Spans

    def where(self, wanted: Mask) -> RecordColumns:
        if wanted.all():
            return self
        data, starts, ends = self.payloads
        payloads = Spans(data, starts[wanted], ends[wanted])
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
    bodies = [open_entry(memoryview(entry)) for entry in entries] if enveloped else entries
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


def split_keyed(payloads: Spans) -> KeyedColumns:
    """Split the payloads of a keyed stream into value, key, header and time columns. A malformed one is a value."""
    with suppress(ValueError, IndexError):
        return _split_without_headers(payloads)
    records = list(map(decode_keyed, payloads.array().to_pylist()))
    return KeyedColumns(
        pa.array([each.value for each in records], pa.binary()),
        pa.array([each.key for each in records], pa.binary()),
        pa.array([list(each.headers) or None for each in records], HEADERS),
        pa.array([each.event_ms for each in records], pa.int64()),
    )


def _split_without_headers(payloads: Spans) -> KeyedColumns:
    data, ends = payloads.data, payloads.ends
    heads, at = buffers.gather(data, payloads.starts, ">i4"), payloads.starts + 4
    if (heads & ~(_KEY | _TIME | _NO_VALUE) != int.from_bytes(MAGIC) << 8).any():
        raise ValueError("headers, or no kv1 framing")
    timed, keyed, valued = heads & _TIME != 0, heads & _KEY != 0, heads & _NO_VALUE == 0
    times = buffers.wrap(buffers.gather(data, at[timed], ">i8").astype(np.int64))
    at += 8 * timed
    lengths, starts = buffers.read_varints(data, at[keyed])
    if (starts - at[keyed] > _LONGEST_VARINT).any():
        raise ValueError("the length of a key is malformed")
    at[keyed] = starts + lengths.view(np.int64)
    if (at != ends)[~valued].any():
        raise ValueError("a tombstone has a value")
    return KeyedColumns(
        buffers.spread(buffers.slices(data, at[valued], ends[valued]), valued),
        buffers.spread(buffers.slices(data, starts, at[keyed]), keyed),
        pa.nulls(len(ends), HEADERS),
        buffers.spread(times, timed),
    )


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
