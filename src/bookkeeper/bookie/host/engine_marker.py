"""The marker that keeps a Java bookie from starting with the wrong storage engine (spec bookie-server §5.4).

This bookie adopts the engine that it finds on disk. Java uses the one in its settings file, sees no data with the wrong
one, and deletes the entry logs. While the two differ, each journal directory has an empty file at which Java stops, as
at that of `fence_marker`. All calls block, and raise `OSError`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...runtime import Files
from ..file_names import JOURNAL_SUFFIX, current
from ..storage.engines import DB

ENGINE_MARKER = f"run-bookkeeper-config-check--java{JOURNAL_SUFFIX}"


def java_misreads(settings_file: Mapping[str, str], engine: str) -> bool:
    """Whether Java, given only these settings, would miss the data of `engine`. Sorted and Interleaved share files."""
    named = settings_file.get("ledgerStorageClass", "").rpartition(".")[2]
    return (named == DB) != (engine == DB)


def update(files: Files, journal_dirs: Sequence[str], *, blocked: bool) -> None:
    """Durably create the marker in each journal directory, or remove it unless Java must be `blocked`."""
    for directory in map(current, journal_dirs):
        path = f"{directory}/{ENGINE_MARKER}"
        if files.exists(path) == blocked:
            continue
        if blocked:
            files.write_atomically(path, b"")
        else:
            files.unlink(path)
            files.fsync_dir(directory)
