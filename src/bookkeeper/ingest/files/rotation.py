"""The names that log rotation gives to files, and the order in which those files were written. Pure.

A rotation's name is that of its log with a number or date added, at the end (`app.log.1`, `app.log-20250301`) or before
the extension (`app-2025-03-01.log`), and perhaps the suffix of a compression.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator
from functools import lru_cache
from posixpath import basename, dirname, splitext
from typing import Any

ROTATED = re.compile(r"[.-]\d[\d_-]*(\.(gz|bz2|xz|zst))?$")
"""Matches the end of the names that logrotate gives by default."""
IN_TRANSIT = ".tmp"
"""The suffix of a log while logrotate's `renamecopy` copies it."""
_COMPRESSED = re.compile(r"\.(gz|bz2|xz|zstd?|lz4)$")
_STAMP = re.compile(r"[._-]\d[\d._:T-]*$")
_SEPARATOR = re.compile(r"[._-](?=\d)")
_INDEX = re.compile(r"\.(\d{1,3})(\.[a-z]+)?$")


def natural_key(name: str) -> tuple[Any, ...]:
    """Return a sort key that compares paths by directory, ignoring case, with runs of digits as numbers."""
    return tuple(map(_natural_runs, name.split("/"))), name


@lru_cache(maxsize=1024)  # the directories repeat in every name
def _natural_runs(part: str) -> tuple[str | int, ...]:
    return tuple(int(run) if at % 2 else run for at, run in enumerate(re.split(r"(\d+)", part.casefold())))


def uncompressed(name: str) -> str:
    """Return a file's name without the suffix of a compression."""
    return _COMPRESSED.sub("", name)


def name_pattern(name: str) -> str:
    """Return what the names of all rotations that one program makes have in common."""
    return re.sub(r"\d+", "#", uncompressed(name))


def log_of(name: str, logs: Container[str]) -> str:
    """Return the name of the log that a file is a rotation of, or else the file's own name without compression.

    `logs` has the names that are known to exist. A log may be in the directory above its rotations.
    """
    plain = uncompressed(name)
    directory, base = dirname(plain), basename(plain)
    stem, extension = splitext(base)
    suffixed = [base.removesuffix(IN_TRANSIT)] if base.endswith(IN_TRANSIT) else list(_without_stamp(base))
    bases = [*suffixed, *(each + extension for each in _without_stamp(stem))]
    for candidate in (f"{place}/{each}" for place in (directory, dirname(directory)) for each in bases):
        if candidate in logs:
            return candidate
    return f"{directory}/{suffixed[-1]}" if suffixed else plain


def age_key(name: str, modified: int, log: str) -> tuple[Any, ...]:
    """Return a key that sorts the files of one log from oldest to newest.

    Times decide, because programs number their rotations in both directions. The live log is last whatever its time,
    as compression may give a rotation a later one. Among equal times, `app.log.2` precedes `app.log.1`.
    """
    index = _INDEX.search(uncompressed(name))
    return name == log, name == log + IN_TRANSIT, modified, -int(index[1]) if index else 0, natural_key(name)


def _without_stamp(text: str) -> Iterator[str]:
    """Yield each way to remove a number or date from the end of a name, the shortest removal first."""
    if stamp := _STAMP.search(text):
        yield from reversed([text[: each.start()] for each in _SEPARATOR.finditer(text, stamp.start())])
