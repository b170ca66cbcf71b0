"""Takes a substituted disk back when it works again, and salvages old files (spec bookie-server §1.14).

The disk's old files are outdated: the substitute has newer entries and fences. So they only supply the entries that are
missing, and shrink as they do (`salvage`). Once the disk has worked for `STEADY_SECONDS` and has space, the
substitute's sealed logs are copied to it, and the bookie restarts to move the rest. A disk whose substitute is not
`TEMPORARY` is never written, and is read only if the refill cannot complete some ledgers.

Salvage completes a closed ledger. An open one stays in limbo until it is recovered, unless it provably lacks nothing:

- The old files have DbLedgerStorage's index beside the logs, so that it lists what the last checkpoint made durable.
- Their failure was the only loss: the journal was replayed whole into the substitute, which has lost nothing since. The
  substitute's `REPLACES` file says so, as a JSON object with `"v": 1`, the former `"path"` and its `"generation"`.
- They were not rolled back, record no loss, and do not have the ledger in limbo.
- Every entry that their index lists is stored again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from posixpath import dirname
from typing import NamedTuple

from ...errors import (
    BookKeeperError,
    CorruptMetadata,
    CorruptStorageError,
    FatalBookieError,
    NoLedgerError,
    NoSuchLedger,
)
from ...metadata.api import MetadataDriver
from ...metadata.formats.cookie import Cookie
from ...record_format import RecordFormat
from ...runtime import NO_SPACE, Files, Runtime, Workers
from ...runtime.bad_sectors import has_bad_sector
from ...types import BookieId
from ..file_names import DIRTY_FILE, LEDGERS, LOCATIONS, REPLACES_FILE, TEMPORARY_FILE, VERSION_FILE, current, log_name
from ..host import copying, old_files
from ..host.labels import label_in
from ..host.substitutes import cookie_in, is_temporary
from ..storage.index import fences, ledger_data
from ..storage.index.locations import LocationIndex
from ..storage.storage import LedgerStorage
from .salvage import READ_ONLY, Rules, Salvage, holds

log = logging.getLogger(__name__)

CHECK_SECONDS = 3.0
MAX_PAUSE_SECONDS = 30.0
STEADY_SECONDS = 20.0


class _Replaced(NamedTuple):
    path: str
    generation: int


_REPLACED = RecordFormat(_Replaced, "replaced directory")


def record_replacement(files: Files, substitute: str, former: str, generation: int) -> None:
    """Record that `substitute` and `former` together hold everything that was acknowledged. Blocks."""
    files.write_atomically(f"{current(substitute)}/{REPLACES_FILE}", _REPLACED.encode(_Replaced(former, generation)))


def forget_replacements(files: Files, roots: Collection[str]) -> None:
    """Undo `record_replacement` for directories that have lost data. Blocks."""
    for root in roots:
        if files.exists(path := f"{current(root)}/{REPLACES_FILE}"):
            files.unlink(path)
            files.fsync_dir(current(root))


class Owner(NamedTuple):
    """The bookie whose old files are salvaged."""

    driver: MetadataDriver
    storage: LedgerStorage
    cookie: Cookie
    substitutes: Mapping[str, str]
    in_use: Collection[str]
    generation: int
    """A generation that all directories in use have reached. Only older folders are deleted, so that a directory in use
    is safe even if the settings name it by another path."""


class FormerDisk:
    """The old files in the configured directory `root`, which may be substituted."""

    def __init__(self, runtime: Runtime, owner: Owner, root: str, thread: Workers, rules: Rules) -> None:
        self._runtime, self._files, self._thread = runtime, runtime.files, thread
        self._owner, self._storage = owner, owner.storage
        self._root, self._substitute = root, owner.substitutes.get(root)
        self.salvage = Salvage(runtime, owner.driver, owner.storage, BookieId(owner.cookie.bookie_id), thread, rules)
        self.unread: list[str] = [] if self._substitute else self._with_logs()
        """The folders that may still hold entries. A substituted disk may have more than are known."""

    async def run(self, unrestored: Callable[[], Sequence[int]], take_back: Callable[[str], None]) -> None:
        """Salvage until no old files are left, and call `take_back` when the bookie should restart on this disk. If
        cancelled, it abandons its thread, which may hang. Raises `FatalBookieError`."""
        temporary = self._substitute is not None and is_temporary(self._files, self._substitute)
        writes = temporary or self._substitute is None
        pause, failed_at = CHECK_SECONDS, self._runtime.now()
        while True:
            await asyncio.sleep(pause)
            try:
                if not (writes or unrestored()) or not await self._thread.submit(self._is_present):
                    pause, failed_at = CHECK_SECONDS, self._runtime.now()
                    continue
                pause = min(2 * pause, MAX_PAUSE_SECONDS)
                logs = await self._prepare_move() if temporary else None  # first, because it tests the disk
                try:
                    if not await self.drain(delete=writes) and self._substitute is None:
                        return await self._thread.close()
                except OSError as error:
                    if logs is None or error.errno not in NO_SPACE:  # else the move is the way out
                        raise
                if logs is not None and self._runtime.now() - failed_at >= STEADY_SECONDS:
                    await self._copy_ahead(logs)
                    if not await self._evacuate_unreadable_log():  # the logs that are not sealed remain
                        take_back(self._root)
            except FatalBookieError:
                raise
            except (BookKeeperError, OSError) as error:
                log.warning("cannot finish with the old files in %s, will retry: %s", self._root, error)
                pause, failed_at = min(2 * pause, MAX_PAUSE_SECONDS), self._runtime.now()

    async def drain(self, *, delete: bool, show: Callable[[str], None] = lambda _: None) -> list[str]:
        """Salvage each folder once, and return those that may still hold entries. Raises `BookKeeperError`,
        `OSError`."""
        before = self.salvage.entries
        for folder in await self._thread.submit(self._folders):
            spare = delete and await self._thread.submit(self._is_superseded, folder)
            await self.salvage.drain(folder, delete=spare, show=show)
            await self._end_limbo(folder)
            if spare:
                await self._thread.submit(self._remove_if_drained, folder)
        if count := self.salvage.entries - before:
            log.warning("recovered %d entries from the old files in %s", count, self._root)
        self.unread = await self._thread.submit(self._with_logs)
        return self.unread

    async def _prepare_move(self) -> list[str] | None:
        """Return the logs that can be copied while the bookie serves, or None if the disk has no space yet."""
        assert self._substitute is not None
        if not await self._thread.submit(copying.fits, self._files, self._substitute, self._root):
            return None
        return await self._thread.submit(copying.begin_copy, self._files, self._substitute, self._root)

    async def _copy_ahead(self, names: Sequence[str]) -> None:
        assert self._substitute is not None
        for name in names:
            with suppress(FileNotFoundError):  # garbage collection has deleted it
                await self._storage.restore_rate.take(self._files.stored_size(f"{current(self._substitute)}/{name}"))
                try:
                    await self._thread.submit(copying.copy_ahead, self._files, self._substitute, self._root, name)
                except OSError:
                    if await self._thread.submit(has_bad_sector, self._files, f"{current(self._substitute)}/{name}"):
                        await self._evacuate_unreadable_log()
                    raise

    async def _evacuate_unreadable_log(self) -> bool:
        """Try to get rid of a log whose bad sector prevents the move. Returns whether there was one."""
        assert self._substitute is not None
        log_id = await self._thread.submit(copying.unreadable_log, self._files, self._substitute, self._root)
        collector = self._storage.garbage_collector
        if log_id is None:
            return False
        path = f"{current(self._substitute)}/{log_name(log_id)}"
        log.warning("%s has a bad sector: moving its entries to another log", path)
        for partition in self._storage.directories:
            if collector is not None and partition.log_path(log_id) == path:
                await collector.evacuate(partition, log_id)
        return True

    async def _end_limbo(self, folder: str) -> None:
        """End the limbo of the unclosed ledgers of which `folder` proves that they lack no entry."""
        storage, home = self._storage, current(self._substitute or self._root)
        if not await self._thread.submit(self._is_as_left, folder, home):
            return
        unclosed, count = {}, len(storage.directories)
        for ledger_id in storage.ledgers():
            if storage.directories[ledger_id % count].path == home and storage.is_limbo(ledger_id):
                with suppress(NoSuchLedger, CorruptMetadata, NoLedgerError):
                    if not (await self._owner.driver.ledgers.read(ledger_id)).value.closed:
                        unclosed[ledger_id] = await storage.held_entries(ledger_id)
        await storage.flush()
        for ledger_id, closed_at in (await self._thread.submit(self._complete, folder, unclosed)).items():
            if storage.is_limbo(ledger_id):
                storage.set_closed_at(ledger_id, max(closed_at, storage.closed_at(ledger_id)))
                storage.set_limbo(ledger_id, False)
        await storage.flush()  # before the proof is deleted

    # --- on the disk's thread ---

    def _is_present(self) -> bool:
        substitute = self._substitute
        return substitute is None or old_files.has_returned(self._files, self._root, substitute, self._owner.cookie)

    def _folders(self) -> list[str]:
        owner = self._owner
        return old_files.old_folders(self._files, self._root, owner.substitutes, owner.in_use, owner.cookie)

    def _with_logs(self) -> list[str]:
        try:
            return [folder for folder in self._folders() if old_files.has_logs(self._files, folder)]
        except OSError:
            return [self._root]

    def _is_superseded(self, folder: str) -> bool:
        label = label_in(self._files, folder)
        known = cookie_in(self._files, folder) is not None or not old_files.has_logs(self._files, folder)
        return known and (label is None or label.generation < self._owner.generation)

    def _remove_if_drained(self, folder: str) -> None:
        """Delete a folder without entry logs, except the one by which a substituted disk is recognized."""
        files, parent = self._files, dirname(folder)
        if folder != current(self._root) and not old_files.has_logs(files, folder):
            files.remove_tree(folder)
            if parent != self._root.rstrip("/") and set(files.listdir(parent)) <= {TEMPORARY_FILE}:
                files.remove_tree(parent)
            files.fsync_dir(self._root)

    def _complete(self, folder: str, unclosed: Mapping[int, Sequence[int]]) -> dict[int, int]:
        """Return the ledgers that hold every entry of the folder's index, each with the `closed_at` that it noted."""
        found = {}
        try:
            with (
                closing(self._runtime.open_key_value(f"{folder}/{LEDGERS}", READ_ONLY)) as ledgers,
                closing(self._runtime.open_key_value(f"{folder}/{LOCATIONS}", READ_ONLY)) as locations,
            ):
                packed = fences.load(ledgers)
                for ledger_id, held in unclosed.items():
                    stored = ledgers.get(ledger_data.ledger_key(ledger_id))
                    data = ledger_data.decode(stored) if stored else packed.get(ledger_id) or ledger_data.LedgerData()
                    listed = LocationIndex(locations).places(ledger_id, 0)
                    if not data.limbo and all(holds(held, entry_id) for entry_id, _ in listed):
                        found[ledger_id] = data.closed_at
        except CorruptStorageError as error:
            log.warning("the index in %s is damaged, so its open ledgers stay in limbo: %s", folder, error)
            return {}
        return found

    def _is_as_left(self, folder: str, home: str) -> bool:
        """Whether `folder` has the files that `home` replaced, with their index, in the state in which they failed."""
        files = self._files
        needed = (f"{home}/{REPLACES_FILE}", f"{folder}/{LEDGERS}", f"{folder}/{LOCATIONS}", f"{folder}/{VERSION_FILE}")
        if dirname(folder) != self._root.rstrip("/") or not all(map(files.exists, needed)):
            return False
        label, own = label_in(files, folder), label_in(files, home)
        if label is None or own is None or label.places != own.places or self._root not in label.paths:
            return False
        if files.exists(marker := f"{folder}/{DIRTY_FILE}") and files.read_bytes(marker):
            return False
        replaced = _REPLACED.decode_or_none(files.read_bytes(needed[0]))
        return replaced is not None and replaced.path == self._root and label.generation >= replaced.generation
