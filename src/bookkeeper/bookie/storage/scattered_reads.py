"""Serves random (non-sequential) entry reads in batches, without read-ahead.

For a random reader, read-ahead would fetch entries that it never uses, and evict entries that others need.

The main cost of such a read is the handoff to a reader thread. So reads that arrive in the same loop iteration, or
while all threads are busy, share one job with one index lookup. Several jobs run concurrently, because a disk serves
reads in parallel.

Results go into the read cache unless a flush or deletion during the read may have made them stale (`Caches.epoch`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from ...errors import CorruptStorageError
from ...runtime import Workers
from .caches import Caches
from .entry_log import format as fmt
from .entry_log.reader import SINGLE_READ, read_record, read_small_record
from .index.api import IndexDamagedError
from .log_reader import LogReader, Opened

ENTRIES_AT_ONCE = 16
"""The most entries in one job for a reader thread. At this size, the thread switch costs less than the reads."""

SMALL_ENTRY = SINGLE_READ - fmt.SIZE_WORD

Found = bytes | None | Exception
"""The result of one read: the entry, None if it is not indexed, or the error from reading it."""

Key = tuple[int, int]
"""A ledger id and an entry id."""


class ScatteredReads:
    """Groups non-sequential entry log reads into jobs for the reader threads. Used on the event loop."""

    def __init__(self, readers: Workers, caches: Caches, logs: LogReader) -> None:
        self._readers = readers
        self._caches = caches
        self._logs = logs
        self._waiting: deque[_Request] = deque()
        self._jobs = 0  # in flight
        self._due = False  # `_begin_jobs` is scheduled

    async def read(self, ledger_id: int, entry_ids: Sequence[int], max_bytes: int) -> list[Found]:
        """Read a ledger's entries from the entry logs. Stops at about `max_bytes`, but reads at least one entry.

        Disk errors are returned in the list instead of being raised.
        """
        loop = asyncio.get_running_loop()
        parts = [entry_ids[at : at + ENTRIES_AT_ONCE] for at in range(0, len(entry_ids), ENTRIES_AT_ONCE)]
        budget = max_bytes // max(1, len(parts))
        requests = [_Request(ledger_id, part, budget, loop.create_future()) for part in parts]
        self._waiting += requests
        if not self._due:
            self._due = True
            loop.call_soon(self._begin_jobs)
        found: list[Found] = []
        try:
            for request in requests:
                part = await request.found
                found += part
                if len(part) < len(request.entry_ids):
                    break  # the size limit was reached
        finally:
            for request in requests:
                request.found.cancel()  # skip the requests that have not started
        return found

    async def read_small(self, keys: Sequence[Key]) -> list[bytes | None]:
        """Read small entries of any ledgers in one job on a reader thread. An entry that is absent, unreadable or
        larger than `SMALL_ENTRY` bytes gives None."""
        if not keys:
            return []
        epoch = self._caches.epoch
        entries, opened = await self._readers.submit(_read_small, self._logs, keys)
        if epoch == self._caches.epoch:
            self._logs.keep_open(opened)
            for (ledger_id, entry_id), entry in zip(keys, entries, strict=True):
                if entry is not None:
                    self._caches.read_cache.put_one(ledger_id, entry_id, entry)
        return entries

    def _begin_jobs(self) -> None:
        """Hand waiting requests to the idle reader threads."""
        self._due = False
        waiting = self._waiting
        while waiting and self._jobs < self._readers.count:
            taken: list[_Request] = []
            count = 0
            while waiting and count + len(waiting[0].entry_ids) <= ENTRIES_AT_ONCE:
                request = waiting.popleft()
                if not request.found.done():
                    taken.append(request)
                    count += len(request.entry_ids)
            if taken:
                self._begin(taken)

    def _begin(self, requests: Sequence[_Request]) -> None:
        self._jobs += 1
        epoch = self._caches.epoch

        def done(outcome: _Outcome | None, error: BaseException | None) -> None:
            self._jobs -= 1
            if outcome is None:
                _fail(requests, error)
            else:
                self._complete(requests, outcome, epoch == self._caches.epoch)
            self._begin_jobs()

        try:
            self._readers.post(read_each, (self._logs, requests), done)
        except RuntimeError as error:  # the threads have stopped; do not leave the requests waiting
            self._jobs -= 1
            _fail(requests, error)

    def _complete(self, requests: Sequence[_Request], outcome: _Outcome, unchanged: bool) -> None:
        if unchanged:  # otherwise a log may have been deleted
            self._logs.keep_open(outcome.opened)
        for request, found in zip(requests, outcome.found, strict=True):
            if unchanged:
                self._cache(request, found)
            if not request.found.done():
                request.found.set_result(found)

    def _cache(self, request: _Request, found: Sequence[Found]) -> None:
        put = self._caches.read_cache.put_one
        for entry_id, entry in zip(request.entry_ids, found, strict=False):
            if isinstance(entry, bytes):
                put(request.ledger_id, entry_id, entry)


class _Request(NamedTuple):
    """A queued read of entries of one ledger. It stops at about `max_bytes`, but reads at least one entry."""

    ledger_id: int
    entry_ids: Sequence[int]
    max_bytes: int
    found: asyncio.Future[list[Found]]


def _fail(requests: Sequence[_Request], error: BaseException | None) -> None:
    failure = error if isinstance(error, Exception) else OSError(f"read aborted: {error!r}")
    for request in requests:
        if not request.found.done():
            request.found.set_result([failure] * len(request.entry_ids))


class _Outcome(NamedTuple):
    found: list[list[Found]]
    opened: Opened
    """The entry logs that a reader thread had to open to serve this batch of reads."""


def read_each(logs: LogReader, requests: Sequence[_Request]) -> _Outcome:
    """Serve a batch of read requests with one index lookup, then one entry log read per entry. Blocks."""
    keys = [(request.ledger_id, entry_id) for request in requests for entry_id in request.entry_ids]
    try:
        locations = iter(logs.locations.get_many(keys))
    except IndexDamagedError as error:
        if len(requests) == 1:
            return _Outcome([[error] * len(keys)], {})
        # A damaged index must fail only its own ledger.
        return _Outcome([read_each(logs, [request]).found[0] for request in requests], {})
    outcome = _Outcome([], {})
    for request in requests:
        places = list(islice(locations, len(request.entry_ids)))
        found: list[Found] = []
        budget = request.max_bytes
        for entry_id, location in zip(request.entry_ids, places, strict=True):
            if found and budget <= 0:
                break
            try:
                entry = _read(logs, outcome.opened, (request.ledger_id, entry_id), location) if location else None
            except (CorruptStorageError, OSError) as error:
                found.append(error)
            else:
                found.append(entry)
                budget -= len(entry or b"")
        outcome.found.append(found)
    return outcome


def _read_small(logs: LogReader, keys: Sequence[Key]) -> tuple[list[bytes | None], Opened]:
    """Read entries of up to `SMALL_ENTRY` bytes, and return them with the entry logs opened. Blocks. A larger, absent
    or unreadable entry gives None, and the caller must read it another way."""
    entries: list[bytes | None] = []
    opened: Opened = {}
    with suppress(CorruptStorageError, OSError):
        for key, location in zip(keys, logs.locations.get_many(keys), strict=True):
            entries.append(read_small_record(logs.open(location, opened).file, location, *key) if location else None)
    return entries + [None] * (len(keys) - len(entries)), opened


def _read(logs: LogReader, opened: Opened, key: Key, location: int) -> bytes | None:
    try:
        log = logs.open(location, opened)
    except FileNotFoundError:  # compaction may have moved the entry since it was looked up
        moved = logs.read({}, *key)
        return None if moved is None else moved.raw[fmt.SIZE_WORD :]
    try:
        return read_record(log.file, location, *key, logs.suspects.add)
    except (CorruptStorageError, OSError):
        logs.suspects.add(fmt.log_of(location))
        raise
