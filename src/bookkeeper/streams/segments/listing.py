"""Reads and caches a stream's segment list (spec streams §9.2).

Segment metadata nodes are replaced, never updated in place, so they are cached by name. To detect a node replaced under
the same name, each listing includes a count of creations and deletions. If the names added and removed do not account
for that count, or if the stream was recreated, the cache is dropped.

A node can vanish between listing and reading, usually because its segment was completed under another name. The result
would then be inconsistent, so the nodes are listed again.

A node holds one segment or many (see `pages`). A caller may read only the nodes near one segment (see `windows`).
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import Any, Generic, TypeVar

from ...errors import StreamNotFoundError, StreamStateError
from ...metadata.tree import Listing, RecordTree
from ..catalog.pages import count_segments, is_page, page_numbers, segment_records
from ..catalog.paths import LogPaths, completed_name, inprogress_name, names_of_interest_to_a_writer
from ..formats.segment import decode_segment
from .windows import Focus, Listed, Window, around, by_number, extends, index_of, numbers_of

S = TypeVar("S")

MAX_SEGMENTS = 2_000_000
"""The limit per stream. Truncation and queries keep the whole list in memory."""

ZOOKEEPER_SEGMENTS = 30_000
LISTED_BYTES = 35
"""A listing takes 30 bytes per segment, and Java's ZooKeeper client refuses responses over 1 MB by default."""

LISTINGS = 20
"""Attempts to read a list that changes while it is read. Nobody rolls segments that fast."""


def segment_limit() -> int:
    """Return how many segments a stream may grow to."""
    return MAX_SEGMENTS


