"""Deletes the files that a table no longer needs.

A file is deleted only if it is provably this table's and no retained version names it. The proof is that an expired
version has named it, or that the job has written it for this table. Versions only grow, and every such file's name has
the version for which it was written. So an unused one of a version up to the committed one can never be committed, even
by a second job. Between listing files and deleting them, the job confirms that the folder still holds its table.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import pairwise

from ..spark.errors import JobError
from .erasure import report_delays
from .plan import LATEST
from .storage.layout import DATA, FEED, METADATA, RECENT, ROWS, STAGING, STATES, version_of
from .table import Edit, Table

PAUSE_SECONDS = 60.0
"""The least pause between two cleanings."""
PAUSE_SHARE = 0.02
"""The pause is also at least this share of the table's history, because a cleaning's cost grows with the history."""
THOROUGH_SECONDS = 3600.0
"""How often a cleaning lists the table's folder and log although no version has expired."""
SWEPT = "_bookkeeper/swept"
"""An empty file with the time of the last sweep that no expiry had caused, so that not every single run makes one."""


class Cleaner:
    """Cleans one table."""

    def __init__(self, table: Table) -> None:
        self._table, self._format, self._thorough_at = table, table.format, -math.inf
        self.delays: tuple[str, ...] = ()
        """What can keep deleted rows for too long, as of the last thorough cleaning."""

    def discard_attempts(self, history: float | None) -> None:
        """Delete the files of failed attempts, so that repeated failures do not fill the storage.

        They could belong to a second job. That only retries if its staged rows vanish, but it could commit the other
        files. So an empty commit first makes that impossible. `history` is the one that the job is about to store.
        """
        table = self._table
        staged = list(filter(table.ownership.owns, self._format.storage.listing(STAGING)))
        self._delete(path for path in staged if path.endswith(ROWS))
        if (newest := max(map(version_of, staged), default=0)) > self._format.version:
            table.rearrange(table.state, least_version=newest + 1)
        if staged:
            self._sweep(set())
            table.drop_staged()
            if table.state.options and history in (None, table.state.options.get("history")):
                self._expire(thorough=False)  # the storage may be too full for a batch

    def clean_if_due(self, now: float, *, last: bool) -> bool:
        """Clean if the last cleaning is long enough ago, or in the job's `last` step. Returns whether it did."""
        binding = self._format.binding  # it outlives a retry, which therefore does not shorten the pause
        history = min(self._format.retention, self._format.usual_retention)
        pause = max(PAUSE_SECONDS, history * PAUSE_SHARE)
        if now < binding.cleaned + pause and not last:
            return False
        binding.cleaned = now
        self.clean(last=last)
        return True

    def clean(self, *, last: bool) -> None:
        """Expire the versions beyond the table's retention, and delete the files that only they named."""
        table = self._table
        table.load()
        table.check_folder()
        if table.rolled_back:
            return
        pause = min(THOROUGH_SECONDS, (table.erase_after or math.inf) / 16)
        thorough = last or time.time() >= self._thorough_at + pause
        if thorough and table.erase_after is not None and self._format.describes_removed_rows():
            table.rearrange(table.state, Edit(erases=True))
        self._expire(thorough=thorough)
        if thorough:
            self._format.expire_log()
            self._delete_claims()
            self._thorough_at, self.delays = time.time(), report_delays(table)

    def _expire(self, *, thorough: bool) -> None:
        table = self._table
        if self._format.deletes_files:
            streamed = table.state.job["mode"] != LATEST and self._format.retention >= 1 and table.erase_after is None
            with self._format.expiring(streamed=streamed) as candidates:
                is_due = thorough and self._is_sweep_due()
                if candidates or is_due:
                    self._sweep(candidates)
                if is_due:
                    self._format.storage.write(SWEPT, b"", durable=False)
        self._delete_states()
        if indexes := self._format.storage.listing(table.indexes.folder).keys():
            self._delete(indexes - set(map(table.indexes.path, table.indexed_files())))
        table.load()

    def _is_sweep_due(self) -> bool:
        age = time.time() - (self._format.storage.info(SWEPT).mtime_ns or 0) / 1e9
        return not 0 <= age < min(THOROUGH_SECONDS, self._format.retention)

    def _sweep(self, candidates: set[str]) -> None:
        if self._format.deletes_files:
            self._table.check_commits()
            self._delete(self._format.unused(candidates.union(*map(self._table.settled, (DATA, FEED, METADATA)))))

    def _delete_states(self) -> None:
        """Delete the states that were replaced before the retention, and the notes that only they named."""
        table, cutoff = self._table, time.time() - self._format.retention
        times = {version_of(path): at for path, at in table.settled(STATES).items()}
        if not (expired := {old for old, new in pairwise(sorted(times)) if times[new] <= cutoff}):
            return
        with suppress(FileNotFoundError, JobError):  # a crash has left it incomplete, and it expires in turn
            states = table.state, table.read_state(oldest := min(times.keys() - expired))
            used = {file.path for state in states for file in (*state.tombstones, *state.pending)}
            self._delete(path for path in table.settled(RECENT).keys() - used if version_of(path) <= oldest)
        self._delete(f"{STATES}/{version}.json" for version in expired)

    def _delete_claims(self) -> None:
        folders = DATA, METADATA, RECENT, STAGING, STATES
        remaining = (path for folder in folders for path in self._format.storage.listing(folder))
        self._delete(self._table.ownership.stale_claims(remaining))

    def _delete(self, paths: Iterable[str]) -> None:
        listed: Collection[str] = list(paths)
        if listed:
            self._format.confirm()
            self._format.storage.delete(listed)
