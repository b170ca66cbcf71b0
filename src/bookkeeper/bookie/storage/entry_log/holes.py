"""Frees the blocks of deleted ledgers inside a sealed entry log (spec bookie-storage §9.7). All calls block.

Invariant (spec safety BI-27): whichever writes a crash keeps, no byte of a live record has changed, and a scan from the
first record reaches every live record, enters no hole, and counts as many records as the log was sealed with.

`find_holes` supplies the evidence. Each of these steps is then durable before the next begins:

1. The header's record count moves to a field that earlier releases ignore. They do not count what a filler covers.
2. The first head of each dead run is overwritten with a *filler*: a record of ledger -1 that covers the run, and says
   how many records that is. A head lies within one sector. The covered records are still there, so any subset of the
   new heads gives a valid log.
3. The whole blocks inside each filler are freed.

Fillers only ever merge, so a boundary between records was also one in every earlier state of the log. Steps 1 and 2 are
repeated even if they appear to be done, because after a kill or a failed sync the page cache shows more than the disk.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from ....errors import CorruptStorageError
from ....runtime import File, Files
from ..packing import DeadRuns
from . import format as fmt
from .reader import PINNED_RECORD, LogScan

MAX_FILLER = 4 << 20
"""Runs are split at this size, because Java's read-ahead loads a whole record before it checks the ledger id."""

SCAN_BYTES = 256 << 10


class Hole(NamedTuple):
    offset: int
    """Where the filler begins."""
    head: bytes
    blocks: range
    """The offsets to free."""


class HolePlan(NamedTuple):
    extent: fmt.Extent
    dead: list[int]
    """The ledgers whose records the holes may cover."""
    holes: list[Hole]
    """Those that are not punched yet."""
    efficiency: float
    """The share of the dead bytes that old and new holes free."""


def find_holes(
    files: Files, path: str, log_id: int, live: frozenset[int], give_way: Callable[[], None]
) -> HolePlan | None:
    """Plan holes for all ledgers but the `live` ones. Returns None if the log must not be punched.

    The scan must match the header's length and count, and the checksummed size of each live ledger. So a damaged size
    or ledger id cannot make a live record look dead. Raises `CorruptStorageError`, `OSError`.
    """
    with files.open(path) as file:
        scan, unit = LogScan(file, log_id), file.hole_unit()
        extent = scan.header.extent
        if not unit or not scan.sealed or extent is None or extent.records == fmt.UNKNOWN:
            return None
        sizes, checksum = scan.read_map()
        dead = [ledger_id for ledger_id in sizes if ledger_id not in live]
        if not dead or (extent.length, extent.map_checksum) != (scan.end, checksum):
            return None
        found = _scan(file, DeadRuns(live, unit, MAX_FILLER), scan.end, give_way)
        if found.records != extent.records or found.live_sizes != {i: sizes[i] for i in sizes if i in live}:
            return None  # it is damaged, or a ledger has returned since it was punched out
        holes, freed = [], 0
        for start, end, records in found.finish():
            blocks = range(-(-(start + fmt.RECORD.size) // unit) * unit, end // unit * unit)
            freed += len(blocks)
            if blocks and file.next_data(blocks.start) < blocks.stop:
                holes.append(Hole(start, fmt.filler_head(end - start, records), blocks))
        return HolePlan(extent, dead, holes, freed / sum(sizes[ledger_id] for ledger_id in dead))


def _scan(file: File, runs: DeadRuns, end: int, give_way: Callable[[], None]) -> DeadRuns:
    offset = fmt.HEADER_SIZE
    while offset < end:
        wanted = fmt.RECORD.size if runs.last_size >= PINNED_RECORD else SCAN_BYTES
        after = runs.parse(file.pread(min(wanted, end - offset), offset), offset)
        if not offset < after <= end:
            raise CorruptStorageError(f"{file.path}: the records from offset {offset} on cannot be read")
        offset = after
        if wanted == SCAN_BYTES:
            give_way()
    return runs


def mark_header(file: File, extent: fmt.Extent) -> None:
    file.pwrite(fmt.punched_extents(extent), fmt.EXTENT_OFFSET)
    file.fdatasync()


def write_fillers(file: File, holes: Sequence[Hole]) -> None:
    for hole in holes:
        file.pwrite(hole.head, hole.offset)
    file.fdatasync()


def freed_bytes(files: Files, path: str) -> int:
    """Return the disk space that a punched log's holes save."""
    return files.size(path) - files.stored_size(path)
