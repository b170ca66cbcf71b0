"""The entry log's format: header, records, locations, ledgers map (spec bookie-storage §5).

All integers are big-endian.

Header, 1024 bytes (logs of Java's direct-I/O writer: 4096, see below)

    offset  size
    0       4     "BKLO"
    4       4     version: 1 (0: an old log, which has no ledgers map)
    8       8     offset of the ledgers map; 0 until the log is sealed
    16      4     number of ledgers in the map; 0 until the log is sealed
    20      12    zeros
    32      32    the *extent*, which Java ignores and does not write; else zeros
    64      32    in a punched log, the extent again; the first then has no record count
    96            zeros

Extent, from byte 32 on

    0       4     "BKX1"
    4       8     length: no index entry points at or beyond this offset
    12      8     records before that offset; -1 if unknown
    20      8     CRC32C of the ledgers map; -1 if there is none
    28      4     CRC32C of the 28 bytes before

Record, from byte 1024 on; no alignment, no checksum

    0       4     size of the entry
    4       size  the entry as it was received; it begins with ledger id (8) and entry id (8)

Filler, in a punched log: a record that covers a run of deleted ones (see `holes`)

    0       4     bytes that follow
    4       8     ledger id -1
    12      4     "HOLE"
    16      4     number of records covered

A **location** is `log id << 32 | offset of the entry's first byte`, which is just after the size word. So it is never
0, and 0 means "absent" in every index.

Ledgers map, at the end of a sealed log: one or more batches of at most 10000 ledgers

    0       4     bytes that follow = 20 + 16 n
    4       8     ledger id -1
    12      8     entry id -2
    20      4     n
    24      16 n  n times: ledger id (8), bytes of its records in this log, size words included (8)

A direct-I/O log has a dummy record at 1024 (size 3068, ledger id -1) that makes a scan jump to 4096; between records
there may be 0xF0 bytes up to a multiple of 4096, and zeros at the end. Read as a size, both are not positive: a scan
steps over them.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from struct import Struct
from typing import NamedTuple

from google_crc32c import value as crc32c

from ....errors import CorruptStorageError
from ..packing import FILLER_TAG

HEADER_SIZE = 1024
VERSION = 1
MAX_LOG_ID = 0x7FFFFFFF
MAX_OFFSET = 0x7FFFFFFF
MIN_ENTRY_SIZE = 16
"""The minimum size of an entry: its ledger id and entry id."""

SEAL_OFFSET = 8
"""The offset of the header fields that are written when a log is sealed: the ledgers map's offset and ledger count."""

EXTENT_OFFSET, EXTENT_END = 32, 64
UNKNOWN = -1

RECORD = Struct(">iqq")
"""The layout of the start of a record: the entry's size (int32), ledger id (int64) and entry id (int64)."""

SIZE_WORD = 4
LEDGER_MAP_LEDGER = -1
LEDGER_MAP_ENTRY = -2
LEDGER_MAP_BATCH = 10000

_HEADER = Struct(">4siqi")
_MAGIC = b"BKLO"
_SEAL = Struct(">qi")
_EXTENT = Struct(">4sqqq")
_EXTENT_MAGIC = b"BKX1"
_BATCH = Struct(">iqqi")
_LEDGER_SIZE = Struct(">qq")


class Extent(NamedTuple):
    """The entry log header field that records how much of the log is safely on disk. It is synced before the index, so
    the index never points beyond `length`."""

    length: int
    records: int = UNKNOWN
    map_checksum: int = UNKNOWN

    def encode(self) -> bytes:
        fields = _EXTENT.pack(_EXTENT_MAGIC, *self)
        return fields + checksum(fields).to_bytes(4, "big")


class LogHeader(NamedTuple):
    version: int
    map_offset: int
    ledger_count: int
    extent: Extent | None = None
    """How much of the log is known to be safely on disk; None if that header field is absent or damaged."""
    punched: bool = False


def checksum(data: bytes) -> int:
    return int(crc32c(data))


def new_header(extent: Extent | None = None) -> bytes:
    """Encode the header of an entry log that is not yet sealed."""
    fields = _HEADER.pack(_MAGIC, VERSION, 0, 0).ljust(EXTENT_OFFSET, b"\0")
    return (fields + (extent.encode() if extent else b"")).ljust(HEADER_SIZE, b"\0")


