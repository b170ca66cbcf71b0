"""Rebuilds lost ledger metadata from the entries on the bookies (spec streams §18).

- Bookies can list a ledger's entries, but not their ledgers. So the operator gives a range of ids, and tasks query all
  bookies for each. Existing metadata is never overwritten, and nothing is deleted.
- A ledger stays `undecided` unless all bookies respond. With fewer than the expected bookies, the job does not start.
- The entry lists give quorums and ensembles (`inference`). The first entry gives the digest type, because its length
  field is the size of its payload. The last entry gives the ledger's length.
- The password is the candidate with which the bookies accept a fence. The lists are fetched again after fencing, so a
  live writer cannot add to the closed ledger.
- The ledger is closed at the last entry that any bookie lists, which may be unacknowledged, as after any recovery.
- A gap is either a lost entry or one that was never acknowledged. Such a ledger stays undecided, unless `end_at_gaps`
  is set and the gap is after the last add confirmed in its last entry.
- Garbage collection deletes ledgers without metadata, so it must stay off (`gcWaitTime`) until none is undecided.

| status | meaning |
|---|---|
| present | the ledger has metadata |
| proposed | this metadata would be written; nothing was fenced, no password tried |
| rebuilt | the metadata was written |
| undecided | `detail` says why |
"""

from __future__ import annotations

import asyncio
import json
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F  # noqa: N812

from ...client.reads.replicas import Replicas
from ...client.wire.results import OK, READ, result_code
from ...errors import BKError, DigestMismatchError, LedgerExists, NoSuchLedger, UnauthorizedError
from ...metadata.api import Mode
from ...metadata.ledger_metadata import LedgerMetadata
from ...protocol.digest import Digest, digest_for, master_key
from ...protocol.entry import HEADER_SIZE, lac_of, length_of
from ...protocol.messages import Flags, ReadRequest, ReadResponse
from ...runtime.concurrency import gather_bounded
from ...types import LAST_ADD_CONFIRMED, BookieId, DigestType, LedgerState
from ..errors import JobError, OptionError
from ..options import ReadOptions
from ..replicas import listed_mask
from ..session import Session
from .ensemble_inference import MAX_BOOKIES, Inferred, infer
from .repairing import RepairContext, run_repair
from .running import Counter, OnProgress, connected, materialize, on_units, spark_job, watched

IDS_PER_TASK = 500
MAX_IDS = 50_000_000
"""The maximum size of a range of ids to search. Each id costs a request to every bookie."""

AT_ONCE = 8
"""The number of ledgers that a task examines concurrently."""

MAX_ENTRIES = 20_000_000
"""The maximum number of entries in a rebuilt ledger. Each takes 8 bytes of memory per bookie."""

SHOWN = 1000

SCHEMA = (
    "run_id string, ledger_id long, status string, confidence string, ensemble_size long, write_quorum long, "
    "ack_quorum long, digest string, last_entry long, length long, ensembles string, detail string"
)

Row = tuple[Any, ...]


@dataclass(frozen=True)
class RebuildHints:
    """The facts that the operator supplies about the ledgers to rebuild."""

    passwords: tuple[bytes, ...] = field(default=(b"",), repr=False)
    """The candidates for each ledger's password."""
    ensemble: int | None = None
    quorum: int | None = None
    expected: int = 1
    """The number of bookies that must be running."""
    end_at_gaps: bool = False
    """Whether to close a ledger before its first missing entry."""


@dataclass(frozen=True)
class RebuildReport:
    """The outcome of rebuilding the metadata of each ledger found. Spark caches `rows` until `rows.unpersist()`."""

    run_id: str
    statuses: dict[str, int]
    """Ledgers by status."""
    inferred: int
    """The number of ledgers whose quorums and ensembles are ambiguous because of missing or surplus replicas."""
    undecided: list[dict[str, Any]]
    """The first `SHOWN` ledgers whose metadata could not be inferred, each with the reason."""
    rows: DataFrame

    @property
    def done(self) -> bool:
        """Whether every ledger found on the bookies either has metadata or can have it reconstructed."""
        return "undecided" not in self.statuses

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return {
            "run_id": self.run_id,
            "done": self.done,
            "statuses": self.statuses,
            "inferred": self.inferred,
            "undecided": self.undecided,
        }


@spark_job
def rebuild(
    spark: SparkSession,
    options: ReadOptions,
    known: RebuildHints,
    *,
    apply: bool = False,
    on_progress: OnProgress | None = None,
) -> RebuildReport:
    """Search the bookies for ledgers with the given ids that lack metadata, infer it, and with `apply` write it.

    Raises `OptionError` for an unbounded range, and `JobError` if bookies are missing.
    """
    ids = _ids(options)
    bookies = _bookies(options, known.expected)
    run_id = str(uuid.uuid4())
    counter = Counter(spark)

    def work(session: Session, some: range) -> Iterator[Row]:
        async def search(context: RepairContext) -> list[Row | None]:
            async def examine(ledger_id: int) -> Row | None:
                return await _LedgerRebuild(context, ledger_id, bookies, known, apply).row()

            return await gather_bounded(examine, some, AT_ONCE)

        for row in run_repair(session, options, search):
            counter.add(1, 0)
            if row is not None:
                yield (run_id, *row)

    units = [part[at : at + IDS_PER_TASK] for part in ids for at in range(0, len(part), IDS_PER_TASK)]
    with watched(counter, sum(map(len, ids)), 0, on_progress):
        return _report(run_id, materialize(on_units(spark, units, work, options, SCHEMA)))


