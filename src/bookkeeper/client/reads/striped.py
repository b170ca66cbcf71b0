"""Reads a range of a striped ledger with one batch request to each of several bookies (spec client §9.7).

The entries with the same id modulo the ensemble size have the same replicas, and form a *column*. Each column has its
own retries and speculation. The columns that go to the same bookie share one request, which names them as a `Stripe`.

A bookie stops at the first entry that it lacks, so positions in its response identify the entries. The result is the
columns interleaved, up to the first entry that is missing. The caller must verify it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from ...errors import from_code
from ...protocol.checked_entries import split_entries
from ...protocol.messages import BatchReadRequest, BatchReadResponse, Response
from ...protocol.stripe import Stripe
from ...quorum.reading import EntryRead
from ...types import BookieId
from ..context import ClientContext
from ..wire.results import CLIENT_CLOSED, DIGEST_MISMATCH, OK
from .fetch import SpeculationPolicy, SpeculationTimer, send_batch_read, slower_replicas

MIN_STRIPED_ENTRIES = 32
"""Fewer entries of a striped ledger are cheaper to read singly."""

MAX_WASTE = 8
"""Entries received after a hole are discarded. Above this many for each usable entry, single reads are cheaper."""


class StripedRead:
    """One read of some or all columns of a range within a fragment."""

    def __init__(
        self,
        context: ClientContext,
        ledger_id: int,
        ensemble: Sequence[BookieId],
        orders: Mapping[int, Sequence[int]],
        entry_ids: range,
        max_size: int,
        on_failure: Callable[[BookieId, int], None] = lambda _bookie, _code: None,
    ) -> None:
        """`orders` maps the remainder of each wanted column to the ensemble indexes to try. `on_failure` is called with
        the bookie and the result code of each failed request."""
        self._context = context
        self._ledger_id = ledger_id
        self._ensemble = ensemble
        self._end = entry_ids.stop
        self._max_size = max_size
        self._on_failure = on_failure
        size = len(ensemble)
        # A column is identified by its first entry id.
        self._states = {first: EntryRead(orders[first % size]) for first in entry_ids[:size] if first % size in orders}
        self._first = min(self._states)
        self._columns: dict[int, list[bytes]] = {first: [] for first in self._states}
        self._result: asyncio.Future[list[bytes]] = asyncio.get_running_loop().create_future()

    async def run(self, speculation: SpeculationPolicy | None = None) -> list[bytes]:
        """Return the leading entries as they are stored, or an empty list if the caller must read them singly. Raises
        `BKError` if no replica can serve the first entry."""
        self._try_next(self._states)
        timer = SpeculationTimer(self._context.runtime, speculation, partial(self._try_next, self._states))
        try:
            return await self._result
        finally:
            timer.cancel()

    def source_of(self, entry_id: int) -> BookieId:
        """Return the bookie that served an entry of the result."""
        index = self._states[self._first + (entry_id - self._first) % len(self._ensemble)].winner
        assert index is not None
        return self._ensemble[index]

    def _try_next(self, columns: Iterable[int]) -> bool:
        """Request each undecided column from its next replica. Returns whether any had an untried replica."""
        by_index: dict[int, list[int]] = {}
        for column in columns:
            if (index := self._states[column].send_next()) is not None:
                by_index.setdefault(index, []).append(column)
        for index, wanted in by_index.items():
            stripe = Stripe.of(len(self._ensemble), wanted)
            count, size = stripe.count(wanted[0], self._end), self._max_size * len(wanted) // len(self._states)
            request = BatchReadRequest(self._ledger_id, wanted[0], 0, count, size, stripe=stripe)
            send_batch_read(
                self._context, self._ensemble[index], request, partial(self._on_reply, index, wanted, count)
            )
        return bool(by_index)

    def _on_reply(self, index: int, columns: list[int], count: int, code: int, response: Response | None) -> None:
        if self._result.done():
            return
        if code != OK or not isinstance(response, BatchReadResponse):
            self._fail(index, columns, code)
        elif not response.striped:
            self._result.set_result([])
        elif entries := split_entries(bytes(response.body), count):
            self._accept(index, columns, entries)
        else:
            self._fail(index, columns, DIGEST_MISMATCH)
        # The result ends at the first column that failed, so later ones need not be decided.
        outcome = next((state.outcome for state in self._states.values() if state.outcome != OK), OK)
        if outcome is not None and not self._result.done():
            self._result.set_result(_interleave(list(self._columns.values())))

    def _accept(self, index: int, columns: list[int], entries: list[bytes]) -> None:
        for position, column in enumerate(columns):
            state = self._states[column]
            if state.succeed(index):
                self._columns[column] = entries[position :: len(columns)]
                if slow := list(slower_replicas(state, self._ensemble, index)):
                    self._context.placement.note_slow(slow)

    def _fail(self, index: int, columns: list[int], code: int) -> None:
        """Move the columns of a failed request to their next replicas. An error is about a request's first entry, so
        only the first column's error is reported. Any other column that fails just shortens the result."""
        self._on_failure(self._ensemble[index], code)
        for column in columns:
            self._states[column].fail(code)
        final = code if code == CLIENT_CLOSED else self._states[self._first].outcome
        if final is None or final == OK:
            self._try_next([column for column in columns if self._states[column].idle])
        else:
            self._result.set_exception(from_code(final, ledger_id=self._ledger_id, entry_id=self._first))


def _interleave(columns: list[list[bytes]]) -> list[bytes]:
    """Take entries from the columns in turn until one runs out. Returns none if holes make batches wasteful."""
    width = len(columns)
    count = min(position + width * len(column) for position, column in enumerate(columns))
    unused = sum(map(len, columns)) - count
    if unused > (width if count < MIN_STRIPED_ENTRIES else count * MAX_WASTE):
        return []
    entries = [b""] * count
    for position, column in enumerate(columns):
        entries[position::width] = column[: len(range(position, count, width))]
    return entries
