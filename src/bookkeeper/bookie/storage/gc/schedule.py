"""Persists the times of the last compactions and of the last search for over-replicated ledgers. The file is
`current/GC_SCHEDULE` in the first ledger directory (spec bookie-storage §2.5).

Otherwise, a bookie that restarts more often than an interval would never do that work. The file is only advice: if it
is missing or damaged, the intervals begin again.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, Protocol

from ....errors import CorruptMetadata
from ....record_format import RecordFormat, Style
from ....runtime import Runtime, Workers

log = logging.getLogger(__name__)

NAME = "GC_SCHEDULE"
_FORMAT = RecordFormat(dict[str, Any], "schedule", Style.LINE)


class Periodic(Protocol):
    last: float
    """When this periodic work last ran, in seconds on the runtime's clock. Its next run is timed from then."""


class Schedule:
    """Persists the time at which each kind of periodic work last ran, so that its interval survives restarts."""

    def __init__(self, runtime: Runtime, directory: str, work: Mapping[str, Periodic]) -> None:
        self._runtime = runtime
        self._path = f"{directory}/{NAME}"
        self._work = work
        self._saved: dict[str, float] = {}

    async def load(self, worker: Workers) -> None:
        try:
            data = await worker.submit(self._runtime.files.read_bytes, self._path)
            with _FORMAT.decoding(data, self._path) as stored:
                ages = {name: (self._runtime.wall_ms() - stored[name]) / 1000 for name in self._work if name in stored}
        except FileNotFoundError:
            return
        except (OSError, CorruptMetadata) as error:
            log.warning("ignoring %s: %r", self._path, error)
            return
        for name, age in ages.items():
            if age >= 0:  # else the clock was set back
                self._work[name].last = self._saved[name] = self._runtime.now() - age

    async def save(self, worker: Workers) -> None:
        """Write the last-run times to the schedule file, if any has changed. A failure is only logged, because garbage
        collection must also run on a full disk."""
        times = {name: work.last for name, work in self._work.items()}
        if times == self._saved:
            return
        offset = self._runtime.wall_ms() - self._runtime.now() * 1000
        data = _FORMAT.encode({name: round(offset + last * 1000) for name, last in times.items()})
        try:
            await worker.submit(self._runtime.files.write_atomically, self._path, data)
        except OSError as error:
            log.warning("cannot write %s: %s", self._path, error)
        else:
            self._saved = times
