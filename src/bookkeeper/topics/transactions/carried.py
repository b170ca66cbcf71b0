"""Carries the aborts of a coordinator's log into its snapshots, so that a restore needs no older segment (spec broker
§10.6).

A snapshot copies the index pages that the log's aborts have changed. A page that its partition has deleted is left
out, so the copies grow only with the retained records.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from ...runtime.concurrency import gather_bounded
from ...streams.catalog.aborted_index import decode_page
from ...streams.formats.transactions import Participant
from ...streams.operations import Streams
from ...streams.transactions.index import Bitmaps, bitmaps_of
from ..catalog import Topics
from ..groups import Change
from .aborts import stream_of

PARTITIONS_AT_ONCE = 16

Row = Sequence[Any]


def hidden_row(partition: Participant, stamps: Sequence[range]) -> list[object]:
    """Encode aborted ranges for a coordinator's log, as the differences between their bounds."""
    bounds = [0, *(at for each in stamps for at in (each.start, each.stop))]
    return [*partition, [high - low for low, high in pairwise(bounds)]]


def aborted_in(change: Change) -> Iterator[tuple[Participant, Bitmaps]]:
    """Yield the aborted records that a change of a coordinator's log names."""
    for *partition, differences in change.get("hidden", ()):
        bounds = [*accumulate(differences)]
        yield Participant(*partition), bitmaps_of(map(range, bounds[::2], bounds[1::2]))
    for *partition, pages in change.get("pages", ()):
        yield Participant(*partition), {number: decode_page(b64decode(data), "a snapshot") for number, data in pages}


class Copies(NamedTuple):
    """The pages that were read for a snapshot, and how many of the recent aborts they cover."""

    pages: list[Row]
    covered: int


class CarriedAborts:
    """The aborts that the next snapshot of one log must include. It must see each change of that log."""

    def __init__(self) -> None:
        self._pages: dict[Participant, list[int]] = {}
        """The page numbers in the latest snapshot."""
        self._recent: list[Row] = []

    def __bool__(self) -> bool:
        return bool(self._pages or self._recent)

    def apply(self, change: Change) -> None:
        if "snapshot" in change:
            self._pages = {Participant(*row[:-1]): [number for number, _ in row[-1]] for row in change.get("pages", ())}
            self._recent = []
        self._recent += change.get("hidden", ())

    async def read(self, namespace: Streams) -> Copies:
        """Read the pages from the indexes, which must have been rebuilt after any restore."""
        covered, catalog = len(self._recent), Topics(namespace)
        wanted = defaultdict(set, {partition: set(numbers) for partition, numbers in self._pages.items()})
        for partition, bitmaps in aborted_in({"hidden": self._recent}):
            wanted[partition].update(bitmaps)

        async def copy(partition: Participant) -> Row:
            stream = await stream_of(namespace, catalog, partition)
            pages = {} if stream is None else await stream.history.decisions.index.export(sorted(wanted[partition]))
            return [*partition, [(number, b64encode(data).decode()) for number, data in pages.items()]]

        return Copies(
            [row for row in await gather_bounded(copy, sorted(wanted), PARTITIONS_AT_ONCE) if row[-1]], covered
        )

    def in_snapshot(self, copies: Copies) -> Change:
        """Return the keys to add to a snapshot, including the aborts since `read` began."""
        return {
            key: rows for key, rows in (("pages", copies.pages), ("hidden", self._recent[copies.covered :])) if rows
        }
