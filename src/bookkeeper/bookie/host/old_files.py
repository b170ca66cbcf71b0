"""Finds the *old files* of a bookie: the folders outside its storage that can still hold entries (spec bookie-server
§1.14).

    <root>/current                  of a disk that is substituted
    <root>/before-failure-<n>       what was `current` when the disk came back into use
    <root>/incoming*.tmp            an unfinished copy
    <root>/substitute-*/...         the same, of a substitute that is no longer in use

Salvage, the health report, `doctor` and `losses` all rely on this list. A folder may hold the only copy of an entry as
long as it has an entry log, because salvage deletes a log once it has read all of it. All calls block.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping

from ...metadata.formats.cookie import Cookie
from ...runtime import Files
from ..file_names import CURRENT, INCOMING_PREFIX, current, is_out_of_use, is_substitute, parse_log_name
from .substitutes import cookie_in, same_bookie


def incoming(target: str, source: str) -> str:
    """The folder in which the directory `source` is copied to `target`."""
    return f"{target.rstrip('/')}/{INCOMING_PREFIX}-{zlib.crc32(source.encode()):08x}.tmp"


def has_returned(files: Files, root: str, substitute: str, own: Cookie) -> bool:
    """Whether the substituted directory `root` is this bookie's disk, and not another's or an empty mount point."""
    cookie = cookie_in(files, current(root)) or cookie_in(files, incoming(root, substitute))
    return cookie is not None and same_bookie(cookie, own)


def old_folders(
    files: Files, root: str, substitutes: Mapping[str, str], in_use: Collection[str], own: Cookie
) -> list[str]:
    """List the old files in the configured directory `root`, except those of another cluster. Raises `OSError`."""
    substitute = substitutes.get(root)
    if substitute is not None and not has_returned(files, root, substitute, own):
        return []
    used = {*map(current, in_use), *([incoming(root, substitute)] if substitute else [])}
    used_roots = {path.rstrip("/") for path in in_use}
    found = _folders(files, root)
    for name in files.listdir(root):
        if is_substitute(name) and (guest := f"{root.rstrip('/')}/{name}") not in used_roots:
            found += _folders(files, guest)
    return [
        path for path in found if path not in used and (cookie_in(files, path) or own).instance_id == own.instance_id
    ]


def has_logs(files: Files, folder: str) -> bool:
    return any(parse_log_name(name) is not None for name in files.listdir(folder))


def is_old(name: str) -> bool:
    """Whether a name in a configured directory is that of old files, of a copy or of a substitute."""
    return is_out_of_use(name) or is_substitute(name)


def _folders(files: Files, root: str) -> list[str]:
    names = files.listdir(root) if files.is_dir(root) else []
    names = [name for name in names if name == CURRENT or is_out_of_use(name)]
    return [path for name in reversed(names) if files.is_dir(path := f"{root.rstrip('/')}/{name}")]
