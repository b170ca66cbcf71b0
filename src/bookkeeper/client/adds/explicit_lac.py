"""Sends a writer's LAC to its bookies when the writer stops appending for a while (spec client §5.10).

Each entry carries the LAC at the time it was sent, so the last entries before a pause would stay invisible to readers.
A WRITE_LAC to the write set of the last confirmed entry makes them visible.

The LAC is sent after `explicitLacInterval` without an append (see `lac_scheduler`), unless an entry in flight already
carries it. Bookies thus get the LAC within about two intervals of the last append. An ack quorum suffices. Failures are
logged and retried with backoff, because only readers need the LAC.
"""

from __future__ import annotations

import asyncio
import logging
from functools import lru_cache, partial

from ...errors import BKError, from_code
from ...protocol.digest import Digest
from ...protocol.messages import V3, Response, WriteLacRequest
from ...quorum.coverage import AckSet
from ...quorum.distribution import Distribution
from ...runtime.api import TimerHandle
from ...runtime.waiting.backoff import Backoff, Pauses
from ..context import ClientContext
from ..wire.results import OK
from .pipeline import AddPipeline

log = logging.getLogger(__name__)

LONGEST_PAUSE = 30.0
"""The maximum backoff in seconds between attempts to send a LAC."""


@lru_cache(maxsize=1)
def _backoff(interval: float) -> Backoff:
    """The backoff for retrying a failed explicit LAC. It is cached, so that a client's writers share one object."""
    return Backoff(first=2 * interval, longest=max(LONGEST_PAUSE, interval))


class ExplicitLac:
    """Sends one writer's explicit LACs, until `stop` is called or the writer's add pipeline stops."""

    def __init__(
        self,
        context: ClientContext,
        ledger_id: int,
        distribution: Distribution,
        digest: Digest,
        master_key: bytes,
        adds: AddPipeline,
    ) -> None:
        self._context = context
        self._ledger_id = ledger_id
        self._distribution = distribution
        self._digest = digest
        self._master_key = master_key
        self._adds = adds
        self._window = adds.window
        self._interval = max(0.0, context.config.explicitLacInterval / 1000)
        self._sent_lac = self._window.lac  # sent, or in flight
        self._pushed = -1  # the last entry pushed at the latest check
        self._seen = (-1, -1)  # the LAC at that check, and the last entry pushed when it was first seen
        self._scheduled = False
        self._timer: TimerHandle | None = None  # the backoff before a retry
        self._acks: AckSet | None = None  # of the one LAC in flight
        self._pauses = Pauses(_backoff(self._interval))
        self._refused = -1  # the LAC that waits for a retry
        self._started = False

    def start(self) -> None:
        """Start sending an explicit LAC whenever appends pause, unless explicit LACs are disabled."""
        if self._interval <= 0:
            return
        self._started = True
        self._adds.sender.on_confirmed = self._confirmed

    def stop(self) -> None:
        """Send no further LACs. Idempotent."""
        self._started = self._scheduled = False
        self._context.lac_scheduler.forget(self)
        self._end_pause()

    def _end_pause(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    @property
    def is_idle(self) -> bool:
        """Whether the writer has no explicit LAC update to send, and none in flight."""
        idle = self._timer is None and self._acks is None and not self._scheduled
        return not self._started or (idle and self._sent_lac >= self._window.lac)

    def progress(self) -> None:
        """Schedule an explicit LAC for the next pause in appends, if the LAC has advanced since it was last sent."""
        if -1 < self._refused < self._window.lac:
            self._refused = -1  # the bookies accept entries again
            self._end_pause()
        idle = self._timer is None and self._acks is None and not self._scheduled
        if idle and self._started and self._window.lac > self._sent_lac:
            self._pushed = self._window.lap
            self._note_lac()
            self._scheduled = True
            self._adds.sender.on_confirmed = None  # not needed until `on_paused`
            self._context.lac_scheduler.schedule(self)

    def _confirmed(self, _entry_ids: range) -> None:
        self.progress()

    def appended(self) -> int:
        """The number of entries that the writer has appended since the previous call; 0 if the writer has stopped."""
        self._note_lac()
        before, self._pushed = self._pushed, self._window.lap
        return self._pushed - before if self._adds.stopped is None else 0

    def on_paused(self) -> None:
        """Send the LAC unless it is already sent or in flight. Called after `explicitLacInterval` without an append."""
        self._scheduled = False
        self._adds.sender.on_confirmed = self._confirmed
        self._send_if_due()

    def _send_if_due(self) -> None:
        self._timer = None
        lac = self._window.lac
        if (
            self._adds.stopped is None
            and not self._context.closed
            and lac > self._sent_lac
            and not self._is_carried(lac)
        ):
            self._send(lac)

    def _is_carried(self, lac: int) -> bool:
        """Whether an entry in flight already carries `lac` to the bookies, which makes an explicit LAC unnecessary."""
        seen, last_pushed = self._seen
        return self._window.lap > self._window.head and lac == seen and self._window.lap > last_pushed

    def _note_lac(self) -> None:
        if self._window.lac != self._seen[0]:
            self._seen = (self._window.lac, self._window.lap)

    def _send(self, lac: int) -> None:
        before, self._sent_lac = self._sent_lac, lac
        self._refused = -1
        ensemble = self._adds.keeper.ensemble
        indexes = self._distribution.write_set(lac)
        body = self._digest.package_lac(self._ledger_id, lac)
        acks = self._acks = AckSet(indexes, self._distribution.ack_quorum)
        for index in indexes:
            request = WriteLacRequest(self._ledger_id, lac, self._master_key, body, version=V3)
            on_reply = partial(self._on_reply, acks, before, index)
            try:
                self._context.bookies.call(ensemble[index], request, None, on_reply)
            except BKError as error:
                asyncio.get_running_loop().call_soon(on_reply, error.code, None)

    def _on_reply(self, acks: AckSet, before: int, index: int, code: int, _response: Response | None) -> None:
        if self._acks is not acks:
            return  # a late response
        if code == OK:
            if acks.complete(index):
                self._acks = None
                self._pauses.reset()
                self.progress()
        elif acks.fail(index, code):
            self._acks = None
            self._failed(before, code)

    def _failed(self, before: int, code: int) -> None:
        if self._adds.stopped is not None or self._context.closed:
            return
        if not self._pauses.failures:
            log.warning(
                "ledger %d: sending explicit LAC %d failed: %s; retrying",
                self._ledger_id,
                self._sent_lac,
                from_code(code),
            )
        self._refused, self._sent_lac = self._sent_lac, before
        if self._started:
            self._timer = self._context.runtime.call_later(self._pauses.next(), self._send_if_due)
