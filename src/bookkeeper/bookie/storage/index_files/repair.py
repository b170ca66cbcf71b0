"""Rebuilds damaged per-ledger index files by scanning the entry logs.

Correct locations are kept. A wrong or missing location is replaced by that of the entry's newest copy in the logs. The
damage is recorded first, so an interrupted repair starts again. If fewer entries are found than the file once had, the
ledger is *incomplete*: what was found is served, and any other read is an error.
"""

from __future__ import annotations

import logging
from array import array
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress

from ....errors import CorruptStorageError
from ....runtime import Runtime
from ..entry_log import format as log_format
from ..entry_log.reader import LogScan
from ..packing import CHUNK
from . import format as fmt
from .pages import IndexFile
from .table import FileTable

log = logging.getLogger(__name__)

Progress = Callable[[str], None]


def repair(table: FileTable, progress: Progress, *, accept_loss: bool = False, past_last: bool = False) -> None:
    """Rebuild all index files marked as damaged from the entry logs. Call `table.sync` to make the result durable.

    `accept_loss` treats entries that are not found as absent; the caller must then put the ledgers in limbo.
    `past_last` also indexes records above a ledger's last known entry. Normally those were never indexed and may be
    torn.
    """
    ledger_ids = sorted(table.damaged)
    if not ledger_ids:
        return
    table.catalog.write({ledger_id: table.record(ledger_id) for ledger_id in ledger_ids})
    try:
        wrong = {ledger_id: _wrong_slots(table, ledger_id, accept_loss) for ledger_id in ledger_ids}
        all_read = True
        for log_id in reversed(table.options.logs.sizes()):
            path = table.options.logs.path(log_id)
            progress(path)
            found, whole = scan_log(table.runtime, path, log_id, wrong)
            all_read &= whole
            for ledger_id, places in found.items():
                _fill(table, ledger_id, places, wrong[ledger_id], past_last)
        for ledger_id in ledger_ids:
            _finish(table, ledger_id, wrong[ledger_id], all_read, accept_loss)
    except OSError:
        table.forget_files()
        raise


def scan_log(
    runtime: Runtime, path: str, log_id: int, ledger_ids: Collection[int], cancelled: Callable[[], bool] = lambda: False
) -> tuple[dict[int, array[int]], bool]:
    """Find the locations of the given ledgers' entries in an entry log. Also returns whether the scan was complete,
    that is, not cut short by damage, an I/O error or cancellation.

    The result maps each ledger id to a flat array of (entry id, location) pairs.
    """
    found: dict[int, array[int]] = defaultdict(lambda: array("q"))
    try:
        with runtime.files.open(path) as file:
            if file.size() <= log_format.HEADER_SIZE:
                return found, True
            scan = LogScan(file, log_id)
            with suppress(CorruptStorageError):  # no usable map
                if not any(ledger_id in ledger_ids for ledger_id in scan.ledgers_map()):
                    return found, True
            for number, record in enumerate(scan.synced_records(), 1):
                if record.ledger_id in ledger_ids and 0 <= record.entry_id <= fmt.MAX_ENTRY_ID:
                    found[record.ledger_id].extend((record.entry_id, record.location))
                if number % CHUNK == 0:
                    if cancelled():
                        return found, False
                    runtime.give_way()
            return found, not scan.damaged
    except (CorruptStorageError, OSError) as error:
        log.error("cannot read %s to rebuild the index: %s", path, error)
        return found, False


def _open(table: FileTable, ledger_id: int) -> IndexFile:
    """Open a damaged index file for repair. The caller may use it without a lock, as lookups skip damaged files."""
    with table.lock(ledger_id):
        return table.open_or_create(ledger_id)


def _wrong_slots(table: FileTable, ledger_id: int, clear: bool) -> set[int]:
    table.replace_if_unreadable(ledger_id)
    table.forget_file(ledger_id)
    index = _open(table, ledger_id)
    wrong = table.misplaced(ledger_id, index.places())
    if clear:
        index.write(wrong, [0] * len(wrong))
        return set()
    return set(wrong)


def _fill(table: FileTable, ledger_id: int, places: array[int], wrong: set[int], past_last: bool) -> None:
    index, summary = _open(table, ledger_id), table.ledgers[ledger_id].summary
    last = fmt.MAX_ENTRY_ID if summary is None or past_last else summary.last
    for start in reversed(range(0, len(places), 2 * CHUNK)):
        part = places[start : start + 2 * CHUNK]
        newest = dict(zip(part[::2], part[1::2], strict=True))
        entry_ids = sorted(entry_id for entry_id in newest if entry_id <= last)
        slots = zip(entry_ids, index.read(entry_ids), strict=True)
        needed = [entry_id for entry_id, location in slots if not location or entry_id in wrong]
        index.write(needed, [newest[entry_id] for entry_id in needed])
        wrong.difference_update(needed)
        table.runtime.give_way()


def _finish(table: FileTable, ledger_id: int, wrong: set[int], all_read: bool, accept_loss: bool) -> None:
    """Finish repairing a ledger's index file, and record whether all its entries were found.

    A location that does not lead to its entry is kept if the entry itself may be damaged, so that scrubbing finds it.
    """
    index, state = _open(table, ledger_id), table.ledgers[ledger_id]
    expected, complete = state.summary, all_read
    if expected is not None:
        doubtful = {entry_id for entry_id in wrong if entry_id <= expected.last}
        surplus = index.summarize(expected.last).entries - expected.entries
        garbage = sorted(wrong if surplus >= len(doubtful) else wrong - doubtful)
        index.write(garbage, [0] * len(garbage))
        complete = surplus >= len(doubtful) or surplus == 0
    index.trim()
    actual = index.summarize()
    with table.lock(ledger_id):
        if complete or accept_loss:
            state.summary = actual
            table.incomplete.discard(ledger_id)
            log.log(logging.WARNING if actual.entries else logging.DEBUG, "rebuilt %s", index.file.path)
        else:
            state.summary = expected and expected._replace(checksum=None)
            table.incomplete.add(ledger_id)
            log.error("%s cannot be rebuilt fully, because entry logs are damaged or missing", index.file.path)
        table.set_attributes(ledger_id, state.attributes)
        table.damaged.discard(ledger_id)
