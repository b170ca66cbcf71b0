"""Verifies every replica of a range of entries, for scrubs and `verify=all`. Builds on `client.reads.replicas`.

- Each bookie must hold the entries of its write sets. They are fetched from it with batch reads, or with pipelined
  single reads if it lacks those.
- After a short batch, reading resumes at the next entry. After a failed one, entries are read singly, so that one torn
  entry does not condemn the others.
- At the first missing entry, the bookie's entry list is fetched, so that a lost disk does not cost a request per entry.
- A scrub fetches those lists beforehand. An unlisted entry counts as missing, even if the bookie still serves it.
- Replicas with equal digests are equal. Others are read again and compared by content.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from types import MappingProxyType

import google_crc32c
import numpy as np
import numpy.typing as npt

from ..client.client import BookKeeper
from ..client.reads.columns import Bytes, Int64s, PackedRun, take_run
from ..client.reads.replicas import RETRY_SECONDS, Copy, CopyStatus, Problem, Replicas, Reply
from ..client.wire.results import OK
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.availability import Availability
from ..protocol.digest import Digest
from ..quorum.distribution import Distribution
from ..types import BookieId

LIST_STEP = 1 << 20
"""The number of entry ids that are compared at a time with the list of those that a bookie stores."""


@dataclass
class RangeCheck:
    """The result of verifying all replicas of a range of entries."""

    first: int
    last: int
    problems: list[Problem] = field(default_factory=list)
    good_copies: npt.NDArray[np.int16] = field(default_factory=lambda: np.zeros(0, np.int16))
    """The number of good replicas of each entry."""
    good: dict[BookieId, tuple[int, int]] = field(default_factory=dict)
    """The number of good replicas on each bookie, and their payload bytes."""

    def bad_copies(self) -> dict[int, dict[BookieId, None]]:
        """Return, for each entry with a problem, the bookies that lack a good replica."""
        bad: dict[int, dict[BookieId, None]] = {}
        for problem in self.problems:
            bad.setdefault(problem.entry_id, {})[problem.bookie] = None
        return bad


async def check_copies(
    bk: BookKeeper,
    metadata: LedgerMetadata,
    digest: Digest,
    first: int,
    last: int,
    unlisted: Mapping[str, Sequence[tuple[int, int]]] = MappingProxyType({}),
) -> RangeCheck:
    """Verify every replica of the entries `first` to `last` of one fragment, and return the good copies and problems
    found. `unlisted` maps each bookie to the entry ranges that it is already known not to list as stored."""
    replicas = Replicas(bk.context, metadata, digest)
    ids = np.arange(first, last + 1)
    readers = [
        _Copies(
            replicas,
            metadata.ledger_id,
            digest,
            bookie,
            _held(replicas.distribution, index, ids),
            first,
            unlisted.get(str(bookie), ()),
        )
        for index, bookie in enumerate(metadata.ensemble_at(first))
    ]
    async with asyncio.TaskGroup() as group:
        for index, reader in enumerate(readers):
            group.create_task(reader.read(index))
    await _compare(replicas, readers)
    check = RangeCheck(first, last)
    check.good_copies = np.sum([reader.good for reader in readers], axis=0, dtype=np.int16)
    for reader in readers:
        check.problems += reader.problems
        copies, size = check.good.get(reader.bookie, (0, 0))
        check.good[reader.bookie] = (copies + int(reader.good.sum()), size + int(reader.sizes[reader.good].sum()))
    return check


async def unlisted_copies(replicas: Replicas, pieces: Sequence[tuple[int, int]]) -> list[tuple[str, int, int]]:
    """Return the (bookie, first entry, last entry) ranges that bookies should store but do not list as stored.

    Unreachable bookies are skipped; `check_copies` reports them. Gaps are checked twice, because a write to the slowest
    bookie may still be in flight.
    """
    found = await _unlisted_now(replicas, pieces)
    if found:
        await asyncio.sleep(RETRY_SECONDS)
        found = await _unlisted_now(replicas, pieces)
    return found


async def _unlisted_now(replicas: Replicas, pieces: Sequence[tuple[int, int]]) -> list[tuple[str, int, int]]:
    metadata, schedule = replicas.metadata, replicas.distribution
    bookies = list(dict.fromkeys(bookie for first, _ in pieces for bookie in metadata.ensemble_at(first)))
    answers = await asyncio.gather(*(replicas.listed(bookie) for bookie in bookies))
    lists = dict(zip(bookies, answers, strict=True))
    found: list[tuple[str, int, int]] = []
    for fragment_first, fragment_last in pieces:
        for first in range(fragment_first, fragment_last + 1, LIST_STEP):
            last = min(first + LIST_STEP - 1, fragment_last)
            ids = np.arange(first, last + 1)
            for index, bookie in enumerate(metadata.ensemble_at(first)):
                listed = lists[bookie]
                if listed is not None:
                    absent = _held(schedule, index, ids) & ~listed_mask(listed, first, last)
                    found += [(str(bookie), start + first, stop + first) for start, stop in _runs(absent)]
    return found


def listed_mask(listed: Availability, first: int, last: int) -> npt.NDArray[np.bool_]:
    """Return a mask of the entries `first` to `last` that a bookie lists as stored."""
    mask = np.zeros(last - first + 1, np.bool_)
    for start, end, size, period in listed.groups:
        if start > last or end + size <= first:
            continue
        if start == end:
            mask[max(0, start - first) : start + size - first] = True
        else:
            low, high = max(start, first), min(end + size - 1, last)
            mask[low - first : high - first + 1] = (np.arange(low, high + 1) - start) % period < size
    return mask


def _runs(flags: npt.NDArray[np.bool_]) -> list[tuple[int, int]]:
    """Return the first and last index of each run of true values."""
    edges = np.flatnonzero(np.diff(np.concatenate(([False], flags, [False])).astype(np.int8)))
    return [(int(start), int(stop) - 1) for start, stop in edges.reshape(-1, 2)]


def _held(schedule: Distribution, index: int, ids: Int64s) -> npt.NDArray[np.bool_]:
    """Return a mask of the entries that the bookie at an ensemble index must store."""
    size = schedule.ensemble_size
    by_remainder = np.array([schedule.has_entry(remainder, index) for remainder in range(size)])
    return np.asarray(by_remainder[ids % size], np.bool_)


class _Copies:
    """One bookie's copies of a range of entries. Arrays have an element for each entry of the range."""

    def __init__(
        self,
        replicas: Replicas,
        ledger_id: int,
        digest: Digest,
        bookie: BookieId,
        held: npt.NDArray[np.bool_],
        first: int,
        unlisted: Sequence[tuple[int, int]],
    ) -> None:
        self._replicas = replicas
        self._ledger_id = ledger_id
        self._digest = digest
        self.bookie = bookie
        self.first = first
        self._held = held
        self._wanted = held.copy()
        """A mask of the entries to read from this bookie."""
        for start, stop in unlisted:
            self._wanted[max(0, start - first) : max(0, stop + 1 - first)] = False
        count = len(held)
        self.good = np.zeros(count, np.bool_)
        self.lengths: Int64s = np.zeros(count, np.int64)
        self.sizes: Int64s = np.zeros(count, np.int64)
        self.marks: Bytes = np.zeros((count, digest.size or 4), np.uint8)
        """The digest of each good copy; without digests, a checksum of its payload."""
        self.problems: list[Problem] = []
        self._listed: Availability | None = None

    async def read(self, index: int) -> None:
        """Read and verify the entries that one bookie should store. `index` is the bookie's place in the ensemble."""
        if self._replicas.in_batches and bool(self._held.all()):
            for start, stop in _runs(self._wanted):
                await self._read_batches(self.first + start, self.first + stop)
        else:
            await self._read_striped(index, self._ids(self._wanted))
        for entry_id in self._ids(self._held & ~self._wanted):
            self.problem(entry_id, CopyStatus.MISSING, "the bookie does not list it")

    def _ids(self, flags: npt.NDArray[np.bool_]) -> list[int]:
        return [int(row) + self.first for row in np.flatnonzero(flags)]

    def problem(self, entry_id: int, status: CopyStatus, detail: str) -> None:
        """Record that this bookie's replica of an entry is bad."""
        self.good[entry_id - self.first] = False
        self.problems.append(Problem(entry_id, self.bookie, status, detail))

    # --- batch reads ---

    async def _read_batches(self, first: int, last: int) -> None:
        at = first
        while at <= last:
            reply = await self._replicas.batch(self.bookie, at, last - at + 1)
            if reply.ok:
                run, _ = take_run(self._ledger_id, self._digest, at, reply.body)
                if run is None:
                    self.problem(at, CopyStatus.DAMAGED, "digest or ids are wrong")
                    at += 1
                else:
                    self._take(run.prefix(last - at + 1))
                    at = run.last + 1
            elif reply.status is CopyStatus.MISSING:
                at = await self._skip_missing(at, last, reply.detail)
            elif reply.hung_up or reply.unreadable:  # it may lack batch reads, or only one of them is bad
                await self._read_singly(list(range(at, last + 1)))
                return
            else:
                for entry_id in range(at, last + 1):
                    self.problem(entry_id, reply.status, reply.detail)
                return

    async def _read_striped(self, index: int, wanted: list[int]) -> None:
        while wanted and (entries := await self._replicas.share(index, wanted[0], wanted[-1])):
            count = bisect_right(wanted, max(entries))
            for entry_id in wanted[:count]:
                self._take_single(entry_id, Reply(OK, entries[entry_id]))
            wanted = wanted[count:]
        await self._read_singly(wanted)

    def _take(self, run: PackedRun) -> None:
        start = run.first - self.first
        rows = slice(start, start + run.rows)
        self.good[rows] = True
        self.lengths[rows] = run.length
        self.sizes[rows] = np.diff(run.offsets)
        if self._digest.size:
            self.marks[rows] = run.digests
        else:
            payload = bytes(run.payload)
            bounds = run.offsets.tolist()
            sums = [google_crc32c.value(payload[a:b]) for a, b in pairwise(bounds)]
            self.marks[rows] = np.array(sums, ">u4").view(np.uint8).reshape(-1, 4)

    async def _skip_missing(self, at: int, last: int, detail: str) -> int:
        """Report the run of entries that the bookie lacks, starting at entry `at`. Return the next entry id to read."""
        self.problem(at, CopyStatus.MISSING, detail)
        at += 1
        if at > last:
            return at
        if self._listed is None:
            self._listed = await self._replicas.listed(self.bookie)
            if self._listed is None:
                return at  # without a list, try each entry
        while at <= last and at not in self._listed:
            self.problem(at, CopyStatus.MISSING, detail)
            at += 1
        return at

    # --- entry by entry ---

    async def _read_singly(self, wanted: list[int]) -> None:
        async for entry_id, reply in self._replicas.each(self.bookie, wanted):
            self._take_single(entry_id, reply)

    def _take_single(self, entry_id: int, reply: Reply) -> None:
        copy = self._replicas.examine(entry_id, reply)
        if reply.unreadable:
            self.problem(entry_id, CopyStatus.UNREADABLE, "the bookie reported a read error")
            return
        if not isinstance(copy, Copy):
            self.problem(entry_id, copy.status, copy.detail)
            return
        row = entry_id - self.first
        self.good[row] = True
        self.lengths[row] = copy.length
        self.sizes[row] = len(copy.payload)
        mark = copy.digest or google_crc32c.value(copy.payload).to_bytes(4, "big")
        self.marks[row] = np.frombuffer(mark, np.uint8)


async def _compare(replicas: Replicas, readers: Sequence[_Copies]) -> None:
    """Record a problem for replicas that pass their digest check but differ from other replicas of the entry."""
    marks = np.zeros_like(readers[0].marks)
    lengths = np.zeros_like(readers[0].lengths)
    known = np.zeros_like(readers[0].good)
    suspects: dict[int, None] = {}
    for reader in readers:
        both = reader.good & known
        differ = both & ((reader.marks != marks).any(axis=1) | (reader.lengths != lengths))
        suspects.update(dict.fromkeys((np.flatnonzero(differ)).tolist()))
        new = reader.good & ~known
        marks[new] = reader.marks[new]
        lengths[new] = reader.lengths[new]
        known |= new
    of = {reader.bookie: reader for reader in readers}
    for row in suspects:
        having = [reader.bookie for reader in readers if reader.good[row]]
        for problem in await replicas.compare(readers[0].first + row, having):
            of[problem.bookie].problem(problem.entry_id, problem.status, problem.detail)
