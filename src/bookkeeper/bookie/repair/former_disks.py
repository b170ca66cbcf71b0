"""Copies lost entries from a substituted disk that can be read again (spec bookie-server §1.14).

The substitute has newer entries and fences, so the former disk never comes back into use by itself. It only supplies
entries that the refill cannot get from other bookies. Each is verified by its digest, and the disk is not written.

That completes a closed ledger. An open one stays in limbo unless it provably lacks nothing, which needs all of these:

- The disk has DbLedgerStorage's index beside its logs, so that it lists what the last checkpoint made durable.
- Its failure was the only loss: the journal was replayed whole into the substitute, which has lost nothing since. The
  substitute's `REPLACES` file says so, as a JSON object with `"v": 1`, the former `"path"` and its `"generation"`.
- The disk was not rolled back, records no loss, and does not have the ledger in limbo.
- Every entry that its index lists is stored again.
"""

from __future__ import annotations

import asyncio
import json
import logging
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from typing import NamedTuple

from ...errors import BookKeeperError, CorruptMetadata, CorruptStorageError, FatalBookieError, NoSuchLedger
from ...runtime import Files, Runtime
from ..file_names import LEDGERS, LOCATIONS, REPLACES_FILE, SUBSTITUTE_PREFIX, current, log_name
from ..node import dirty
from ..node.labels import read_label
from ..node.substitutes import have_one_owner
from ..storage.entry_log.directories import list_logs
from ..storage.entry_log.format import location_of
from ..storage.entry_log.reader import LogScan
from ..storage.index import ledger_data
from ..storage.index.locations import LocationIndex
from ..storage.verification import Verifier
from .assignment import end_id
from .repairer import RepairContext
from .restore import Restorer
from .validation import verifier_for

log = logging.getLogger(__name__)

CHECK_SECONDS = 3.0
MAX_PAUSE_SECONDS = 60.0
BATCH_BYTES = 1 << 20
READ_ONLY = {"read_only": True, "must_exist": True}

Entry = tuple[int, int, bytes]


def record_replacement(files: Files, substitute: str, former: str, generation: int) -> None:
    """Record that `substitute` and `former` together hold everything that was acknowledged. Blocks."""
    data = json.dumps({"v": 1, "path": former, "generation": generation}).encode()
    files.write_atomically(f"{current(substitute)}/{REPLACES_FILE}", data)


def forget_replacements(files: Files, roots: Collection[str]) -> None:
    """Undo `record_replacement` for directories that have lost data. Blocks."""
    for root in roots:
        if files.exists(path := f"{current(root)}/{REPLACES_FILE}"):
            files.unlink(path)
            files.fsync_dir(current(root))


class Wanted(NamedTuple):
    """An incomplete ledger."""

    verify: Verifier
    held: Sequence[int]
    closed: bool
    end: int
    """The entries below this id are known to exist."""

    def lacks(self, entry_id: int) -> bool:
        place = bisect_left(self.held, entry_id)
        return entry_id not in self.held[place : place + 1]


