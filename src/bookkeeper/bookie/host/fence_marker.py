"""The marker that keeps a Java bookie from starting while fences are packed (spec bookie-storage §6.12).

With the Sorted and Interleaved engines, Java never opens the database that has the packed fences. But with any engine
it stops at a journal file whose name is not a number, and its error shows that name. The marker is such a file, and is
empty. Each start makes it agree with the storage. All calls block, and raise `OSError`.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...runtime import Files
from ..file_names import FENCE_MARKER, current


def update(files: Files, journal_dirs: Sequence[str], *, packed: bool) -> None:
    """Durably create the marker in each journal directory, or remove it if no fence is `packed`."""
    for directory in map(current, journal_dirs):
        if files.exists(path := f"{directory}/{FENCE_MARKER}") == packed:
            continue
        if packed:
            files.write_atomically(path, b"")
        else:
            files.unlink(path)
            files.fsync_dir(directory)
