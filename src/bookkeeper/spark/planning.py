"""Splits the ledgers that a read selects into Spark partitions of about equal size.

1. The selection becomes ledger ids: those named, those found in ranges, those whose custom metadata fits.
2. Each ledger gets a *snapshot*: how far it is read, and how many bytes that is. A closed ledger says so itself. For
   one that is still written, `openLedgers` decides: `lac` reads up to the last entry confirmed now, found out from a
   quorum of bookies without disturbing the writer; `skip` leaves it out; `recover` fences its writer and closes it. So
   all tasks, and their retries, read the same entries.
3. Each snapshot is cut where its ensemble changed, then into ranges of about the wanted size, by the ledger's average
   entry size. A range never begins inside an entry.
4. Neighbouring small ranges go into one partition, so that many small ledgers do not become many small tasks.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from ..client.client import BookKeeper
from ..errors import NoSuchLedgerOnMetadataError
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime.concurrency import gather_bounded
from ..streams.reading.ranges import Snapshot as Snapshot
from ..types import MAX_LEDGER_ID
from .bounds import Bounds
from .options import ReadOptions, Selection

log = logging.getLogger(__name__)

AT_ONCE = 32
"""The maximum number of concurrent look-ups while a read is planned."""

LOOKUP_BATCH = 4096
"""The number of ledgers whose metadata is held in memory at a time."""

PROBE_BELOW = 256
"""A range of up to this many ledger ids is looked up id by id; for a larger one, all ledgers are listed."""

PIECE_COST = 64 << 10
"""The fixed cost of starting to read a range of entries, as the bytes that could be read in that time."""

MIN_TASK_BYTES = 4 << 20
"""A smaller task costs more to start than it saves."""

WIDE_TASK_BYTES, MAX_WIDE_TASKS = 32 << 20, 256
"""A large read gets tasks of this size until it has this many, in case the cluster has more cores than the driver."""

NOTHING: Mapping[int, int | None] = {}


class EntryRange(NamedTuple):
    """Consecutive entries of one fragment of one ledger."""

    ledger_id: int
    first: int
    last: int
    bytes: int
    """The payload size, estimated from the ledger's average."""
    records: int = 0
    """The estimated number of records; 0 unless partitions are limited by records."""

    @property
    def entries(self) -> int:
        return self.last - self.first + 1


@dataclass(frozen=True, slots=True)
class Plan:
    """The ledgers of a read, and the entry ranges of each task."""

    snapshots: tuple[Snapshot, ...]
    """The ledgers to read, by ascending id; empty with `keep_snapshots=False`."""
    partitions: tuple[tuple[EntryRange, ...], ...]

    @property
    def entries(self) -> int:
        return sum(piece.entries for partition in self.partitions for piece in partition)

    @property
    def bytes(self) -> int:
        return sum(piece.bytes for partition in self.partitions for piece in partition)


async def plan_read(
    bk: BookKeeper, options: ReadOptions, already: Mapping[int, int | None] = NOTHING, *, keep_snapshots: bool = True
) -> Plan:
    """Determine which entries of which ledgers a read covers, and split them into Spark partitions.

    - `already`: maps a ledger id to the last entry id to skip as already read, or to None to skip the whole ledger.
    - `keep_snapshots`: pass False to omit the per-ledger details from the plan, which saves memory.

    Raises `NoSuchLedgerOnMetadataError`, `UnauthorizedError`, and any error of opening a ledger.
    """
    greatest = MAX_LEDGER_ID if options.entries_to is None else options.entries_to
    entries = options.where.entries.within(options.entries_from, greatest)
    snapshots: list[Snapshot] = []
    ranges: list[EntryRange] = []
    count = 0
    async for snapshot in take_snapshots(bk, options, already):
        count += 1
        if keep_snapshots:
            snapshots.append(snapshot)
        ranges += cut(snapshot, entries.within(_next(already.get(snapshot.ledger_id)), MAX_LEDGER_ID))
    plan = Plan(tuple(snapshots), tuple(partitioned(ranges, options)))
    log.info(
        "%s, ledgers %s: %d ledgers, %d entries, about %d bytes in %d tasks",
        *(options.uri, options.selection, count, plan.entries, plan.bytes, len(plan.partitions)),
    )
    return plan


def _next(last: int | None) -> int:
    return 0 if last is None else last + 1


