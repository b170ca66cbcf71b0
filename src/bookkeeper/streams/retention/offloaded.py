"""Reads and caches the index of a stream's offloaded segments, which `catalog.offloads` stores (spec streams §18).

A truncation or an overwrite *hides* the earlier copies, whose records stay until their files are deleted.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

from ...errors import (
    StreamConflictError,
    StreamMetadataError,
    StreamNotFoundError,
    Unsupported,
)
from ...metadata.tree import RecordTree
from ..catalog import offloads
from ..catalog.offloads import Offloaded, decode_offloaded
from ..catalog.paths import LogPaths
from ..catalog.truncation_mark import Mark, read_mark
from ..formats.segment import SegmentMetadata, Truncation
from ..formats.truncation import flag_changes
from ..segments import windows
from ..segments.windows import MARGIN, Focus, Window, omits_newer


class OffloadIndex:
    """Reads, caches and extends the index of one stream's offloaded segments."""

    def __init__(self, tree: RecordTree, paths: LogPaths) -> None:
        self._tree = tree
        self._paths = paths
        self._directory = ""
        self._known: dict[int, Offloaded] = {}
        self._listed: tuple[Sequence[str], Sequence[int]] = (), ()

    async def incarnation(self) -> int:
        """Return the stream's unique id, which changes if it is deleted and recreated. Raises `StreamNotFoundError`."""
        root = await self._tree.get(self._paths.root, fresh=True)
        if root is None:
            raise StreamNotFoundError(f"there is no stream {self._paths.name} in {self._paths.namespace}")
        return root.write_id

    async def load(self, within: range | None = None) -> Mapping[int, Offloaded]:
        """Return the offloaded segments that are not fully truncated, by ascending segment number.

        - `within`: return only those with these numbers.

        Raises `StreamNotFoundError`, `StreamMetadataError`.
        """
        numbers = await self.numbers()
        return await self._read(numbers if within is None else [each for each in numbers if each in within])

    @property
    def was_listed(self) -> bool:
        """Whether the last listing found any record."""
        return bool(self._listed[1])

    async def numbers(self) -> Sequence[int]:
        """List the segment numbers in the index in ascending order, including those of hidden copies."""
        directory = self._paths.offload(await self.incarnation())
        if directory != self._directory:
            self._directory, self._known = directory, {}
        listing = await self._tree.children(directory, fresh=True)
        if (names := () if listing is None else listing.names) != self._listed[0]:
            try:
                self._listed = names, sorted(map(int, names))
            except ValueError as error:
                raise StreamMetadataError(f"malformed offload record in {directory}: {error}") from None
        return self._listed[1]

    async def _span(self, numbers: Sequence[int]) -> range:
        """Return the numbers of the retained copies if they are many and consecutive, else an empty range."""
        if len(numbers) <= windows.SHORT:
            return range(0)
        kept = _not_hidden(numbers, await read_mark(self._tree, self._paths))
        if not kept or kept[-1] - kept[0] >= len(kept):
            return range(0)
        return range(kept[0], kept[-1] + 1)

    async def oldest(self, count: int | None) -> tuple[list[Offloaded], bool]:
        """Return at least the oldest `count` retained copies, or with None all, and whether there are no others."""
        if not (numbers := await self.numbers()):
            return [], True
        kept = _not_hidden(numbers, await read_mark(self._tree, self._paths))
        wanted = kept if count is None else kept[: count + 1]  # the first may be truncated whole
        return [*(await self._read(wanted)).values()], len(wanted) == len(kept)

    async def may_have_gaps(self) -> bool:
        """Return whether a segment after the oldest retained copy may have neither a ledger nor a copy."""
        if not (numbers := await self.numbers()) or (mark := await read_mark(self._tree, self._paths)) is None:
            return False
        released = [each for each in _not_hidden(numbers, mark) if each < mark.before.segment]
        return bool(released) and len(released) < mark.before.segment - released[0]

    async def hidden(self, incarnation: int) -> AsyncGenerator[Offloaded, None]:
        """Yield the listed copies that no reader can get any more, newest first."""
        numbers = await self.numbers()
        mark = await read_mark(self._tree, self._paths) if numbers else None
        if mark is None or mark.path != self._paths.truncation(incarnation):
            return
        candidates = [each for each in numbers if each <= max(mark.superseded, mark.discarded.segment)]
        for number in reversed(candidates):
            copy = await self.record(incarnation, number)
            if copy is not None and not _retained([copy], mark):
                yield copy

    async def record(self, incarnation: int, number: int) -> Offloaded | None:
        """Return a segment's index record as it is stored, even if the copy is hidden."""
        node = await self._tree.get(path := offloads.copy_path(self._paths, incarnation, number), fresh=True)
        return None if node is None else decode_offloaded(node.data, path)

    async def _read(self, numbers: Sequence[int]) -> Mapping[int, Offloaded]:
        """Return the retained copies among these, which `numbers` has listed."""
        known = self._known
        paths = {number: f"{self._directory}/{number:018d}" for number in numbers if number not in known}
        for (number, path), node in zip(paths.items(), await self._tree.get_many([*paths.values()]), strict=True):
            if node is not None:
                known[number] = decode_offloaded(node.data, path)
        return await self._retained([known[number] for number in numbers if number in known])

    async def _newest(self, count: int) -> tuple[list[Offloaded], int]:
        """Return at least the newest `count` retained copies, and the number of all."""
        numbers = await self.numbers()
        span = await self._span(numbers)
        oldest = await self._read(span[:1])  # it may be truncated whole
        copies = [*(await self._read(span[max(len(span) - count, 0) :] if span else numbers)).values()]
        return copies, len(span) - 1 + len(oldest) if span else len(copies)

    async def _around(self, live: Sequence[SegmentMetadata], focus: Focus) -> Sequence[SegmentMetadata]:
        """Join the start of a stream's segment list with its copies. If these are many, return only a window around
        `focus`. The result is `live` itself if there is no copy, and otherwise a `Window` unless it has all copies."""
        numbers = await self.numbers() if focus.relist else self._listed[1]
        span = await self._span(numbers)
        if live[0].number - 1 in span and (window := await self._window(live, span, focus)) is not None:
            return window
        return with_copies(live, await self._read(numbers))

    async def _window(
        self, live: Sequence[SegmentMetadata], span: range, focus: Focus
    ) -> Window[SegmentMetadata] | None:
        oldest, newest = live[0].number, live[-1].last_number
        number = min(focus.number, newest)
        if focus.is_before is not None and not focus.is_before(live[0]):
            number = await self._bisect(range(span.start, oldest), focus.is_before)
        number = max(number, span.start)
        first, last = max(min(number - MARGIN - focus.behind, oldest), span.start), number + MARGIN + focus.ahead
        last = newest if last >= oldest else last
        copies = await self._read(range(first, min(last + 1, span.stop)))
        found = with_copies(live if last == newest else (), copies)
        consecutive = all(before.last_number + 1 == after.number for before, after in pairwise(found))
        if not (found and consecutive and found[-1].last_number == last and found[0].number <= first + 1):
            return None
        at_end, total = last == newest and not omits_newer(live), newest + 1 - span.start
        return Window(found, at_start=first == span.start, at_end=at_end, total=total)

    async def _bisect(self, numbers: range, is_before: Callable[[SegmentMetadata], bool]) -> int:
        low, high = numbers.start, numbers.stop
        while low < high:
            middle = (low + high) // 2
            copy = (await self._read([middle])).get(middle)  # None if it is truncated, like all before it
            low, high = (middle + 1, high) if copy is None or is_before(copy.segment) else (low, middle)
        return low

    async def get(self, number: int) -> Offloaded | None:
        """Return the location and summary of a segment's offloaded file, or None if it has none or is truncated
        away."""
        path = offloads.copy_path(self._paths, await self.incarnation(), number)
        node = await self._tree.get(path)
        return None if node is None else (await self._retained([decode_offloaded(node.data, path)])).get(number)

    async def _retained(self, found: list[Offloaded]) -> Mapping[int, Offloaded]:
        return _retained(found, await read_mark(self._tree, self._paths) if found else None)

    async def exists(self, incarnation: int) -> bool:
        """Return whether an offload of this stream has ever begun."""
        return await self._tree.get(self._paths.offload(incarnation), fresh=True) is not None

    async def begin(self, incarnation: int) -> None:
        """Record that the files in the stream's directory may be its own from now on."""
        await offloads.create_index(self._tree, self._paths, incarnation)

    async def add(self, copy: Offloaded, incarnation: int | None = None) -> None:
        """Record the file that a segment was offloaded to. Idempotent.

        A job passes the stream's `incarnation` from when the offload began. It gets `StreamConflictError` if the stream
        has since been recreated, and `SegmentTruncatedError` if the segment is truncated. A restore passes none.

        Also raises `StreamConflictError` if the segment already has a different file, and `StreamNotFoundError`.
        """
        current = await self.incarnation()
        if incarnation is not None and incarnation != current:
            raise StreamConflictError(f"stream {self._paths.name} was deleted and recreated during the offload")
        if await self._tree.get(self._paths.compaction) is not None:
            raise compacted_error(self._paths.name)
        if incarnation is None:
            await offloads.restore_copy(self._tree, self._paths, current, copy)
        else:
            await self.begin(incarnation)
            await offloads.add_copy(self._tree, self._paths, incarnation, copy)

    async def replace(self, copy: Offloaded, incarnation: int) -> None:
        """Let a segment's record name the file that a repair has written."""
        await offloads.replace_copy(self._tree, self._paths, incarnation, copy)

    async def remove(self, incarnation: int, number: int) -> None:
        """Delete the record of a hidden copy whose file is gone. Idempotent."""
        await offloads.remove_copy(self._tree, self._paths, incarnation, number)

    async def clear(self, incarnation: int | None = None) -> None:
        """Delete the index of offloaded segments, but not their files."""
        if incarnation is None:
            incarnation = await self.incarnation()
        await offloads.delete_index(self._tree, self._paths, incarnation)


