"""Checks that each disk is mounted at its own directory (spec bookie-server §1.4).

Disks can change mount points in a reboot, and a bookie with swapped disks would report stored entries as missing: it
would replay a journal from another journal's checkpoint, or look for a ledger on the wrong disk (`id mod count`).

A directory's `LABEL` file says where it belongs. Directories that Java or an earlier release wrote have none, so
samples of their contents are checked instead. Nothing is changed here, and all calls block.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import NoReturn

from ...config import ServerConfiguration
from ...errors import CorruptStorageError, InvalidCookieError
from ...runtime import Files, KeyValueStore, Runtime
from ...runtime.bad_sectors import Readable, read_around
from ..file_names import (
    LABEL_FILE,
    LEDGERS,
    LOCATIONS,
    current,
    journal_ids,
    journal_name,
    log_ids,
    log_name,
    mark_name,
)
from ..journal.journal import LARGEST_ENTRY
from ..journal.scan import JournalScan, read_header
from ..storage.engines import DB, choose_engine
from ..storage.entry_log.format import log_of, offset_of
from ..storage.index.ledger_data import END_OF_RECORDS
from ..storage.index_files.catalog import CATALOG
from ..storage.index_files.format import buckets
from .directories import Directories
from .labels import Labels, read_label, read_labels

log = logging.getLogger(__name__)

SAMPLES = 32
"""How many ledger ids to sample from each end of an index, to check that they belong in its directory."""

_ID = struct.Struct(">q")

REORDERED_REMEDY = "If the directories are only listed in a new order, use the earlier one while a disk has failed. "


def check_mounts(runtime: Runtime, config: ServerConfiguration) -> list[str]:
    """Raise `InvalidCookieError` if a disk is mounted at the wrong directory.

    Otherwise, return the directories that hold some misplaced ledgers, left by an earlier run with swapped disks. The
    bookie cannot find all entries of such ledgers.
    """
    files, directories = runtime.files, Directories.of(config)
    engine = choose_engine(files, config).chosen
    labels = read_labels(files, directories)
    _check_labels(directories, labels, engine)
    if all(label is not None and label.engine == engine for label in labels.values()):
        return []
    for root in directories.all:
        found = _kinds_of_files(files, current(root))
        if found and found.isdisjoint(directories.places(root)):
            kinds = " and ".join(sorted(found))
            _refuse(f"{root} is configured as {_role(directories.places(root))}, but holds {kinds} files")
    mixed = []
    marked = files.exists(f"{current(directories.ledger[0])}/{mark_name(0, len(directories.journal))}")
    if len(directories.journal) > 1 and marked:  # without marks everything is replayed, in any order
        mixed += _check_ids("journal", {root: _journal_sample(files, current(root)) for root in directories.journal})
    if engine == DB and len(directories.index) == len(directories.ledger) > 1:
        entries = {root: _index_sample(runtime, current(root), LOCATIONS) for root in directories.index}
        keys = {root: found or _index_sample(runtime, current(root), LEDGERS) for root, found in entries.items()}
        kind = "ledger" if directories.index == directories.ledger else "index"
        mixed += _check_ids(kind, {root: [_ID.unpack_from(key)[0] for key in found] for root, found in keys.items()})
        for index, ledger in zip(directories.index, directories.ledger, strict=True):
            _check_logs(files, entries[index], ledger, directories.ledger)
    return mixed


def check_places(files: Files, directories: Directories, roots: Sequence[str]) -> None:
    """Raise `InvalidCookieError` unless each of `roots` is exactly where its label says, on any engine."""
    for root in roots:
        if (label := read_label(files, root)) is not None and label.places != directories.places(root):
            _refuse(_misplaced(root, directories.places(root), label.places), REORDERED_REMEDY)


def _misplaced(root: str, configured: Mapping[str, int], labelled: Mapping[str, int]) -> str:
    return f"{root} is configured as {_role(configured)}, but its {LABEL_FILE} says {_role(labelled)}"


def _refuse(problem: str, other_remedy: str = "") -> NoReturn:
    raise InvalidCookieError(
        f"{problem}: have disks changed their mount points? Mount each one at its own directory, by UUID rather than "
        f"by device name. {other_remedy}Nothing was changed"
    )


def _role(places: Mapping[str, int]) -> str:
    return " and ".join(f"{kind} directory {position + 1}" for kind, position in places.items())


def _check_labels(directories: Directories, labels: Labels, engine: str) -> None:
    problems = []
    for root, label in labels.items():
        if label is None:
            continue
        places = directories.places(root)
        shared = [kind for kind in places if kind in label.places]
        ordered = [kind for kind in shared if kind == "journal" or engine == label.engine == DB]
        if not shared or any(places[kind] != label.places[kind] for kind in ordered):
            problems.append(_misplaced(root, places, label.places))
    if problems:
        _refuse("; ".join(problems))


def _kinds_of_files(files: Files, path: str) -> set[str]:
    names = files.listdir(path) if files.is_dir(path) else []
    found = {
        "journal": journal_ids(names),
        "ledger": any(log_ids(name) or name.startswith(mark_name(0, 1)) for name in names),
        "index": any(name in (LEDGERS, LOCATIONS, CATALOG) for name in names) or (names and buckets(files, path)),
    }
    return {kind for kind, present in found.items() if present}


def _check_ids(kind: str, samples: Mapping[str, Sequence[int]]) -> list[str]:
    """Detect swapped disks from samples of their ledger ids. A ledger belongs in directory `id mod count`.

    Raises `InvalidCookieError` for a clear swap. Otherwise, returns the directories that hold misplaced ledgers.
    """
    roots = list(samples)
    homes = {root: {roots[ledger_id % len(roots)] for ledger_id in ids} for root, ids in samples.items()}
    swapped = [
        f"{root} holds the ledgers of {kind} directory {home}"
        for root, found in homes.items()
        for home in found
        if found == {home} and home not in homes[home]
    ]
    if swapped:
        _refuse("; ".join(swapped))
    return [root for root, found in homes.items() if found - {root}]


def _journal_sample(files: Files, path: str) -> list[int]:
    """The ledger ids of the first records in the newest non-empty journal file in `path`."""
    for journal_id in reversed(journal_ids(files.listdir(path))):
        with suppress(CorruptStorageError), files.open(f"{path}/{journal_name(journal_id)}") as file:
            if read_header(file) and (
                records := JournalScan(file, journal_id, 0, max_entry=LARGEST_ENTRY).next_records()
            ):
                return [record.ledger_id for record in records if record.ledger_id >= 0]
    return []


def _index_sample(runtime: Runtime, path: str, name: str) -> dict[bytes, bytes]:
    """Read a record for each of the first and last `SAMPLES` ledgers in an index database. Empty if unreadable."""
    if not runtime.files.exists(f"{path}/{name}"):
        return {}
    try:
        with closing(runtime.open_key_value(f"{path}/{name}", {"read_only": True})) as store:
            return _sample(store)
    except (CorruptStorageError, OSError) as error:
        log.info("cannot sample %s/%s; opening the storage will deal with that: %s", path, name, error)
        return {}


def _sample(store: KeyValueStore) -> dict[bytes, bytes]:
    found: dict[bytes, bytes] = {}
    start, end = _ID.pack(0), END_OF_RECORDS
    for _ in range(SAMPLES):
        first, last = next(store.iterate(start, end), None), store.last_in(start, end)
        if first is None or last is None:
            break
        found.update((first, last))
        start, end = (_ID.unpack_from(first[0])[0] + 1).to_bytes(_ID.size), last[0][: _ID.size]
        if start >= end:
            break
    return found


def _check_logs(files: Files, entries: Mapping[bytes, bytes], expected: str, roots: Sequence[str]) -> None:
    """Raise `InvalidCookieError` if an index's entry logs are not in the `expected` directory but in another of
    `roots`. `entries` is a sample of the index."""

    def holds(root: str) -> bool:
        return any(_has_entry(files, current(root), key, _ID.unpack(value)[0]) for key, value in entries.items())

    if entries and not holds(expected) and (other := next(filter(holds, roots), None)):
        _refuse(f"{other} holds the entry logs of ledger directory {expected}")


def _has_entry(files: Files, path: str, key: bytes, location: int) -> bool:
    """Whether the entry stored at `location` (log id and offset) has the ledger id and entry id encoded in `key`."""
    try:
        with files.open(f"{path}/{log_name(log_of(location))}") as file:
            return read_around(file, len(key), offset_of(location)) == Readable(key, first_bad=None)
    except FileNotFoundError:
        return False
