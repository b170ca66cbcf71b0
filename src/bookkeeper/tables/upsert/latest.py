"""Commits a staged batch in the mode `latest`.

With copy-on-write, the batch's commit replaces each file that loses rows. With merge-on-read, it only marks those rows
as deleted, and `erasure.py` removes them later.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from ..doubts import LOST_NOTES, TRUNCATION, Doubt
from ..formats.api import DataFile, FileLayout
from ..index_format import ALL_KEYS, KeyRanges
from ..ordering import Truncations
from ..plan import MERGE_ON_READ
from ..source import Batch
from ..source_tables import SourceTables
from ..state import State
from ..storage import layout
from ..storage.exchange import RowNumbers, pieces
from ..storage.layout import RECENT, TableFile, packed, small_file_groups, total_size, version_of
from ..table import Edit, Table
from ..tasks import Input
from .change_audit import ChangeAudit, truncation_doubt
from .histories import Kind
from .updates import DROPPED, OUTCOMES, Found, Resolved, Search, Updating, merge_notes

NOTE_SECONDS = 86_400
"""How long a change is remembered at least."""
MAX_MARKED_SHARE = 0.25
SEARCH_BYTES = 1024
"""The input that costs about as much as searching an index for one key."""
SEARCHED_KEYS = 4 << 20
"""The keys for which one task searches. It has their hashes in memory, and decodes each block of rows that has one."""
COSTLY_BYTES = 16 << 20
"""The size of the files that a batch can rewrite for few of their rows before the job suggests merge-on-read."""


def store_latest(
    audit: ChangeAudit, batch: Batch, version: int, files: FileLayout, state: State, doubtful: frozenset[str]
) -> Counter[str]:
    """Replace the rows of the staged keys. A null in a `doubtful` column may stand for an unchanged value.

    Returns the number of omitted values that the table did not have, by column. Raises `DoubtError`.
    """
    table, staged = audit.table, audit.staged
    state = _with_existing_notes(table, batch, state)
    work = _updating(audit, batch, version, files, state, doubtful)
    every, found = [file for _, file in work.files], _find(table, work, sum(each.records for each in staged))
    if unlabelled := sum(each.unlabelled for each in found):
        raise table.stop_for([truncation_doubt(min(work.new_truncations.places), unlabelled)])
    deleted = {number: facts for each in found for number, facts in each.deleted.items()}
    new = [file for each in staged for file in each.files]
    holders = [every[number] for number in deleted] if state.pending or work.omits else []
    matches = [each.versions for each in found]
    size = total_size(matches, new, state.pending, holders)
    resolved = table.run(range(work.shards), partial(work.resolve, matches), size)
    if linked := [piece for each in resolved for piece in each.linked]:
        resolved += table.run([linked], work.resolve_linked, size)
    state = audit.check_parents(state, {name for some in (found, resolved) for each in some for name in each.parents})
    state = audit.check_nulls(state, (found for each in resolved for found in each.nulled))
    outcomes, patched = _outcomes(resolved), [pair for each in resolved for pair in each.patched]
    dropped = {number: rows.pop(DROPPED) for number, rows in outcomes.items() if DROPPED in rows}
    edit = _removals(table, table.format.files(), deleted, dropped)
    if table.format.has_feed and (edit.units or edit.emptied or edit.marked):
        truncated = [(every[number], {"delete": rows}) for number, (rows, _, _) in deleted.items() if rows.total]
        changed = [*truncated, *((every[number], rows) for number, rows in outcomes.items() if rows), *patched]
        edit = edit._replace(feed=[Input(file, changes=rows) for file, rows in changed])
    kept = (Input(file, dropped.get(number, RowNumbers())) for number, file in enumerate(new, len(every) - len(new)))
    added = packed([*kept, *(Input(file) for file, _ in patched)])
    notes = [*state.tombstones, *(file for each in resolved for file in each.notes)]
    notes, pending = _merged_notes(table, version, work.horizon, notes), [f for each in resolved for f in each.pending]
    state = _with_settled_sources(replace(state, tombstones=notes, pending=pending), work)
    table.commit(version, files, state, edit._replace(units=[*edit.units, *added]))
    return sum((each.missing for each in resolved), Counter[str]())


def _with_settled_sources(state: State, work: Updating) -> State:
    if state.sources is None:
        return state
    sources = replace(state.sources, unlabelled=work.unlabelled).settled(work.order, work.horizon // 1000)
    only = list(sources.truncations.values()) if len(sources.tables) == 1 else []
    return replace(state, sources=sources, truncation=only[0] if only else None)


def _updating(
    audit: ChangeAudit, batch: Batch, version: int, files: FileLayout, state: State, doubtful: frozenset[str]
) -> Updating:
    table, order, staged = audit.table, audit.order, audit.staged
    keys = [each.keys for each in staged if each.keys is not None]
    sources = state.sources or SourceTables()
    new = dict(sources.truncations.items() - audit.known().truncations.items())
    unlabelled = sources.unlabelled
    if unlabelled is None:
        unlabelled = next((name for name in sorted(new) if table.accepted().is_given(TRUNCATION, name)), None)
    kinds: Mapping[Kind, Sequence[DataFile | TableFile]] = {
        Kind.STORED: table.format.files(), Kind.NOTE: state.tombstones, Kind.PENDING: state.pending,
        Kind.NEW: [file for each in staged for file in each.files],
    }  # fmt: skip
    return Updating(
        table.reader,
        version,
        files.schema,
        [(kind, file) for kind, some in kinds.items() for file in some],
        order,
        truncations=Truncations(order, sources.truncations),
        new_truncations=Truncations(order, new),
        partial_truncations=audit.partial_truncations(sources),
        unlabelled=unlabelled,
        doubtful=doubtful,
        key_ranges=KeyRanges([ALL_KEYS] if state.pending else [one for each in keys for one in each.ranges]),
        indexes=table.indexes,
        # Only after reading to the end is it certain that no older record is still to come.
        horizon=0 if batch.complete_as_of is None else int((batch.complete_as_of - NOTE_SECONDS) * 1e6),
        has_feed=table.format.has_feed,
        shards=batch.shards,
        hashes=[each.hashes for each in keys],
        changes=[each.changes for each in keys],
        omits=any(each.omits for each in keys),
        links=bool(state.pending) or any(each.links for each in keys),
    )


class _Searched(NamedTuple):
    number: int
    size: int


def _find(table: Table, work: Updating, keys: int) -> list[Found]:
    """Search the files that may have one of a batch's keys, and remember their ranges for the next batch.

    One task searches a file for all shards if it must read every row, to build the index or for a truncation.
    """
    files = {number: file for number, (kind, file) in enumerate(work.files) if kind in (Kind.STORED, Kind.NOTE)}
    known = table.key_ranges = {
        each.path: table.key_ranges[each.path] for each in files.values() if each.path in table.key_ranges
    }
    doubtful = any(each.path not in known and each.size > layout.REQUEST_BYTES for each in files.values())
    indexes = table.format.storage.listing(work.indexes.folder) if doubtful else {}
    scans, searches = list[_Searched](), list[_Searched]()
    size = total_size(file for kind, file in work.files if kind in (Kind.NEW, Kind.PENDING))
    for number, file in files.items():
        if work.truncates or work.key_ranges.overlaps(known.get(file.path, ALL_KEYS)):
            whole = work.truncates or not (file.path in known or work.indexes.path(file) in indexes)
            size += layout.REQUEST_BYTES + (file.size if whole else min(file.size, keys * SEARCH_BYTES))
            cost = layout.REQUEST_BYTES + (file.size if whole else file.size // 4)
            (scans if whole and work.shards > 1 else searches).append(_Searched(number, cost))
    step = math.ceil(work.shards / max(1, math.ceil(keys / SEARCHED_KEYS)))
    parts = [range(start, min(start + step, work.shards)) for start in range(0, work.shards, step)]
    limit = max(min(layout.FILE_BYTES, total_size(searches) * len(parts) // work.shards), layout.SMALL_BYTES // 8)
    groups = [(group, part) for group in packed(searches, limit) for part in parts]
    groups += [(group, range(work.shards)) for group in packed(scans)]
    found = table.run([Search([each.number for each in group], part) for group, part in groups], work.find, size)
    known.update(item for each in found for item in each.key_ranges.items())
    return found


def _outcomes(resolved: Sequence[Resolved]) -> dict[int, dict[str, RowNumbers]]:
    """Return where the tasks have put the rows of each file, by what happens to them."""
    counts, exchanges = np.sum([each.counts for each in resolved], axis=0), [each.rows for each in resolved]
    found: dict[int, dict[str, RowNumbers]] = {}
    for slot in np.flatnonzero(counts).tolist():
        number, outcome = divmod(slot, len(OUTCOMES))
        found.setdefault(number, {})[OUTCOMES[outcome]] = RowNumbers(tuple(pieces(exchanges, slot)), int(counts[slot]))
    return found


def _removals(
    table: Table,
    stored: Sequence[DataFile],
    deleted: Mapping[int, tuple[RowNumbers, int, int]],
    dropped: Mapping[int, RowNumbers],
) -> Edit:
    """Divide the files that lose rows into those to rewrite, to remove, and to mark."""
    chosen = table.state.options.get("updates")
    rewritten, emptied, marked, avoidable = [], [], {}, 0
    for number, (truncated, before, count) in sorted(deleted.items()):
        if not (rows := truncated.joined(dropped.get(number, RowNumbers()))).total:
            continue
        if before + rows.total == count:
            emptied.append(stored[number])
        elif chosen == MERGE_ON_READ and table.format.marks_rows:
            marked[stored[number]] = rows
        else:
            rewritten.append(Input(stored[number], rows))
            avoidable += stored[number].size * (rows.total <= MAX_MARKED_SHARE * count)
    if avoidable > COSTLY_BYTES and chosen is None:
        table.notify(f"batches rewrite large files for few changed rows; --updates {MERGE_ON_READ} avoids that")
    return Edit(by_partition(rewritten), emptied, marked)


def by_partition(files: Iterable[Input]) -> list[list[Input]]:
    return packed(sorted(files, key=lambda each: repr(getattr(each.file, "partition", ()))), layout.SMALL_BYTES)


def _with_existing_notes(table: Table, batch: Batch, state: State) -> State:
    """Omit the notes that are gone, after a rollback beyond the retention or a catalog's removal of unknown files.

    Raises `DoubtError` if they may be needed. A key's records are in order unless the topic has grown.
    """
    existing = table.format.storage.listing(RECENT) if state.tombstones or state.pending else {}
    notes = [file for file in state.tombstones if file.path in existing]
    pending = [file for file in state.pending if file.path in existing]
    lacks_notes = len(notes) < len(state.tombstones)
    lacks_rows = len(pending) < len(state.pending)
    if (lacks_notes and batch.growths) or lacks_rows:
        text = (
            f"files in {RECENT} are gone, so a late record can bring back a deleted key, or lack its long values; "
            "restore those files and keep other programs from deleting them, or pass"
        )
        state = table.despite([Doubt(LOST_NOTES, "", text)], state)
    return replace(state, tombstones=notes, pending=pending)


def _merged_notes(table: Table, version: int, horizon: int, files: Sequence[TableFile]) -> list[TableFile]:
    recent = {file for file in files if version_of(file.path) > horizon}
    groups = small_file_groups(recent)
    merged = table.run(groups, partial(merge_notes, table.indexes, version, horizon), total_size(*groups))
    return sorted(recent.difference(*groups).union(*merged))