def seal_fields(map_offset: int, ledger_count: int) -> bytes:
    """Encode the ledgers map's offset and ledger count. Writing them to the header at `SEAL_OFFSET` marks the entry log
    as complete (sealed)."""
    return _SEAL.pack(map_offset, ledger_count)


def parse_header(data: bytes) -> LogHeader:
    """Parse a header. Raises `CorruptStorageError` if the file is not an entry log."""
    if len(data) < _HEADER.size:
        raise CorruptStorageError(f"entry log header has {len(data)} bytes")
    magic, version, map_offset, ledger_count = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        raise CorruptStorageError(f"entry log header begins with {magic!r}")
    if version not in (0, VERSION):
        raise CorruptStorageError(f"entry log has unknown version {version}")
    extent, counted = _parse_extent(data, EXTENT_OFFSET), _parse_extent(data, EXTENT_END)
    punched = counted is not None and extent == counted._replace(records=UNKNOWN)  # no longer after a truncation
    if not version:
        map_offset = ledger_count = 0
    return LogHeader(version, map_offset, ledger_count, counted if punched else extent, punched)


def _parse_extent(header: bytes, offset: int) -> Extent | None:
    if not header.startswith(_EXTENT_MAGIC, offset) or len(header) < offset + _EXTENT.size:
        return None
    extent = Extent(*_EXTENT.unpack_from(header, offset)[1:])
    return extent if header.startswith(extent.encode(), offset) else None


def punched_extents(extent: Extent) -> bytes:
    """Encode the header fields of a punched log, from `EXTENT_OFFSET` on."""
    return extent._replace(records=UNKNOWN).encode() + extent.encode()


def filler_head(size: int, records: int) -> bytes:
    """Encode the head of a filler for `records` records, which take `size` bytes with their size words."""
    return RECORD.pack(size - SIZE_WORD, LEDGER_MAP_LEDGER, FILLER_TAG << 32 | records)


def location_of(log_id: int, offset: int) -> int:
    return log_id << 32 | offset


def log_of(location: int) -> int:
    return location >> 32


def offset_of(location: int) -> int:
    return location & 0xFFFFFFFF


def encode_ledgers_map(sizes: Mapping[int, int]) -> bytes:
    """Encode the ledgers map that ends a sealed log. `sizes` maps each ledger id to the bytes of its records."""
    pieces = []
    remaining = iter(sizes.items())
    while batch := list(islice(remaining, LEDGER_MAP_BATCH)):
        pieces.append(_BATCH.pack(20 + 16 * len(batch), LEDGER_MAP_LEDGER, LEDGER_MAP_ENTRY, len(batch)))
        pieces.extend(_LEDGER_SIZE.pack(ledger_id, size) for ledger_id, size in batch)
    return b"".join(pieces)


def largest_map(ledger_count: int) -> int:
    """An upper bound on the size in bytes of an encoded ledgers map that lists `ledger_count` ledgers."""
    return max(0, ledger_count) * (_BATCH.size + _LEDGER_SIZE.size)


def decode_ledgers_map(data: bytes, ledger_count: int) -> dict[int, int]:
    """Decode an entry log's ledgers map into the bytes that each ledger id occupies in the log, ignoring trailing
    padding. Raises `CorruptStorageError`."""
    sizes: dict[int, int] = {}
    offset = 0
    while offset + SIZE_WORD <= len(data):
        if int.from_bytes(data[offset : offset + SIZE_WORD], "big", signed=True) <= 0:
            break
        if offset + _BATCH.size > len(data):
            raise CorruptStorageError("ledgers map is truncated")
        length, ledger_id, entry_id, count = _BATCH.unpack_from(data, offset)
        start = offset + _BATCH.size
        offset += SIZE_WORD + length
        if (ledger_id, entry_id) != (LEDGER_MAP_LEDGER, LEDGER_MAP_ENTRY) or length != 20 + 16 * count:
            raise CorruptStorageError(
                f"not a ledgers map: ids {ledger_id}, {entry_id}, {length} bytes, {count} ledgers"
            )
        if offset > len(data):
            raise CorruptStorageError("ledgers map is truncated")
        sizes.update(_LEDGER_SIZE.iter_unpack(data[start:offset]))
    if not sizes or len(sizes) != ledger_count:
        raise CorruptStorageError(f"ledgers map holds {len(sizes)} ledgers, the header says {ledger_count}")
    return sizes
