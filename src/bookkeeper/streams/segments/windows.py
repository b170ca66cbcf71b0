"""Windows: the few consecutive segments of a long stream that an operation needs (spec streams §9.2). No I/O.

A metadata node's name gives its segment numbers, so a listing alone shows the order and the absence of gaps. Streams
that are short, or whose names do not show this, are always read whole.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from ...metadata.tree import Listing
from ..catalog.pages import MERGED, count_numbers, is_page, page_name, page_numbers
from ..catalog.paths import COMPLETED, completed_name, inprogress_name

S = TypeVar("S")

SHORT = 32
"""A list of at most this many records is read whole."""

MARGIN = 3
"""Records on each side of the focus. A writer that reopens needs its last two segments and their predecessor."""

_NAME = re.compile(rf"(?:logrecs|inprogress)_\d{{18}}|logrecs_\d{{18}}_\d{{18}}(?:{MERGED})?_page", re.ASCII)
_LENGTHS = {len(completed_name(1)), len(page_name(1, 1)), len(page_name(1, 1, merged=True))}


@dataclass(frozen=True, slots=True)
class Focus:
    """Specifies the segment around which to load part of a long segment list. The default is the newest segment."""

    number: int = 2**63
    is_before: Callable[[Any], bool] | None = None
    """Instead of `number`: the first segment for which this is false. It must be false for all later ones too."""
    ahead: int = 0
    """Further records to include after the focus."""
    behind: int = 0
    """Further records to include before it."""
    relist: bool = True
    """If False, the caller's previous listing may be used again."""


NEWEST = Focus()
ALL = 2**62
"""As `ahead` or `behind`: up to the end or the start of the list."""


class Listed(list[S]):
    """Segments in order, with the listing that they were read from."""

    listing: Listing | None = None
    """None unless that listing alone determines them."""


class Window(Listed[S]):
    """A contiguous slice of a stream's segment list, used to avoid reading all of a long list."""

    def __init__(self, segments: Iterable[S], *, at_start: bool, at_end: bool, total: int) -> None:
        super().__init__(segments)
        self.at_start = at_start
        self.at_end = at_end
        self.total = total
        """Segments in the whole list."""


def omits_older(segments: Sequence[Any]) -> bool:
    return isinstance(segments, Window) and not segments.at_start


def is_same_list(one: Sequence[Any], other: Sequence[Any]) -> bool:
    """Return whether two segment lists are equal, including any segments that they omit."""
    listings = [each.listing for each in (one, other) if isinstance(each, Window)]
    return one == other and listings[:1] == listings[1:]


def only_appended(before: Sequence[Any], after: Sequence[Any]) -> bool:
    """Return whether a stream's list has changed at most at its end: no completed segment was removed or replaced."""
    old, new = (each.listing if isinstance(each, Listed) else None for each in (before, after))
    return old is not None and new is not None and extends(new, old)


def extends(new: Listing, old: Listing) -> bool:
    """Return whether a listing has an earlier one's completed segments unchanged, and no name was used twice since."""
    if not old.parent_id or old.parent_id != new.parent_id:
        return False
    was_open, is_open = bisect_left(old.names, COMPLETED), bisect_left(new.names, COMPLETED)
    kept, completed = old.names[was_open:], new.names[is_open:]
    changes = len(completed) - len(kept) + len({*old.names[:was_open]} ^ {*new.names[:is_open]})
    return new.changes - old.changes == changes and completed[: len(kept)] == kept


def omits_newer(segments: Sequence[Any]) -> bool:
    return isinstance(segments, Window) and not segments.at_end


def numbers_of(name: str) -> range:
    """Return the segment numbers in a metadata node's name, or an empty range if the name has an older form."""
    if _NAME.fullmatch(name) is None:
        return range(0)
    return page_numbers(name) if is_page(name) else range(number := int(name[-18:]), number + 1)


def by_number(names: Sequence[str]) -> list[str] | None:
    """Reorder alphabetically sorted segment node names by segment number, so that a caller can load only the segments
    it needs. Return None if all should be loaded, because there are few or their numbers are not consecutive."""
    in_progress = bisect_left(names, COMPLETED)
    completed = names[in_progress:]
    if len(completed) <= SHORT or in_progress >= MARGIN or not _LENGTHS.issuperset(map(len, completed)):
        return None
    first, last = numbers_of(completed[0]), numbers_of(completed[-1])
    if not (first and last) or last.stop - first.start != count_numbers(completed):
        return None
    following = [inprogress_name(last.stop + offset) for offset in range(in_progress)]
    return [*completed, *following] if following == [*names[:in_progress]] else None


def index_of(ordered: Sequence[str], number: int) -> int:
    """Bisect sorted metadata node names, and return the index at which segment `number` is or would be stored."""
    return bisect_left(ordered, True, key=lambda name: numbers_of(name).stop > number)


def around(ordered: Sequence[str], index: int, focus: Focus) -> slice:
    """Return the slice of a long segment list to load for a reader of the segment at `index`. A slice that ends near
    the end of the list is extended to include all in-progress segments."""
    start, stop = max(min(index, len(ordered) - 1) - MARGIN - focus.behind, 0), index + 1 + MARGIN + focus.ahead
    return slice(start, stop if stop < len(ordered) - MARGIN else len(ordered))
