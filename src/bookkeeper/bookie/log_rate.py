"""A rate limit for log messages that clients can trigger: `log.addFilter(LogRate())`.

Each format string is logged at most `LINES` times per `WINDOW_SECONDS`. The first message of the next window reports
how many were suppressed. CRITICAL messages always pass.
"""

from __future__ import annotations

import logging

LINES = 10
WINDOW_SECONDS = 10.0

KINDS = 100
"""The maximum number of format strings tracked. They are normally literals, so this only guards against a leak."""


class LogRate(logging.Filter):
    """A logging filter that passes each format string at most `LINES` times per `WINDOW_SECONDS`."""

    def __init__(self) -> None:
        super().__init__()
        self._windows: dict[str, tuple[float, int]] = {}  # format string -> (window start, messages in the window)

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno >= logging.CRITICAL:
            return True
        text = str(record.msg)
        began, lines = self._windows.get(text, (0.0, 0))
        if not began <= record.created < began + WINDOW_SECONDS:
            began, left_out, lines = record.created, max(0, lines - LINES), 0
            if left_out:
                record.msg = f"{text} ({left_out} similar messages suppressed)"
        if text not in self._windows and len(self._windows) >= KINDS:
            self._windows.clear()
        self._windows[text] = (began, lines + 1)
        return lines < LINES
