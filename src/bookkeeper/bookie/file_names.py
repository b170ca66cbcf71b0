"""The names of a bookie's files and directories (spec bookie-storage §1).

Each configured directory keeps its data in the subdirectory `current`:

    <hex id>.txn                          a journal
    lastMark, lastMark.<index>            where replay starts; numbered if there are several journals
    <hex id>.log                          an entry log
    <hex id>.log.compacting               the output of an unfinished Java compaction
    <hex id>.log.<hex source>.compacted   the output of a finished Java compaction of log `source`
    lastId                                the greatest id of an entry log
    ledgers, locations                    the databases of the index
    reserved-space                        see `storage.reserve`
    lastSynced                            see `journal.last_synced`
    journal-reserve                       see `journal.space`
    reserved-inodes                       see `host.inodes`
    DELETED_FENCES                        see `deleted_fences`
    CHECKED_LEDGERS                       see `checked_ledgers`
    LABEL                                 see `host.labels`
    TIER_MARKER, KEEP-THIS-FILE--<...>.log    see `tier.marker`
    run-bookkeeper-disks-unpack-fences.txn    see `host.fence_marker`
    run-bookkeeper-config-check--java.txn     see `host.engine_marker`
    DIRTY, BOOKIE_STATUS, VERSION         see `host.dirty`, `host.status_file`, `host.cookies`

Ids are lower-case hexadecimal without leading zeros.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

CURRENT = "current"
VERSION_FILE = "VERSION"
"""The name of the file that holds a directory's cookie."""
NEXT_VERSION_FILE = "VERSION.next"
INSTANCE_PREFIX = "instance-"
"""With a number, the subdirectory of each configured directory that one of a machine's bookies uses."""

SUBSTITUTE_PREFIX = "substitute-"
SET_ASIDE_PREFIX = "before-failure-"
INCOMING_PREFIX = "incoming"
TEMPORARY_FILE = "TEMPORARY"

DIRTY_FILE = "DIRTY"
LABEL_FILE = "LABEL"
CHECKED_LEDGERS = "CHECKED_LEDGERS"
REPLACES_FILE = "REPLACES"
STATUS_FILE = "BOOKIE_STATUS"
JOURNAL_SUFFIX = ".txn"
MARKER_PREFIX = "run-bookkeeper-"
FENCE_MARKER = f"{MARKER_PREFIX}disks-unpack-fences{JOURNAL_SUFFIX}"
LOG_SUFFIX = ".log"
TIER_MARKER = "TIER_MARKER"
TIER_BAR = f"KEEP-THIS-FILE--entries-are-in-a-bucket--upgrade-again-or-run-tier-disable-first{LOG_SUFFIX}"
INDEX_SUFFIX = ".idx"
"""The suffix of the per-ledger index files of the sorted and interleaved engines."""

LAST_LOG_ID = "lastId"
LEDGERS = "ledgers"
LOCATIONS = "locations"
LAST_SYNCED = "lastSynced"
JOURNAL_RESERVE = "journal-reserve"
RESERVED_SPACE = "reserved-space"
RESERVED_INODES = "reserved-inodes"

_MARK = "lastMark"
_COMPACTING = ".log.compacting"
_JOURNAL_ID = re.compile(r"[0-7]?[0-9a-f]{1,15}")
_LOG = re.compile(r"([0-9a-f]{1,8})\.log")
_SUBSTITUTE = re.compile(rf"{SUBSTITUTE_PREFIX}[0-9a-f]{{8}}-[0-9]+")
_OUT_OF_USE = re.compile(rf"{SET_ASIDE_PREFIX}[0-9]+|{INCOMING_PREFIX}(-[0-9a-f]{{8}})?\.tmp")
_UNFINISHED_LOG = re.compile(r"([0-9a-f]{1,8})\.log\.(?:compacting|([0-9a-f]{1,8})\.compacted)")


def current(root: str) -> str:
    """The data subdirectory of a configured directory."""
    return f"{root.rstrip('/')}/{CURRENT}"


def needs_upgrade(names: Sequence[str]) -> bool:
    """Whether `names`, the files directly in a configured directory, show a layout older than BookKeeper 4.1."""
    return any(name == VERSION_FILE or name.endswith((JOURNAL_SUFFIX, INDEX_SUFFIX, LOG_SUFFIX)) for name in names)


def is_substitute(name: str) -> bool:
    """Whether a bookie gives this name to a substitute. A folder with a similar name is the operator's (SEC-37)."""
    return _SUBSTITUTE.fullmatch(name) is not None


def is_out_of_use(name: str) -> bool:
    """Whether a bookie gives this name to a former `current`, or to an unfinished copy of one."""
    return _OUT_OF_USE.fullmatch(name) is not None


# --- journals ---


def journal_name(journal_id: int) -> str:
    return f"{journal_id:x}{JOURNAL_SUFFIX}"


def journal_ids(names: Sequence[str]) -> list[int]:
    """The journal ids in a directory listing, ascending. Malformed names are ignored (SEC-37)."""
    ids = []
    for name in names:
        stem = name.removesuffix(JOURNAL_SUFFIX)
        if stem != name and _JOURNAL_ID.fullmatch(stem) and journal_name(int(stem, 16)) == name:
            ids.append(int(stem, 16))
    return sorted(ids)


def journal_strays(names: Sequence[str]) -> list[str]:
    """The names that have the journal suffix but no valid id, except the markers that keep Java from starting."""
    journals = [name for name in names if name.endswith(JOURNAL_SUFFIX) and not name.startswith(MARKER_PREFIX)]
    return [name for name in journals if not journal_ids([name])]


def mark_name(index: int, journals: int) -> str:
    """The name of the `lastMark` file for journal `index`, on a bookie with `journals` journals."""
    return _MARK if journals == 1 else f"{_MARK}.{index}"


# --- entry logs ---


def log_name(log_id: int) -> str:
    return f"{log_id:x}{LOG_SUFFIX}"


def parse_log_name(name: str) -> int | None:
    """The log id in an entry log's file name; None for other files.

    Only the canonical spelling counts: `01.log` is not log 1, whose entries are read from `1.log`.
    """
    match = _LOG.fullmatch(name)
    return int(match[1], 16) if match and log_name(int(match[1], 16)) == name else None


def is_log_stray(name: str) -> bool:
    """Whether a name has the entry log suffix but no valid id, except the file that bars older releases."""
    return name.endswith(LOG_SUFFIX) and name != TIER_BAR and parse_log_name(name) is None


def log_ids(name: str) -> list[int]:
    """The entry log ids in a file name. A `.compacted` file has two: the new log's and the source log's."""
    match = _LOG.fullmatch(name) or _UNFINISHED_LOG.fullmatch(name)
    return [int(group, 16) for group in match.groups() if group] if match else []


def is_compacting(name: str) -> bool:
    """Whether the file is the output of an unfinished Java compaction."""
    return name.endswith(_COMPACTING)


def compacted(name: str) -> tuple[int, int] | None:
    """Parse the name of a `.compacted` file into (new log id, source log id). Returns None for other files."""
    match = _UNFINISHED_LOG.fullmatch(name)
    return (int(match[1], 16), int(match[2], 16)) if match and match[2] else None
