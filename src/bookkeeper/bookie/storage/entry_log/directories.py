"""Finds entry logs that are spread over several directories, and chooses the directory for a new log.

DbLedgerStorage numbers the logs of each ledger directory separately. The Interleaved and Sorted engines use one
sequence for all, so a log can be in any of them (spec bookie-storage §7.8). All calls block.
"""

from __future__ import annotations

from collections.abc import Sequence

from ....errors import CorruptStorageError
from ....runtime import Files
from ...file_names import log_name, parse_log_name


class LogDirectories:
    """Finds entry logs by id. Safe to use from any thread."""

    def __init__(self, files: Files, paths: Sequence[str]) -> None:
        self._files = files
        self.paths = tuple(paths)

    def directory_of(self, log_id: int) -> str:
        """The directory that holds a log; the last directory if the log does not exist."""
        name = log_name(log_id)
        return next((path for path in self.paths[:-1] if self._files.exists(f"{path}/{name}")), self.paths[-1])

    def path(self, log_id: int) -> str:
        return f"{self.directory_of(log_id)}/{log_name(log_id)}"

    def sizes(self) -> dict[int, int]:
        """The size of each log, by ascending id. Raises `CorruptStorageError` if two logs have the same id."""
        sizes: dict[int, int] = {}
        for path in self.paths:
            for log_id, size in list_logs(self._files, path).items():
                if log_id in sizes and size:
                    raise CorruptStorageError(
                        f"{self.path(log_id)} and {path}/{log_name(log_id)} have the same id, which only "
                        "DbLedgerStorage allows: check ledgerStorageClass and ledgerDirectories"
                    )
                sizes.setdefault(log_id, size)
        return dict(sorted(sizes.items()))


def emptiest(files: Files, paths: Sequence[str], rotation: int) -> str:
    """Choose one of `paths` on the file system with the most free space. The counter `rotation` breaks ties."""
    if len(paths) == 1:
        return paths[0]
    usage = {path: files.disk_usage(path) for path in paths}
    best = max(usage.values(), key=lambda each: each.usable)
    equal = [path for path, each in usage.items() if each.device == best.device and 2 * each.usable >= best.usable]
    return equal[rotation % len(equal)]


def stored_sizes(files: Files, directory: str) -> dict[int, int]:
    """The disk space of each entry log in the directory, by ascending id."""
    return {log_id: files.stored_size(f"{directory}/{log_name(log_id)}") for log_id in list_logs(files, directory)}


def list_logs(files: Files, directory: str) -> dict[int, int]:
    """Size of each entry log in the directory, by ascending id."""
    found = {}
    for name in files.listdir(directory):
        log_id = parse_log_name(name)
        if log_id is not None:
            found[log_id] = files.size(f"{directory}/{name}")
    return dict(sorted(found.items()))
