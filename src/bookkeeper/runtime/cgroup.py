"""The memory limit that Linux control groups (v1 or v2) impose on this process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath


def memory_limit(membership: Path = Path("/proc/self/cgroup"), mount: Path = Path("/sys/fs/cgroup")) -> int | None:
    """The lowest limit of the process's group and its ancestors, in bytes; None if there is none."""
    limits = []
    for path in _limit_files(membership, mount):
        with suppress(OSError, ValueError):  # not mounted here, or "max"
            limits.append(int(path.read_text()))
    return min(limits, default=None)


def _limit_files(membership: Path, mount: Path) -> Iterator[Path]:
    groups: dict[str, str] = {}
    with suppress(OSError, ValueError):
        for line in membership.read_text(errors="surrogateescape").splitlines():
            _, controllers, path = line.split(":", 2)
            groups.update(dict.fromkeys(controllers.split(","), path))
    for controller, names in (("", ("memory.max", "memory.high")), ("memory", ("memory.limit_in_bytes",))):
        # A container may see the host's path while its own group is mounted as the root, the last ancestor.
        group = PurePosixPath(groups.get(controller, "").lstrip("/"))
        for level in (group, *group.parents):
            yield from (mount / controller / level / name for name in names)
