"""Persists a journal's mark (the position at which replay starts), and deletes the journal files before it (spec
bookie-storage §4).

Files are deleted only once every ledger directory has the mark. The marked file and `journalMaxBackups` older ones are
kept; the backups go too when the disk is short of space.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from ...runtime import Files, Workers
from ..file_names import journal_ids, journal_name
from .last_mark import START, LogMark, MarkFiles
from .replay import is_plausible

log = logging.getLogger(__name__)


class Retention:
    """Persists a journal's checkpoint position, and deletes obsolete journal files. I/O runs on the `worker` thread."""

    def __init__(self, files: Files, directory: str, marks: MarkFiles, max_backups: int, worker: Workers) -> None:
        self._files = files
        self._directory = directory
        self._marks = marks
        self._max_backups = max_backups
        self._worker = worker
        self.persisted = START
        """The latest replay start position that has been written to at least one ledger directory. Never decreases."""
        self._everywhere = False  # whether every ledger directory has it

    async def read_mark(self, index: int) -> LogMark:
        """Load the persisted position at which replay of journal `index` starts. Returns `START` (replay everything) if
        it is missing or damaged."""
        self.persisted = await self._worker.submit(self._read_mark, index)
        return self.persisted

    def _read_mark(self, index: int) -> LogMark:
        mark, checked = self._marks.read()
        if checked or is_plausible(self._files, self._directory, mark):
            return mark
        log.error(
            "the log mark of journal %d (offset %d in %s) is damaged, as it is not at a batch boundary: "
            "replaying the journals from the beginning",
            index,
            mark.offset,
            journal_name(mark.journal_id),
        )
        return START

    async def checkpoint_complete(self, mark: LogMark, compact: bool) -> None:
        """Persist `mark`, the journal position where replay starts, once the records before it are flushed. If
        `compact` is true, also delete old journal files.

        The persisted mark never moves back. Calls must not overlap. Raises `OSError`.
        """
        if mark > self.persisted or (mark == self.persisted != START and not self._everywhere):
            self._everywhere = await self._worker.submit(self._marks.write, mark)
            self.persisted = mark
        if compact and self._everywhere:
            await self._worker.submit(self._trim, self.persisted.journal_id, self._max_backups)

    def drop_backups(self) -> None:
        """Delete the journal files that precede the oldest mark (replay start position) saved in any ledger directory.

        Blocks, and may be called on any thread. Raises `OSError`.
        """
        ids = journal_ids(self._files.listdir(self._directory))
        if len(ids) > 1:
            mark = self._marks.lowest()
            with suppress(FileNotFoundError):  # a newer checkpoint has deleted the marked file
                if mark.journal_id in ids[1:] and (
                    mark == self.persisted or is_plausible(self._files, self._directory, mark)
                ):
                    self._trim(mark.journal_id, 0)

    def _trim(self, marked: int, backups: int) -> None:
        old = [id_ for id_ in journal_ids(self._files.listdir(self._directory)) if id_ < marked]
        for id_ in old[: max(0, len(old) - backups)]:
            with suppress(FileNotFoundError):  # `drop_backups` ran concurrently
                self._files.unlink(f"{self._directory}/{journal_name(id_)}")
                log.info("deleted journal %s/%s", self._directory, journal_name(id_))
