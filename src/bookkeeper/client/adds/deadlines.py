"""Detects adds that a bookie leaves unanswered while answering others, and adds past the quorum timeout.

`AddChannel` detects a bookie that stops responding altogether, but does not track individual adds. Here an add times
out if it is still unanswered one add timeout after the bookie acknowledged a later add. The code calls it *overtaken*.

Time is counted in ticks of a periodic timer that all writers of a client share. Idle writers unsubscribe from it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ...config import ClientConfiguration
from ...runtime.awake import SharedClock

MAX_SWEEP_SECONDS = 1.0
"""The longest interval between checks for timed-out adds, unless `timeoutMonitorIntervalSec` sets the interval."""

IDLE_TICKS = 5
"""The number of timer ticks (normally seconds) without an add after which a writer counts as idle."""


class AddDeadlines:
    """Detects when a writer's adds exceed the timeout for one bookie's response or for reaching the ack quorum."""

    __slots__ = (
        "_history", "_most_history", "_on_tick", "_pushed", "_quiet", "_quorum_ticks", "_timed", "clock", "running",
    )  # fmt: skip

    def __init__(
        self,
        config: ClientConfiguration,
        clock_of: Callable[[float], SharedClock],
        quorum_timeout: float,
        on_tick: Callable[[], None],
    ) -> None:
        """Set up the periodic checks for timed-out adds. `clock_of(interval)` returns a periodic timer. An add has
        `quorum_timeout` seconds to reach its ack quorum; zero or less means no limit."""
        add_timeout = float(config.readTimeout if config.addEntryTimeoutSec is None else config.addEntryTimeoutSec)
        timeouts = [timeout for timeout in (add_timeout, quorum_timeout) if timeout > 0]
        interval = config.timeoutMonitorIntervalSec or min([MAX_SWEEP_SECONDS, *(t / 2 for t in timeouts)])
        self.clock = clock_of(interval)
        self.running = False
        """Whether the periodic checks for timed-out adds are running."""
        self._on_tick = on_tick
        self._quiet = 0  # consecutive ticks without adds
        self._pushed = -1  # the last entry pushed at the latest of them
        self._timed = bool(timeouts)
        self._quorum_ticks = self.clock.ticks(quorum_timeout)
        self._history: list[list[float]] | None = None
        """Snapshots of the `acked` argument of `overtaken_before`, one per tick, reaching back one add timeout. None if
        the add timeout is disabled."""
        if add_timeout > 0:
            self._history = []
            self._most_history = int(self.clock.ticks(add_timeout)) + 1

    def run(self) -> None:
        """Start the periodic checks for timed-out adds, unless both the add and the quorum timeout are disabled."""
        if self._timed and not self.running:
            self.running = True
            self.clock.listen(self._on_tick)

    def stop(self) -> None:
        """Stop calling `on_tick`. Idempotent."""
        if self.running:
            self.running = False
            self.clock.leave(self._on_tick)

    def quiet(self, pushed: int) -> bool:
        """Return whether the writer has sent no entry for `IDLE_TICKS` timer ticks. Call once per tick, with the id of
        the last entry sent."""
        before, self._pushed = self._pushed, pushed
        self._quiet = self._quiet + 1 if pushed == before else 0
        return self._quiet >= IDLE_TICKS

    def in_time(self) -> None:
        """Clear the history used to detect unanswered adds. Call when no add in flight is old enough to time out."""
        if self._history:
            self._history.clear()

    def overtaken_before(self, acked: Sequence[float]) -> list[float] | None:
        """Return a send-time cutoff for each bookie of the ensemble. An unacknowledged add sent before the cutoff has
        timed out, because the bookie acknowledged a later add at least one add timeout ago.

        Call once per timer tick. `acked` holds the send time, in ticks, of each bookie's newest acknowledged add.
        Returns None until the calls span one add timeout.
        """
        history = self._history
        if history is None:
            return None
        history.append(list(acked))
        if len(history) < self._most_history:
            return None
        del history[: -self._most_history]
        # A resend resets an index's time, and then only its newer acknowledgements count.
        return [min(old, new) for old, new in zip(history[0], acked, strict=True)]

    @property
    def quorum_overdue(self) -> float:
        """The latest timer tick whose adds have run out of time to reach their ack quorum."""
        return self.clock.tick - 1 - self._quorum_ticks
