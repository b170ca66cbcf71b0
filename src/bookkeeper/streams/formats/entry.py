"""Entries: the envelope around records (spec streams §5.1).

    offset  size  field
    0       1     version: 1
    1       4     flags; bits 0-1: codec; bits 8-10: the codec of the records' Kafka producer, or 0
    5       4     bytes of the records, not compressed
    9       4     bytes of the records, as stored
    13      ...   records, perhaps compressed; with codec 2, a Kafka producer's batch (`kafka_batch`)

Segments with a metadata version below 4 have no envelopes: there an entry is its records. Which kind it is cannot be
seen in the entry.
"""

from __future__ import annotations

from struct import Struct

from ..errors import CorruptEntryError
from .codec import CODEC_BITS, Buffer, Compression, pack, unpack
from .kafka_batch import Batch, open_batch
from .records import decode_records
from .stored import StoredRecords

HEADER = Struct(">biii")
HEADER_SIZE = HEADER.size
VERSION = 1

KAFKA_BATCH = 2
"""The codec of an entry that holds a producer's batch. Only a segment that `holds_batches` has such entries."""

LARGEST_ENTRY = 1_044_480
"""Bytes of an entry before it is compressed, its header included."""


def encode_entry(records: bytes | memoryview, compression: Compression = Compression.NONE, producer: int = 0) -> bytes:
    """Return a ledger entry that holds a header and the encoded records, optionally compressed. `producer` is the
    number of the compression codec that a Kafka producer used for the records, or 0 for none."""
    stored = pack(records, compression)
    return b"".join((HEADER.pack(VERSION, producer << 8 | compression, len(records), len(stored)), stored))


def encode_batch_entry(head: bytes, batch: bytes, size: int, producer: int) -> bytes:
    """Return a ledger entry that holds a control record and a producer's batch, whose records have `size` bytes."""
    return b"".join((HEADER.pack(VERSION, producer << 8 | KAFKA_BATCH, size, len(head) + len(batch)), head, batch))


def holds_batch(entry: bytes | memoryview) -> bool:
    return len(entry) >= HEADER_SIZE and entry[4] & CODEC_BITS == KAFKA_BATCH


def producer_codec(entry: bytes | memoryview) -> int:
    """Return Kafka's number for the codec with which a producer sent a valid entry's records, or 0 for none."""
    return entry[3] & 0x7


def uncompressed_size(entry: bytes | memoryview) -> int:
    """Return about the bytes of an enveloped entry's records, without checking or decompressing them."""
    return max(len(entry), HEADER.unpack_from(entry)[2] if len(entry) >= HEADER_SIZE else 0)


def open_entry(entry: Buffer) -> Buffer | bytes:
    """Return an entry's encoded records, without copying an uncompressed memoryview. Raises `CorruptEntryError`."""
    opened = open_either(entry)
    return opened.encoded() if isinstance(opened, Batch) else opened


def open_either(entry: Buffer) -> Buffer | bytes | Batch:
    """Like `open_entry`, but only decompress a producer's batch."""
    flags, size = _checked_header(entry)
    if flags & CODEC_BITS == KAFKA_BATCH:
        return open_batch(memoryview(entry)[HEADER_SIZE:], size)
    return unpack(entry[HEADER_SIZE:], flags, size, 5)


def open_unconverted(entry: memoryview) -> memoryview | bytes:
    """Like `open_entry`, but return a producer's batch as it is stored: after a control record, which may be empty."""
    if not holds_batch(entry):
        return open_entry(entry)
    _checked_header(entry)
    return entry[HEADER_SIZE:]


def _checked_header(entry: bytes | memoryview) -> tuple[int, int]:
    """Return an entry's flags and uncompressed size."""
    if len(entry) < HEADER_SIZE:
        raise CorruptEntryError("the header of an entry is cut off", len(entry))
    version, flags, size, stored = HEADER.unpack_from(entry)
    if version != VERSION:
        raise CorruptEntryError(f"unknown entry version {version}", 0)
    if stored != len(entry) - HEADER_SIZE:
        raise CorruptEntryError(f"{stored} bytes of records are stored as {len(entry) - HEADER_SIZE}", 9)
    return flags, size


def decode_entry(entry: bytes, *, enveloped: bool = True) -> StoredRecords:
    """Decode an entry's one or more records, expanding record sets. Raises `CorruptEntryError`."""
    opened = open_either(entry) if enveloped else entry
    records = opened.decoded() if isinstance(opened, Batch) else decode_records(opened)
    if not records:
        raise CorruptEntryError("an entry has no records", len(entry))
    return records