def paging_threshold(tree: RecordTree) -> int:
    """Return the segment count above which a stream packs the metadata of old segments into shared nodes (pages). The
    threshold is roughly the largest number of segments that Java's client can list."""
    return max(ZOOKEEPER_SEGMENTS, (tree.limits.bytes or 0) // LISTED_BYTES)


@dataclass(frozen=True, slots=True)
class SegmentCodec(Generic[S]):
    """The functions that decode, number and sort segment metadata."""

    decode: Callable[[bytes], S]
    number: Callable[[S], int]
    """Returns 0 for the oldest format, which has no segment numbers."""
    order: Callable[[S], Any]
    """Sort key: by number, and where two have the same, the one in progress first."""
    further: Callable[[S], int] = lambda _: 0
    """Returns how many numbers after its own a merged segment stands for."""

    def last_number(self, segment: S) -> int:
        return self.number(segment) + self.further(segment)

    def cover(self, segments: Sequence[S], numbers: range) -> bool:
        """Return whether these segments stand for exactly these numbers, in order."""
        starts = [*map(self.number, segments), numbers.stop]
        return starts == [numbers.start, *(self.last_number(each) + 1 for each in segments)]


CODEC = SegmentCodec(
    decode_segment,
    number=lambda segment: segment.number,
    order=lambda segment: segment.order,
    further=lambda segment: segment.last_number - segment.number,
)


def _differing(names: set[str], others: Sequence[str]) -> int:
    """Count the names that only one of two listings has."""
    return len(names) + len(others) - 2 * sum(map(names.__contains__, others))


def _has(listing: Listing, name: str) -> bool:
    index = bisect_left(listing.names, name)
    return listing.names[index : index + 1] == (name,)


class _Vanished(Exception):
    """A segment's metadata node was deleted between listing and reading it."""


class SegmentList(Generic[S]):
    """A cache of one stream's segment metadata, validated each time the segments are listed."""

    def __init__(self, tree: RecordTree, paths: LogPaths, codec: SegmentCodec[S]) -> None:
        self._tree = tree
        self._paths = paths
        self._codec = codec
        self._listing: Listing | None = None
        """The listing that the known records belong to."""
        self._known: dict[str, list[S]] = {}
        self._pages: dict[str, tuple[bytes, list[S]]] = {}
        """Decoded pages with their data, so that reading all records again does not decode them again."""
        self.names: tuple[str, ...] = ()
        """The listing of the latest `refresh`."""
        self._numbered: tuple[Sequence[str], list[str] | None, int] = (), None, 0
        """The latest names that a window was taken from, their order by number, and their number of segments."""
        self._updating = asyncio.Lock()
        """Serialises cache updates, because `refresh` and `watch` may run concurrently."""
        self.reads = 0
        """Records that were read so far."""

    def for_writer(self) -> SegmentList[S]:
        """Return a copy of this cache without the newest segments, so that a new writer reads their metadata afresh. A
        rollback of the metadata store can change that metadata in a way that the cache cannot detect."""
        other = SegmentList(self._tree, self._paths, self._codec)
        other._numbered = self._numbered
        other._listing, other._known, other._pages = self._listing, self._known.copy(), self._pages.copy()
        for name in names_of_interest_to_a_writer(self._known):
            del other._known[name]
        return other

    @property
    def listing(self) -> Listing | None:
        """The listing that the cache belongs to, or None while it is being updated."""
        return self._listing

    def created(self, before: Listing | None, name: str, data: bytes) -> None:
        """Cache a segment node that this client has created, to avoid reading it back. `before` is `listing` from
        before the transaction. After a later one nothing is cached, as the name may have been reused by then."""
        if before is not None and before is self._listing and not _has(before, name):
            self._known[name] = [self._codec.decode(data)]

    def completed(self, before: Listing | None, number: int, data: bytes) -> bool:
        """Apply this client's completion of a segment to the cached listing, and return whether that was possible.

        Others' changes since `before` are missing from the result. The next listing counts them, like any others.
        """
        old, new = inprogress_name(number), completed_name(number)
        if before is None or before is not self._listing or not _has(before, old) or _has(before, new):
            return False
        names = [*before.names]
        names.remove(old)
        insort(names, new)
        self._listing = Listing(tuple(names), before.changes + 2, before.parent_id)
        self._known.pop(old, None)
        self._known[new] = [self._codec.decode(data)]
        return True

    async def refresh(
        self, *, interest: Callable[[tuple[str, ...]], list[str]] | None = None, focus: Focus | None = None
    ) -> list[S]:
        """Read the stream's segments, in order. Raises `StreamNotFoundError`, or `StreamStateError` if one is missing.

        - `interest`: a function that picks the metadata nodes to read. The result may then have gaps and is not cached.
        - `focus`: identifies the segment that the caller needs. Segments far from it may then be omitted.
        """
        for attempt in range(LISTINGS):
            listing = None if attempt or focus is None or focus.relist else self._listing
            listing = listing or await self._tree.children(self._paths.segments, fresh=True)
            if listing is None:
                raise StreamNotFoundError(f"there is no stream {self._paths.name}")
            self.names = listing.names
            if interest is not None:
                names = interest(listing.names)
                found = await self._read(names)
                if len(found) == len(names):
                    return list(chain.from_iterable(self._in_order(found).values()))
            else:
                async with self._updating:
                    segments = await self._update(listing, focus)
                if segments is not None:
                    return segments
        raise StreamStateError(f"the segments of stream {self._paths.name} change faster than they can be read")

    async def named(self, focus: Focus | None = None) -> dict[str, list[S]]:
        """Reload the segments and return them in order, grouped by the name of the metadata node that stores them."""
        found, number = await self.refresh(focus=focus), self._codec.number
        if not isinstance(found, Window):
            return self._in_order(self._known)
        wanted = range(number(found[0]), number(found[-1]) + 1)
        return self._in_order({name: some for name, some in self._known.items() if number(some[0]) in wanted})

    async def watch(self, focus: Focus | None = None) -> AsyncGenerator[list[S], None]:
        """Yield the segment list now and after each change. Raises `StreamNotFoundError`, `StreamStateError`."""
        async with aclosing(self._tree.watch_children(self._paths.segments)) as listings:
            async for listing in listings:
                if listing is None:
                    raise StreamNotFoundError(f"there is no stream {self._paths.name} any more")
                async with self._updating:
                    found = await self._update(listing, focus)
                if found is not None:
                    yield found

    async def _update(self, listing: Listing, focus: Focus | None) -> list[S] | None:
        """Load and return the segments in a listing of metadata nodes, or None if a node was deleted meanwhile."""
        self._forget_changed(listing)
        self._listing = None  # until all is read
        found: Listed[S] | None
        try:
            window = None if focus is None else await self._window(listing.names, focus)
            found = window or Listed(await self._whole(listing.names))
            found.listing = listing
        except _Vanished:
            found = None
        self._listing = listing
        return found

    def _forget_changed(self, listing: Listing) -> None:
        last = self._listing
        if last == listing:
            return
        if last is not None and extends(listing, last):  # the usual change, which needs no set of all names
            self._known = {name: some for name, some in self._known.items() if _has(listing, name)}
            return
        names = set(listing.names) if self._known or self._pages else set()
        self._pages = {name: page for name, page in self._pages.items() if name in names}
        if (
            last is None
            or last.parent_id != listing.parent_id
            or _differing(names, last.names) != listing.changes - last.changes
        ):
            self._known.clear()  # a name that both listings have may have been replaced
        for name in [name for name in self._known if name not in names]:
            del self._known[name]

    async def _records(self, names: Sequence[str]) -> dict[str, list[S]]:
        unknown = [name for name in names if name not in self._known]
        found = await self._read(unknown)
        self._known |= found
        if len(found) < len(unknown):
            raise _Vanished
        return {name: self._known[name] for name in names}

    async def _whole(self, names: Sequence[str]) -> list[S]:
        found = list(self._in_order(await self._records(names)).values())
        self._check_gaps(found)
        return list(chain.from_iterable(found))

    async def _window(self, names: Sequence[str], focus: Focus) -> Window[S] | None:
        if names != self._numbered[0]:
            self._numbered = names, by_number(names), count_segments(names)
        _, ordered, total = self._numbered
        if ordered is None:
            return None
        index = (
            index_of(ordered, focus.number) if focus.is_before is None else await self._bisect(ordered, focus.is_before)
        )
        part = around(ordered, index, focus)
        segments = list(chain.from_iterable((await self._records(ordered[part])).values()))
        first, last = numbers_of(ordered[part.start]), numbers_of(ordered[part.stop - 1])
        if not self._codec.cover(segments, range(first.start, last.stop)):
            return None
        return Window(segments, at_start=part.start == 0, at_end=part.stop == len(ordered), total=total)

    async def _bisect(self, ordered: Sequence[str], is_before: Callable[[S], bool]) -> int:
        low, high = 0, len(ordered)
        while high - low > 1:
            middle = (low + high) // 2
            [segments] = (await self._records([ordered[middle]])).values()
            low, high = (middle, high) if is_before(segments[-1]) else (low, middle)
        return high

    async def _read(self, names: list[str]) -> dict[str, list[S]]:
        self.reads += len(names)
        nodes = await self._tree.get_many([self._paths.segment(name) for name in names])
        found = {}
        for name, node in zip(names, nodes, strict=True):
            if node is not None:
                found[name] = await self._page(name, node.data) if is_page(name) else [self._codec.decode(node.data)]
        return found

    async def _page(self, name: str, data: bytes) -> list[S]:
        known = self._pages.get(name)
        if known is not None and known[0] == data:
            return known[1]
        segments = [*map(self._codec.decode, segment_records(name, data))]
        if not self._codec.cover(segments, page_numbers(name)):
            raise StreamStateError(f"stream {self._paths.name}: the segments in page {name} do not match its name")
        self._pages[name] = data, segments
        await asyncio.sleep(0)  # decoding thousands of pages must not stall the event loop
        return segments

    def _in_order(self, records: dict[str, list[S]]) -> dict[str, list[S]]:
        return dict(sorted(records.items(), key=lambda record: self._codec.order(record[1][0])))

    def _check_gaps(self, records: list[list[S]]) -> None:
        number, last = self._codec.number, self._codec.last_number
        spans = [(first, last(segments[-1])) for segments in records if (first := number(segments[0]))]
        for (_, before), (after, _) in pairwise(spans):
            if after - before not in (0, 1):
                raise StreamStateError(f"stream {self._paths.name}: segment {after} follows {before}; some are missing")
