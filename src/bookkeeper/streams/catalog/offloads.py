"""Stores the index of a stream's segments that were offloaded to files (spec streams §18).

    <namespace>/.offload/<stream>.<incarnation>/<segment number, 18 digits>
        {"bytes": 1048576, "entries": 64, "file_bytes": 262144, "rows": 5000, "segment": "<its record>",
         "sequence_id": 0, "sums": "<checksums of the rows>", "uri": "s3://archive/clicks/000000000000000001-7.parquet",
         "v": 1}

A segment's file is also called its *copy*. It has one index record, written after the file was verified, and replaced
only by a repair. The record outlives the segment, so it holds all that a reader needs. A recreated stream has another
incarnation, and so an empty index. `retention.offloaded` reads the index.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import NamedTuple

from ...errors import NoSuchRecord, StreamConflictError, StreamMetadataError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import RecordTree
from ...record_format import RecordFormat, Style
from ..formats.segment import SegmentMetadata, decode_segment, encode_segment
from . import layout
from .naming import is_reserved
from .paths import LogPaths
from .records import child_names, child_paths, create_if_missing, delete_if_empty, delete_if_present, delete_paths
from .truncation_mark import load_mark, raise_mark_version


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


class SegmentTruncatedError(StreamConflictError):
    """A segment was truncated while it was being offloaded, so its file is not listed."""


def copy_path(paths: LogPaths, incarnation: int, number: int) -> str:
    """Return the path of the index record of segment `number`."""
    return f"{paths.offload(incarnation)}/{number:018d}"


async def create_index(tree: RecordTree, paths: LogPaths, incarnation: int) -> None:
    """Create a stream's empty index unless it exists. From then on, files in the stream's directory may be its own."""
    await create_if_missing(tree, paths.offload(incarnation))


async def add_copy(tree: RecordTree, paths: LogPaths, incarnation: int, copy: Offloaded) -> None:
    """Add `copy`, the file that an offload job has written for a segment, to the stream's index. Idempotent.

    `incarnation` is the stream's from when the job began. Raises `SegmentTruncatedError` if the segment was truncated
    since. Raises `StreamConflictError` if the stream was recreated, or the segment has another file.
    """
    path = copy_path(paths, incarnation, copy.segment.number)

    async def add(tx: TreeTransaction) -> None:
        mark = await load_mark(tree, paths)  # the truncation mark: records before `mark.before` are truncated
        is_same_stream = mark.path == paths.truncation(incarnation)  # a mark's path has its stream's incarnation
        if not is_same_stream:
            raise StreamConflictError(f"stream {paths.name} was deleted and recreated during the offload")
        if await _is_listed(tx, path, copy):  # by an earlier attempt
            return
        is_segment_truncated = copy.segment.number < mark.before.segment
        if is_segment_truncated:
            raise SegmentTruncatedError(f"stream {paths.name} was truncated during the offload; run it again")
        # Once a stream has a copy, retention may truncate only segments that have a copy, or it would leave a gap.
        # A run of retention that has already read the index does not know of this copy. Its commit checks the mark's
        # version, so writing the mark again, unchanged, makes that run start over.
        raise_mark_version(tx, mark)
        tx.put(path, encode_offloaded(copy))

    await transact(tree, add)


async def restore_copy(tree: RecordTree, paths: LogPaths, incarnation: int, copy: Offloaded) -> None:
    """Add a segment's file to the index during a restore. Idempotent.

    Unlike `add_copy`, this accepts a truncated segment. It repeats an offload that has succeeded, after which the
    segment may have been truncated, so that only the file has its records.

    Raises `StreamNotFoundError`, and `StreamConflictError` if the segment has another file.
    """
    path = copy_path(paths, incarnation, copy.segment.number)

    async def add(tx: TreeTransaction) -> None:
        await tx.prefetch([paths.root, path])
        if await tx.get(paths.root) is None:
            raise paths.not_found()
        if not await _is_listed(tx, path, copy):
            tx.put(path, encode_offloaded(copy))

    await transact(tree, add)


async def _is_listed(tx: TreeTransaction, path: str, copy: Offloaded) -> bool:
    """Return whether the index has this copy. Raises `StreamConflictError` if it has another one of that segment."""
    node = await tx.get(path)
    if node is None:
        return False
    if node.data != encode_offloaded(copy):
        raise StreamConflictError(f"{path} names another copy of the segment already")
    return True


async def replace_copy(tree: RecordTree, paths: LogPaths, incarnation: int, copy: Offloaded) -> None:
    """Let a segment's record name the file that a repair has written. Raises `NoSuchRecord` if it has no record."""
    path = copy_path(paths, incarnation, copy.segment.number)

    async def replace(tx: TreeTransaction) -> None:
        if await tx.get(path) is None:
            raise NoSuchRecord(f"{path} was deleted during the repair", path)
        tx.put(path, encode_offloaded(copy))

    await transact(tree, replace)


async def remove_copy(tree: RecordTree, paths: LogPaths, incarnation: int, number: int) -> None:
    """Delete the record of a truncated segment whose file is gone. Idempotent."""
    await delete_if_present(tree, copy_path(paths, incarnation, number))


async def delete_index(tree: RecordTree, paths: LogPaths, incarnation: int) -> None:
    """Delete a stream's index, but not its files. If an offload job adds a record meanwhile, the index stays."""
    directory = paths.offload(incarnation)
    listing = await tree.children(directory, fresh=True)
    if listing is not None:
        await delete_paths(tree, [f"{directory}/{name}" for name in listing.names])
        await delete_if_empty(tree, directory)


async def _index_names(tree: RecordTree, namespace: str) -> list[str]:
    names = await child_names(tree, layout.OFFLOAD_INDEXES.below(namespace), fresh=True)
    return [name for name in names if not is_reserved(name)]


async def offloaded_streams(tree: RecordTree, namespace: str) -> set[str]:
    """Return the names of the streams that may have offloaded files. Some may no longer exist."""
    return {layout.OFFLOAD_INDEXES.stream_of(name) for name in await _index_names(tree, namespace)}


async def listed_addresses(tree: RecordTree, namespace: str) -> AsyncGenerator[str, None]:
    """Yield the address in each readable index record of a namespace."""
    for name in await _index_names(tree, namespace):
        record_paths = await child_paths(tree, f"{layout.OFFLOAD_INDEXES.below(namespace)}/{name}")
        for node in await tree.get_many(record_paths):
            stored = None if node is None else _FORMAT.decode_or_none(node.data)
            if stored is not None:
                yield stored.uri


class _Stored(NamedTuple):
    """The fields of `Offloaded`, with the segment in its text format."""

    segment: str
    sequence_id: int
    entries: int
    bytes: int
    rows: int
    uri: str
    file_bytes: int
    sums: str


_FORMAT = RecordFormat(_Stored, "offload record", Style.SORTED, StreamMetadataError)


def encode_offloaded(copy: Offloaded) -> bytes:
    fields = {name: getattr(copy, name) for name in _Stored._fields}
    fields["segment"] = encode_segment(copy.segment).decode()
    return _FORMAT.encode(_Stored(**fields))


def decode_offloaded(data: bytes, path: str) -> Offloaded:
    with _FORMAT.decoding(data, path) as stored:
        fields = stored._asdict()
        fields["segment"] = decode_segment(stored.segment.encode())
        return Offloaded(**fields)
