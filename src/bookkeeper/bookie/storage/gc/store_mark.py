"""Saves the metadata store's counters in `current/STORE_MARK` of each ledger directory. If a counter later goes
backwards, the store was restored from a backup.

The file has two lines: JSON with `"v": 1` and the fields of `StoreMark`, then its CRC-32 in hex. All calls block.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field

from ....record_format import RecordFormat, Style
from ....runtime import Files

log = logging.getLogger(__name__)

NAME = "STORE_MARK"


@dataclass(frozen=True, slots=True)
class StoreMark:
    """The metadata store's counters as this bookie last saw them: the next ledger id, and a sequence number that the
    bookie increases there. Lower values later reveal a restore from a backup."""

    owner: str
    """The cluster instance id and bookie id that the counters belong to, separated by a space."""
    sequence: int = 0
    next_id: int = 0
    chosen_ids: list[int] = field(default_factory=list)
    """The ids of local ledgers that were already ahead of the id counter (by less than `store_guard.NEAR_IDS`) at the
    last check. Applications chose these ids, so they are no sign of a restore."""


_FORMAT = RecordFormat(StoreMark, "metadata counters", Style.CHECKSUMMED, remedy="ignoring this copy")


def read_mark(files: Files, directories: Sequence[str], owner: str) -> StoreMark:
    """Read the metadata store counters that the bookie `owner` last saved in `directories`. Damaged files are ignored,
    and the counters are 0 if none are found."""
    marks = [StoreMark(owner)]
    for directory in directories:
        try:
            path = f"{directory}/{NAME}"
            if mark := _FORMAT.decode_or_none(files.read_bytes(path), warn_about=path):
                marks.append(mark)
        except FileNotFoundError:
            continue
        except OSError as error:
            log.warning("ignoring %s in %s: %s", NAME, directory, error)
    return max((mark for mark in marks if mark.owner == owner), key=lambda mark: mark.sequence)


def write_mark(files: Files, directories: Sequence[str], mark: StoreMark) -> None:
    """Save the metadata store's counters in every directory. A failure is only logged, so that a full disk does not
    stop garbage collection."""
    for directory in directories:
        try:
            files.write_atomically(f"{directory}/{NAME}", _FORMAT.encode(mark))
        except OSError as error:
            log.warning("cannot write %s in %s: %s", NAME, directory, error)
