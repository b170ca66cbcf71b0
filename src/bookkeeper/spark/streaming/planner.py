"""Chooses the offsets of a streaming query's micro-batches (spec streams §17.4).

The offsets that Spark passes and the state of the cluster decide everything, so a restarted driver continues as its
predecessor would have. A *source* is one stream or one raw ledger of the query.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from ...client.client import BookKeeper
from ..errors import OptionError
from .offsets import Offset, Positions
from .partitions import Partition
from .starting import LATEST, RequestedOffsets
from .stream_options import StreamOptions


class Planner(ABC):
    """Chooses where each micro-batch ends. The base class for queries on streams and on raw ledgers."""

    def __init__(self, client: BookKeeper, options: StreamOptions) -> None:
        self.target: Positions | None = None
        """Where a query with the trigger AvailableNow ends."""
        self._client = client
        self._options = options
        self._now = client.context.runtime.now
        self._ends: Positions | None = None
        """The end of each stream or ledger when the cluster was last polled for new data."""
        self._next_poll = 0.0
        self._last_batch: float | None = None

    @abstractmethod
    async def positions(self, wanted: RequestedOffsets) -> Positions:
        """Resolve a read's requested offsets to a position per stream or ledger. Raises if a source does not exist."""

    @abstractmethod
    async def _poll(self, start: Offset) -> tuple[Positions, Positions]:
        """Return where reading of each stream or ledger resumes after an offset, and where each ends now."""

    @abstractmethod
    def _count_entries(self, starts: Positions, ends: Positions) -> int:
        """Count the entries between two positions of each stream or ledger."""

    @abstractmethod
    async def _limit(self, starts: Positions, ends: Positions) -> Positions:
        """Return how far a micro-batch may read in each stream or ledger under the `max...PerTrigger` options."""

    @abstractmethod
    async def _partitions(self, starts: Positions, ends: Positions) -> list[Partition]:
        """Split the data between two positions of each stream or ledger into tasks."""

    async def commit(self, reached: Offset) -> None:  # noqa: B027
        """Hook for saving a query's progress as a stream subscriber's position. The base class does nothing."""

    async def check_subscriber(self, reached: Offset) -> None:  # noqa: B027
        """Report a loss if the subscriber has not kept what follows an offset. The base class does nothing."""

    async def check_deletions(self, start: Offset, end: Offset) -> None:  # noqa: B027
        """Report a loss if compaction has removed deletions from a planned batch. The base class does nothing."""

    async def query_offset(self, start: Offset, *, limited: bool) -> Offset:
        """Like `latest_offset`, for a query whose offsets Spark stores."""
        return await self.latest_offset(start, limited=limited)

    async def reported(self, end: Offset) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the JSON of a batch's end and of the latest available offset, as the query's progress shows them."""
        return end.to_json(), (await self.available_offset()).to_json()

    async def _count_records(self, starts: Positions, ends: Positions) -> int:
        """Count the records between two positions of each stream or ledger. An entry of a raw ledger is one record."""
        return self._count_entries(starts, ends)

    async def initial_offset(self) -> Offset:
        """Return where a new query starts."""
        return Offset(self._options.kind, await self.positions(self._options.starting), first=True)

    async def fix_target(self) -> None:
        """Make the query stop at the present end of each stream or ledger, for the trigger AvailableNow."""
        self.target = await self.positions(RequestedOffsets(LATEST))

    async def available_offset(self) -> Offset:
        """Return the end of each stream or ledger, as of the last poll for new data if there was one."""
        return Offset(
            self._options.kind, await self.positions(RequestedOffsets(LATEST)) if self._ends is None else self._ends
        )

    def idle_seconds(self, start: Offset) -> float:
        """Return the time until the next poll if the last one found nothing after an offset, and otherwise 0."""
        return max(self._next_poll - self._now(), 0) if self._ends == start.positions and self.target is None else 0

    async def latest_offset(self, start: Offset, *, limited: bool) -> Offset:
        """Return where the next batch ends, or `start` if none is due. Raises `StreamLossError`."""
        self._check(start)
        now = self._now()
        if self._ends is not None and self.idle_seconds(start):
            starts = ends = self._ends
        else:
            starts, ends = await self._poll(start)
            self._ends, self._next_poll = ends, now + self._options.min_poll
        if self.target is not None:
            ends = {name: min(end, max(starts[name], self.target.get(name, end))) for name, end in ends.items()}
        elif limited and not start.first:
            waited = None if self._last_batch is None else self._now() - self._last_batch
            patience = self._options.patience
            unread = (
                await self._count_records(starts, ends)
                if patience.counts_records
                else self._count_entries(starts, ends)
            )
            if not patience.is_due(unread, waited):
                return start
        added = {name: position for name, position in starts.items() if name not in start.positions}
        end = start.to(await self._limit(starts, ends) if limited else ends, added)
        if end is not start:
            self._last_batch = self._now()
        return end

    async def partitions(self, start: Offset, end: Offset) -> list[Partition]:
        """Return the tasks of a micro-batch. Raises `StreamLossError`."""
        self._check(end)
        starts = start.start_for(end).positions
        return await self._partitions({name: starts[name] for name in end.positions}, end.positions)

    def _check(self, offset: Offset) -> None:
        """Raise `OptionError` if an offset belongs to a query on other streams or ledgers."""
        options, names = self._options, set(offset.positions)
        same = all(map(options.reads_stream, names)) if options.discovers else names == set(options.logs)
        retiring = options.topics is not None and any(map(options.reads_stream, names))
        if offset.kind != options.kind or not (same or (retiring and not options.reads.fail_on_data_loss)):
            retire = ", or run one batch with failOnDataLoss=false to retire the other topics" if retiring else ""
            raise OptionError(
                f"the checkpoint belongs to a query that reads {', '.join(sorted(names))}: use a new checkpoint "
                f"to read {options.topics or options.pattern or ', '.join(options.logs)}{retire}"
            )
