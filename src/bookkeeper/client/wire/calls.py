"""What is asked of bookies, and who hears the answers."""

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
"""Hears the outcome of a request: result code, and the response if one came."""

Answer = tuple[int, int, bytes | None, int | None]
"""Outcome of one entry read: entry id, result code, the packaged entry if the code is 0, and the LAC the bookie
knows if it said."""


Row = tuple[tuple[int, ...], Sequence[bytes], int | None]
"""Entry reads of one call that all succeeded, by columns: entry ids, packaged entries, and the LAC that the bookie
knows if it said."""

ROW_FROM = 4
"""Fewer entries than this are cheaper to verify one by one."""


class ReadSink(Protocol):
    """Who hears about reads of entries."""

    __slots__ = ()

    @abstractmethod
    def on_answers(self, call: ReadCall, answers: list[Answer], /) -> None:
        """What one socket read brought for this call (or what failed)."""

    def on_row(self, call: ReadCall, row: Row, /) -> None:
        """The same, where all is good."""
        self.on_answers(call, answers_of(row))


def answers_of(row: Row) -> list[Answer]:
    """The same, one by one."""
    entry_ids, entries, lac = row
    return list(zip(entry_ids, repeat(OK), entries, repeat(lac)))


class ReadCall:
    """Reads of entries that share a bookie, a sink and a deadline. One object for many entries."""

    __slots__ = ("answers", "bookie", "deadline", "entries", "entry_ids", "index", "lac", "patience", "sent", "sink")

    def __init__(self, bookie: BookieId, index: int, sink: ReadSink, deadline: float) -> None:
        self.bookie = bookie
        self.index = index
        """The caller's: which replica this is."""
        self.sink = sink
        self.deadline = deadline
        """From `BookieClient.read_deadline`: a tick of the client's clock."""
        self.sent = 0
        """The tick in which it was handed to a connection."""
        self.patience = 0.0
        """Ticks that it waits when its turn has come."""
        self.answers: list[Answer] = []
        """Failed and unusual responses of the current socket read."""
        self.entry_ids: list[int] = []
        """With `entries` and `lac`, the successful responses of the current socket read."""
        self.entries: list[bytes] = []
        self.lac: int | None = None

    def deliver(self) -> None:
        """Pass the collected responses to the sink."""
        row, answers = (tuple(self.entry_ids), self.entries, self.lac), self.answers
        self.entry_ids, self.entries, self.answers = [], [], []
        if len(row[0]) >= ROW_FROM:
            self.sink.on_row(self, row)
        else:
            answers = answers_of(row) + answers
        if answers:
            self.sink.on_answers(self, answers)


def deliver(calls: Iterable[ReadCall]) -> None:
    """Hand out collected answers. One sink's error is logged, and keeps nothing from the others."""
    for call in calls:
        try:
            call.deliver()
        except Exception:
            log.exception("responses of bookie %s to reads: unexpected error", call.bookie)
