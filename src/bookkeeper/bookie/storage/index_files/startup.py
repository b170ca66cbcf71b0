"""Loads the index files at startup, and reconciles them with the catalog database. Only headers are read; entry
locations are verified on first use.

If this implementation last used the directories, the catalog is authoritative: later changes are also in the journal.
If a Java bookie did, it changed and deleted files without updating the catalog, so the files are authoritative.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from ....errors import CorruptStorageError
from ....runtime import Files
from ..index import ledger_data
from ..index.ledger_data import LedgerData
from . import format as fmt
from .catalog import EMPTY, Record
from .table import FileState, FileTable

log = logging.getLogger(__name__)


def load(table: FileTable, *, trust_catalog: bool, inspect: bool) -> list[int]:
    """Load each ledger's state into `table` from the index file headers and the catalog. Needs no free disk space.

    Returns the ledgers for which a Java bookie left an index file with no entries. Such a file may have been truncated.
    """
    files = table.runtime.files
    records = table.catalog.load()
    empty = []
    for ledger_id, directory in _find_files(files, table.options.directories).items():
        size, raw, header = _read_header(files, fmt.path_of(directory, ledger_id))
        record = records.pop(ledger_id, None)
        data = _from_catalog(record, header) if trust_catalog else _from_header(record, header)
        summary = (record.summary if record else EMPTY) if trust_catalog else None
        state = table.ledgers[ledger_id] = FileState(ledger_data.encode(data), summary, directory)
        if raw != fmt.encode_header(data, table.options.header_version):
            table.set_attributes(ledger_id, state.attributes)
        if not trust_catalog:
            table.pending.add(ledger_id)
        elif record is None or record.fileless or record.attributes != state.attributes:
            table.mark_created(ledger_id)
        if record is not None and record.damaged:
            table.mark_damaged(ledger_id, "is incomplete")
        elif raw is None:
            table.mark_damaged(ledger_id, "cannot be read")
        elif _is_truncated(state, size, table.options.page_size) or (summary is None and header is None):
            table.mark_damaged(ledger_id, "is truncated or overwritten")
        elif summary is None and size == fmt.HEADER_SIZE:
            empty.append(ledger_id)
        elif size > fmt.HEADER_SIZE and size % fmt.SLOT and not inspect:
            _drop_torn_slot(table, ledger_id, size)
    for ledger_id, record in records.items():
        if record.fileless:
            table.ledgers[ledger_id] = FileState(record.attributes, EMPTY)
            table.fileless.add(ledger_id)
            continue
        table.pending.add(ledger_id)
        if trust_catalog:
            table.ledgers[ledger_id] = FileState(record.attributes, record.summary)
            table.mark_damaged(ledger_id, "is missing")
    return empty


def _read_header(files: Files, path: str) -> tuple[int, bytes | None, LedgerData | None]:
    """Return an index file's size, its header's bytes if they are readable, and their content if it is valid."""
    with files.open(path) as file:
        size, raw = file.size(), None
        try:
            raw = file.pread(fmt.HEADER_SIZE, 0)
            return size, raw, fmt.decode_header(raw)
        except (CorruptStorageError, OSError) as error:
            log.warning("%s: %s", path, error)
            return size, raw, None


def _drop_torn_slot(table: FileTable, ledger_id: int, size: int) -> None:
    """Truncate a partly written entry location at the end of a ledger's index file, because it would be misread. That
    location was never synced, so journal replay writes it again."""
    with table.runtime.files.open(table.path(ledger_id), "r+") as file:
        file.truncate(size - size % fmt.SLOT)
    table.runtime.files.sync_all([table.path(ledger_id)])


def _is_truncated(state: FileState, size: int, page_size: int) -> bool:
    if state.summary is None:
        return size < fmt.HEADER_SIZE or (size - fmt.HEADER_SIZE) % page_size != 0
    return max(0, size - fmt.HEADER_SIZE) < (state.summary.last + 1) * fmt.SLOT


def _from_catalog(record: Record | None, header: LedgerData | None) -> LedgerData:
    if record is None:  # created after the last checkpoint: replay supplies the key and the fence
        return header or LedgerData()
    data = ledger_data.decode(record.attributes)
    return replace(data, fenced=True) if header is not None and header.fenced else data


def _from_header(record: Record | None, header: LedgerData | None) -> LedgerData:
    known = LedgerData() if record is None else ledger_data.decode(record.attributes)
    if header is None:
        return replace(known, fenced=True)  # the lost header may have held a fence
    fenced = header.fenced or (record is not None and record.fileless and known.fenced)  # Java never saw that fence
    return replace(header, fenced=fenced, limbo=known.limbo, rewritten=known.rewritten, closed_at=known.closed_at)


def _find_files(files: Files, directories: Sequence[str]) -> dict[int, str]:
    """Map each ledger id to the directory of its index file. Also finishes any move of an index file between
    directories that a Java bookie left incomplete (spec bookie-storage §7.5)."""
    found: dict[int, str] = {}
    copies = []
    for directory in directories:
        for ledger_id, path in fmt.list_files(files, directory):
            if path.endswith(fmt.RELOCATED):
                copies.append((ledger_id, directory, path))
            else:
                found.setdefault(ledger_id, directory)
    for ledger_id, directory, path in copies:
        if ledger_id in found:
            files.unlink(path)
        else:
            files.rename(path, fmt.path_of(directory, ledger_id))
            found[ledger_id] = directory
        files.fsync_dir(path.rpartition("/")[0])
    return found
