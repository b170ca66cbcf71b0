"""A bounded search for text in records, which finds whatever was copied from a page that shows them. No I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from ..namespace.tools.search import contains
from .previews import as_integer, is_binary

SEARCH_RECORDS = 100_000
SEARCH_BYTES = 64 << 20
SEARCH_SECONDS = 5.0
"""One request searches no further than any of these."""

_NUMERIC = re.compile(r"[0-9a-f]+( [0-9a-f]+)*")
_SHOWN_ESCAPE = re.compile(r"\\u([0-9a-f]{4})")
"""How a page shows a control character."""
_LAYOUT = re.compile(r"[\s{}\[\],:]")
_SPACE_AT_PUNCTUATION = re.compile(r" (?=[{}\[\],:])|(?<=[{}\[\],:]) ")


class Search:
    """One request's search. An empty query matches every record, and sets no bound."""

    def __init__(self, query: str, now: Callable[[], float]) -> None:
        self.scanned = 0
        self._size = 0
        self._now = now
        self._deadline = now() + SEARCH_SECONDS
        self._query = query.strip() or query  # a selection often includes the space after a word
        unescaped = _SHOWN_ESCAPE.sub(lambda match: chr(int(match[1], 16)), self._query)
        self._forms = {self._query, unescaped}
        self._compact_forms = {_compact(form) for form in self._forms if _LAYOUT.search(form) and form.strip()}
        self._digits = _compact(self._query).lower() if _NUMERIC.fullmatch(_compact(self._query).lower()) else None

    @property
    def is_exhausted(self) -> bool:
        is_large = self.scanned >= SEARCH_RECORDS or self._size >= SEARCH_BYTES
        is_late = self.scanned > 0 and self._now() > self._deadline
        return bool(self._query) and (is_large or is_late)

    def matches(self, key: bytes | None, headers: Sequence[tuple[str, bytes | None]], value: bytes | None) -> bool:
        """Count a record as searched, and return whether it has the query."""
        self.scanned += 1
        self._size += len(value or b"")
        if not self._query:
            return True
        lines = [name.encode(errors="replace") + b": " + (content or b"") for name, content in headers]
        text = b"\n".join(filter(None, [key, *lines, value])).decode(errors="replace")
        if any(contains(text, form) for form in self._forms):
            return True
        if self._compact_forms:
            compact = _compact(text)
            if any(contains(compact, form) for form in self._compact_forms):
                return True
        fields = [key, *(content for _, content in headers), value]
        return any(self._has_digits(field) for field in fields if field)

    def _has_digits(self, data: bytes) -> bool:
        """Return whether binary data has the query in its hexadecimal form, or is that number."""
        if self._digits is None or not is_binary(data):
            return False
        return self._digits in data.hex(" ") or self._digits == as_integer(data)


def _compact(text: str) -> str:
    """Remove the white space that indenting JSON adds, and that pasting several lines into a form changes."""
    return _SPACE_AT_PUNCTUATION.sub("", " ".join(text.split()))
