"""Builds the list of a stream's segments, including those that were offloaded to files. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..formats.segment import SegmentMetadata
    from ..retention.offloaded import Offloaded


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
