"""Rewrites the records of completed segments, for truncation, retention and compaction (spec streams §4.4, §10).

A record is deleted and created again instead of updated, because clients cache records by name. None of these changes
takes the stream's lock. Instead, each that stores a record commits only if the stream's truncation mark is unchanged.
So concurrent changes cannot undo each other. `delete_record` stores nothing, and needs the mark only to exist.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from ...errors import Unsupported
from ...metadata.transactions import TreeTransaction
from ...metadata.tree import Check, Create, Delete, Operation
from ..dlsn import DLSN
from ..formats.segment import SegmentMetadata, Truncation, encode_segment
from ..formats.truncation import marked
from .pages import is_page
from .paging import create_page, create_pages
from .paths import LogPaths
from .truncation_mark import Mark, raise_mark_version, require_unchanged, store_mark

MARKED_AT_ONCE = 500
"""The most records that one transaction flags as truncated, even if the store allows more."""

SegmentsByRecord = Mapping[str, list[SegmentMetadata]]
"""A stream's segments in order, grouped by the name of the record that holds them."""


async def flag_truncated(tx: TreeTransaction, paths: LogPaths, mark: Mark, records: SegmentsByRecord) -> None:
    """Flag the segments before the mark's position as truncated.

    This may take several commits, each of which fails if the mark has changed. The oldest segments go first, so that
    after a crash no readable segment precedes a truncated one.
    """
    mark_check = Check(mark.path, mark.version)
    batch: list[Operation] = []
    for new_record in _flagged_records(paths, records, mark.before):
        replacement: list[Operation] = [Delete(new_record.path), new_record]
        if batch and not _has_room(tx, mark_check, batch, replacement):
            tx.include(mark_check, *batch)
            await tx.flush()  # commits the full batch now
            batch = []
        batch += replacement
    if batch:
        tx.include(mark_check, *batch)  # the last batch is left for the caller's commit


def _has_room(tx: TreeTransaction, mark_check: Check, batch: list[Operation], replacement: list[Operation]) -> bool:
    """Return whether the commit of `batch` can also hold the replacement of one more record."""
    records_in_batch = len(batch) // 2  # each takes a deletion and a creation
    return records_in_batch < MARKED_AT_ONCE and tx.limits.fits([mark_check, *batch, *replacement])


def overwrite(tx: TreeTransaction, paths: LogPaths, mark: Mark, records: SegmentsByRecord, first_new: int) -> None:
    """Truncate all of a stream's segments, in the transaction that appends new ones from number `first_new` on.

    The existing segments must be completed. Raises `Unsupported` if their format cannot be truncated.
    """
    before = DLSN(first_new, 0, 0)
    _require_truncatable(paths, records, before)
    store_mark(tx, mark.overwritten(first_new))
    for new_record in _flagged_records(paths, records, before):
        tx.include(Delete(new_record.path), new_record)


def _require_truncatable(paths: LogPaths, records: SegmentsByRecord, before: DLSN) -> None:
    """Raise `Unsupported` unless a truncation before this position would flag every segment as wholly truncated."""
    for segments in records.values():
        flagged = marked(segments, before)  # returns a segment unchanged if its format is too old to have the flag
        if any(segment.truncation is not Truncation.TRUNCATED for segment in flagged):
            raise Unsupported(f"stream {paths.name} has segments of old writers, which cannot be truncated")


def _flagged_records(paths: LogPaths, records: SegmentsByRecord, before: DLSN) -> Iterator[Create]:
    """Yield the new version of each record that a truncation before this position changes, oldest first."""
    for name, segments in records.items():
        first = segments[0]
        is_beyond_truncation = not first.completed or first.number > before.segment
        if is_beyond_truncation:  # and so are all later records
            return
        flagged = marked(segments, before)  # copies in which what precedes `before` is flagged as truncated
        if flagged == segments:
            continue
        if is_page(name):
            yield create_page(paths, flagged)
        else:
            yield Create(paths.segment(name), encode_segment(flagged[0]))


def delete_record(tx: TreeTransaction, paths: LogPaths, mark: Mark, name: str) -> None:
    """Delete a record of truncated segments whose ledgers are gone.

    The commit fails if the stream is gone, because its mark is then gone too. It also fails if the record is gone,
    because its segments may have moved into a page, from which they must still be deleted.
    """
    mark_exists = Check(mark.path)  # at any version: a deletion cannot undo a later truncation
    tx.include(mark_exists, Delete(paths.segment(name)))


def replace_with_pages(
    tx: TreeTransaction, paths: LogPaths, mark: Mark, old_names: Collection[str], segments: Sequence[SegmentMetadata]
) -> None:
    """Delete segment records, and store consecutive completed segments in pages instead.

    In the new pages, whatever precedes the mark's position is flagged as truncated.
    """
    require_unchanged(tx, mark)  # without this check, the new pages could lack the flags of a later truncation
    for name in old_names:
        tx.include(Delete(paths.segment(name)))
    tx.include(*create_pages(paths, marked(segments, mark.before)))


def replace_with_compacted(
    tx: TreeTransaction, paths: LogPaths, mark: Mark, old_names: Collection[str], segments: Sequence[SegmentMetadata]
) -> None:
    """Delete segment records, and store in pages the segments that compaction has made of them.

    The segments are stored as they are given, with no further truncation. The commit fails if `mark` has changed.
    """
    # A concurrent change that has read the old records would store them again, with the ledgers that compaction has
    # replaced. Every such change checks the mark's version, so raising that makes it fail.
    raise_mark_version(tx, mark)
    for name in old_names:
        tx.include(Delete(paths.segment(name)))
    tx.include(*create_pages(paths, segments))