class FormerDisk:
    """The configured directory `root`, whose place `substitute` has taken."""

    def __init__(self, runtime: Runtime, context: RepairContext, root: str, substitute: str) -> None:
        self._runtime, self._files = runtime, runtime.files
        self._context, self._storage = context, context.storage
        self._root, self._substitute = root, substitute
        self._thread = runtime.workers("former-disk")
        self._scanned: set[str] = set()  # the logs that a retry skips

    async def run(self, unrestored: Callable[[], Sequence[int]]) -> None:
        """Supply the `unrestored` ledgers whenever there are new ones and the disk responds. Runs until cancelled, and
        then abandons its thread, which may hang. Raises `FatalBookieError`."""
        asked: set[int] = set()
        pause, done = CHECK_SECONDS, True
        while True:
            await asyncio.sleep(pause)
            if not asked.issuperset(ledger_ids := unrestored()):
                asked, done = set(ledger_ids), False
                self._scanned.clear()
            if done or not ledger_ids or not self._context.may_write():
                continue
            try:
                if await self._thread.submit(have_one_owner, self._files, self._root, self._substitute):
                    await self._supply(ledger_ids)
                    done = True
            except FatalBookieError:
                raise
            except (BookKeeperError, OSError) as error:
                log.warning("cannot copy all lost entries from %s, will retry: %s", self._root, error)
                pause = min(2 * pause, MAX_PAUSE_SECONDS)

    async def _supply(self, ledger_ids: Sequence[int]) -> None:
        storage, restorer = self._storage, Restorer(self._storage)
        batches = self._batches(await self._wanted(ledger_ids))
        while (batch := await self._thread.submit(lambda: next(batches, None))) is not None:
            for entry in batch:
                await restorer.store(*entry)
        await storage.flush()
        log.warning("%s can be read again: copied %d lost entries from it", self._root, restorer.restored)
        count = len(storage.directories)
        own = [each for each in ledger_ids if storage.directories[each % count].path == current(self._substitute)]
        unclosed = {ledger_id: wanted for ledger_id, wanted in (await self._wanted(own)).items() if not wanted.closed}
        for ledger_id, closed_at in (await self._thread.submit(self._complete, unclosed)).items():
            if storage.is_limbo(ledger_id):
                storage.set_closed_at(ledger_id, max(closed_at, storage.closed_at(ledger_id)))
                storage.set_limbo(ledger_id, False)

    async def _wanted(self, ledger_ids: Sequence[int]) -> dict[int, Wanted]:
        wanted = {}
        for ledger_id in ledger_ids:
            with suppress(NoSuchLedger, CorruptMetadata):
                metadata = (await self._context.store.read(ledger_id)).value
                held = await self._storage.held_entries(ledger_id)
                wanted[ledger_id] = Wanted(verifier_for(metadata), held, metadata.closed, end_id(metadata))
        return wanted

    # --- on the worker thread ---

    def _batches(self, wanted: Mapping[int, Wanted]) -> Iterator[list[Entry]]:
        """Yield the wanted entries on the disk, including those of the substitutes that it hosted. Raises the first
        `OSError` only at the end, so that one bad sector does not hide the other logs."""
        files, root = self._files, self._root.rstrip("/")
        guests = [f"{root}/{name}" for name in files.listdir(root) if name.startswith(SUBSTITUTE_PREFIX)]
        errors: list[OSError] = []
        for directory in filter(files.is_dir, map(current, (root, *guests))):
            with ExitStack() as stack:
                index = self._open_index(directory, stack)
                for log_id in list_logs(files, directory):
                    try:
                        yield from self._scan(f"{directory}/{log_name(log_id)}", log_id, index, wanted)
                    except OSError as error:
                        errors.append(error)
        if errors:
            raise errors[0]

    def _open_index(self, directory: str, stack: ExitStack) -> LocationIndex | None:
        with suppress(CorruptStorageError):
            if self._files.exists(path := f"{directory}/{LOCATIONS}"):
                return LocationIndex(stack.enter_context(closing(self._runtime.open_key_value(path, READ_ONLY))))
        return None

    def _scan(
        self, path: str, log_id: int, index: LocationIndex | None, wanted: Mapping[int, Wanted]
    ) -> Iterator[list[Entry]]:
        """The logs can also hold a deleted ledger with the same id. The index tells them apart. Without one, only
        ids that are known to exist are taken, and the copy that was written last prevails."""
        if path in self._scanned:
            return
        batch: list[Entry] = []
        start = location_of(log_id, 0)
        with suppress(CorruptStorageError), self._files.open(path) as file:
            scan = LogScan(file, log_id)
            for record in scan.synced_records():  # the journal had the others
                ledger_id, entry_id = record.ledger_id, record.entry_id
                if (
                    (ledger := wanted.get(ledger_id))
                    and 0 <= entry_id <= self._storage.max_entry_id
                    and ledger.lacks(entry_id)
                    and (index.get(ledger_id, entry_id) == record.location if index else entry_id < ledger.end)
                    and ledger.verify(entry_id, entry := scan.entry(record)) is None
                ):
                    batch.append((ledger_id, entry_id, entry))
                if record.location - start > BATCH_BYTES:
                    yield batch
                    batch, start = [], record.location
        yield batch
        self._scanned.add(path)

    def _complete(self, unclosed: Mapping[int, Wanted]) -> dict[int, int]:
        """Return the ledgers that provably lack no entry, each with the `closed_at` that the disk noted."""
        path, found = current(self._root), {}
        has_index = all(self._files.exists(f"{path}/{name}") for name in (LEDGERS, LOCATIONS))
        if not (unclosed and has_index and self._is_as_left()):
            return {}
        try:
            with (
                closing(self._runtime.open_key_value(f"{path}/{LEDGERS}", READ_ONLY)) as ledgers,
                closing(self._runtime.open_key_value(f"{path}/{LOCATIONS}", READ_ONLY)) as locations,
            ):
                for ledger_id, wanted in unclosed.items():
                    stored = ledgers.get(ledger_data.ledger_key(ledger_id))
                    data = ledger_data.decode(stored) if stored else ledger_data.LedgerData()
                    listed = (entry_id for entry_id, _ in LocationIndex(locations).places(ledger_id, 0))
                    if not data.limbo and not any(map(wanted.lacks, listed)):
                        found[ledger_id] = data.closed_at
        except CorruptStorageError as error:
            log.warning("the index in %s is damaged, so its open ledgers stay in limbo: %s", path, error)
            return {}
        return found

    def _is_as_left(self) -> bool:
        """Whether the disk is the one that the substitute replaced, in the state in which it failed."""
        files = self._files
        label, own = read_label(files, self._root), read_label(files, self._substitute)
        if label is None or own is None or label.places != own.places or dirty.may_be_lost(files, [self._root]):
            return False
        try:
            record = json.loads(files.read_bytes(f"{current(self._substitute)}/{REPLACES_FILE}"))
            return bool(record["v"] == 1 and record["path"] == self._root and label.generation >= record["generation"])
        except (FileNotFoundError, ValueError, KeyError, TypeError):
            return False
