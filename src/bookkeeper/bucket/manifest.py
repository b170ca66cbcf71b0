"""The format of a manifest, which lists the ledgers of a cut that its backup does not show as uploaded (spec sites §3).

Each ledger has an *entry* with its own checksum, so that a bookie of a new site can read it like an index. A *row*
locates one block, in a *pack* that ledgers share or in an object of the ledger's own. An entry lists the recent rows,
and names a *table* with all earlier ones, which is stored like a block. No I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import starmap
from typing import NamedTuple

from ..errors import BucketUnavailable, CorruptMetadata, DamagedObject
from ..metadata.formats import ledger as ledger_format
from ..metadata.ledger_metadata import LedgerMetadata
from . import keys
from .index import Block, Index, checksum
from .keys import Upload

MAGIC = b"BKTM"
VERSION = 1

_PREFIX = struct.Struct(">4sBI")
"""The magic number, the version, and the number of entries."""
_FRAME = struct.Struct(">II")
"""The CRC-32C of the rest of an entry, and the entry's whole size."""
_CHECKED_FROM = 4
_ENTRY = struct.Struct(">Bqqq???I")
"""The version, the ledger's id and creation time, `packed_ms`, the two flags, whether the first row is the table, and
the size of the metadata."""
_ROW = struct.Struct(">qq38s?IIII")

Place = tuple[int, int]
"""The offset and the size of an entry in its manifest."""


class Row(NamedTuple):
    """Where a block is stored. The fields are those of `Block`, with the object's name in place of a part's number."""

    first_entry: int
    entries: int
    token: bytes
    is_packed: bool
    offset: int
    size: int
    plain_size: int
    crc: int

    @property
    def next_entry(self) -> int:
        return self.first_entry + self.entries

    def key(self, ledger_id: int) -> str:
        return keys.point_key(self.token.decode(), keys.PACK if self.is_packed else keys.own_kind(ledger_id))

    def block(self, part: int) -> Block:
        return Block(self.first_entry, self.entries, part, self.offset, self.size, self.plain_size, self.crc)


@dataclass(frozen=True, slots=True)
class CutLedger:
    """A ledger as a cut has it."""

    metadata: LedgerMetadata
    """Closed at the cut. If it has a tier record, that names the entries, and there are no rows."""
    table: Row | None = None
    """It covers the entries before its `next_entry`."""
    rows: Sequence[Row] = ()
    packed_ms: int = 0
    """When the oldest of the rows was stored."""
    is_cut_short: bool = False
    """Whether entries may have been added after the cut."""
    is_incomplete: bool = False
    """Whether entries that were acknowledged before the cut may be missing."""

    def index(self, upload: Upload, table_rows: Iterable[Row]) -> Index:
        """Return the index of the upload that stands for this entry, given the rows of its table."""
        parts: dict[str, int] = {}
        blocks = []
        for row in (*table_rows, *self.rows):
            part = parts.setdefault(row.key(upload.ledger_id), len(parts))
            blocks.append(row.block(part))
        return Index(upload, self.metadata, blocks, part_keys=[*parts])


def encode_table(rows: Iterable[Row]) -> bytes:
    return b"".join(starmap(_ROW.pack, rows))


def decode_table(data: bytes) -> list[Row]:
    return [*starmap(Row, _ROW.iter_unpack(data))]


def encode_manifest(ledgers: Sequence[CutLedger]) -> bytes:
    return b"".join([_PREFIX.pack(MAGIC, VERSION, len(ledgers)), *map(_encode_ledger, ledgers)])


def _encode_ledger(ledger: CutLedger) -> bytes:
    assert ledger.metadata.closed
    metadata = ledger_format.serialize(ledger.metadata)
    flags = ledger.is_cut_short, ledger.is_incomplete, ledger.table is not None
    fields = VERSION, ledger.metadata.ledger_id, ledger.metadata.ctime, ledger.packed_ms, *flags, len(metadata)
    rows = ledger.rows if ledger.table is None else [ledger.table, *ledger.rows]
    body = _ENTRY.pack(*fields) + metadata + encode_table(rows)
    checked = (_FRAME.size + len(body)).to_bytes(4) + body
    return checksum(checked).to_bytes(4) + checked


def decode_manifest(key: str, data: bytes) -> dict[Place, CutLedger]:
    """Parse a manifest. Raises `DamagedObject`, or `BucketUnavailable` if a later release wrote it."""
    ledgers = {}
    try:
        magic, version, count = _PREFIX.unpack_from(data)
        offset = _PREFIX.size
        while offset < len(data):
            _, size = _FRAME.unpack_from(data, offset)
            ledgers[offset, size] = decode_ledger(key, data[offset : offset + size])
            offset += size
    except struct.error:
        raise DamagedObject(f"{key} is damaged: it is too short") from None
    if (magic, version, count) != (MAGIC, VERSION, len(ledgers)):
        raise DamagedObject(f"{key} is damaged: its first bytes do not fit its entries")
    return ledgers


def decode_ledger(key: str, data: bytes) -> CutLedger:
    """Parse one entry of a manifest. Raises as `decode_manifest` does."""
    metadata_at = _FRAME.size + _ENTRY.size
    if len(data) < metadata_at or _FRAME.unpack_from(data) != (checksum(data[_CHECKED_FROM:]), len(data)):
        raise DamagedObject(f"{key} is damaged: an entry fails its checksum")
    fields = _ENTRY.unpack_from(data, _FRAME.size)
    version, ledger_id, ctime, packed_ms, is_cut_short, is_incomplete, has_table, metadata_size = fields
    if version != VERSION:
        raise BucketUnavailable(f"{key} has format version {version}; upgrade this program")

    rows_at = metadata_at + metadata_size
    try:
        metadata = ledger_format.parse(data[metadata_at:rows_at], ledger_id, ctime)
        rows = decode_table(data[rows_at:])
        table = rows.pop(0) if has_table else None
    except (CorruptMetadata, struct.error, IndexError) as error:
        raise DamagedObject(f"{key} is damaged: {error}") from None
    return CutLedger(metadata, table, rows, packed_ms, is_cut_short, is_incomplete)
