"""Commits a staged batch in the mode `latest`.

With copy-on-write, the batch's commit replaces each file that loses rows. With merge-on-read, it only marks those rows
as deleted, and `erasure.py` removes them later.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from pyroaring import BitMap64

from ...errors import JobError
from . import layout
from .formats import DataFile, FileLayout
from .histories import Kind
from .index_format import ALL_KEYS, KeyRanges
from .layout import RECENT, TableFile, packed, small_file_groups, total_size, version_of
from .ordering import Order, Place
from .plan import MERGE_ON_READ
from .source import Batch
from .state import State
from .table import Edit, Table
from .tasks import Input, Staged
from .updates import Found, Resolved, Updating, merge_notes

log = logging.getLogger(__name__)

NOTE_SECONDS = 86_400
"""How long a change is remembered at least."""
MAX_MARKED_SHARE = 0.25
SEARCH_BYTES = 1024
"""The input that costs about as much as searching an index for one key."""
COSTLY_BYTES = 16 << 20
"""The size of the files that a batch can rewrite for few of their rows before the job suggests merge-on-read."""


def store_latest(
    table: Table, batch: Batch, version: int, files: FileLayout, state: State, staged: Sequence[Staged]
) -> int:
    """Replace the rows of the staged keys. Returns the number of omitted values that the table did not have."""
    order, state = Order(batch.growths), _with_existing_notes(table, _with_key_columns(table, state, staged))
    truncation = _last_truncation(order, state.truncation, staged)
    # Only after reading to the end is it certain that no older record is still to come.
    horizon = 0 if batch.complete_as_of is None else int((batch.complete_as_of - NOTE_SECONDS) * 1e6)
    new, stored = [file for each in staged for file in each.files], table.format.files()
    kinds: Mapping[Kind, Sequence[DataFile | TableFile]] = {
        Kind.STORED: stored, Kind.NOTE: state.tombstones, Kind.PENDING: state.pending, Kind.NEW: new,
    }  # fmt: skip
    every = [(kind, file) for kind, some in kinds.items() for file in some]
    numbers = {file: number for number, (_, file) in enumerate(every)}
    ranges = KeyRanges([ALL_KEYS] if state.pending else [one for each in staged for one in each.key_ranges])
    work = Updating(
        table.reader, version, files.schema, every, order, truncation, truncation != state.truncation, ranges,
        table.indexes, horizon, table.format.has_feed,
    )  # fmt: skip
    found = _find(table, work, sum(each.records for each in staged))
    matches = [file for each in found for file in each.files]
    patches = state.pending or any(any(each.long_values.fields.values()) for each in staged)
    holders = [stored[number] for each in found for number in each.deleted] if patches else []
    (resolved,) = table.run([matches], work.resolve, total_size(matches, new, state.pending, holders))
    edit = _removals(table, stored, found, resolved.dropped)
    if table.format.has_feed and (edit.units or edit.emptied or edit.marked):
        edit = edit._replace(feed=_feed([*numbers, *resolved.patched], found, resolved))
    added = packed([*(Input(file, resolved.dropped.get(numbers[file])) for file in new), *map(Input, resolved.patched)])
    notes = _merged_notes(table, version, horizon, [*state.tombstones, *resolved.notes])
    state = replace(state, tombstones=notes, pending=resolved.pending, truncation=truncation)
    table.commit(version, files, state, edit._replace(units=[*edit.units, *added]))
    for column, count in resolved.missing.items():
        log.warning(
            "table %s: Debezium omitted the column %s of %d rows, and there is no earlier value, so it is null; "
            "unless that arrives late, take a new snapshot", table.format.name, column, count,
        )  # fmt: skip
    return resolved.missing.total()


class _Search(NamedTuple):
    number: int
    size: int


def _find(table: Table, work: Updating, keys: int) -> list[Found]:
    """Search the files that may have one of a batch's keys, and remember their ranges for the next batch."""
    files = {number: file for number, (kind, file) in enumerate(work.files) if kind in (Kind.STORED, Kind.NOTE)}
    known = table.key_ranges = {
        each.path: table.key_ranges[each.path] for each in files.values() if each.path in table.key_ranges
    }
    doubtful = any(each.path not in known and each.size > layout.REQUEST_BYTES for each in files.values())
    indexes = table.format.storage.listing(work.indexes.folder) if doubtful else {}
    searches, size = [], total_size(file for kind, file in work.files if kind in (Kind.NEW, Kind.PENDING))
    for number, file in files.items():
        if work.truncates or work.key_ranges.overlaps(known.get(file.path, ALL_KEYS)):
            whole = work.truncates or not (file.path in known or work.indexes.path(file) in indexes)
            size += layout.REQUEST_BYTES + (file.size if whole else min(file.size, keys * SEARCH_BYTES))
            searches.append(_Search(number, layout.REQUEST_BYTES + (file.size if whole else file.size // 4)))
    found = table.run([[each.number for each in group] for group in packed(searches)], work.find, size)
    known.update(item for each in found for item in each.key_ranges.items())
    return found


def _removals(
    table: Table, stored: Sequence[DataFile], found: Sequence[Found], dropped: Mapping[int, BitMap64]
) -> Edit:
    """Divide the files that lose rows into those to rewrite, to remove, and to mark."""
    chosen = table.state.options.get("updates")
    rewritten, emptied, marked, avoidable = [], [], {}, 0
    for number, (truncated, before, count) in (item for each in found for item in each.deleted.items()):
        if not (rows := truncated | dropped.get(number, BitMap64())):
            continue
        if before + len(rows) == count:
            emptied.append(stored[number])
        elif chosen == MERGE_ON_READ and table.format.marks_rows:
            marked[stored[number]] = rows
        else:
            rewritten.append(Input(stored[number], rows))
            avoidable += stored[number].size * (len(rows) <= MAX_MARKED_SHARE * count)
    if avoidable > COSTLY_BYTES and chosen is None:
        table.notify(f"batches rewrite large files for few changed rows; --updates {MERGE_ON_READ} avoids that")
    return Edit(by_partition(rewritten), emptied, marked)


def by_partition(files: Iterable[Input]) -> list[list[Input]]:
    return packed(sorted(files, key=lambda each: repr(getattr(each.file, "partition", ()))), layout.SMALL_BYTES)


def _feed(files: Sequence[DataFile | TableFile], found: Sequence[Found], resolved: Resolved) -> list[Input]:
    """Return the rows that a batch changes. `files` are in the order of their numbers, with the patched rows last."""
    truncated = [(number, {"delete": rows}) for each in found for number, (rows, _, _) in each.deleted.items() if rows]
    return [Input(files[number], changes=rows) for number, rows in (*truncated, *resolved.changes.items())]


def _last_truncation(order: Order, last: Place | None, staged: Sequence[Staged]) -> Place | None:
    for place in (place for each in staged for place in each.truncations):
        if last is None or order.is_truncated(last, place):
            last = place
    return last


def _with_key_columns(table: Table, state: State, staged: Sequence[Staged]) -> State:
    """Remember the columns of the primary key. Raises `JobError` if they change, because no stored key would match."""
    seen = {names for each in staged for names in each.key_columns}
    seen |= set() if state.key_columns is None else {tuple(state.key_columns)}
    if len(seen) > 1:
        first, second, *_ = (", ".join(names) or "one column" for names in sorted(seen))
        raise JobError(
            f"table {table.format.name}: the primary key has changed between ({first}) and ({second}); "
            "start a new table with -o startingOffsets=latest, and then take a new snapshot"
        )
    return replace(state, key_columns=min(seen, default=None))


def _with_existing_notes(table: Table, state: State) -> State:
    """Omit the notes that are gone, after a rollback beyond the retention or a catalog's removal of unknown files."""
    existing = table.format.storage.listing(RECENT) if state.tombstones or state.pending else {}
    notes, pending = ([file for file in some if file.path in existing] for some in (state.tombstones, state.pending))
    if len(notes) + len(pending) < len(state.tombstones) + len(state.pending):
        table.notify(f"files in {RECENT} are gone, so a record that is still late can bring back a deleted key")
    return replace(state, tombstones=notes, pending=pending)


def _merged_notes(table: Table, version: int, horizon: int, files: Sequence[TableFile]) -> list[TableFile]:
    recent = {file for file in files if version_of(file.path) > horizon}
    groups = small_file_groups(recent)
    merged = table.run(groups, partial(merge_notes, table.indexes, version, horizon), total_size(*groups))
    return sorted(recent.difference(*groups).union(*merged))
