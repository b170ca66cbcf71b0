"""Replays the files of one journal directory at startup (spec bookie-storage §4.3).

Replay starts at the last checkpoint's position (the *mark*), and applies every later record in order.

Each file's header names the previous file and its end offset (`format.SealHeader`), so the files form a chain. A
missing file, or one that ends before that offset, is damaged, and the bookie refuses to start. A torn tail found by an
earlier start lies beyond the offset and is ignored. So are files whose creation was interrupted.

After a process crash or a failed sync, replayed records may exist only in the page cache. They are made durable before
the next file is created and before any request is served: by the checkpoint after replay, or else by rewriting them in
place (`UnsyncedRange`, `file.write_again`).

`skipReplayJournalInvalidRecord` skips the rest of a damaged file instead of refusing to start.

The end of the chain is checked against `last_synced`. If it is lost, no later record exists that a refusal could save,
so the bookie starts, and treats it as data loss.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple

from ...errors import CorruptStorageError
from ...runtime import File, Files, Workers
from ...runtime.bad_sectors import read_around
from ..file_names import journal_ids, journal_name, journal_strays
from .format import SECTOR, Header, JournalRecord
from .last_mark import LogMark
from .last_synced import SyncedEnd
from .scan import JournalScan, is_batch_end, read_header

log = logging.getLogger(__name__)

Apply = Callable[[JournalRecord], Awaitable[None] | None]
"""A callback that applies a journal record to the storage. If the write cache is full, it may return an awaitable,
which the caller must await to finish applying the record."""


@dataclass(frozen=True, slots=True)
class JournalSource:
    """A journal file to replay, and the range of offsets to read."""

    journal_id: int
    start: int
    end: int | None
    """The offset at which this file's records end, if the next journal file's header records that offset."""
    last: bool


class UnsyncedRange(NamedTuple):
    """The byte range of a replayed journal file that may not have been synced, and so may be only in the page cache."""

    journal_id: int
    start: int
    end: int


class Damage:
    """The policy for a damaged journal: raise the error, or log it and skip the affected records."""

    def __init__(self, skip_invalid: bool, on_loss: Callable[[], None] | None = None) -> None:
        """`on_loss` is called, on the event loop or a worker thread, before replay continues without some records."""
        self._on_loss = on_loss
        self._skip_invalid = skip_invalid

    def found(self, error: CorruptStorageError) -> None:
        if not self._skip_invalid:
            raise CorruptStorageError(
                f"{error}. Check the journal disk. To skip the damage and copy the lost entries from other bookies, "
                "start once with skipReplayJournalInvalidRecord=true"
            ) from error
        if self._on_loss is not None:
            self._on_loss()
        log.error("%s; skipping the affected records (skipReplayJournalInvalidRecord, or a replaced disk)", error)

    def end_lost(self, problem: str) -> None:
        """Handle the loss of the journal's last records. Without `on_loss`, it counts like any other damage."""
        if self._on_loss is None:
            self.found(CorruptStorageError(problem))
        else:
            self._on_loss()
            log.error("%s: acknowledged writes may be lost; checking all ledgers", problem)


def is_plausible(files: Files, directory: str, mark: LogMark) -> bool:
    """Sanity-check a checkpoint position that has no checksum: `mark` must lie on a batch boundary. Blocks.

    A missing, truncated or unreadable journal file passes this check, because replay reports that damage itself.
    """
    path = f"{directory}/{journal_name(mark.journal_id)}"
    if mark.journal_id == 0 or not files.exists(path):
        return True
    with files.open(path) as file:
        try:
            header = read_header(file)
        except CorruptStorageError:
            return True
        return header is None or mark.offset > file.size() or is_batch_end(file, header, mark.offset)


