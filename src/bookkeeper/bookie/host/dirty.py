"""The DIRTY marker, by which startup detects an unclean shutdown (spec bookie-server §1.6).

`current/DIRTY` is created in every ledger directory before the first add can be acknowledged, and deleted at the end of
a clean shutdown. It is empty, like Java's, if acknowledged writes are durable in the journal or `dataIntegrityChecking`
is off. Otherwise it lists what a crash may lose (adds, fences), so that the next start knows the risk even if the
settings have changed. Java ignores the content.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from ...runtime import Files
from ..file_names import DIRTY_FILE, current

log = logging.getLogger(__name__)

ADDS = b"adds were acknowledged before they were durable\n"
"""A line in the DIRTY marker: this run acknowledges adds before they are durable, so a crash may lose some."""

FENCES = b"fences were answered before they were durable\n"
"""A line in the DIRTY marker: this run acknowledges fences before they are durable, so a crash may lose some."""

FILES = b"files were missing or damaged at startup, and the ledgers are not protected yet\n"
"""A line in the DIRTY marker: startup found data files missing or damaged, so entries and fences may be lost. It stays
until the affected ledgers are in limbo and the bookie is about to serve."""


def record_loss(files: Files, ledger_dirs: Sequence[str]) -> None:
    """Note in each directory's DIRTY marker that data files were lost, so that a crash cannot hide the loss. The write
    is atomic and durable. Blocks. Raises `OSError`."""
    for root in ledger_dirs:
        files.write_atomically(f"{current(root)}/{DIRTY_FILE}", FILES)


def was_unclean(files: Files, ledger_dirs: Sequence[str]) -> bool:
    """Whether the last run shut down uncleanly: a ledger directory has a DIRTY marker or is unreadable. Blocks."""
    for root in ledger_dirs:
        try:
            if files.exists(f"{current(root)}/{DIRTY_FILE}"):
                return True
        except OSError as error:
            log.warning("cannot check for %s in %s: %s", DIRTY_FILE, root, error)
            return True
    return False


def may_be_lost(files: Files, ledger_dirs: Sequence[str]) -> bytes:
    """Read the DIRTY markers. Their lines (`ADDS`, `FENCES`, `FILES`) say what may have been lost. Blocks. Raises
    `OSError`."""
    markers = [f"{current(root)}/{DIRTY_FILE}" for root in ledger_dirs]
    return b"".join(dict.fromkeys(files.read_bytes(path) for path in markers if files.exists(path)))


def confined_loss(files: Files, ledger_dirs: Sequence[str]) -> list[str] | None:
    """The ledger directories for which `record_loss` was called, if the data loss is limited to those. Blocks.

    None if no directory or every directory lost files, or if a crash may also have lost adds or fences.
    """
    markers = {root: may_be_lost(files, [root]) for root in ledger_dirs}
    return [root for root, lost in markers.items() if lost] if set(markers.values()) == {FILES, b""} else None


def mark(files: Files, ledger_dirs: Sequence[str], may_lose: bytes = b"") -> None:
    """Durably create the DIRTY marker in each ledger directory, so that the next start can detect a crash. `may_lose`
    is the marker's text: the kinds of write that a crash may lose.

    This overwrites the previous run's markers, so act on any loss they record first. Blocks. Raises `OSError`.
    """
    for root in ledger_dirs:
        files.write_atomically(f"{current(root)}/{DIRTY_FILE}", may_lose)


def clear(files: Files, ledger_dirs: Sequence[str]) -> None:
    """Delete the DIRTY markers. Blocks. Never raises, because a leftover marker only causes extra checks."""
    for root in ledger_dirs:
        path = current(root)
        try:
            if files.exists(f"{path}/{DIRTY_FILE}"):
                files.unlink(f"{path}/{DIRTY_FILE}")
                files.fsync_dir(path)
        except OSError as error:
            log.warning("cannot delete %s in %s: %s", DIRTY_FILE, root, error)
