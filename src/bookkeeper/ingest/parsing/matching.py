"""Compares the columns of each file with those of the stream and of the files before it. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

_POSITIONAL = re.compile(r"_c\d+")
_OVERRIDE = "checkColumns=false"


@dataclass
class FileColumns:
    """The top-level columns of a file, without its partition columns."""

    names: dict[str, None] = field(default_factory=dict)
    always: set[str] | None = None
    """In a JSON file, the keys that every object has."""

    def add(self, names: Collection[str], *, always: Collection[str] | None = None) -> None:
        self.names |= dict.fromkeys(names)
        if always is not None:
            self.always = set(always) if self.always is None else self.always.intersection(always)


@dataclass
class Matcher:
    """Compares each input file's columns with those of earlier files, to detect renames and unrelated files."""

    known: set[str]
    """The columns of the stream and of all earlier files."""
    expected: Sequence[str] | None
    """The previous file's columns; for JSON, the keys that all earlier objects had. None before the first file."""
    declared: Collection[str] = ()
    positional: bool = False
    """The files have no header."""
    previous: str = "the stream"

    def compare(self, files: Mapping[str, FileColumns]) -> Iterator[str]:
        """Yield an error message for each file that seems to rename a column, or to be unrelated to earlier files."""
        declared = set(self.declared)
        if not self.known and any(name.lower() in declared for each in files.values() for name in each.names):
            self.known, self.previous = set(declared), "the schema"
        for file, columns in files.items():
            names = {name.lower(): name for name in columns.names}
            if not names:
                continue
            always = set(names if columns.always is None else map(str.lower, columns.always))
            if (reason := self._narrower(names) if self.positional else self._mismatch(names, always)) is not None:
                yield f"{file}: {reason}"
            kept = names if columns.always is None or self.expected is None else self.expected
            self.expected = [name for name in kept if name in always]
            self.known |= names.keys()
            self.previous = file

    def _mismatch(self, names: Mapping[str, str], always: set[str]) -> str | None:
        added = [given for name, given in names.items() if name not in self.known and name not in self.declared]
        if self.known and len(added) == len(names):
            return (
                f"it has none of the columns of {self.previous}, but {_listed(added)}; move it away, exclude it with "
                f"pathGlobFilter, or set {_OVERRIDE}"
            )
        added = [name for name in added if name.lower() in always]
        if added and (missing := [name for name in self.expected or () if name not in names]):
            return (
                f"it adds {_listed(added)} and lacks {_listed(missing)} of {self.previous}, and columns cannot be "
                f"renamed; correct the file, or if the column is new, name it in the schema or set {_OVERRIDE}"
            )
        return None

    def _narrower(self, names: Mapping[str, str]) -> str | None:
        if names.keys() == set(self.declared):
            return None
        if self.expected and (len(names) < len(self.expected) or len(names) > len(self.expected) == 1):
            return (
                f"it has no header and {len(names)} columns, but {self.previous} has {len(self.expected)}; move the "
                f"unrelated file away, name its columns in the schema, or set {_OVERRIDE}"
            )
        return None


def positional_names(declared: Sequence[str], earlier: Sequence[str], width: int) -> list[str]:
    """Return the column names for a CSV file with `width` columns and no header.

    The names in the user's schema (`declared`) apply by position. If the schema only gives types for some columns, the
    names from `earlier` runs are kept. Columns left unnamed are called `_c<index>`.
    """
    known = {name.lower() for name in earlier}
    names = [name for name in declared if not _POSITIONAL.fullmatch(name)]
    if len(names) not in (width, len(earlier)) and all(name.lower() in known for name in names):
        return list(earlier)
    for at in sorted(int(name[2:]) for name in declared if _POSITIONAL.fullmatch(name)):
        if at < len(names):
            names.insert(at, f"_c{at}")
    return [*names, *(name for name in earlier[len(names) :] if name.lower() not in map(str.lower, names))]


def _listed(names: Sequence[str]) -> str:
    shown = ", ".join(repr(name[:60]) for name in names[:5])
    return f"the column {shown}" if len(names) == 1 else f"the columns {shown}{', ...' if len(names) > 5 else ''}"
