"""Scans the index to find which ledgers still have entries in an entry log. This is needed when the log's own list of
ledgers (its ledgers map) cannot be trusted (spec bookie-storage §9.1).

Such logs were written by Java or an earlier release, or are damaged. One scan of the index serves all of them. Its
result stays valid, because no new index entry (pointer) ever refers to a closed log:

- A sealed log whose ledgers map lists every ledger that points into it gets the map's checksum in its header.
- For any other log, the list of ledgers is cached, so that `LogPointers.count` need scan only those ledgers.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice

from ....errors import CorruptStorageError
from ....runtime import Workers
from ..entry_log.format import log_of
from ..index.api import StorageIndex
from ..packing import CHUNK
from ..partition import Partition

log = logging.getLogger(__name__)

WALK_STEP = 16_384
"""The number of index entries that one worker job reads when searching the index for references to entry logs.

The scan is split so that no iterator stays open between jobs, and shutdown waits for one job only.
"""

LEDGER_COST = 32
"""Seeking to a ledger in the index counts as this many entries towards `WALK_STEP`."""


class _Walk:
    """A resumable scan of the index entries of `ledger_ids`. It counts how many in total point into `log_ids`."""

    def __init__(self, index: StorageIndex, ledger_ids: Iterable[int], log_ids: Iterable[int]) -> None:
        self.ledgers = {log_id: array("q") for log_id in log_ids}
        """Maps each entry log id to the ledgers that the scan has found to have live entries in that log."""
        self.pointers = 0
        self._index = index
        self._left = array("q", ledger_ids)
        self._next_entry = 0

    def step(self, give_way: Callable[[], None]) -> bool:
        """Advance the scan by about `WALK_STEP` index entries. Blocks. Returns False when the scan is complete."""
        done = rested = 0
        while self._left and done < WALK_STEP:
            ledger_id = self._left[-1]
            places = list(islice(self._index.places(ledger_id, self._next_entry), CHUNK + 1))
            for _, location in places[:CHUNK]:
                if (found := self.ledgers.get(log_of(location))) is not None:
                    self.pointers += 1
                    if not found or found[-1] != ledger_id:
                        found.append(ledger_id)
            self._next_entry = places[CHUNK][0] if len(places) > CHUNK else 0
            if not self._next_entry:
                self._left.pop()
            done += LEDGER_COST + len(places)
            if done - rested >= CHUNK:
                rested = done
                give_way()
        return bool(self._left)


class LogPointers:
    """Counts a partition's index entries that point into a given entry log, to verify that the log is unused.

    Its methods raise `IndexDamagedError`, `CorruptStorageError` or `OSError`.
    """

    def __init__(self, directory: Partition, worker: Workers, give_way: Callable[[], None]) -> None:
        self._directory = directory
        self._worker = worker
        self._give_way = give_way
        self._ledgers: dict[int, Sequence[int]] = {}

    def __contains__(self, log_id: int) -> bool:
        """Whether `survey` has cached the list of ledgers that have live entries in this log."""
        return log_id in self._ledgers

    def forget(self, log_id: int) -> None:
        self._ledgers.pop(log_id, None)

    async def count(self, log_id: int, others: Collection[int] = ()) -> int:
        """Count the index entries that point into the closed log `log_id`.

        If this needs a scan of the whole index (`survey`), the same scan also covers the logs in `others`.
        """
        if log_id not in self._ledgers:
            await self.survey([log_id, *others], keep=log_id)
        walk = _Walk(self._directory.locations, self._ledgers[log_id], [log_id])
        while await self._worker.submit(walk.step, self._give_way):
            pass
        return walk.pointers

    async def survey(
        self, log_ids: Collection[int], *, keep: int | None = None, give_up: Callable[[], bool] = lambda: False
    ) -> None:
        """Scan the whole index to find which ledgers have live entries in each of these closed entry logs. Stop early
        if `give_up` returns True.

        If a log's ledgers map lists all those ledgers, the map is marked as verified in the log's header. For any other
        log, and always for log `keep`, the list of ledgers is cached to speed up `count`.
        """
        directory = self._directory
        log.info("%s: checking %d entry logs against the index", directory.path, len(log_ids))
        generation = directory.index_generation
        walk = _Walk(directory.locations, directory.known_ledgers(), log_ids)
        while await self._worker.submit(walk.step, self._give_way):
            if give_up():
                return
        await directory.confirm_index(generation)
        for log_id, ledger_ids in walk.ledgers.items():
            try:
                vouched = await self._worker.submit(directory.vouch_for_map, log_id, ledger_ids)
            except (CorruptStorageError, OSError) as error:
                log.warning("cannot record the check of %s: %s", directory.log_path(log_id), error)
                vouched = False
            if not vouched or log_id == keep:
                self._ledgers[log_id] = ledger_ids
