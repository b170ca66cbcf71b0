"""The `LABEL` file, which identifies each of a bookie's directories and records how up to date it is (spec
bookie-server §1.4).

All directories of a bookie have the same cookie, so `current/LABEL` is needed to tell them apart. It has two lines: a
JSON object with `"v": 1` and the fields of `Label`, and its CRC-32 in hex. Java ignores it. All calls block.
"""

from __future__ import annotations

from dataclasses import dataclass

from ...record_format import RecordFormat, Style
from ...runtime import Files
from ...runtime.bad_sectors import read_around
from ..file_names import LABEL_FILE, current
from .directories import Directories


@dataclass(frozen=True, slots=True)
class Label:
    places: dict[str, int]
    """The directory's position in each setting that lists it, keyed by role: journal, ledger or index."""
    engine: str
    generation: int
    """A version number that the bookie raises in all its directories as their data changes. A directory that was rolled
    back to a snapshot lags behind the others (see `generations`)."""
    settled: int
    """The last `generation` known to have been written to all of the bookie's directories. A directory whose
    `generation` is lower was rolled back."""
    paths: list[str]
    """The paths of all of the bookie's directories at the time when this directory's identity file (`LABEL`) was
    written."""


_FORMAT = RecordFormat(Label, "label", Style.CHECKSUMMED, remedy="treating it as missing")

Labels = dict[str, Label | None]
"""The label of each configured directory."""


def read_labels(files: Files, directories: Directories) -> Labels:
    """Read each directory's `LABEL` file. A missing or damaged file gives None. Raises `OSError`."""
    return {root: read_label(files, root) for root in directories.all}


def read_label(files: Files, root: str) -> Label | None:
    return label_in(files, current(root))


def label_in(files: Files, folder: str) -> Label | None:
    path = f"{folder}/{LABEL_FILE}"
    if not files.exists(path):
        return None
    with files.open(path) as file:
        return _FORMAT.decode_or_none(read_around(file, file.size(), 0).data, warn_about=path)


def write_labels(files: Files, directories: Directories, engine: str, generation: int, settled: int) -> None:
    """Write each directory's `LABEL` file. Continues after errors, then raises the first `OSError`, if any."""
    errors = []
    for root in directories.all:
        label = Label(directories.places(root), engine, generation, settled, list(directories.all))
        try:
            files.write_atomically(f"{current(root)}/{LABEL_FILE}", _FORMAT.encode(label))
        except OSError as error:
            errors.append(error)
    if errors:
        raise errors[0]
