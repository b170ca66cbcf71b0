"""Keeps the segment list short by moving the records of old segments into *pages* (`pages`, spec streams §4.5).

One transaction deletes the records and creates their page, so each segment is listed exactly once at any time. Segment
numbers, ledgers and record positions do not change.

Truncation takes no lock, so it may change a segment's record meanwhile. Every move therefore applies the stream's
truncation mark itself, and commits only if the mark is unchanged.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import groupby

from ...errors import RecordRefused, StreamConflictError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Check, Create, Delete, Operation, RecordTree
from ..formats.segment import SegmentMetadata, decode_segment, encode_segment
from ..formats.truncation import marked
from .pages import encode_page, is_merged, page_name
from .paths import COMPLETED, LogPaths, completed_name
from .truncation_mark import Mark, load_mark

PAGE_SEGMENTS = 500
"""Segments per page, if one transaction holds that many."""

UNPAGED = 50
"""The newest completed segments keep their own records, so that a publisher never reads a page."""

BACKLOG_PER_CALL = 2_000
"""Segments paged per call in addition to those being added. Bounds the delay of one roll or publish."""


def create_page(paths: LogPaths, segments: Sequence[SegmentMetadata]) -> Create:
    """Return the operation that stores consecutive completed segments, or one merged segment, as one page.

    A *merged* segment replaces several, and covers their numbers from `number` to `last_number`. For any other segment
    those two are equal.
    """
    first = segments[0].number
    last = segments[-1].last_number
    is_merged_segment = segments[0].merged is not None
    if is_merged_segment:
        assert len(segments) == 1
    else:
        completed_numbers = [segment.number for segment in segments if segment.completed]
        assert completed_numbers == list(range(first, last + 1)), "a page has only completed segments, without gaps"
    name = page_name(first, last, merged=is_merged_segment)
    data = encode_page([encode_segment(segment) for segment in segments], merged=is_merged_segment)
    return Create(paths.segment(name), data)


def create_pages(paths: LogPaths, segments: Sequence[SegmentMetadata]) -> Iterator[Create]:
    """Yield the operations that store consecutive segments in pages. Each merged segment gets its own."""
    for are_merged, group in groupby(segments, lambda segment: segment.merged is not None):
        run = list(group)
        page_size = 1 if are_merged else PAGE_SEGMENTS
        for start in range(0, len(run), page_size):
            yield create_page(paths, run[start : start + page_size])


async def page_oldest(tree: RecordTree, paths: LogPaths, names: Sequence[str], added: int) -> None:
    """Move a stream's oldest segments into pages. Segments that do not fill a page keep their own records.

    - `names`: the names of the stream's segment records, in ascending order.
    - `added`: how many segments the caller is adding. A call moves at most that many plus `BACKLOG_PER_CALL`, so that
      paging keeps up with any caller.

    Stops if other clients keep changing these segments. The next call continues the work.
    """
    max_segments = added + BACKLOG_PER_CALL
    numbers = _pageable_numbers(names)[:max_segments]
    full_pages = len(numbers) // PAGE_SEGMENTS
    for page in range(full_pages):
        first = numbers[page * PAGE_SEGMENTS]
        try:
            was_moved = await transact(tree, partial(_move_into_page, tree, paths, first))
        except (RecordRefused, StreamConflictError):  # the same refusal recurred, or too many races were lost
            return
        if not was_moved:  # `names` is outdated
            return


def _pageable_numbers(names: Sequence[str]) -> list[int]:
    """Return the numbers of the completed segments that have their own record and may be paged, oldest first."""
    numbers: list[int] = []
    for name in names:
        suffix = name.removeprefix(COMPLETED)
        if is_merged(name):
            numbers.clear()  # a page's segments are consecutive, so only those after the last merged one qualify
        elif suffix.isdecimal():  # `logrecs_<number>`, and so neither a page nor a segment in progress
            numbers.append(int(suffix))
    return numbers[:-UNPAGED]  # the newest keep their own records


async def _move_into_page(tree: RecordTree, paths: LogPaths, first: int, tx: TreeTransaction) -> bool:
    """Move `PAGE_SEGMENTS` segments from number `first` on into a page, and return whether that was done.

    Nothing is moved if any of these segments no longer has its own record.

    A truncation first stores its position in the truncation mark, and then flags each segment before that position as
    truncated. The page must not lose these flags, although the commit does not check the segments' versions:

    - If the mark was written before it is read here, this function sets the same flags itself.
    - If the mark is written later, the commit fails, because it checks the mark's version.
    """
    mark = await load_mark(tree, paths)
    numbers = range(first, first + PAGE_SEGMENTS)
    nodes = await tree.get_many([paths.segment(completed_name(number)) for number in numbers])
    segments = [decode_segment(node.data) for node in nodes if node is not None]
    found_numbers = [segment.number for segment in segments if segment.completed]
    if found_numbers != list(numbers):
        return False
    flagged = marked(segments, mark.before)  # copies in which what precedes `before` is flagged as truncated
    await _commit_page(tx, paths, mark, flagged)
    return True


async def _commit_page(tx: TreeTransaction, paths: LogPaths, mark: Mark, segments: Sequence[SegmentMetadata]) -> None:
    """Replace the segments' records with one page, or with smaller pages if the store's transactions are too small.

    Each page is committed at once and on its own, provided that `mark` is unchanged.
    """
    deletions = [Delete(paths.segment(completed_name(segment.number))) for segment in segments]
    operations: list[Operation] = [Check(mark.path, mark.version), *deletions, create_page(paths, segments)]
    is_indivisible = len(segments) == 1
    if is_indivisible or tx.limits.fits(operations):
        tx.include(*operations)
        await tx.flush()  # commits now, and leaves `tx` empty for the next page
        return
    half = len(segments) // 2
    await _commit_page(tx, paths, mark, segments[:half])
    await _commit_page(tx, paths, mark, segments[half:])
