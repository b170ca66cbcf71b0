"""Reads and writes Delta's deletion vectors, for which `deltalake` has no writer and no reader of single files."""

from __future__ import annotations

import base64
import string
import struct
import uuid
import zlib
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import unquote

from pyroaring import BitMap64

from ....spark.errors import JobError
from ...storage.files import Storage
from ...storage.layout import DATA, new_uuid

Descriptor = Mapping[str, Any]

_FILE_FORMAT, _BITMAP_FORMAT = b"\1", struct.pack("<I", 1681511377)
_Z85 = string.digits + string.ascii_letters + ".-:+=^!/*?&<>()[]{}@%$#"
_BASE85 = string.digits + string.ascii_uppercase + string.ascii_lowercase + "!#$%&()*+-;<=>?@^_`{|}~"
_TO_Z85, _FROM_Z85 = str.maketrans(_BASE85, _Z85), str.maketrans(_Z85, _BASE85)


def vector_path(vector: Descriptor, storage: Storage) -> str | None:
    """Return the file of a vector, or None if it is in the log."""
    text = vector["pathOrInlineDv"]
    if vector["storageType"] != "u":
        return storage.relative(unquote(text)) if vector["storageType"] == "p" else None
    name = uuid.UUID(bytes=base64.b85decode(text[-20:].translate(_FROM_Z85)))
    return f"{text[:-20]}/deletion_vector_{name}.bin".removeprefix("/")


def read_vector(vector: Descriptor, storage: Storage) -> BitMap64:
    """Return the deleted rows. Raises `JobError` for a damaged vector."""
    size, intact = vector["sizeInBytes"], True
    if (path := vector_path(vector, storage)) is None:
        data = base64.b85decode(vector["pathOrInlineDv"].translate(_FROM_Z85))[:size]
    else:
        with storage.open(path) as source:
            stored = source.read_at(size + 8, vector.get("offset") or 0)
        intact = stored == _framed(data := stored[4:-4])
    if not (intact and data.startswith(_BITMAP_FORMAT)):
        raise JobError(
            f"the deletion vector in {path or 'the log'} is damaged; restore the table to an earlier version"
        )
    return BitMap64.deserialize(data[4:])


def write_vectors(storage: Storage, version: int, bitmaps: Iterable[BitMap64]) -> list[Descriptor]:
    """Write vectors to one durable file."""
    name, data, vectors = new_uuid(version), bytearray(_FILE_FORMAT), list[Descriptor]()
    place = {"storageType": "u", "pathOrInlineDv": DATA + base64.b85encode(name.bytes).decode().translate(_TO_Z85)}
    for rows in bitmaps:
        own = _BITMAP_FORMAT + rows.serialize()
        vectors.append({**place, "offset": len(data), "sizeInBytes": len(own), "cardinality": len(rows)})
        data += _framed(own)
    if vectors:
        storage.write(f"{DATA}/deletion_vector_{name}.bin", bytes(data))
    return vectors


def _framed(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data + zlib.crc32(data).to_bytes(4)
