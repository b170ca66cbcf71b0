"""The index of a stream's segments that were offloaded to files (spec streams §18).

    <namespace>/.offload/<stream>.<life>/<18 digits>
        {"bytes": 1048576, "entries": 64, "file_bytes": 262144, "rows": 5000, "segment": "<its record>",
         "sequence_id": 0, "sums": "<checksums of the rows>", "uri": "s3://archive/clicks/000000000000000001-7.parquet",
         "v": 1}

Each segment has one immutable index record, written after its file was verified. The record outlives the segment, so it
holds all that a reader needs. `<life>` changes when a stream is recreated, so the new stream's index is empty. After an
overwrite, the stream's truncation point hides the earlier files. Java ignores names that start with a dot.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace

from ...errors import (
    NoSuchRecord,
    RecordExists,
    StreamConflictError,
    StreamMetadataError,
    StreamNotFoundError,
    Unsupported,
)
from ...metadata.tree import Check, Create, Delete, RecordTree
from ..errors import SegmentFormatError
from ..formats.segment import SegmentMetadata, Truncation, decode_segment, encode_segment
from ..names.paths import LogPaths
from .choice import marks
from .mark import read_mark

FORMAT = 1
DELETED_AT_ONCE = 100


@dataclass(frozen=True, slots=True)
class Offloaded:
    """The location and summary of an offloaded segment's file."""

    segment: SegmentMetadata
    """The metadata at the time of the offload, plus any later truncation, which applies to the file too."""
    sequence_id: int
    """The sequence id of the segment's first record."""
    entries: int
    """The number of entries in the segment's ledger."""
    bytes: int
    """The payload bytes of these entries."""
    rows: int
    """Records in the copy."""
    uri: str
    """The address of the file."""
    file_bytes: int
    sums: str
    """Checksums of the rows, as the file's footer has them."""


class OffloadIndex:
    """Reads, caches and extends the index of one stream's offloaded segments."""

    def __init__(self, tree: RecordTree, paths: LogPaths) -> None:
        self._tree = tree
        self._paths = paths
        self._directory = ""
        self._known: dict[str, Offloaded] = {}

    async def life(self) -> int:
        """Return the stream's unique id, which changes if it is deleted and recreated. Raises `StreamNotFoundError`."""
        root = await self._tree.get(self._paths.root, fresh=True)
        if root is None:
            raise StreamNotFoundError(f"there is no stream {self._paths.name} in {self._paths.namespace}")
        return root.stamp

    async def load(self) -> Mapping[int, Offloaded]:
        """Return the offloaded segments that are not fully truncated, by ascending segment number.

        Raises `StreamNotFoundError`, `StreamMetadataError`.
        """
        directory = self._paths.offload(await self.life())
        if directory != self._directory:
            self._directory, self._known = directory, {}
        listing = await self._tree.children(directory, fresh=True)
        names = sorted(listing.names) if listing is not None else []
        new = [name for name in names if name not in self._known]
        nodes = await self._tree.get_many([f"{directory}/{name}" for name in new])
        for name, node in zip(new, nodes, strict=True):
            if node is not None:
                self._known[name] = _parse(node.data, f"{directory}/{name}")
        return await self._retained([self._known[name] for name in names if name in self._known])

    async def get(self, number: int) -> Offloaded | None:
        """Return the location and summary of a segment's offloaded file, or None if it has none or is truncated
        away."""
        path = f"{self._paths.offload(await self.life())}/{number:018d}"
        node = await self._tree.get(path)
        return None if node is None else (await self._retained([_parse(node.data, path)])).get(number)

    async def _retained(self, found: list[Offloaded]) -> Mapping[int, Offloaded]:
        mark = await read_mark(self._tree, self._paths) if found else None
        if mark is not None:
            cut = {old.number: new for old, new in marks([copy.segment for copy in found], mark.discarded)}
            found = [
                replace(copy, segment=cut[copy.segment.number]) if copy.segment.number in cut else copy
                for copy in found
                if copy.segment.number >= mark.superseded
            ]
        return {copy.segment.number: copy for copy in found if copy.segment.truncation is not Truncation.TRUNCATED}

    async def add(self, copy: Offloaded, life: int | None = None) -> None:
        """Record the file that a segment was offloaded to. Idempotent.

        `life` is the stream's unique id when the offload began. Raises `StreamConflictError` if the stream has since
        been recreated or the segment already has a different file, and `StreamNotFoundError`.
        """
        current = await self.life()
        if life is not None and life != current:
            raise StreamConflictError(f"stream {self._paths.name} was deleted and recreated during the offload")
        if await self._tree.get(self._paths.compaction) is not None:
            raise compacted_error(self._paths.name)
        directory = self._paths.offload(current)
        path, data = f"{directory}/{copy.segment.number:018d}", _text(copy)
        await self._tree.make(directory)
        try:
            await self._tree.commit((Check(self._paths.root), Create(path, data)))
        except RecordExists:
            node = await self._tree.get(path, fresh=True)
            if node is None or node.data != data:
                raise StreamConflictError(f"{path} names another copy of the segment already") from None

    async def clear(self, life: int | None = None) -> None:
        """Delete the index of offloaded segments, but not their files. `life` is the stream's unique id."""
        directory = self._paths.offload(await self.life() if life is None else life)
        listing = await self._tree.children(directory, fresh=True)
        if listing is None:
            return
        paths = [f"{directory}/{name}" for name in listing.names]
        try:
            for start in range(0, len(paths), DELETED_AT_ONCE):
                await self._tree.commit([Delete(path) for path in paths[start : start + DELETED_AT_ONCE]])
            await self._tree.delete(directory)
        except NoSuchRecord:
            return  # another client deletes the stream


def compacted_error(name: str) -> Unsupported:
    """Return the error for an attempt to offload a compacted or merged stream."""
    return Unsupported(
        f"stream {name} cannot be offloaded: it is compacted or merged, which files cannot follow; export it instead"
    )


def _text(copy: Offloaded) -> bytes:
    found = {
        "v": FORMAT,
        "segment": encode_segment(copy.segment).decode(),
        "sequence_id": copy.sequence_id,
        "entries": copy.entries,
        "bytes": copy.bytes,
        "rows": copy.rows,
        "uri": copy.uri,
        "file_bytes": copy.file_bytes,
        "sums": copy.sums,
    }
    return json.dumps(found, sort_keys=True, separators=(",", ":")).encode()


def _parse(data: bytes, path: str) -> Offloaded:
    try:
        found = json.loads(data)
        if found["v"] != FORMAT:
            raise ValueError("unknown format version")
        return Offloaded(
            decode_segment(found["segment"].encode()),
            sequence_id=int(found["sequence_id"]),
            entries=int(found["entries"]),
            bytes=int(found["bytes"]),
            rows=int(found["rows"]),
            uri=str(found["uri"]),
            file_bytes=int(found["file_bytes"]),
            sums=str(found["sums"]),
        )
    except (ValueError, KeyError, TypeError, AttributeError, SegmentFormatError) as error:
        raise StreamMetadataError(f"malformed offload record at {path}: {error}") from None
