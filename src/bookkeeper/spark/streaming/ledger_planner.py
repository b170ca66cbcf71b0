"""Plans a streaming query on raw ledgers. A position is a DLSN with segment number 0 and the next entry id to read."""

from __future__ import annotations

from ...client.client import BookKeeper
from ...errors import NoSuchLedgerOnMetadataError
from ...streams.dlsn import DLSN
from ..bounds import ALL
from ..planning import EntryRange, Snapshot, cut, partitioned, snapshot_by_id
from .admission import Backlog, entry_shares
from .changes import report_loss
from .offsets import Offset, Positions
from .partitions import Partition
from .planner import Planner
from .starting import LATEST, RequestedOffsets
from .stream_options import StreamOptions


class LedgerPlanner(Planner):
    """Plans the micro-batches of a streaming query that tails a fixed list of ledgers without fencing them."""

    def __init__(self, client: BookKeeper, options: StreamOptions) -> None:
        super().__init__(client, options)
        self._ledgers: dict[str, Snapshot] = {}

    async def _refresh(self, name: str) -> int:
        """Reload a ledger's state unless it is known to be closed, and return its number of readable entries."""
        ledger = self._ledgers.pop(name, None)
        if ledger is None or not ledger.metadata.closed:
            ledger = await snapshot_by_id(self._client, int(name), self._options.reads)
        self._ledgers[name] = ledger
        return ledger.last + 1

    async def positions(self, wanted: RequestedOffsets) -> Positions:
        found = {}
        for name in self._options.logs:
            entries, at = await self._refresh(name), wanted.of(name)
            found[name] = _position(
                name, entries if at == LATEST else DLSN._make(at).entry if isinstance(at, tuple) else 0
            )
        return found

    async def _resume(self, name: str, start: DLSN) -> tuple[DLSN, DLSN]:
        """Return where reading continues in a ledger, and where the ledger ends now."""
        try:
            end = _position(name, await self._refresh(name))
        except NoSuchLedgerOnMetadataError as error:
            report_loss(self._options, name, f"it no longer exists: {error}")
            return start, start
        if start > end:
            why = f"it ends before entry {start.entry}: the position is wrong, or it was deleted and recreated"
            report_loss(self._options, name, why)
            start = _position(name, 0)
        return start, end

    async def _poll(self, start: Offset) -> tuple[Positions, Positions]:
        starts, ends = {}, {}
        for name, position in start.positions.items():
            starts[name], ends[name] = await self._resume(name, position)
        return starts, ends

    def _count_entries(self, starts: Positions, ends: Positions) -> int:
        return sum(ends[name].entry - start.entry for name, start in starts.items())

    async def _limit(self, starts: Positions, ends: Positions) -> Positions:
        unread = {name: self._ledgers[name] for name, start in starts.items() if start < ends[name]}
        backlogs = {
            name: [Backlog(ends[name].entry - starts[name].entry, ledger.bytes / (ledger.last + 1))]
            for name, ledger in unread.items()
        }
        shares = entry_shares(backlogs, self._options.limits)
        return {name: _position(name, start.entry + shares.get(name, 0)) for name, start in starts.items()}

    async def _partitions(self, starts: Positions, ends: Positions) -> list[Partition]:
        ranges: list[EntryRange] = []
        for name, end in ends.items():
            start = starts[name]
            if name not in self._ledgers or max(start, end).entry > self._ledgers[name].last + 1:
                start, _ = await self._resume(name, start)
            if (ledger := self._ledgers.get(name)) is not None:
                if end.entry > ledger.last + 1:
                    report_loss(self._options, name, f"it ends at entry {ledger.last + 1}, before entry {end.entry}")
                ranges += cut(ledger, ALL.within(start.entry, end.entry - 1))
        return [Partition(each) for each in partitioned(ranges, self._options.reads)]


def _position(ledger: str, entry: int) -> DLSN:
    return DLSN(0, entry, 0).tagged(int(ledger) if entry else None)