def _not_hidden(numbers: Sequence[int], mark: Mark | None) -> Sequence[int]:
    """Return the numbers of the copies that a truncation mark retains. The first may be truncated whole."""
    if mark is None:
        return numbers
    return numbers[bisect_left(numbers, max(mark.superseded, mark.discarded.segment)) :]


def _retained(found: list[Offloaded], mark: Mark | None) -> Mapping[int, Offloaded]:
    if mark is not None:
        cut = {old.number: new for old, new in flag_changes([copy.segment for copy in found], mark.discarded)}
        found = [
            replace(copy, segment=cut[copy.segment.number]) if copy.segment.number in cut else copy
            for copy in found
            if copy.segment.number >= mark.superseded
        ]
    return {copy.segment.number: copy for copy in found if copy.segment.truncation is not Truncation.TRUNCATED}


def with_copies(live: Sequence[SegmentMetadata], copies: Mapping[int, Offloaded]) -> Sequence[SegmentMetadata]:
    """Return the segments that a reader can read from a ledger or a file, in order.

    The metadata of an offloaded copy replaces the live segment's, whose truncation status describes only the ledger.
    Load `copies` after `live`: a segment is indexed before it is deleted, so it is then in at least one of the two.
    """
    if not copies:
        return live
    ledgers = {segment.number: segment.stored_ledger_id for segment in live}
    merged = [segment for segment in live if segment.merged is not None]  # only by a race with the first offload
    copied = {
        number: copy.segment
        for number, copy in copies.items()
        if ledgers.get(number, copy.segment.ledger_id) == copy.segment.ledger_id
        and not any(each.number < number <= each.last_number for each in merged)
    }
    others = (segment for segment in live if segment.number not in copied)
    return sorted([*copied.values(), *others], key=lambda segment: segment.order)


def compacted_error(name: str) -> Unsupported:
    """Return the error for an attempt to offload a compacted or merged stream."""
    return Unsupported(
        f"stream {name} cannot be offloaded: it is compacted or merged, which files cannot follow; export it instead"
    )
