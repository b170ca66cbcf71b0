"""Tells a lasting failure of a partition's requests from a brief one. No I/O. Compiled."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, final

LASTING_SECONDS: Final = 10.0
"""Requests that have failed or waited for this long, without a success, are an outage."""

QUIET_SECONDS: Final = 20.0
"""An outage also ends when no request has been made for this long, because its cause may be gone."""


@final
class Outage:
    """Follows one kind of request. Each call of `started` needs one of `ended`."""

    __slots__ = ("_cause", "_ended_at", "_in_flight", "_now", "_since")

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._in_flight = 0
        self._since = self._ended_at = -math.inf
        self._cause = ""

    def started(self) -> None:
        if not (self._in_flight or self._has_recent_failure()):
            self._since, self._cause = self._now(), ""
        self._in_flight += 1

    def ended(self, error: BaseException | None = None) -> None:
        self._in_flight -= 1
        self._ended_at = self._now()
        if error is None:
            self._since, self._cause = self._ended_at, ""
        else:
            self._cause = self._cause or str(error) or "the request was not completed"

    @contextmanager
    def request(self) -> Iterator[None]:
        """Count a block as one request."""
        self.started()
        try:
            yield
        except BaseException as error:
            self.ended(error)
            raise
        self.ended()

    def _has_recent_failure(self) -> bool:
        return bool(self._cause) and self._now() - self._ended_at < QUIET_SECONDS

    @property
    def cause(self) -> str:
        """The first error of the current outage. Empty if there is no outage."""
        if not (self._in_flight or self._has_recent_failure()):
            return ""
        seconds = (self._now() if self._in_flight else self._ended_at) - self._since
        return (self._cause or "it waits for the bookies or for the stream's lock") * (seconds >= LASTING_SECONDS)
