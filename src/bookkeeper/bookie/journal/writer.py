"""Runs the journal's I/O on three threads: for writes, syncs and checkpoints. `Journal` decides what runs when.

Writes overlap syncs: the write thread hands each batch directly to the sync (`force`) thread. With nothing to overlap,
the write thread syncs too, which saves a quarter of the CPU time.

Waking a thread costs as much as the rest of a single add. So if the kernel can sync asynchronously (`BackgroundSync`),
small batches are written directly on the event loop. If such a write stalls, the threads take over for a while.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable

from ...config import ServerConfiguration
from ...runtime import Runtime
from ...runtime.stalls import STALL_SECONDS
from .file import JournalFile
from .format import SealHeader
from .last_mark import LogMark
from .last_synced import LastSynced
from .space import JournalSpace

STALL_BACKOFF_SECONDS = 1.0
"""Small journal writes normally run on the event loop. After a slow one, they use the write thread for this long."""

Completion = Callable[[int | None, BaseException | None], None]
"""Called when a journal write or sync ends, with the file offset reached or an error. Never called synchronously."""


class JournalWriter:
    """Creates, writes and syncs the files of one journal."""

    def __init__(
        self, runtime: Runtime, config: ServerConfiguration, index: int, directory: str, space: JournalSpace
    ) -> None:
        self._space = space
        self._runtime = runtime
        self._files = runtime.files
        self._config = config
        self._directory = directory
        self.write = runtime.workers(f"journal-{index}-write")
        self.force = runtime.workers(f"journal-{index}-force")
        self.trim = runtime.workers(f"journal-{index}-checkpoint")
        self.last_synced = LastSynced(runtime, directory, self.trim)
        self._background = runtime.background_sync()
        self._backoff_until = 0.0

    def create(self, journal_id: int, previous: LogMark) -> JournalFile:
        """Create a journal file. Blocks, so call it on the write thread or at startup. Raises `OSError`."""
        config = self._config
        alignment = config.journalAlignmentSize
        step = config.journalPreAllocSizeMB << 20
        new_file = functools.partial(
            JournalFile,
            self._files,
            self._directory,
            config.journalFormatVersionToWrite,
            SealHeader(journal_id, *previous),
            alignment=alignment,
            step=step - step % alignment,
            drop_cache=config.journalRemoveFromPageCache,
            space=self._space,
        )
        file = self._space.create(new_file)
        try:
            self.last_synced.created(file)
        except BaseException:
            file.close()
            raise
        return file

    def write_and_sync(self, file: JournalFile, pieces: list[bytes], count: int, done: Completion) -> None:
        """Write and sync the `count` records in `pieces`, then call `done`. No other write or sync may be in flight."""
        background, started = self._background, self._runtime.now()
        size = sum(map(len, pieces))
        if background is None or not size or started < self._backoff_until or not file.is_small(size):
            self.write.post(_write_and_sync, (file, pieces, count), done)
            return
        try:
            end = file.write(pieces, count)
        except Exception as error:
            asyncio.get_running_loop().call_soon(done, None, error)
            return
        if self._runtime.now() - started >= STALL_SECONDS:
            self._backoff_until = started + STALL_BACKOFF_SECONDS
        if not file.begin_sync(background, done):
            self.write.post(file.sync, (end,), done)

    def write_then_sync(
        self, file: JournalFile, pieces: list[bytes], count: int, written: Completion, synced: Completion | None
    ) -> None:
        """Write `count` records and call `written`. If `synced` is given, sync the file next and call `synced`."""
        self.write.post(self._write, (file, pieces, count, synced), written)

    def _write(self, file: JournalFile, pieces: list[bytes], count: int, synced: Completion | None) -> int:
        end = file.write(pieces, count)
        if synced is not None:
            self.force.post(file.sync, (end,), synced)
        return end

    def roll(self, file: JournalFile, rolled: Callable[[JournalFile | None, BaseException | None], None]) -> None:
        """Sync and close `file`, create the next file, and call `rolled(new_file, error)`. No I/O may be in flight."""
        self.write.post(self._roll, (file,), rolled)

    def _roll(self, file: JournalFile) -> JournalFile:
        file.sync(file.end)
        file.close()
        return self.create(file.journal_id + 1, LogMark(file.journal_id, file.end))

    async def close(self) -> None:
        """Wait for the I/O in flight and stop the threads."""
        self.last_synced.close()
        for thread in (self.write, self.force, self.trim):
            await thread.close()
        if self._background is not None:
            await self._background.close()


def _write_and_sync(file: JournalFile, pieces: list[bytes], count: int) -> int:
    return file.sync(file.write(pieces, count))
