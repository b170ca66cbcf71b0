"""Removes deleted rows from a table's files, in commits that change no data.

A row cannot have been deleted before its file was written. So a file with marked rows is rewritten once it has reached
an age, which needs no state and also covers the owner's deletions. The usual cleaning then deletes the old file.
"""

from __future__ import annotations

import math
import re
import time
from dataclasses import replace

from .formats.api import DataFile
from .plan import MERGE_ON_READ
from .storage.layout import version_of
from .table import Edit, Table
from .tasks import Input
from .upsert.latest import MAX_MARKED_SHARE, NOTE_SECONDS, by_partition

MAX_TASKS = 64
"""The tasks of one rewrite, after which a batch gets its turn."""
_NESTED_TABLE = re.compile(r"(.+/)(?:_delta_log/|metadata/[^/]+\.metadata\.json$)")
_FOREIGN_FILE = re.compile(r"(?!_bookkeeper/|_delta_log/[^/]+$).*\.(?:parquet|avro|orc)")
_SHARED_FILE = re.compile(r"(?!_bookkeeper/tables/).*\.(?:parquet|avro|orc|arrow|letters|keys)")


def _rewrite_age(table: Table) -> float:
    """Return half of the time that the history leaves. A long history must not make every batch rewrite its files."""
    if table.erase_after is None:
        return math.inf
    return max((table.erase_after - table.format.retention) / 2, table.erase_after / 8)


def purge_marked_rows(table: Table) -> bool:
    """Rewrite the files whose marked rows are too many or too old. Returns whether some remain."""
    merges, cutoff = table.state.options.get("updates") == MERGE_ON_READ, time.time() - _rewrite_age(table)
    if not merges and table.erase_after is None:
        return False

    def is_due(file: DataFile) -> bool:
        written = version_of(file.path) / 1e6 or (table.format.storage.info(file.path).mtime_ns or 0) / 1e9
        return written <= cutoff or (merges and file.marked_share > MAX_MARKED_SHARE)

    if units := by_partition(Input(file) for file in table.format.files() if file.deletions and is_due(file)):
        table.rearrange(table.state, Edit(units[:MAX_TASKS]))
    return len(units) > MAX_TASKS


def forget_notes(table: Table, complete_as_of: float) -> None:
    """Drop the old notes and pending rows of an idle table, as its next batch would. They have deleted keys."""
    state, horizon = table.state, (complete_as_of - NOTE_SECONDS) * 1e6
    notes, pending = (
        [file for file in some if version_of(file.path) > horizon] for some in (state.tombstones, state.pending)
    )
    if len(notes) + len(pending) < len(state.tombstones) + len(state.pending):
        table.rearrange(replace(state, tombstones=notes, pending=pending))


def _unproven_files(table: Table, seconds: float) -> list[str]:
    """Describe the files with values that are older than this, and that a cleaning has kept for lack of proof."""
    if not table.format.deletes_files:
        return []
    times, others = table.format.storage.listing("", recursive=True), table.ownership.others
    nested = tuple({found[1] for path in times if (found := _NESTED_TABLE.match(path))})
    old = (path for path, at in times.items() if at < time.time() - seconds and not path.startswith(nested))
    wanted = _SHARED_FILE if others else _FOREIGN_FILE
    kept = table.format.unused({path for path in old if wanted.fullmatch(path) and not table.ownership.owns(path)})
    if not kept:
        return []
    if others:
        return [
            f"the folder {table.format.storage.location} also has the table of {others[0]}, so the job keeps files "
            "that may be either's; if that table was dropped, delete its metadata files, and otherwise use a new table"
        ]
    files = min(kept) + f" and {len(kept) - 1:,} more" * (len(kept) > 1)
    return [f"the job has not written {files}, which no version names; delete what is the table's, and move the rest"]


def report_delays(table: Table) -> tuple[str, ...]:
    """Log and return what can keep deleted rows for too long. Call it after a cleaning."""
    if table.erase_after is None or not table.reports_delays:
        return ()
    history, left = math.floor(table.format.retention), table.erase_after - _rewrite_age(table)
    delays = table.format.holders(left) + _unproven_files(table, left)
    if history > left:
        delays.append(f"the history keeps replaced files for {history:,} s; lower --history")
    elif (table.state.tombstones or table.state.pending) and NOTE_SECONDS + history > min(
        left, table.erase_after - NOTE_SECONDS
    ):
        delays.append(
            "the job remembers a deleted key for one to two days, so that no late record restores it; "
            "raise the limit to two days more than the history"
        )
    for each in delays:
        table.notify(f"deleted data can outlast --erase-after, because {each}")
    return tuple(delays)
