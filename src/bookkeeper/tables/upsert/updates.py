"""The tasks that decide, in the mode `latest`, which stored and staged rows a batch drops.

The batch's keys are divided into *shards* by their hashes. `find` tasks search the indexes of the table's files, and
pass the rows of those keys to their shards. A `resolve` task for each shard then compares them with the batch. Whether
a dropped row is marked or its file rewritten makes no difference here.

A changed primary key takes values from the row of another key, which may be in another shard. So in a batch with such
changes, the shards leave the keys that may be involved to one last task.

Beside the table, *notes* remember recent deletions and source positions, so that a late record finds its place.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import chain, groupby, repeat
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyroaring import BitMap64

from ...streams.rows.vectors import arrow_type
from ..columns import (
    DELETED,
    KEY,
    OFFSET,
    OPTIONAL_TYPES,
    PARTITION,
    SOURCE_TABLE,
    TXID,
    children_of,
    column_type,
    conformed,
    schema_of,
)
from ..formats.api import DataFile
from ..index_format import Blocks, IndexReader, KeyRange, KeyRanges, hashes_of
from ..indexes import INDEXED_NOTE, NOTE, ORIGINS, SEEN, Indexes
from ..ordering import POSITION, SOURCE, Order, Place, Truncations, places
from ..rows import RowReader, read_staged, with_members, write_staged
from ..serde.decoding import CHANGE, REKEYED, UNAVAILABLE, VALUE
from ..serde.keys import IDENTITY, Keys
from ..serde.registry import connected
from ..storage.exchange import Exchange, Piece, RowNumbers, by_shard, pieces, read_pieces, read_rows, shards_of
from ..storage.layout import RECENT, ROWS, TableFile, new_name, staged_path
from ..tasks import CHANGES, ROW, row_groups
from .histories import LINKED_ORIGINS, Histories, Kind, Origins, Version

KIND, FILE = "kind", "file"
DROPPED = "dropped"
OUTCOMES = (DROPPED, "delete", "update_preimage", "update_postimage", "insert")
"""What can happen to a row. All but the first are the types of a change feed."""
PATCH_ROWS = 1024
LATE_SECONDS, MAX_LATE_ROWS = 600, 1000
_PENDING = pa.unify_schemas([NOTE, CHANGE, pa.schema({IDENTITY: pa.binary()})])
_VERSION = pa.schema([*_PENDING, (SOURCE_TABLE, pa.string()), (KIND, pa.int8()), (FILE, pa.int32()), (ROW, pa.int64())])


class Search(NamedTuple):
    """The input of a `find` task."""

    files: Sequence[int]
    shards: range


class Found(NamedTuple):
    """The result of a `find` task."""

    versions: Exchange
    deleted: dict[int, tuple[RowNumbers, int, int]]
    """For each data file that may change: its truncated rows, and the numbers of its marked rows and of all rows."""
    key_ranges: dict[str, KeyRange]
    """The range of each searched file, by its path."""
    unlabelled: int
    """How many rows may or may not belong to a truncated table."""
    parents: set[str]
    """The source tables with a stored row that precedes their entry in `Updating.partial_truncations`."""


class Resolved(NamedTuple):
    """The result of a `resolve` task."""

    rows: Exchange
    """A bitmap for each file and each of `OUTCOMES`, in the slot that `slot_of` names."""
    counts: np.ndarray
    """The rows in each slot."""
    patched: list[tuple[TableFile, dict[str, RowNumbers]]]
    """Staged rows that have their omitted values, and replace dropped ones, each with its rows for a change feed."""
    notes: list[TableFile]
    pending: list[TableFile]
    missing: Counter[str]
    """How many omitted values of each column were not found."""
    linked: list[Piece | bytes]
    """The versions that are left to the last task."""
    nulled: list[tuple[str, str, Place]]
    """The column, the source table and the last place of the doubtful nulls for which a row has kept its value."""
    parents: set[str]
    """The same as `Found.parents`, for new rows."""


def slot_of(file: int, outcome: str) -> int:
    return file * len(OUTCOMES) + OUTCOMES.index(outcome)


@dataclass(frozen=True)
class Updating:
    """The tasks of one batch. They refer to a file by its index in `files`."""

    reader: RowReader
    version: int
    schema: pa.Schema
    """The table's columns after the batch."""
    files: Sequence[tuple[Kind, DataFile | TableFile]]
    order: Order
    truncations: Truncations
    new_truncations: Truncations
    """Those of this batch, which also apply to stored rows."""
    partial_truncations: Truncations
    """Those that may have removed only some of a table's rows."""
    unlabelled: str | None
    """The value of `SourceTables.unlabelled`."""
    doubtful: frozenset[str]
    """The columns in which a null may be real, or may stand for an unchanged value."""
    key_ranges: KeyRanges
    indexes: Indexes
    horizon: int
    """Pending rows that were seen before this version are forgotten."""
    has_feed: bool
    shards: int
    hashes: Sequence[Exchange]
    changes: Sequence[Exchange]
    """The fields of `StagedKeys` for each new file."""
    omits: bool
    links: bool

    @property
    def truncates(self) -> bool:
        return bool(self.new_truncations.places)

    def _of(self, *kinds: Kind) -> Iterator[tuple[int, Any]]:
        return ((number, file) for number, (kind, file) in enumerate(self.files) if kind in kinds)

    def _versions(self, number: int, rows: pa.RecordBatch, numbers: np.ndarray) -> pa.RecordBatch:
        own = {KIND: np.full(len(rows), self.files[number][0], np.int8), FILE: np.full(len(rows), number), ROW: numbers}
        return conformed(pa.record_batch(children_of(rows.to_struct_array()) | own), _VERSION)

    def find(self, unit: Search) -> Found:
        """Find the keys of some shards in these data files and notes."""
        storage, indexes, found, deleted, ranges = self.reader.storage, self.indexes, list[pa.RecordBatch](), {}, {}
        unlabelled = 0
        parents: set[str] = set()
        hashes = cache(partial(self._hashes, unit.shards))
        with connected(indexes.registry) as registry:
            keys = Keys(registry, indexes.comparison)
            for number in unit.files:
                file, gone = self.files[number][1], BitMap64()
                count, ranges[file.path], blocks = indexes.read(file, partial(self._search, hashes))
                hits = list(blocks)
                if isinstance(file, DataFile) and (hits or self.truncates):
                    marked = file.deleted(storage)
                    truncated, unknown, own_parents = self._truncated_rows(file, marked)
                    parents |= own_parents
                    gone = marked | truncated
                    unlabelled += unknown
                    deleted[number] = RowNumbers.of(gone - marked), len(marked), count
                excluded = np.asarray(gone.to_array(), np.int64)
                for numbers, rows in hits:
                    if gone:
                        live = excluded[np.minimum(np.searchsorted(excluded, numbers), len(gone) - 1)] != numbers
                        numbers, rows = numbers[live], rows.filter(live)
                    if registry is not None:  # it may have gained or lost a schema
                        rows = rows.drop_columns(IDENTITY).append_column(IDENTITY, keys.identities(rows[KEY]))
                    found.append(self._versions(number, rows, numbers))
        versions = pa.Table.from_batches(found, _VERSION)
        slots = by_shard(versions, _identity_hashes(found if self.shards > 1 else ()), self.shards)
        return Found(Exchange.write(storage, self.version, slots, self.shards), deleted, ranges, unlabelled, parents)

    def _hashes(self, shards: range) -> np.ndarray:
        new = read_pieces(self.reader.storage, pieces(self.hashes, shards.start, shards.stop))
        pending = np.concatenate([np.empty(0, np.uint64), *(hashes_of(rows)[0] for rows in self._pending())])
        wanted = pending[np.isin(shards_of(pending, self.shards), shards)]
        return np.sort(np.concatenate([wanted, *(np.frombuffer(each, np.uint64) for each in new)]))

    def _pending(self) -> Iterator[pa.RecordBatch]:
        """Yield the pending rows. Their stored identities may be of another comparison."""
        files = list(self._of(Kind.PENDING))
        with connected(self.indexes.registry if files else None) as registry:
            keys = Keys(registry, self.indexes.comparison)
            for number, file in files:
                for start, rows, _ in with_members(read_staged(self.reader.storage, file, _PENDING.names), BitMap64()):
                    rows = rows.drop_columns(IDENTITY).append_column(IDENTITY, keys.identities(rows[KEY]))
                    yield self._versions(number, rows, np.arange(start, start + len(rows)))

    def _search(self, hashes: Callable[[], np.ndarray], index: IndexReader) -> tuple[int, KeyRange, Blocks]:
        blocks = index.search(hashes()) if self.key_ranges.overlaps(index.key_range) else iter(())
        return index.rows, index.key_range, blocks

    def _truncated_rows(self, file: DataFile, marked: BitMap64) -> tuple[BitMap64, int, set[str]]:
        """Return the rows that a new truncation removes, and the file's part of `Found.unlabelled` and `parents`."""
        truncated = BitMap64()
        unknown = 0
        parents: set[str] = set()
        if not self.truncates:
            return truncated, unknown, parents
        stored = (place for rows in _combined(self.indexes.scan(file)) for place in self._stored_places(rows))
        for number, (place, label) in enumerate(zip(stored, self._labels(file), strict=False)):
            if number in marked:
                continue
            table = self.unlabelled if label is None else label
            if table is None:
                unknown += 1
            elif self.new_truncations.removes(table, place):
                truncated.add(number)
            elif self.partial_truncations.removes(table, place):
                parents.add(table)
        return truncated, unknown, parents

    def _labels(self, file: DataFile) -> Iterator[str | None]:
        if SOURCE_TABLE not in self.reader.names:
            return repeat(None)
        batches = self.reader.record_columns(file, [KEY, SOURCE_TABLE])  # an older file has only the first
        return chain.from_iterable(each[SOURCE_TABLE].to_pylist() for each in batches)

    def _stored_places(self, rows: pa.RecordBatch) -> Iterator[Place]:
        """Yield the places of stored rows, with the source positions that the notes have."""
        noted: dict[tuple[int, ...], Place] = {}
        for _, file in self._of(Kind.NOTE):
            for notes in _combined(self.indexes.scan(file)):
                noted |= {place[:3]: place for place in places(notes.filter(pc.is_in(notes[KEY], rows[KEY])))}
        return (noted.get(place[:3], place) for place in places(conformed(rows, NOTE)))

    def resolve(self, found: Sequence[Exchange], shard: int) -> Resolved:
        """Keep the last version of each of a shard's keys."""
        storage = self.reader.storage
        stored = read_rows(storage, pieces(found, shard), _VERSION)
        batches = [rows.filter(shards_of(_identity_hashes([rows]), self.shards) == shard) for rows in self._pending()]
        sources = [
            (number, pieces([each], shard)) for (number, _), each in zip(self._of(Kind.NEW), self.changes, strict=True)
        ]
        sources = [(number, some) for number, some in sources if some]
        for (number, _), data in zip(sources, read_pieces(storage, [some[0] for _, some in sources]), strict=True):
            batches += (self._versions(number, rows, rows[ROW]) for rows in read_rows(storage, [data], CHANGES))
        versions = pa.Table.from_batches([*stored, *batches], _VERSION).combine_chunks()
        if stored:
            versions = _without_collisions(_without_repeats(versions) if self.indexes.registry else versions)
        if not (self.links and self.shards > 1):
            return self._resolved(versions, [])
        is_linked = _linked_keys(versions)
        linked = Exchange.write(storage, self.version, by_shard(versions.filter(is_linked), np.empty(0), 1), 1)
        return self._resolved(versions.filter(~is_linked), pieces([linked], 0))

    def resolve_linked(self, linked: Sequence[Piece | bytes]) -> Resolved:
        versions = pa.Table.from_batches(read_rows(self.reader.storage, linked, _VERSION), _VERSION)
        return self._resolved(versions.combine_chunks(), [])

    def _resolved(self, versions: pa.Table, linked: list[Piece | bytes]) -> Resolved:
        kept, groups = _last_of_simple_keys(versions, every=bool(self.truncations.places))
        deleted = versions[DELETED].fill_null(False).to_numpy()
        noted = versions.filter(kept & (deleted | versions[POSITION].is_valid().to_numpy())).drop_columns(SEEN)
        noted = noted.append_column(SEEN, pa.array(np.full(len(noted), self.version)))
        replay = _Replay(self, versions, groups)
        kept = kept & ~deleted
        kept[replay.kept] = True
        outcomes = {DROPPED: _rows_by_file(versions, ~kept & (versions[KIND].to_numpy() >= Kind.STORED))}
        if self.has_feed:
            outcomes |= _changes(versions, kept, [each.number for each, _ in replay.patched])
        feed = {name: RowNumbers.of(files.pop(-1)) for name, files in outcomes.items() if -1 in files}
        notes = [*noted.to_batches(), *replay.described(replay.noted).to_batches()]
        patched = replay.write(replay.patched, staged_path(self.version), durable=False)
        pending = replay.write(replay.pending, f"{RECENT}/{new_name(self.version)}.{ROWS}", durable=True)
        return Resolved(
            *self._exchanged(outcomes), [(file, feed) for file in patched],
            write_notes(self.indexes, self.version, notes), pending, replay.missing, linked, replay.nulled,
            replay.parents,
        )  # fmt: skip

    def _exchanged(self, outcomes: Mapping[str, Mapping[int, BitMap64]]) -> tuple[Exchange, np.ndarray]:
        slots = {slot_of(file, name): rows for name, files in outcomes.items() for file, rows in files.items()}
        counts = np.zeros(slot_of(len(self.files), DROPPED), np.int64)
        counts[list(slots)] = list(map(len, slots.values()))
        serialized = {slot: rows.serialize() for slot, rows in slots.items()}
        return Exchange.write(self.reader.storage, self.version, serialized, len(counts)), counts


