"""The entry ranges that Spark tasks read from the Parquet files of offloaded segments. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from ...streams.catalog.offloads import Offloaded
from ...streams.formats.visibility import ALL_VISIBLE, Visibility


@dataclass(frozen=True, slots=True)
class ArchivedRange:
    """The entries `first` to `last` of a segment, in its offloaded file."""

    uri: str
    rows: int
    """The number of rows that the whole file must have."""
    first: int
    last: int
    first_slot: int = 0
    """The first record to read in entry `first`."""
    stop_slot: int | None = None
    """The first record to omit in entry `last`; None reads it to the end."""
    bytes: int = 0
    """The estimated payload size."""
    sums: str | None = None
    """The checksums that the file's footer must have."""
    first_txid: int | None = None
    stop_txid: int | None = None
    """The range of transaction ids to keep, where Spark's driver could not seek to it. The stop is exclusive."""
    tag: int | None = None
    """The ledger id that the segment's positions carry if a restored or recreated stream may reuse its number."""
    stream: str = ""
    """The stream's current name. The file has the name at the time of the offload."""
    visibility: Visibility = ALL_VISIBLE

    @classmethod
    def of(
        cls, stream: str, visibility: Visibility, copy: Offloaded, first: int, last: int, slot: int, stop: int | None
    ) -> ArchivedRange:
        """Describe a read of the entries `first` to `last` of an offloaded segment. It starts at record number `slot`
        of the first entry, and ends before record number `stop` of the last entry, if given."""
        size, tag = copy.bytes * (last - first + 1) // copy.entries, copy.segment.tag
        return cls(
            copy.uri, copy.rows, first, last, slot, stop, size, copy.sums, tag=tag, stream=stream, visibility=visibility
        )

    def parts(self, wanted: int) -> list[ArchivedRange]:
        """Split the range into parts of about `wanted` bytes."""
        count = min(max(1, -(-self.bytes // wanted)), self.last - self.first + 1)
        entries = self.last - self.first + 1
        bounds = [self.first + entries * part // count for part in range(count + 1)]
        pieces = [
            replace(self, first=first, last=end - 1, first_slot=0, stop_slot=None, bytes=self.bytes // count)
            for first, end in pairwise(bounds)
        ]
        pieces[0] = replace(pieces[0], first_slot=self.first_slot)
        pieces[-1] = replace(pieces[-1], stop_slot=self.stop_slot)
        return pieces


def pack_archived(ranges: Sequence[ArchivedRange], target: int) -> Iterator[tuple[ArchivedRange, ...]]:
    """Group ranges of offloaded files, in order, into partitions of about `target` bytes, splitting large ones."""
    current: list[ArchivedRange] = []
    size = 0
    for piece in (part for each in ranges for part in each.parts(target)):
        if current and size + piece.bytes > target:
            yield tuple(current)
            current, size = [], 0
        current.append(piece)
        size += piece.bytes
    if current:
        yield tuple(current)