def plan(files: Files, directory: str, mark: LogMark, damage: Damage) -> list[JournalSource]:
    """List the journal files and their offset ranges to replay from position `mark` on. Blocks.

    A gap in the sequence of files or an unreadable header is reported to `damage`.
    """
    names = files.listdir(directory)
    for name in journal_strays(names):
        log.warning("ignoring %s/%s: not a valid journal file name", directory, name)
    ids = [id_ for id_ in journal_ids(names) if id_ >= mark.journal_id]
    if mark.journal_id > 0 and (not ids or ids[0] != mark.journal_id):
        damage.found(CorruptStorageError(f"recovery log {journal_name(mark.journal_id)} is missing in {directory}"))
    headers: list[tuple[int, Header]] = []
    for id_ in ids:
        with files.open(f"{directory}/{journal_name(id_)}") as file:
            try:
                header = read_header(file)
                if header is not None:
                    headers.append((id_, header))
                elif id_ == mark.journal_id and mark.offset > 0:
                    raise CorruptStorageError(f"{file.path} is empty, but the mark says {mark.offset}")
            except CorruptStorageError as error:
                damage.found(error)
    sources = []
    for position, (id_, _) in enumerate(headers):
        following = headers[position + 1 :]
        seal = following[0][1].seal if following else None
        if seal is not None and seal.previous_id > id_:
            missing = f"{journal_name(following[0][0])} follows {journal_name(seal.previous_id)}, which is missing"
            damage.found(CorruptStorageError(f"{missing} in {directory}"))
        end = seal.previous_end if seal is not None and seal.previous_id == id_ else None
        start = mark.offset if id_ == mark.journal_id else 0
        sources.append(JournalSource(id_, start, end, last=not following))
    return sources


async def replay(
    files: Files,
    worker: Workers,
    directory: str,
    mark: LogMark,
    apply: Apply,
    *,
    synced: SyncedEnd,
    max_entry: int,
    damage: Damage,
    reached: Callable[[LogMark, UnsyncedRange], None],
) -> None:
    """Apply all journal records after the position `mark` in order, reading on `worker`. Calls `reached` with the new
    position after each file.

    For a file without records, that position is offset 0, because the file's header may never have been synced.

    Raises `CorruptStorageError` for damage, `OSError`, and whatever `apply` raises.
    """
    sources = await worker.submit(plan, files, directory, mark, damage)
    if synced.journal_id > (sources[-1].journal_id if sources else 0):
        damage.end_lost(f"the newest journal, {directory}/{journal_name(synced.journal_id)}, is missing or empty")
    for source in sources:
        with files.open(f"{directory}/{journal_name(source.journal_id)}") as file:
            end, unsynced = await _replay_file(file, worker, source, apply, max_entry, damage)
            if source.journal_id == synced.journal_id:
                _check_end(file, unsynced.end, synced, damage)
        reached(LogMark(source.journal_id, max(source.start, end)), unsynced)


def _check_end(file: File, end: int, synced: SyncedEnd, damage: Damage) -> None:
    """Report a loss if the file's intact records, which stop at offset `end`, are not all that it had."""
    if end < synced.offset:
        damage.end_lost(f"{file.path} cannot be read beyond {end}, but was synced up to {synced.offset}")
    elif file.size() < synced.size:
        only_preallocation_is_gone = read_around(file, SECTOR, end).data == bytes(SECTOR)
        if not only_preallocation_is_gone:
            damage.end_lost(f"{file.path} was truncated from {synced.size} to {file.size()} bytes")


async def _replay_file(
    file: File, worker: Workers, source: JournalSource, apply: Apply, max_entry: int, damage: Damage
) -> tuple[int, UnsyncedRange]:
    """Replay one journal file. Returns the offset reached, and the range that may be only in the page cache."""
    count = 0
    try:
        scan = JournalScan(file, source.journal_id, source.start, max_entry=max_entry, end=source.end, last=source.last)
    except CorruptStorageError as error:
        damage.found(error)
        return source.start, UnsyncedRange(source.journal_id, source.start, source.start)
    while True:
        try:
            records = await worker.submit(scan.next_records)
        except CorruptStorageError as error:
            damage.found(error)
            break
        if not records:
            if scan.unreadable:
                damage.end_lost(f"{file.path} cannot be read beyond {scan.position} ({scan.torn})")
            break
        for record in records:
            pause = apply(record)
            if pause is not None:
                await pause
        count += len(records)
    log.info("%s: replayed %d records up to %d", file.path, count, scan.position)
    if scan.torn is not None and not scan.unreadable:
        log.warning(
            "%s: ignoring the incomplete data after offset %d (%s): either an unacknowledged write torn by a "
            "crash, or later damage",
            file.path,
            scan.position,
            scan.torn,
        )
    if scan.skipped:
        log.warning("%s: skipped %d records of unknown kinds", file.path, scan.skipped)
    return scan.position if count else source.start, UnsyncedRange(source.journal_id, scan.synced, scan.position)
