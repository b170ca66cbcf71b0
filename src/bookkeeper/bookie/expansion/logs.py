"""Moves entry logs from the fullest disk to the emptiest, as a step of storage expansion.

The Interleaved and Sorted engines find a log in any directory. Without this step a full disk would stay full, and keep
the bookie read-only. A log is removed only after its copy is durable and has been compared with it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ...runtime import Files, Runtime, Workers
from ..file_names import log_name
from ..host.copying import compare_files, copy_file
from ..host.disks import used_share
from ..storage.entry_log.directories import list_logs, stored_sizes

PARTIAL = "moved-log.tmp"


async def balance_logs(runtime: Runtime, paths: Sequence[str], progress: Callable[[str], None]) -> int:
    """Even out disk usage by moving entry logs between the ledger directories `paths`. Returns the bytes moved. Raises
    `OSError`, `CorruptStorageError`."""
    worker = runtime.workers("move-logs")
    try:
        await worker.submit(_finish_interrupted, runtime.files, paths)
        return await _balance(runtime.files, worker, paths, progress)
    finally:
        await worker.close()


async def _balance(files: Files, worker: Workers, paths: Sequence[str], progress: Callable[[str], None]) -> int:
    candidates = {path: stored_sizes(files, path) for path in paths}
    moved = 0
    while any(candidates.values()):
        usage = {path: files.disk_usage(path) for path in paths}
        source = max((path for path in paths if candidates[path]), key=lambda path: used_share(usage[path]))
        target = min(paths, key=lambda path: used_share(usage[path]))
        log_id, size = candidates[source].popitem()
        if not size or usage[source].device == usage[target].device:
            continue
        if used_share(usage[target]) + size / usage[target].total < used_share(usage[source]):
            progress(f"{source}/{log_name(log_id)}")
            await worker.submit(_move, files, log_name(log_id), source, target)
            moved += size
    return moved


def _finish_interrupted(files: Files, paths: Sequence[str]) -> None:
    seen: dict[int, str] = {}
    for path in paths:
        if files.exists(f"{path}/{PARTIAL}"):
            files.unlink(f"{path}/{PARTIAL}")
        files.fsync_dir(path)
        for log_id, size in list_logs(files, path).items():
            name = f"{path}/{log_name(log_id)}"
            if size and seen.setdefault(log_id, name) != name:
                compare_files(files, seen[log_id], name)
                files.unlink(name)
                files.fsync_dir(path)


def _move(files: Files, name: str, source: str, target: str) -> None:
    copy_file(files, f"{source}/{name}", f"{target}/{PARTIAL}")
    files.rename(f"{target}/{PARTIAL}", f"{target}/{name}")
    files.fsync_dir(target)
    files.unlink(f"{source}/{name}")
    files.fsync_dir(source)
