"""Locates a bookie's directories and files from its settings or from command arguments."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ...bookie.file_names import CURRENT
from ...bookie.host import substitutes
from ...bookie.host.directories import Directories
from ...config import ServerConfiguration
from ...errors import ConfigurationError
from ...runtime.disk.files import RealFiles
from ..output import EXIT_USAGE, fail, failing_on
from ..settings import Sources

_HEX = re.compile("[0-9a-fA-F]{1,16}")


def bookie_settings(conf: Path | None, **overrides: Any) -> ServerConfiguration:
    """Load a bookie's settings with `overrides` applied. A directory on a failed disk is replaced by the directory that
    the bookie now uses in its place."""
    config = required(Sources(conf)).load(**overrides)
    return substitutes.applied(config, substitutes.on_disk(RealFiles(), config))


def settings_for_removal(conf: Path | None) -> ServerConfiguration:
    """Load the settings for deleting a bookie's files. Fails if the environment names another bookie than `--conf`."""
    sources = required(Sources(conf))
    if conf is not None and (keys := sources.relocated()):
        fail(
            f"the variables {', '.join(map(sources.properties.origin, keys))} contradict {conf}: unset them, or name "
            "the file in BOOKIE_CONF if they should apply; nothing was changed",
            EXIT_USAGE,
        )
    return sources.load()


def required(sources: Sources) -> Sources:
    """Return the bookie's settings, or exit if the user gave none, as the defaults could point to the wrong bookie."""
    if sources.empty:
        fail("no bookie settings: pass --conf with the bookie's bk_server.conf, or set BOOKIE_CONF", EXIT_USAGE)
    with failing_on(ConfigurationError):
        sources.require_one_bookie()
    return sources


def directories(conf: Path | None) -> Directories:
    return Directories.of(bookie_settings(conf))


def current_of(root: str | Path) -> Path:
    """Return the `current` subdirectory of `root`, or `root` if it has none."""
    inside = Path(root) / CURRENT
    return inside if inside.is_dir() else Path(root)


def as_file(named: str, suffix: str, base: int = 10) -> Path | None:
    """Return a journal or entry log argument as a path, or None for an id or bare name that must be searched for."""
    path = Path(named)
    if path.name.endswith(suffix):
        return path if "/" in named or path.exists() else None
    if not (named.isdecimal() if base == 10 else _HEX.fullmatch(named)):
        kind = "decimal" if base == 10 else "hexadecimal"
        fail(f"{named} is neither a {kind} id nor a file <hex id>{suffix}", EXIT_USAGE)
    return None


def find_file(name: str, roots: Sequence[str | Path], advice: str) -> Path:
    """Find a file in the bookie's directories. Ends the command unless there is exactly one."""
    found = [path for root in roots if (path := current_of(root) / name).exists()]
    if not found:
        fail(f"there is no {name} in {', '.join(str(current_of(root)) for root in roots)}")
    if len(found) > 1:
        fail(f"several files match ({', '.join(map(str, found))}): {advice}", EXIT_USAGE)
    return found[0]