async def take_snapshots(
    bk: BookKeeper, options: ReadOptions, already: Mapping[int, int | None] = NOTHING
) -> AsyncIterator[Snapshot]:
    """Yield the metadata, last readable entry and size of each ledger that the options select, in id order. Ledgers
    that `already` maps to None were read in full before, and are skipped."""
    named = frozenset(options.selection.ids)
    within = options.where.ledgers

    async def look_up(ledger_id: int) -> Snapshot | None:
        try:
            metadata = await bk.get_ledger_metadata(ledger_id)
            if not fits(metadata, options.selection):
                return None
            options.password_for(metadata.password, ledger_id)
            return await snapshot_of(bk, metadata, options)
        except NoSuchLedgerOnMetadataError:
            if ledger_id not in named:
                return None  # deleted after it was listed, or a gap in a range
            if options.fail_on_data_loss:
                raise NoSuchLedgerOnMetadataError(
                    "there is no such ledger in the metadata store", ledger_id=ledger_id
                ) from None
            log.warning("skipping ledger %d: it does not exist", ledger_id)
            return None

    ids = [
        ledger_id
        async for ledger_id in selected_ids(bk, options.selection)
        if ledger_id in within and already.get(ledger_id, 0) is not None
    ]
    for start in range(0, len(ids), LOOKUP_BATCH):
        for snapshot in await gather_bounded(look_up, ids[start : start + LOOKUP_BATCH], AT_ONCE):
            if snapshot is not None:
                yield snapshot


async def selected_ids(bk: BookKeeper, selection: Selection) -> AsyncIterator[int]:
    """Yield in order the ledger ids that a read may cover, without checking their existence or custom metadata."""
    ids = dict.fromkeys(selection.ids)
    wide = [(first, last) for first, last in selection.ranges if last - first >= PROBE_BELOW]
    for first, last in selection.ranges:
        if last - first < PROBE_BELOW:
            ids.update(dict.fromkeys(range(first, last + 1)))
    everything = selection.everything or not (selection.ids or selection.ranges)
    if everything or wide:
        async for ledger_id in bk.list_ledgers():
            if everything or any(first <= ledger_id <= last for first, last in wide):
                ids[ledger_id] = None
    for ledger_id in sorted(ids):
        yield ledger_id


def fits(metadata: LedgerMetadata, selection: Selection) -> bool:
    """Return whether a ledger's custom metadata has every value that the `ledgerMetadata.<key>` options require."""
    if not selection.custom:
        return True
    has = {key.lower(): value for key, value in metadata.custom_metadata.items()}
    return all(has.get(key.lower()) == value.encode() for key, value in selection.custom)


async def closed_metadata(bk: BookKeeper, ledger_id: int) -> LedgerMetadata:
    """Return the metadata of a ledger known to be closed, rereading it if a stale copy shows the ledger as unclosed."""
    metadata = await bk.get_ledger_metadata(ledger_id)
    return metadata if metadata.closed else await bk.get_ledger_metadata(ledger_id, fresh=True)


async def snapshot_of(bk: BookKeeper, metadata: LedgerMetadata, options: ReadOptions) -> Snapshot | None:
    """Return the readable part of a ledger, or None if `openLedgers` skips it."""
    if metadata.closed:
        return Snapshot(metadata, metadata.last_entry_id, metadata.length)
    if options.open_ledgers == "skip":
        return None
    recover = options.open_ledgers == "recover"
    password = options.password_for(metadata.password, metadata.ledger_id)
    async with bk.open_ledger(metadata.ledger_id, password=password, recover=recover) as reader:
        last = reader.last_add_confirmed
        if reader.closed:
            return Snapshot(reader.metadata, last, reader.length)
        size = 0 if last < 0 else (await reader.read_unconfirmed(last, last))[0].ledger_length
        return Snapshot(reader.metadata, last, size)


async def snapshot_by_id(bk: BookKeeper, ledger_id: int, options: ReadOptions, *, closed: bool = False) -> Snapshot:
    """Return a ledger's metadata, last readable entry and size. Set `closed` if the ledger is known to be closed."""
    metadata = await (closed_metadata(bk, ledger_id) if closed else bk.get_ledger_metadata(ledger_id))
    snapshot = await snapshot_of(bk, metadata, options)
    assert snapshot is not None  # streams and streaming queries refuse openLedgers=skip
    return snapshot


def cut(snapshot: Snapshot, entries: Bounds) -> list[EntryRange]:
    """Return a ledger's readable entries whose ids are in `entries`, as ranges that do not cross fragments."""
    if snapshot.last < 0:
        return []
    average = snapshot.bytes / (snapshot.last + 1)
    ranges: list[EntryRange] = []
    for first, last in fragments(snapshot.metadata, snapshot.last):
        for start, end in entries.pieces(first, last):
            ranges.append(EntryRange(snapshot.ledger_id, start, end, round((end - start + 1) * average)))
    return ranges