def _identity_hashes(batches: Iterable[pa.RecordBatch]) -> np.ndarray:
    return np.concatenate([np.empty(0, np.uint64), *(hashes_of(rows)[0][: len(rows)] for rows in batches)])


def _without_repeats(versions: pa.Table) -> pa.Table:
    """Keep one version of each row. A framed key has two hashes, by which two tasks can find it."""
    _, first = np.unique(versions[FILE].to_numpy().astype(np.int64) << 40 | versions[ROW].to_numpy(), return_index=True)
    return versions if len(first) == len(versions) else versions.take(np.sort(first))


def _linked_keys(versions: pa.Table) -> np.ndarray:
    """Select all versions of each key that may give values to another key, or take them from one."""
    facts = versions[DELETED], versions[REKEYED], pc.match_substring_regex(versions[ORIGINS], LINKED_ORIGINS)
    marked = versions[KIND].to_numpy() == Kind.PENDING
    for each in facts:
        marked |= each.fill_null(False).to_numpy()
    return np.asarray(pc.is_in(versions[IDENTITY], versions[IDENTITY].filter(marked)).to_numpy())


def _rows_by_file(versions: pa.Table, wanted: np.ndarray) -> dict[int, BitMap64]:
    files = versions.select([FILE, ROW]).filter(wanted).group_by(FILE, use_threads=False).aggregate([(ROW, "list")])
    return {
        file.as_py(): BitMap64(rows.values.to_numpy().tolist())
        for file, rows in zip(files[FILE], files[f"{ROW}_list"], strict=True)
    }


