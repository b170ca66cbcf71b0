"""Numbers and dates as locales spell them: reads them as the options say, and names the option that a column needs.

`1,300` and `01/02/2024` each have two meanings, so no spelling but the plain one is read without an option.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from itertools import product

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...streams.formats import buffers
from ...streams.formats.text import InputError
from . import casting
from .conversion import NUMBER

_MINUS = "\u2212"
_SPACING = " \u00a0\u202f'\u2019"
"""The characters that group digits whatever the decimal separator is."""
_GROUPING = {".": f"[,{_SPACING}]", ",": f"[.{_SPACING}]"}
_LAKHS = r"[1-9]\d?(,\d\d)+,\d{3}"
_POINT_OR_THOUSANDS = r" *-?[1-9]\d{0,2}\.\d{3} *"

_DATES = (
    "d.M.yyyy", "d/M/yyyy", "M/d/yyyy", "d-M-yyyy", "M-d-yyyy", "d. M. yyyy", "yyyy/M/d", "yyyy.M.d", "yyyy-M-d",
    "dd.MM.yy", "yy.MM.dd", "d/M/yy", "M/d/yy", "yy/MM/dd", "dd-MM-yy", "MM-dd-yy", "yy-MM-dd",
    "d-MMM-yyyy", "d-MMM-yy", "d MMM yyyy", "d MMMM yyyy", "MMM d, yyyy", "MMMM d, yyyy",
    "yyyy. M. d.", "yyyy年M月d日", "yy年M月d日", "yyyy년 M월 d일",
)  # fmt: skip
"""The patterns that an error suggests. Each order that locales use for a shape is here, so that none seems certain."""
_TIMES = ("H:mm[:ss]", "H:mm:ss.SSSSSS", "h:mm[:ss] a", "H.mm[.ss]", "H시 m분 s초")
_FIELDS = {
    "d": r"(0?[1-9]|[12]\d|3[01])",
    "M": "(0?[1-9]|1[0-2])",
    "dd": r"(0[1-9]|[12]\d|3[01])",
    "MM": "(0[1-9]|1[0-2])",
    "MMM": "[A-Za-z]{3}",
    "MMMM": "(May|[A-Za-z]{4,9})",
    "yy": r"\d\d",
    "yyyy": r"\d{4}",
    "a": "[AaPp][Mm]",
    "[": "(",
    "]": ")?",
}


def _number_pattern(separator: str) -> str:
    wholes = [r"\d+", rf"[1-9]\d{{0,2}}({_GROUPING[separator]}\d{{3}})+"]
    if separator == ".":
        wholes.append(_LAKHS)
    whole, fraction = f"({'|'.join(wholes)})", rf"[{separator}]\d+"
    return rf" *[-+{_MINUS}]?({whole}({fraction})?|{fraction})([eE][-+]?\d{{1,4}})? *"


_NUMBERS = {separator: _number_pattern(separator) for separator in ",."}


def plain_numbers(texts: pa.Array, separator: str) -> pa.Array:
    """Rewrite the numbers that have this decimal separator as `-1234.5`. Other texts stay as they are."""
    plain = pc.replace_substring_regex(texts, _GROUPING[separator], "")
    plain = pc.replace_substring(plain, separator, ".")
    plain = pc.replace_substring(plain, _MINUS, "-")
    return pc.if_else(pc.match_substring_regex(texts, f"^{_NUMBERS[separator]}$"), plain, texts)


def stray_points(texts: pa.Array) -> list[int]:
    """Return the rows of a column with decimal commas in which a point does not group thousands."""
    has_point = casting.mask(pc.match_substring(texts, "."))
    rows: list[int] = np.flatnonzero(has_point & ~casting.matches(texts, _NUMBERS[","])).tolist()
    return rows


def number_options(texts: Collection[str]) -> list[str]:
    """Return the values of `decimalSeparator` that make numbers of all these texts, each as an option."""
    fitting = (each for each, pattern in _NUMBERS.items() if all(_matches(pattern, text) for text in texts))
    return [f"decimalSeparator='{each}'" for each in fitting]


def number_remedy(text: str) -> str:
    """Return the end of the error message for a field that is no plain number: the option that reads it, if any."""
    options = [] if NUMBER.fullmatch(text.strip()) else number_options([text])
    return f"; set {' or '.join(options)}" if options else ""


def time_options(texts: Collection[str]) -> list[str]:
    """Return the usual date and time patterns that fit all these texts, each as an option."""
    return [option for option, pattern in _time_patterns() if all(pattern.fullmatch(text) for text in texts)]


@cache
def _time_patterns() -> list[tuple[str, re.Pattern[str]]]:
    options = {f"dateFormat='{each}'": each for each in _DATES}
    options |= {f"timestampFormat='{date} {time}'": f"{date} {time}" for date, time in product(_DATES, _TIMES)}
    return [(option, re.compile(time_shape(pattern), re.ASCII)) for option, pattern in options.items()]


def time_shape(pattern: str) -> str:
    """Return a regular expression for the texts that look like one of Spark's date patterns. Spark parses them."""
    tokens = (each[0] for each in re.finditer(r"'[^']*'|([A-Za-z])\1*|.", pattern))
    return "".join(map(_token_shape, tokens))


def _token_shape(token: str) -> str:
    if token in _FIELDS:
        return _FIELDS[token]
    if token[0] in "yDHhKkmsS" or token in ("L", "LL"):
        return r"\d+"
    if token[0].isascii() and token[0].isalpha():  # a name, a zone or an offset
        return r"\S+"
    literal = token.strip("'") or "'"
    return re.sub(r"[^\w\s]", lambda mark: "\\" * mark[0].isascii() + mark[0], literal)


def _matches(pattern: str, text: str) -> bool:
    return re.fullmatch(pattern, text, re.ASCII) is not None


class PointCheck:
    """Refuses `1.300` among semicolons, where it usually means 1300, unless another number shows a decimal point."""

    def __init__(self) -> None:
        self._is_decimal = False
        self._doubt: InputError | None = None

    def add(self, columns: Iterable[pa.Array], lines: buffers.Int64s) -> None:
        """Examine the next rows of a file's numeric columns."""
        for texts in self._with_points(columns):
            doubtful = casting.matches(texts, _POINT_OR_THOUSANDS)
            self._is_decimal = bool((casting.matches(texts, r" *-?\d*\.\d+ *") & ~doubtful).any())
            if self._doubt is None and doubtful.any():
                row = int(doubtful.argmax())
                cause = (
                    f"the point in {texts[row].as_py()!r} may separate decimals or thousands; set decimalSeparator='.' "
                    "for decimals, or decimalSeparator=',' for thousands"
                )
                self._doubt = InputError(cause, int(lines[row]))

    def finish(self) -> None:
        """Raise `InputError` if the meaning of a point is still in doubt."""
        if self._doubt is not None and not self._is_decimal:
            raise self._doubt

    def _with_points(self, columns: Iterable[pa.Array]) -> Iterator[pa.Array]:
        for texts in columns:
            if not self._is_decimal and pc.match_substring(texts, ".").true_count:
                yield texts