def fragments(metadata: LedgerMetadata, last: int) -> list[tuple[int, int]]:
    """Return the first and last entry of each non-empty fragment, up to entry `last`."""
    firsts = [first for first in metadata.ensembles if first <= last]
    ends = [*(first - 1 for first in firsts[1:]), last]
    return list(zip(firsts, ends, strict=True)) if firsts else []


def partitioned(
    ranges: Sequence[EntryRange], options: ReadOptions, entry_records: Mapping[int, float] | None = None
) -> list[tuple[EntryRange, ...]]:
    """Divide entry ranges into Spark partitions of the size that the read options set. `entry_records` gives each
    ledger's average number of records per entry, for the limit on records per partition."""
    if (most := options.max_partition_records) is not None:
        averages = entry_records or {}
        ranges = [part for piece in ranges for part in counted(piece, averages.get(piece.ledger_id, 1.0), most)]
    at_least = options.min_partitions or default_tasks(sum(piece.bytes for piece in ranges))
    return into_partitions(ranges, options.target_partition_bytes, at_least, most)


def default_tasks(size: float, streams: int = 1) -> int:
    """Return the minimum number of tasks for a read of `size` bytes without the option `minPartitions`.

    Spark does not tell a Python source how many cores the cluster has. The driver's cores and the number of streams
    are the available estimates.
    """
    cores = max(os.cpu_count() or 1, streams)
    return int(max(1, min(size // MIN_TASK_BYTES, cores), min(size // WIDE_TASK_BYTES, MAX_WIDE_TASKS)))


def counted(piece: EntryRange, each: float, most: int) -> list[EntryRange]:
    """Split an entry range into equal parts of at most `most` records, assuming `each` records per entry. A single
    entry is never split."""
    parts = min(piece.entries, -(-piece.entries // max(1, int(most / each))))
    cut_up = split(piece, max(1, piece.bytes), None, parts)
    return [part._replace(records=math.ceil(part.entries * each)) for part in cut_up]


def into_partitions(
    ranges: Sequence[EntryRange], target: int, at_least: int, most: int | None = None
) -> list[tuple[EntryRange, ...]]:
    """Split and group entry ranges into Spark partitions of about `target` bytes and at most `most` records. Return at
    least `at_least` partitions if there are enough entries."""
    if at_least == 1:
        return pack([part for piece in ranges for part in split(piece, target)], target, 1, most)
    wanted = min(at_least, sum(piece.entries for piece in ranges))
    # An entry without payload counts as a byte, so that a ledger of such entries can be cut, too.
    share = sum(piece.bytes + piece.entries for piece in ranges) // at_least + 1
    parts: list[EntryRange] = []
    while len(parts) < wanted:  # more than one round only where a single entry is larger than a share
        parts = [part for piece in ranges for part in split(piece, target, share)]
        share = max(1, share // 2)
    cost = sum(part.bytes + PIECE_COST for part in parts)
    return pack(parts, min(target, -(-cost // at_least)), at_least, most)


def split(piece: EntryRange, target: int, share: int | None = None, least: int = 1) -> list[EntryRange]:
    """Split an entry range into equal parts of about `target` bytes. As far as whole entries allow, there are at least
    `least` parts, and none exceeds `share` bytes."""
    count = piece.entries
    parts = max(least, round(piece.bytes / target))
    if share is not None:
        parts = max(parts, -(-(piece.bytes + count) // share))
    parts = min(count, parts)
    bounds = [piece.first + count * number // parts for number in range(parts + 1)]
    return [
        EntryRange(
            piece.ledger_id,
            start,
            end - 1,
            piece.bytes * (end - start) // count,
            -(-piece.records * (end - start) // count),
        )
        for start, end in pairwise(bounds)
    ]


def pack(
    ranges: Sequence[EntryRange], target: int, at_least: int = 1, most: int | None = None
) -> list[tuple[EntryRange, ...]]:
    """Group consecutive entry ranges, without splitting any, into Spark partitions of up to `target` bytes and `most`
    records. Return at least `at_least` partitions if there are enough ranges."""
    partitions: list[tuple[EntryRange, ...]] = []
    current: list[EntryRange] = []
    size = records = 0
    for number, piece in enumerate(ranges):
        cost = piece.bytes + PIECE_COST
        one_each = len(ranges) - number < at_least - len(partitions)  # each remaining range needs its own partition
        full = size + cost > target or (most is not None and records + piece.records > most)
        if current and (full or one_each):
            partitions.append(tuple(current))
            current, size, records = [], 0, 0
        current.append(piece)
        size, records = size + cost, records + piece.records
    if current:
        partitions.append(tuple(current))
    return partitions
