"""Finds and erases the data in a bookie's directories (spec bookie-storage §12.8, metadata §10.4).

A bookie's data is in `current`. Unrelated files, such as `lost+found`, are left alone.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ...runtime import Files
from ..file_names import CURRENT, current, is_substitute, needs_upgrade


def files_below(files: Files, path: str) -> Iterator[str]:
    """The paths of all files under a directory, recursively and in name order. Empty if it does not exist."""
    if not files.is_dir(path):
        return
    for name in files.listdir(path):
        inside = f"{path}/{name}"
        if files.is_dir(inside):
            yield from files_below(files, inside)
        else:
            yield inside


def with_data(files: Files, roots: Sequence[str]) -> list[str]:
    """Return the directories in `roots` that hold bookie data, in the current or an older layout. Blocks."""
    return [root for root in roots if any(files_below(files, current(root))) or _is_old(files, root)]


def _is_old(files: Files, root: str) -> bool:
    return files.is_dir(root) and needs_upgrade(files.listdir(root))


def empty(files: Files, roots: Sequence[str]) -> None:
    """Remove the data in these directories, durably. Blocks. Raises `OSError`."""
    for root in roots:
        names = files.listdir(root) if files.is_dir(root) else []
        for name in (name for name in names if name == CURRENT or is_substitute(name)):
            files.remove_tree(f"{root}/{name}")
            files.fsync_dir(root)
