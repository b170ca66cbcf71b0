"""Parses the option `where`, which filters a read at load time.

    ledger_id in (5, 7) and entry_id between 100 and 200        of ledgers
    txid >= 1700000000000 and segment < 12                      of streams (`streaming.conditions`)

Spark cannot be left to push such conditions down into a Python data source: it keeps one plan for each `load()`, and
the filter of one query on a DataFrame would decide what another query on it reads. Given at load time they belong to
the DataFrame itself: only the ledgers that fit are looked up, and only the entries that fit are read.

A condition compares a column with whole numbers: `=`, `<`, `<=`, `>`, `>=`, `between`, `in`. They are joined by `and`.
Stored columns take other values and operators too (`streaming.row_filter`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from ..types import MAX_LEDGER_ID
from .bounds import ALL, Bounds
from .errors import OptionError

NAME = r"\w+|`(?:[^`]|``)+`"
_VALUE = r"(?i:-?(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?|true|false|null|(?:[a-z_]+\s*)?'(?:[^'\\]|\\['\\])*')"
_CONDITION = re.compile(
    rf"""\s*(?P<column>(?:{NAME})(?:\.(?:{NAME}))*)\s*
    (?:(<=|>=|<>|!=|==?|<|>)\s*({_VALUE})
      |((?:not\s+)?between)\s+({_VALUE})\s+and\s+({_VALUE})
      |((?:not\s+)?in)\s*\(\s*({_VALUE}(?:\s*,\s*{_VALUE})*)\s*\)
      |(is\s+(?:not\s+)?null)
    )\s*""",
    re.IGNORECASE | re.VERBOSE,
)
_AND = re.compile(r"and\b", re.IGNORECASE)

Read = Callable[[str], int]
"""Converts a literal to an integer. Raises `ValueError`."""


class Condition(NamedTuple):
    """One condition of the read option `where` as it was written, with its operator in lower case."""

    column: str
    operator: str
    values: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Where:
    """The ledger ids and entry ids that the read option `where` allows."""

    ledgers: Bounds = ALL
    entries: Bounds = ALL

    @classmethod
    def parse(cls, text: str) -> Where:
        """Parse the option `where` for raw ledgers. Raises `OptionError` with the location of a syntax error."""
        found = parse_conditions(text, {"ledger_id": int, "entry_id": int})
        return cls(found["ledger_id"], found["entry_id"])


def parse_conditions(
    text: str, columns: Mapping[str, Read], others: list[Condition] | None = None
) -> dict[str, Bounds]:
    """Parse the option `where` into the allowed values of each column. Raises `OptionError` for a syntax error.

    - `columns`: those that may be named, in lower case, and how their values are read.
    - `others`: receives the conditions on any other column, which are otherwise refused.
    """
    found = dict.fromkeys(columns, ALL)
    rest = text
    while (condition := _CONDITION.match(rest)) is not None:
        name, operator, *values = filter(None, condition.groups())
        parsed = Condition(name, " ".join(operator.lower().split()), tuple(re.findall(_VALUE, ",".join(values))))
        try:
            if (column := name.lower()) in columns or others is None:
                found[column] = _narrowed(found[column], parsed, columns[column])
            else:
                others.append(parsed)
        except (KeyError, ValueError):
            break
        rest = rest[condition.end() :]
        joined = _AND.match(rest)
        if joined is None:
            break
        rest = rest[joined.end() :]
    if rest or condition is None:
        names = " and ".join(filter(None, (", ".join([*columns][:-1]), [*columns][-1])))
        raise OptionError(
            f"where={text!r}: syntax error at {rest.strip()[:40]!r}. Compare {names} with numbers (=, <, "
            "<=, >, >=, between, in), or the columns of typed rows with values, and join conditions with and; use "
            "DataFrame.where() for anything else"
        )
    return found


def _narrowed(bounds: Bounds, condition: Condition, read: Read) -> Bounds:
    if condition.operator == "in":
        return bounds.one_of(map(read, condition.values))
    if condition.operator == "between":
        return bounds.within(*map(read, condition.values))
    (value,) = map(read, condition.values)
    least, greatest = {
        "=": (value, value),
        "==": (value, value),
        "<": (0, value - 1),
        "<=": (0, value),
        ">": (value + 1, MAX_LEDGER_ID),
        ">=": (value, MAX_LEDGER_ID),
    }[condition.operator]
    return bounds.within(least, greatest)


EVERYWHERE = Where()