def _changes(versions: pa.Table, kept: np.ndarray, patched: list[int]) -> dict[str, dict[int, BitMap64]]:
    """Return each file's rows by their type of change. A key that both loses and gains a row is updated.

    The patched rows have the file number -1.
    """
    keys, kinds = versions[IDENTITY].combine_chunks().dictionary_encode().indices.to_numpy(), versions[KIND].to_numpy()
    old, new = (kinds == Kind.STORED) & ~kept, (kinds == Kind.NEW) & kept
    loses, gains = np.isin(keys, keys[old]), np.isin(keys, np.append(keys[new], keys[patched]))
    found: dict[str, dict[int, BitMap64]] = {}
    for name, side, wanted in (
        ("delete", old, ~gains),
        ("update_preimage", old, gains),
        ("update_postimage", new, loses),
        ("insert", new, ~loses),
    ):
        found[name] = _rows_by_file(versions, side & wanted)
        if patched and side is new:
            found[name][-1] = BitMap64(np.flatnonzero(wanted[patched]).tolist())
    return found


def _combined(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield few large batches, because each search for keys builds a hash table."""
    return (batch for group in row_groups(batches) for batch in group.combine_chunks().to_batches())


def _without_collisions(versions: pa.Table) -> pa.Table:
    """Drop the rows and notes that only share a hash with a key of the batch."""
    wanted, identities = np.isin(versions[KIND].to_numpy(), [Kind.NEW, Kind.PENDING]), versions[IDENTITY]
    found = identities.filter(~wanted)
    shared = identities.filter(wanted & pc.is_in(identities, found).to_numpy())
    wanted[~wanted] = pc.is_in(found, shared).to_numpy()
    return versions if wanted.all() else versions.filter(wanted)


def _last_of_simple_keys(versions: pa.Table, *, every: bool) -> tuple[np.ndarray, tuple[np.ndarray, np.ndarray]]:
    """Select the last version of each key that has only whole rows in one partition, where offsets decide.

    Also returns the indices of the other keys' versions, or of `every` key's, with a number for each one's key.
    """
    keys = versions[IDENTITY].combine_chunks().dictionary_encode().indices.to_numpy()
    kinds, partitions, txids, offsets = (
        versions[name].fill_null(-1).to_numpy() for name in (KIND, PARTITION, TXID, OFFSET)
    )
    order = np.lexsort((offsets, txids, kinds, keys))
    last = order[np.diff(keys[order], append=-1) != 0]
    special = (partitions != partitions[last][keys]) | every
    special |= versions[POSITION].is_valid().to_numpy() & ~_ends_with_newest_row(versions, keys, last)[keys]
    for name in UNAVAILABLE, ORIGINS:
        special |= versions[name].is_valid().to_numpy()
    replayed, kept = np.zeros(len(last), bool), np.zeros(len(keys), bool)
    replayed[keys[special]] = True
    kept[last[~replayed]] = True
    others = order[replayed[keys[order]]]
    return kept, (others, keys[others])


def _ends_with_newest_row(versions: pa.Table, keys: np.ndarray, last: np.ndarray) -> np.ndarray:
    """Select the keys whose `last` version is a new row that no source position shows to have been sent again.

    While a primary key is changing, any deletion may supply its values, so a key with one is not selected then.
    """
    kinds = versions[KIND].to_numpy()
    deleted = versions[DELETED].fill_null(False).to_numpy()
    positions = versions[POSITION].fill_null(-1).to_numpy()
    selected = (kinds[last] == Kind.NEW) & ~deleted[last]
    selected[keys[positions > positions[last][keys]]] = False
    may_link = versions[ORIGINS].null_count < len(versions) or pc.any(versions[REKEYED]).as_py()
    if may_link:
        selected[keys[deleted]] = False
    return np.asarray(selected)


Outcome = tuple[Version, Origins]


class _Replay:
    """Replays the histories of keys, and builds the rows and the notes that result."""

    def __init__(self, batch: Updating, versions: pa.Table, groups: tuple[np.ndarray, np.ndarray]) -> None:
        self._batch, self._versions = batch, versions
        self.kept: list[int] = []
        self.patched: list[Outcome] = []
        self.noted: list[Outcome] = []
        self.pending: list[Outcome] = []
        self.missing: Counter[str] = Counter()
        histories = Histories(batch.order, batch.truncations, batch.partial_truncations)
        keys = groupby(zip(groups[1].tolist(), self._read(groups[0]), strict=True), itemgetter(0))
        replayed = [histories.replay([each for _, each in own]) for _, own in keys]
        results = [(last, histories.linked(origins)) for last, origins in replayed if last is not None]
        for last, origins in results:
            self._add(last, origins)
        self._keep_unchanged()
        self._set_aside(histories, results)
        self.nulled = self._kept_despite_nulls()
        live = (last for last, _ in results if not last.deleted)
        self.parents = {
            row.table for row in live if row.table and batch.partial_truncations.removes(row.table, row.place)
        }

    def _kept_despite_nulls(self) -> list[tuple[str, str, Place]]:
        """Find the doubtful nulls that follow a value. One that follows a null is right, whatever it stands for."""
        batch = self._batch
        carried = [
            (row, name, origin.holder)
            for row, origins in self.patched
            for name, origin in origins.carried.items()
            if name in batch.doubtful and origin.holder not in (None, row)
        ]
        held = self._fetch({holder for *_, holder in carried}, batch.schema)
        last: dict[tuple[str, str], Place] = {}
        for row, name, holder in carried:
            columns, index = held[holder]
            if columns[name][index].is_valid:
                assert holder is not None
                table = row.table or holder.table or ""  # one of them is new, unless the rows were pending
                last[name, table] = batch.order.later(last.get((name, table)), row.place)
        return [(name, table, place) for (name, table), place in last.items()]

    def _keep_unchanged(self) -> None:
        """Leave each stored row that already has the values of its patch, so that no change is reported for it."""
        stored = [(row, origins) for row, origins in self.patched if row.kind == Kind.STORED]
        holders = {each.holder for _, origins in stored for each in (origins.own, *origins.carried.values())}
        held = self._fetch(holders.union(row for row, _ in stored), self._batch.schema)

        def has(row: Version, name: str, holder: Version | None) -> bool:
            present = held[row][0][name][held[row][1]]
            return bool(present.equals(held[holder][0][name][held[holder][1]]) if holder else not present.is_valid)

        names = self._batch.schema.names
        same = {row for row, origins in stored if all(has(row, name, origins.of(name).holder) for name in names)}
        self.kept += (row.number for row in same)
        self.patched = [each for each in self.patched if each[0] not in same]

    def _set_aside(self, histories: Histories, results: Sequence[Outcome]) -> None:
        """Keep the halves of unfinished key changes, and for a short while the rows that a late record can affect."""
        batch, recent = self._batch, list[Outcome]()
        old_rows = [(row, histories.linked(origins)) for row, origins in histories.old_rows.values() if row.rekeyed]
        for row, origins in old_rows:
            if row.place.position in histories.claimed and origins.own.holder and not _is_waiting(origins):
                recent.append((row, origins))
            elif row.seen > batch.horizon:
                self.pending.append((row, origins))
        if batch.omits or self._versions[ORIGINS].null_count < len(self._versions):
            for row, origins in (each for each in histories.overtaken if each[0].place.position is not None):
                row.seen = row.seen if row.kind == Kind.PENDING else batch.version
                recent.append((row, histories.linked(origins)))
        recent = [each for each in recent if each[0].seen > batch.version - LATE_SECONDS * 1e6]
        self.pending += heapq.nlargest(MAX_LATE_ROWS, recent, key=lambda each: each[0].seen)
        kept = {row.place.position for row, _ in self.pending if row.deleted}
        for row, origins in results:
            links = {each.place.position for each in origins.carried.values() if each.linked and each.place}
            if links & kept or (_is_waiting(origins) and row.seen > batch.horizon):
                self.pending.append((row, origins))

    def _read(self, numbers: np.ndarray) -> Iterator[Version]:
        for start in range(0, len(numbers), 1 << 16):
            rows = self._versions.take(some := numbers[start : start + (1 << 16)])
            deleted = rows[DELETED].fill_null(pc.equal(rows[KIND], int(Kind.NOTE)))
            seen = rows[SEEN].fill_null(self._batch.version)
            others = deleted, rows[REKEYED], rows[UNAVAILABLE], rows[ORIGINS], seen, rows[SOURCE_TABLE]
            yield from map(
                Version, some.tolist(), rows[KIND].to_pylist(), places(rows), *(each.to_pylist() for each in others)
            )

    def _add(self, last: Version, origins: Origins) -> None:
        holders = {each.holder for each in origins.carried.values()}
        if last.kind == Kind.NEW:
            self.missing.update(name for name, each in origins.carried.items() if each.holder is None)
        if (last.kind == Kind.NEW or origins != Origins.stored_in(last)) and (
            last.deleted or holders or origins.deletion or last.place.position is not None
        ):
            self.noted.append((last, origins))
        if not last.deleted:
            if holders <= {last} or (last.kind == Kind.NEW and holders == {None}):
                self.kept.append(last.number)
            else:
                self.patched.append((last, origins))

    def described(self, outcomes: Sequence[Outcome], *, renewed: bool = True) -> pa.Table:
        """Return the versions with their new source positions and origins."""
        rows = self._versions.take(np.array([version.number for version, _ in outcomes], np.int64))
        changed = {name: [getattr(version.place, name) for version, _ in outcomes] for name in SOURCE.names}
        changed[ORIGINS] = [
            each.encode() if each.carried or each.deletion or not renewed else None for _, each in outcomes
        ]
        changed[SEEN] = [self._batch.version if renewed else version.seen for version, _ in outcomes]
        return pa.table({name: changed.get(name, rows[name]) for name in _PENDING.names}, _PENDING)

    def write(self, outcomes: Sequence[Outcome], path: str, *, durable: bool) -> list[TableFile]:
        """Stage whole rows, with each value from the row that holds it."""
        reader = self._batch.reader
        plain = schema_of(column_type(pa.struct(self._batch.schema)))
        values = pa.struct(each for each in plain if each.name not in reader.names.values())
        held = self._fetch({each.holder for _, row in outcomes for each in (row.own, *row.carried.values())}, plain)

        def column(some: Sequence[Outcome], field: pa.Field) -> pa.Array:
            parts = (held.get(origins.of(field.name).holder) for _, origins in some)
            return pa.concat_arrays(
                [part[0][field.name].slice(part[1], 1) if part else pa.nulls(1, field.type) for part in parts]
            )

        def batches() -> Iterator[pa.RecordBatch]:
            for start in range(0, len(outcomes), PATCH_ROWS):
                some = outcomes[start : start + PATCH_ROWS]
                (rows,) = self.described(some, renewed=False).combine_chunks().to_batches()
                children = [column(some, field) for field in values]
                rows = rows.append_column(VALUE, pa.Array.from_buffers(values, len(some), [None], children=children))
                for name in OPTIONAL_TYPES.keys() & reader.names.keys():
                    rows = rows.append_column(name, column(some, plain.field(reader.names[name])))
                yield rows

        schema = pa.schema(
            [*_PENDING, (VALUE, values), *((name, arrow_type(kind)) for name, kind in OPTIONAL_TYPES.items())]
        )
        return write_staged(reader.storage, path, batches(), schema, durable=durable)

    def _fetch(self, holders: set[Version | None], schema: pa.Schema) -> dict[Version | None, tuple[Any, int]]:
        """Read these rows. Returns the columns that have each, and its index in them."""
        wanted: dict[int, dict[int, Version]] = defaultdict(dict)
        files, rows = self._versions[FILE].to_numpy(), self._versions[ROW].to_numpy()
        for each in filter(None, holders):
            wanted[int(files[each.number])][int(rows[each.number])] = each
        found: dict[Version | None, tuple[Any, int]] = {}
        for number, own in wanted.items():
            for start, batch, members in with_members(
                self._batch.reader.rows(self._batch.files[number][1]), BitMap64(list(own))
            ):
                columns = children_of(conformed(batch.filter(members), schema).to_struct_array())
                found |= {
                    own[start + row]: (columns, index) for index, row in enumerate(np.flatnonzero(members).tolist())
                }
        return found


def _is_waiting(origins: Origins) -> bool:
    return any(each.linked and each.holder is None for each in origins.carried.values())


def write_notes(indexes: Indexes, version: int, batches: Iterable[pa.RecordBatch]) -> list[TableFile]:
    """Write a durable file of notes and its index, unless there are none."""
    groups, index = _combined(conformed(each, INDEXED_NOTE) for each in batches), indexes.builder()
    if (first := next(groups, None)) is None:
        return []
    with indexes.reader.storage.create(path := f"{RECENT}/{new_name(version)}.parquet") as sink:
        with pq.ParquetWriter(sink, NOTE, store_schema=False) as writer:
            for group in chain([first], groups):
                writer.write_batch(group.drop_columns(IDENTITY))
                index.add(group)
        file = TableFile(path, sink.tell())
    indexes.store(file, index)
    return [file]


def merge_notes(indexes: Indexes, version: int, horizon: int, files: Sequence[TableFile]) -> list[TableFile]:
    """Write the notes of several files to one, without those that were seen before `horizon`."""
    batches = (batch for file in files for batch in indexes.scan(file))
    return write_notes(indexes, version, (each.filter(pc.greater(each[SEEN], horizon)) for each in batches))
