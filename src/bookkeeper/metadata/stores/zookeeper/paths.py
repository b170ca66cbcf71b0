"""Converts between ledger ids and the znode paths of ledgers and marks (spec metadata §5.1, §9.1). No I/O.

With s10 and s19 the ledger id in 10 and 19 decimal digits, below the ledgers root:

| scheme | path | id 1234567 |
|---|---|---|
| flat | `L` s10 | `L0001234567` |
| short | s10[0:2] `/` s10[2:6] `/L` s10[6:10] | `00/0123/L4567` |
| long | s19[0:3] `/` s19[3:7] `/` s19[7:11] `/` s19[11:15] `/L` s19[15:19] | `000/0000/0000/0123/L4567` |
| mixed | below 2147483647 (2^31 - 1) short, else long | `00/0123/L4567` |
| mark | `hhhh/hhhh/hhhh/hhhh/urL` s10 (four groups of 16 bits in hex) | `0000/0000/0012/d687/urL0001234567` |

In every scheme the order of the paths is the order of the ids, short paths before long ones.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from ....errors import LedgerIdOverflow
from ....types import MAX_LEDGER_ID

FIRST_LONG_ID = 2**31 - 1
"""Where the mixed scheme changes from short to long paths."""

SPECIAL_NODES = (
    "available",
    "cookies",
    "LAYOUT",
    "INSTANCEID",
    "underreplication",
    "idgen",
    "idgen-long",
    "disableHealthCheck",
)
"""The children of the root that are not ledgers, in addition to every `ID-...`."""

_FLAT_DIGITS = 10
_MOST_DIGITS = len(str(MAX_LEDGER_ID))


def is_special(name: str) -> bool:
    return name in SPECIAL_NODES or name.startswith("ID-")


@dataclass(frozen=True, slots=True)
class Tree:
    """A mapping of ledger ids to paths: directories with the given numbers of digits, then `L` and the last digits."""

    widths: tuple[int, ...]
    limit: int
    """Ids are below this."""

    @property
    def digits(self) -> int:
        return sum(self.widths)

    def path(self, ledger_id: int) -> str:
        """Return a ledger's path relative to the root. Raises `LedgerIdOverflow`."""
        if not 0 <= ledger_id < self.limit:
            raise LedgerIdOverflow(f"ledger id {ledger_id} does not fit this layout: ids are below {self.limit}")
        text = str(ledger_id).zfill(self.digits)
        parts, start = [], 0
        for width in self.widths[:-1]:
            parts.append(text[start : start + width])
            start += width
        return "/".join([*parts, "L" + text[start:]])

    def is_directory(self, name: str, level: int) -> bool:
        """Return whether a name is valid for a ledger directory `level` levels below the root."""
        return len(name) == self.widths[level] and name.isascii() and name.isdecimal()

    def ledger_ids(self, directories: Sequence[str], names: Iterable[str]) -> list[int]:
        """Convert the names in a leaf directory to ledger ids, in the same order, and skip other names."""
        least = most = 1 + self.widths[-1]
        if not directories:
            most = 1 + _MOST_DIGITS
            names = (name for name in names if len(name) == least or name[1:2] != "0")  # padded to ten digits only
        digits = (name[1:] for name in names if least <= len(name) <= most and name[0] == "L")
        first = int("".join(directories) or "0") * 10 ** self.widths[-1]
        return [
            ledger_id
            for text in digits
            if text.isdecimal() and text.isascii() and (ledger_id := first + int(text)) < self.limit
        ]


FLAT_TREE = Tree((_FLAT_DIGITS,), MAX_LEDGER_ID + 1)
LEGACY_TREE = Tree((2, 4, 4), 10**10)
SHORT_TREE = Tree((2, 4, 4), FIRST_LONG_ID)
LONG_TREE = Tree((3, 4, 4, 4, 4), MAX_LEDGER_ID + 1)


@dataclass(frozen=True, slots=True)
class PathScheme:
    """The paths of a ledger manager: one mapping of ids, or the short one followed by the long one."""

    trees: tuple[Tree, ...]
    parent: re.Pattern[str]
    """Matches the children of the root that are ledgers or contain them."""
    prunes: bool
    """Whether a directory is deleted with its last ledger."""

    def path(self, ledger_id: int) -> str:
        """Return a ledger's path relative to the root. Raises `LedgerIdOverflow`."""
        return self._tree(ledger_id).path(ledger_id)

    def sibling_paths(self, root: str, ledger_ids: Sequence[int]) -> list[str]:
        """Return the absolute paths of ledgers that share a directory."""
        tree = self._tree(ledger_ids[0])
        directory, _, name = tree.path(ledger_ids[0]).rpartition("L")
        prefix, first, width = f"{root}/{directory}L", ledger_ids[0] - int(name), tree.widths[-1]
        paths = [prefix + str(ledger_id - first).zfill(width) for ledger_id in ledger_ids]
        assert paths[-1] == f"{root}/{self.path(ledger_ids[-1])}"
        return paths

    def _tree(self, ledger_id: int) -> Tree:
        for tree in self.trees[:-1]:
            if ledger_id < tree.limit:
                return tree
        return self.trees[-1]


FLAT = PathScheme((FLAT_TREE,), re.compile(r"L\d{10,19}", re.ASCII), prunes=False)
LEGACY = PathScheme((LEGACY_TREE,), re.compile(r"\d{2}", re.ASCII), prunes=False)
LONG = PathScheme((LONG_TREE,), re.compile(r"\d{3}", re.ASCII), prunes=True)
MIXED = PathScheme((SHORT_TREE, LONG_TREE), re.compile(r"\d{2,3}", re.ASCII), prunes=True)


MARK_LEVELS = 4
"""Directories between `underreplication/ledgers` and a mark."""

_MARK = re.compile(r"urL(\d{10,19})", re.ASCII)


def mark_name(ledger_id: int) -> str:
    """Return the znode name of a ledger's under-replication mark and of its lock."""
    return f"urL{ledger_id:010d}"


def mark_path(ledger_id: int) -> str:
    """Return the path of a ledger's under-replication mark, relative to `underreplication/ledgers`."""
    text = f"{ledger_id:016x}"
    return f"{text[:4]}/{text[4:8]}/{text[8:12]}/{text[12:]}/{mark_name(ledger_id)}"


def mark_ledger_id(name: str) -> int | None:
    """Return the ledger id in the name of an under-replication mark, or None for another name."""
    match = _MARK.fullmatch(name)
    return int(match[1]) if match and mark_name(int(match[1])) == name else None
