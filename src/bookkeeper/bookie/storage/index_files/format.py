"""The names and contents of index files (spec bookie-storage §7.1 to §7.3).

A 1024-byte header holds the master key, the fence and the explicit LAC. The location of entry E follows as an int64 at
`1024 + 8 * E`, in a *slot*; 0 means absent. Files are sparse and consist of whole pages.
"""

from __future__ import annotations

import re
import struct
import sys
from array import array
from collections.abc import Iterator

from ....errors import CorruptStorageError
from ....protocol.entry import LAC_HEADER_SIZE
from ....runtime import File, Files
from ....runtime.bad_sectors import BLOCK
from ...file_names import INDEX_SUFFIX
from ..index.ledger_data import LedgerData

HEADER_SIZE = 1024
SLOT = 8
VERSION = 1
MAX_ENTRY_ID = (1 << 40) - 1
"""The highest entry id in an index file. It limits the file to 8 TiB, since a flush would fail above ext4's 16 TiB."""

RELOCATED = ".rloc"
"""The suffix of the temporary copy that Java makes to move an index file, and this bookie to replace one."""

SCAN_BYTES = 256 << 10

_MAGIC = b"BKLE"
_FENCED = 1
_BUCKET = re.compile(r"[0-9a-f]{1,2}")
_NAME = re.compile(r"([0-7]?[0-9a-f]{1,15})\.idx(?:\.rloc)?")


def path_of(directory: str, ledger_id: int) -> str:
    return f"{directory}/{ledger_id >> 8 & 0xFF:x}/{ledger_id & 0xFF:x}/{ledger_id:x}{INDEX_SUFFIX}"


def buckets(files: Files, directory: str) -> list[str]:
    """List the subdirectories of `directory` that index files are spread over, named `0` to `ff` (see `path_of`)."""
    names = files.listdir(directory) if files.is_dir(directory) else []
    return [f"{directory}/{name}" for name in names if _BUCKET.fullmatch(name) and files.is_dir(f"{directory}/{name}")]


def list_files(files: Files, directory: str) -> Iterator[tuple[int, str]]:
    """Yield the ledger id and path of each index file in an index directory, including the temporary `.rloc` copies
    that Java makes while it moves a file."""
    for outer in buckets(files, directory):
        for inner in buckets(files, outer):
            for name in files.listdir(inner):
                match, path = _NAME.fullmatch(name), f"{inner}/{name}"
                if match and path.removesuffix(RELOCATED) == path_of(directory, int(match[1], 16)):
                    yield int(match[1], 16), path


def encode_header(data: LedgerData, version: int = VERSION) -> bytes:
    """Encode an index file's header. With a master key and explicit LAC within the protocol's size limits, the fields
    fit in one disk sector, so a rewrite is atomic."""
    key, lac = data.master_key, data.explicit_lac or b""
    header = struct.pack(f">4sii{len(key)}si", _MAGIC, version, len(key), key, _FENCED if data.fenced else 0)
    if version:
        header += struct.pack(">i", len(lac)) + lac
    if len(header) > HEADER_SIZE:
        raise CorruptStorageError(f"a master key and explicit LAC of {len(key + lac)} bytes do not fit an index file")
    return header.ljust(HEADER_SIZE, b"\0")


def decode_header(header: bytes) -> LedgerData:
    """Decode an index file's header. Raises `CorruptStorageError`."""
    try:
        magic, version, key_size = struct.unpack_from(">4sii", header)
        if magic != _MAGIC or not 0 <= version <= VERSION:
            raise CorruptStorageError(f"not an index file: it begins with {header[:8].hex()}")
        key, state = struct.unpack_from(f">{key_size}si", header, 12)
        (lac_size,) = struct.unpack_from(">i", header, 16 + key_size) if version else (0,)
        (lac,) = struct.unpack_from(f">{lac_size}s", header, 20 + key_size) if lac_size else (None,)
    except struct.error:
        raise CorruptStorageError("the index file header is truncated or has an invalid length") from None
    if state & ~_FENCED or 0 < lac_size < LAC_HEADER_SIZE:
        raise CorruptStorageError("the index file header has an invalid state or explicit LAC")
    return LedgerData(bool(state), key, lac)


def decode_slots(data: bytes | bytearray) -> array[int]:
    slots = array("q", data)
    if sys.byteorder == "little":
        slots.byteswap()
    return slots


def count_entries(data: bytes | bytearray) -> int:
    return len(data) // SLOT - array("q", data).count(0)


def entries_of(number: int, page: bytes) -> list[tuple[int, int]]:
    """Decode page `number` of an index file into (entry id, location) pairs."""
    used = -(-len(page.rstrip(b"\0")) // SLOT) * SLOT
    return [place for place in enumerate(decode_slots(page[:used]), number * len(page) // SLOT) if place[1]]


def read_blocks(file: File) -> Iterator[tuple[int, bytes | None]]:
    """Yield the offset and bytes of each block that is not a hole. The bytes are None if it cannot be read."""
    offset, size = 0, file.size()
    while (offset := file.next_data(offset)) < size:
        offset -= offset % BLOCK
        try:
            block = file.pread(BLOCK, offset)
        except OSError:
            block = None
        yield offset, block
        offset += BLOCK


def read_pages(file: File, page_size: int) -> Iterator[tuple[int, bytes]]:
    """Yield (page number, bytes) for each non-empty page of an index file. Missing bytes read as zeros."""
    empty, size = bytes(page_size), file.size()
    step, number = max(1, SCAN_BYTES // page_size), 0
    while (offset := HEADER_SIZE + number * page_size) < size:
        if number:
            number = (file.next_data(offset) - HEADER_SIZE) // page_size
        data = file.pread(min(step * page_size, size - offset), HEADER_SIZE + number * page_size)
        for start in range(0, len(data), page_size):
            page = data[start : start + page_size].ljust(page_size, b"\0")
            if page != empty:
                yield number + start // page_size, page
        number += step
