"""Explains why a CSV column would be inferred as text although it seems to hold numbers or dates.

A stream keeps a column's type for good, so ingest stops instead, and names the option that reads the column.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence

from .spellings import number_options, time_options

SAMPLE_TEXTS = 20
"""How many different texts of a column are kept. They are enough to tell the order of day and month in most files."""
MAX_STRAYS = 3
"""How many different texts a column of numbers or dates may have by accident: a null, a unit and a total's label."""

NULL_TEXT = re.compile(
    r"\s*(#?n[/.]?[av]\.?|null|\(null\)|none|nil|nan|nat|\\N|-+|[?.\u2013\u2014]|)\s*", re.IGNORECASE
)
_FIGURE = r"[-+\u2212]?\d[\d.,'\s]*"
_CURRENCY = r"([A-Z]{0,2}[$€£¥￥₹₩₽]|EUR|USD|GBP|CHF)"
_AMOUNT = re.compile(rf"\s*(-?{_CURRENCY}\s?{_FIGURE}|{_FIGURE}({_CURRENCY}|%|-)|\({_CURRENCY}?{_FIGURE}\))\s*")

Origin = tuple[str, int]
"""The file name and line number at which a value occurred."""


class TextSample:
    """The first different texts of a column that are not plainly spelled numbers, dates or booleans."""

    def __init__(self) -> None:
        self.values = 0
        """The number of all values. It and the counts of the texts are complete only until the sample is full."""
        self._counts = Counter[str]()
        self._origins: dict[str, Origin] = {}

    @property
    def is_full(self) -> bool:
        return len(self._counts) >= SAMPLE_TEXTS

    def add(self, text: str, count: int, locate: Callable[[str], Origin]) -> None:
        if text not in self._counts:
            if self.is_full:
                return
            self._origins[text] = locate(text)
        self._counts[text] += count

    def merge(self, later: TextSample) -> None:
        self.values += later.values
        for text, count in later._counts.items():
            self.add(text, count, later._origins.__getitem__)

    def refusal(self, column: str, kinds: Collection[str]) -> str | None:
        """Return why a column must not become text unasked. `kinds` are those of its plainly spelled values."""
        cause = None
        if {"number"}.issuperset(kinds):
            cause = self._spelling(column, "numbers", number_options)
        if cause is None and {"date", "time"}.issuperset(kinds):
            cause = self._spelling(column, "dates", time_options)
        if cause is None and len(kinds) == 1:
            cause = self._stray(column, *kinds)
        return cause and f"{cause}, or name {column} as string in the schema"

    def warning(self, column: str) -> str | None:
        """Return a note for a column that stays text because no option could keep the unit of its numbers."""
        if not (amounts := self._most(lambda text: bool(_AMOUNT.fullmatch(text)))):
            return None
        return f"{self._where(amounts[0])}: {column} is stored as text, because {amounts[0]!r} is no plain number"

    def _spelling(self, column: str, noun: str, options_for: Callable[[Collection[str]], list[str]]) -> str | None:
        spelled = self._most(lambda text: bool(options_for([text])))
        if not spelled or not (options := options_for(spelled)):
            return None
        choice = options[0] if len(options) == 1 else f"whichever is right of {' and '.join(options)}"
        if any(re.search("(?<!y)yy(?!y)", option) for option in options):
            choice += " (yy is a year from 2000 to 2099)"
        return f"{self._where(spelled[0])}: {column} has {noun} such as {spelled[0]!r}; set {choice}"

    def _stray(self, column: str, kind: str) -> str | None:
        if not self._counts or not self._are_strays(self._counts):
            return None
        text = next(iter(self._counts))
        for_row = "correct or remove the row, declare the column's type so that it is a bad row"
        remedy = f"set nullValue='{text}'" if NULL_TEXT.fullmatch(text) else for_row
        return f"{self._where(text)}: {text[:60]!r} would turn the {kind}s of {column} into text; {remedy}"

    def _most(self, fits: Callable[[str], bool]) -> Sequence[str]:
        """Return the texts that fit, or none unless the others are strays."""
        others: list[str] = []
        for text in self._counts:
            if not fits(text):
                others.append(text)
            if len(others) > MAX_STRAYS:
                return []
        return [text for text in self._counts if text not in others] if self._are_strays(others) else []

    def _are_strays(self, texts: Collection[str]) -> bool:
        """Return whether these few texts are nulls, or else are in fewer rows than the other values."""
        rows = sum(self._counts[text] for text in texts if not NULL_TEXT.fullmatch(text))
        return len(texts) <= MAX_STRAYS and 2 * rows < self.values

    def _where(self, text: str) -> str:
        file, line = self._origins[text]
        return f"{file}, line {line}"
