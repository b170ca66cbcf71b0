"""The stored form of a list that is split into parts (spec broker §2.7).

    <ns>/.kafka/LIST                  the head: {"v": 3, "parts": {"2f-0": DIGEST, ...}}
    <ns>/.kafka/parts/LIST/2f-0       column 0 of the rows in bucket 2f: a JSON record, compressed with zlib

The head replaces the record that held the whole list, in a version that every earlier release refuses. One transaction
writes the changed parts and the head, so the head alone is watched and compared. Maintenance deletes empty parts
in the same way.

The parts are not children of the head, because the backups of release 0.4.0 would omit those.
"""

from __future__ import annotations

import hashlib
import json
import zlib
from base64 import b64encode
from collections.abc import Mapping
from typing import NamedTuple

from ..errors import StreamConflictError, StreamMetadataError
from ..metadata.tree import Node, RecordTree
from ..record_format import RecordFormat, Style

HEAD = b'{"v":3,"parts":'
"""The first bytes of every head."""

BUCKETS = 64
READ_ATTEMPTS = 100

Parts = Mapping[str, bytes]
"""The stored data of a list's parts, by name."""


class _Head(NamedTuple):
    v: int
    parts: dict[str, str]


_HEAD = RecordFormat(_Head, "head of the list", Style.COMPACT, StreamMetadataError, closed=True, latest=3)


def is_head(data: bytes) -> bool:
    """Return whether a list's record is the head of parts, as opposed to the whole list."""
    return data.startswith(HEAD)


def encode_head(parts: Parts) -> bytes:
    return _HEAD.encode(_Head(3, {name: _digest(parts[name]) for name in sorted(parts)}))


def listed_parts(head: bytes, path: str) -> dict[str, str]:
    """Return the digest of each part that a head names. Raises `StreamMetadataError`."""
    return _HEAD.decode(head, path).parts


def parts_directory(path: str) -> str:
    """Return the parent of the parts of the list at `path`."""
    parent, _, name = path.rpartition("/")
    return f"{parent}/parts/{name}"


def bucket_of(key: object) -> str:
    return f"{hashlib.sha256(json.dumps(key).encode()).digest()[0] % BUCKETS:02x}"


def _digest(data: bytes) -> str:
    return b64encode(hashlib.sha256(data).digest()[:6]).decode()


def unpack(data: bytes, path: str) -> bytes:
    """Return the JSON record in a part. Raises `StreamMetadataError`, also for an empty one."""
    try:
        return zlib.decompress(data)
    except zlib.error:
        raise StreamMetadataError(f"the record {path} is missing or damaged: restore it from a backup") from None


async def read_parts(tree: RecordTree, path: str, head: Node | None, known: Parts) -> tuple[Node | None, Parts]:
    """Return a list's record and its parts at one moment, no earlier than that of the record `head`.

    Parts in `known` are read only if they have changed. A missing one is empty. Parts that differ from a head that does
    not change are accepted: a backup of release 0.4.0 copies them later than the head.
    """
    directory = parts_directory(path)
    for _ in range(READ_ATTEMPTS):
        if head is None or not is_head(head.data):
            return head, {}
        digests = listed_parts(head.data, path)
        known = parts = {name: known.get(name, b"") for name in digests}
        if due := [name for name in digests if _digest(parts[name]) != digests[name]]:
            nodes = await tree.get_fresh([f"{directory}/{name}" for name in due])
            parts.update({name: node.data if node else b"" for name, node in zip(due, nodes, strict=True)})
        if all(_digest(parts[name]) == digests[name] for name in due):
            return head, parts
        before, head = head, await tree.get(path, fresh=True)
        if head == before:
            return head, parts
    raise StreamConflictError(f"the record {path} has too many concurrent changes; try again")


async def copy_list(tree: RecordTree, path: str) -> dict[str, Node]:
    """Return the records of a list at one moment, by path, for a backup. Only the head is parsed."""
    head, parts = await read_parts(tree, path, await tree.get(path, fresh=True), {})
    nodes = {f"{parts_directory(path)}/{name}": Node(data, 0, 0) for name, data in parts.items()}
    return {} if head is None else {path: head, **nodes}