def _ids(options: ReadOptions) -> list[range]:
    chosen = options.selection
    parts = [range(one, one + 1) for one in chosen.ids] + [range(first, last + 1) for first, last in chosen.ranges]
    if chosen.everything or not parts or any(part.stop - part.start > MAX_IDS for part in parts):
        raise OptionError(f"specify which ids to search, such as ledgers=0-99999 (at most {MAX_IDS:,} per range)")
    return parts


def _bookies(options: ReadOptions, expected: int) -> tuple[BookieId, ...]:
    """Return the registered bookies. Raises `JobError` if there are fewer than `expected`."""

    async def registered(context: RepairContext) -> frozenset[BookieId]:
        discovery = context.driver.discovery
        return (await discovery.list(Mode.WRITABLE)).value | (await discovery.list(Mode.READ_ONLY)).value

    with connected(options) as session:
        found = sorted(run_repair(session, options, registered))
    if len(found) < expected:
        raise JobError(f"{len(found)} bookies are running, expected {expected}: start all bookies before a rebuild")
    return tuple(found)


class _UndecidedError(Exception):
    """A ledger's metadata cannot be inferred. The message gives the reason."""


class _LedgerRebuild:
    """Rebuilds the metadata of one ledger."""

    def __init__(
        self, context: RepairContext, ledger_id: int, bookies: Sequence[BookieId], known: RebuildHints, apply: bool
    ) -> None:
        self._repairs = context
        self._context = context.client.context
        self._ledger_id = ledger_id
        self._bookies = bookies
        self._known = known
        self._apply = apply
        probe = LedgerMetadata(ledger_id, 1, 1, 1, {0: (bookies[0],)})
        self._replicas = Replicas(self._context, probe, digest_for(DigestType.DUMMY, b""))

    async def row(self) -> Row | None:
        """Rebuild the ledger's metadata and return its report row without the run id, or None if no bookie has it."""
        nothing = (None,) * 8
        try:
            await self._repairs.driver.ledgers.read(self._ledger_id)
            return self._ledger_id, "present", *nothing, None
        except NoSuchLedger:
            pass
        try:
            return await self._rebuild()
        except _UndecidedError as error:
            return self._ledger_id, "undecided", *nothing, str(error)

    async def _rebuild(self) -> Row | None:
        holders, held = await self._list_entries()
        if not holders:
            return None
        kind, digest, password = await self._digest(holders, held)
        if self._apply:
            password = await self._fence(holders, [password] if kind is DigestType.MAC else self._known.passwords)
            holders, held = await self._list_entries()
        held = await self._without_tail(holders, held, digest)
        inferred = infer(held, len(holders), ensemble=self._known.ensemble, quorum=self._known.quorum)
        if inferred is None:
            raise _UndecidedError("no ensemble layout matches the bookies' entry lists")
        length = length_of(await self._entry(len(held) - 1, holders, held, [digest]))
        record = self._record(inferred, holders, kind, password, len(held) - 1, length)
        return self._row_of(await self._write(record), inferred, record)

    async def _list_entries(self) -> tuple[list[BookieId], list[int]]:
        """Return the bookies that store the ledger, and for each entry a bit mask of those that list it."""
        lists = await asyncio.gather(*(self._replicas.listed(bookie) for bookie in self._bookies))
        for bookie, listed in zip(self._bookies, lists, strict=True):
            if listed is None:
                raise _UndecidedError(f"{bookie} did not return its entry list")
        some = [
            (bookie, listed) for bookie, listed in zip(self._bookies, lists, strict=True) if listed and listed.count
        ]
        if len(some) > MAX_BOOKIES:
            raise _UndecidedError(f"{len(some)} bookies hold its entries; the limit is {MAX_BOOKIES}")
        last = max((listed.groups[-1][1] + listed.groups[-1][2] - 1 for _, listed in some), default=-1)
        if last >= MAX_ENTRIES:
            raise _UndecidedError(f"it has {last + 1} entries; the limit is {MAX_ENTRIES}")
        held = np.zeros(last + 1, np.int64)
        for number, (_, listed) in enumerate(some):
            held |= listed_mask(listed, 0, last).astype(np.int64) << number
        return [bookie for bookie, _ in some], held.tolist()

    async def _without_tail(self, holders: Sequence[BookieId], held: list[int], digest: Digest) -> list[int]:
        """Cut off `held`, which says which bookies store each entry, at the first entry that no bookie has. Raises
        `_UndecidedError` instead if that entry was confirmed, or if `end_at_gaps` is not set."""
        if 0 not in held:
            return held
        gap = held.index(0)
        if gap <= lac_of(await self._entry(len(held) - 1, holders, held, [digest])):
            raise _UndecidedError(f"no bookie lists entry {gap}, which was confirmed")
        if not self._known.end_at_gaps:
            raise _UndecidedError(f"no bookie lists entry {gap}, and some list later ones")
        return held[:gap]

    # --- digest and password ---

    async def _digest(self, holders: Sequence[BookieId], held: Sequence[int]) -> tuple[DigestType, Digest, bytes]:
        """Return the digest type, digest and password that verify entry 0. The password is a guess except with MAC."""
        candidates = [
            (kind, digest_for(kind, password), password)
            for kind in (DigestType.CRC32C, DigestType.CRC32, DigestType.MAC, DigestType.DUMMY)
            for password in (self._known.passwords if kind is DigestType.MAC else self._known.passwords[:1])
        ]
        entry = await self._entry(0, holders, held, [digest for _, digest, _ in candidates])
        return next(one for one in candidates if self._verifies(one[1], 0, entry))

    async def _entry(
        self, entry_id: int, holders: Sequence[BookieId], held: Sequence[int], digests: Sequence[Digest]
    ) -> bytes:
        """Return the raw bytes of the first replica of an entry that passes one of the candidate digest checks."""
        for number, bookie in enumerate(holders):
            if held[entry_id] >> number & 1:
                reply = await self._replicas.one(bookie, entry_id)
                if reply.ok and any(self._verifies(digest, entry_id, reply.body) for digest in digests):
                    return reply.body
        raise _UndecidedError(f"entry {entry_id} is unreadable, or no given password matches its digest")

    def _verifies(self, digest: Digest, entry_id: int, entry: bytes) -> bool:
        if entry_id == 0 and length_of(entry) != len(entry) - HEADER_SIZE - digest.size:
            return False
        try:
            digest.verify(self._ledger_id, entry_id, entry)
        except DigestMismatchError:
            return False
        return True

    async def _fence(self, holders: Sequence[BookieId], passwords: Sequence[bytes]) -> bytes:
        """Fence the ledger on all bookies that store it, and return the password that they accept."""
        for password in passwords:
            codes = await asyncio.gather(*(self._fence_on(bookie, master_key(password)) for bookie in holders))
            if all(code == OK for code in codes):
                return password
            for bookie, code in zip(holders, codes, strict=True):
                if code not in (OK, UnauthorizedError.code):
                    raise _UndecidedError(f"fencing failed on {bookie} with code {code}")
        raise _UndecidedError("none of the passwords matches")

    async def _fence_on(self, bookie: BookieId, key: bytes) -> int:
        request = ReadRequest(self._ledger_id, LAST_ADD_CONFIRMED, flags=int(Flags.DO_FENCING), master_key=key)
        try:
            response = await self._context.bookies.request(bookie, request)
        except BKError as error:
            return error.code
        assert isinstance(response, ReadResponse)
        return result_code(response.status, READ)

    # --- metadata ---

    def _record(
        self,
        inferred: Inferred,
        holders: Sequence[BookieId],
        kind: DigestType,
        password: bytes,
        last_entry: int,
        length: int,
    ) -> LedgerMetadata:
        return LedgerMetadata(
            self._ledger_id,
            *inferred.quorums,
            {first: tuple(holders[number] for number in numbers) for first, numbers in inferred.ensembles.items()},
            LedgerState.CLOSED,
            last_entry,
            length,
            kind,
            password,
        )

    async def _write(self, record: LedgerMetadata) -> str:
        if not self._apply:
            return "proposed"
        try:
            await self._repairs.driver.ledgers.create(self._ledger_id, record)
        except LedgerExists:
            return "present"
        return "rebuilt"

    def _row_of(self, status: str, inferred: Inferred, record: LedgerMetadata) -> Row:
        assert record.digest_type is not None
        confidence = "exact" if inferred.exact else "inferred"
        ensembles = json.dumps({str(first): list(members) for first, members in record.ensembles.items()})
        about = (status, confidence, *record.quorums, record.digest_type.name, record.last_entry_id, record.length)
        return self._ledger_id, *about, ensembles, None


def _report(run_id: str, rows: DataFrame) -> RebuildReport:
    totals = rows.groupBy("status").agg(F.count("*").alias("n")).collect()
    bad = rows.where("status = 'undecided'").orderBy("ledger_id").limit(SHOWN)
    return RebuildReport(
        run_id,
        {row[0]: row[1] for row in sorted(totals)},
        rows.where("confidence = 'inferred'").count(),
        [{"ledger_id": row.ledger_id, "detail": row.detail} for row in bad.collect()],
        rows,
    )
