"""The callbacks through which connections deliver responses."""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from itertools import repeat
from typing import Protocol

from ...protocol.messages import Response
from ...types import BookieId
from .results import OK

log = logging.getLogger(__name__)

OnReply = Callable[[int, Response | None], None]
"""Receives a request's result code, and the response if the bookie sent one."""

EntryResult = tuple[int, int, bytes | None, int | None]
"""The outcome of one entry read: entry id, result code, the stored entry on success, and the bookie's LAC if sent."""

EntryColumns = tuple[tuple[int, ...], Sequence[bytes], int | None]
"""Several successful entry reads: parallel sequences of entry ids and entries, and the bookie's LAC if sent."""

MIN_BULK_ENTRIES = 4
"""The minimum number of entries to verify in bulk. Fewer are cheaper to verify one by one."""


class ReadSink(Protocol):
    """Receives the outcomes of entry reads. Responses that arrive from the socket together are delivered together."""

    __slots__ = ()

    @abstractmethod
    def on_results(self, call: ReadCall, results: list[EntryResult], /) -> None:
        """Handle successful and failed reads."""

    def on_entries(self, call: ReadCall, columns: EntryColumns, /) -> None:
        """Handle several successful reads. The default calls `on_results`; override it to verify entries in bulk."""
        self.on_results(call, results_of(columns))


def results_of(columns: EntryColumns) -> list[EntryResult]:
    entry_ids, entries, lac = columns
    return list(zip(entry_ids, repeat(OK), entries, repeat(lac)))


class ReadCall:
    """A group of entry reads that are sent to one bookie together, and share a deadline and a `ReadSink`. Times are
    counted in ticks, the connection's periodic timeout checks."""

    __slots__ = ("bookie", "deadline", "entries", "entry_ids", "lac", "results", "sent", "sink", "timeout")

    def __init__(self, bookie: BookieId, sink: ReadSink, deadline: float = 0.0) -> None:
        """Create an empty group of entry reads for one bookie, whose responses go to `sink`. Omit `deadline` if
        `ConnectionPool.read_entries` will set it."""
        self.bookie = bookie
        self.sink = sink
        self.deadline = deadline
        self.sent = 0
        self.timeout = 0.0
        self.results: list[EntryResult] = []
        """Read results that `deliver` has yet to pass to the sink. They are usually failures: most successful reads
        take the fast path through `entries`."""
        self.entry_ids: list[int] = []
        """The ids of the entries that `deliver` has yet to pass to the sink. `entries` is the parallel list of data."""
        self.entries: list[bytes] = []
        self.lac: int | None = None

    def deliver(self) -> None:
        """Pass the collected responses to the sink."""
        columns, results = (tuple(self.entry_ids), self.entries, self.lac), self.results
        self.entry_ids, self.entries, self.results = [], [], []
        if len(columns[0]) >= MIN_BULK_ENTRIES:
            self.sink.on_entries(self, columns)
        else:
            results = results_of(columns) + results
        if results:
            self.sink.on_results(self, results)


def deliver(calls: Iterable[ReadCall]) -> None:
    """Pass each group of read responses to its requester. A requester's error is logged and affects no other."""
    for call in calls:
        try:
            call.deliver()
        except Exception:
            log.exception("responses of bookie %s to reads: unexpected error", call.bookie)
