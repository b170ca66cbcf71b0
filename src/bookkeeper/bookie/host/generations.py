"""Detects directories that were rolled back to a snapshot (spec bookie-server §1.4).

Such a directory looks intact, but lacks entries and fences. To detect it, the bookie keeps a *generation* counter. It
writes each new value to the `LABEL` file of every directory, and only then to the metadata store: before serving, every
`ADVANCE_SECONDS` while data changes, and at a clean shutdown. A directory has been rolled back if its generation is
below one that is known to have reached all directories: the store's, or any `Label.settled`. The bookie then handles it
as data loss (`repair`).

A rollback to a snapshot taken since the last increment cannot be detected. Such a snapshot lacks at most the last
`ADVANCE_SECONDS` before a crash, or what was written while the store was unreachable.

The metadata store's copy (`BookieRecords.generation`) is not part of a backup, and a store that is behind the disks
proves nothing.

A copy of a stopped bookie lacks nothing until the data changes. After a run without changes, `"generation"` therefore
returns to its earlier value, and only `"latest"` advances. The labels advance too, so that the directories of
different runs are not mixed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from ...errors import MetadataError, RecordRefused, ServiceUnavailable
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.bookie_records import BookieRecords, Generation
from ...runtime import Runtime
from ...types import BookieId
from .directories import Directories
from .labels import read_labels, write_labels

log = logging.getLogger(__name__)

ADVANCE_SECONDS = 5.0
PUBLISH_ATTEMPTS = 3


class Generations:
    """Detects directories that were rolled back to a snapshot, using a counter kept on disk and in the metadata store.

    At startup, call `rolled_back` and put the affected ledgers in limbo before `advance` erases the evidence.
    """

    def __init__(
        self, runtime: Runtime, driver: MetadataDriver, bookie_id: BookieId, directories: Directories, engine: str
    ) -> None:
        self._runtime = runtime
        self._records = BookieRecords(driver)
        self._bookie_id = bookie_id
        self._directories = directories
        self._engine = engine
        self._thread = runtime.workers("labels")
        self._generation = 0  # the highest in any label or in the store
        self.settled = 0
        """The last generation that has reached all directories."""
        self._unchanged_since: int | None = None  # the oldest generation with the data that this run started with
        self.ran_last = False
        """Whether the stored generation is known to come from a release after 0.2.0."""
        self._failing = False

    async def rolled_back(self) -> list[str]:
        """Find the directories that were rolled back to a snapshot: their generation number is behind the last one
        written to all directories. Blocks. Raises `MetadataError`, `OSError`."""
        labels = read_labels(self._runtime.files, self._directories)
        found = await self._records.generation(self._bookie_id)
        stored = found.value if found else Generation()
        required, latest, self.ran_last = stored.generation, stored.highest, stored.latest is not None
        claims = [(required, list(stored.paths)), *((label.settled, label.paths) for label in labels.values() if label)]
        self.settled, paths = max(claims)
        self._generation = max([self.settled, latest, *(label.generation for label in labels.values() if label)])
        if all(label and required <= label.generation <= latest for label in labels.values()):
            self._unchanged_since = required
        return [
            root
            for root, label in labels.items()
            if (label.generation < self.settled if label else self.settled > 0 and root in paths)
        ]

    def outdate_copies(self) -> None:
        """Note that the data may differ from that of the last clean shutdown."""
        self._unchanged_since = None

    async def advance(self, *, unchanged: bool = False) -> bool:
        """Write the next generation number to every directory and then to the metadata store, so that older snapshots
        can be recognized. Returns False if writing a directory fails. Raises `MetadataError`.

        Pass `unchanged` at a clean shutdown if this run has changed no data.
        """
        self._generation += 1
        generation, files = self._generation, self._runtime.files
        try:
            await self._thread.submit(write_labels, files, self._directories, self._engine, generation, self.settled)
        except OSError as error:
            self._report(error)
            return False
        self.settled = generation
        for attempts_left in reversed(range(PUBLISH_ATTEMPTS)):
            try:
                required = (unchanged and self._unchanged_since) or generation
                await self._records.publish_generation(
                    self._bookie_id, Generation(required, generation, self._directories.all)
                )
                break
            except (ServiceUnavailable, RecordRefused):  # an earlier write may still have been in flight
                if not attempts_left:
                    raise
        self._failing = False
        return True

    async def run(self, state: Callable[[], object]) -> None:
        """Call `advance` every `ADVANCE_SECONDS`, skipping intervals in which the bookie's data did not change.
        `state()` must return a value that changes whenever the data does."""
        covered = None if self._failing else state()
        while True:
            await asyncio.sleep(ADVANCE_SECONDS)
            if (now := state()) == covered:
                continue
            try:
                if await self.advance():
                    covered = now
            except MetadataError as error:
                self._report(error)

    def _report(self, error: Exception) -> None:
        if not self._failing:
            log.warning("cannot record the disks' generation, so a rollback may go unnoticed for now: %s", error)
        self._failing = True

    async def close(self) -> None:
        await self._thread.close()
