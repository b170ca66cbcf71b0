"""Tracks when a disconnected session may have expired: one session timeout after the server last received a request."""

from __future__ import annotations

from collections.abc import Callable

from .....runtime.api import Runtime, TimerHandle


class SessionDeadline:
    """A timer that calls `on_passed` once a disconnected session may have expired on the server."""

    __slots__ = ("_on_passed", "_runtime", "_timer", "passed")

    def __init__(self, runtime: Runtime, on_passed: Callable[[], None]) -> None:
        self._runtime = runtime
        self._on_passed = on_passed
        self._timer: TimerHandle | None = None
        self.passed = False
        """Whether the deadline has passed, so that the session may have expired."""

    def start(self, time: float) -> None:
        """Start the timer after a disconnection. It fires at `time`, or at once if that has passed."""
        self._timer = self._runtime.call_later(max(0.0, time - self._runtime.now()), self._expire)

    def _expire(self) -> None:
        self._timer = None
        self.passed = True
        self._on_passed()

    def end(self) -> None:
        """Cancel the timer, because the session has reconnected or is known to have expired. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.passed = False
