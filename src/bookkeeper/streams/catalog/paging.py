"""Keeps the segment list short by merging old segments' metadata records into larger *pages* (spec streams §4.5).

One transaction deletes the records and creates their page, so each segment is listed exactly once at any time. Segment
numbers, ledgers and record positions do not change.

Truncation takes no lock, so it may change a segment's metadata during a merge. Every merge therefore applies the
stream's stored truncation position itself, and commits only if that position is unchanged.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from ...errors import RecordRefused
from ...metadata.tree import Create, Delete, Operation, RecordTree
from ..formats.segment import SegmentMetadata, decode_segment, encode_segment
from ..formats.truncation import marked
from .pages import encode_page, is_merged, page_name
from .paths import COMPLETED, LogPaths
from .truncation_mark import Mark, load_mark

PAGE_SEGMENTS = 500
"""Segments per page, if one transaction holds that many."""

UNPAGED = 50
"""The newest completed segments keep their own records, so that a publisher never reads a page."""

BACKLOG_PER_CALL = 2_000
"""Segments paged per call in addition to those being added. Bounds the delay of one roll or publish."""


def create_page(paths: LogPaths, segments: Sequence[SegmentMetadata]) -> Create:
    first, last = segments[0].number, segments[-1].last_number
    if segments[0].merged is not None:
        [segment] = segments
        name, data = page_name(first, last, merged=True), encode_page([encode_segment(segment)], merged=True)
        return Create(paths.segment(name), data)
    assert [segment.number for segment in segments if segment.completed] == list(range(first, last + 1))
    return Create(paths.segment(page_name(first, last)), encode_page([*map(encode_segment, segments)]))


def create_pages(paths: LogPaths, segments: Sequence[SegmentMetadata]) -> Iterator[Create]:
    """Yield the operations that store consecutive segments in pages. Each merged segment gets its own."""
    for merged, group in groupby(segments, lambda each: each.merged is not None):
        some, size = list(group), 1 if merged else PAGE_SEGMENTS
        for at in range(0, len(some), size):
            yield create_page(paths, some[at : at + size])


async def page_oldest(tree: RecordTree, paths: LogPaths, names: Sequence[str], added: int) -> None:
    """Combine the metadata of a stream's oldest segments into pages, which are nodes that hold many segments each.
    Stops on a conflict with a concurrent truncation, and the next call continues the work."""
    names = names[max((at for at, name in enumerate(names) if is_merged(name)), default=0) :]  # no page spans those
    single = [name for name in names if name.removeprefix(COMPLETED).isdecimal()][:-UNPAGED]
    del single[added + BACKLOG_PER_CALL :]
    while len(single) >= PAGE_SEGMENTS:
        mark = await load_mark(tree, paths)
        records = [paths.segment(name) for name in single[:PAGE_SEGMENTS]]
        segments = [decode_segment(node.data) for node in await tree.get_many(records) if node is not None]
        first = int(single[0].removeprefix(COMPLETED))
        if [each.number for each in segments if each.completed] != list(range(first, first + PAGE_SEGMENTS)):
            return
        try:
            await _move(tree, paths, mark, records, marked(segments, mark.before))
        except RecordRefused:
            return
        del single[:PAGE_SEGMENTS]


async def _move(
    tree: RecordTree, paths: LogPaths, mark: Mark, records: Sequence[str], segments: Sequence[SegmentMetadata]
) -> None:
    move: list[Operation] = [mark.unchanged, *map(Delete, records), create_page(paths, segments)]
    half = len(records) // 2
    if half and not tree.limits.fits(move):
        await _move(tree, paths, mark, records[:half], segments[:half])
        await _move(tree, paths, mark, records[half:], segments[half:])
    else:
        await tree.commit(move)
