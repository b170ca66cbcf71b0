"""Text search in records, for `topic consume` and the console."""

from __future__ import annotations

import json
import re
import unicodedata

_JSON_ESCAPES = re.compile(r'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])+')


def contains(text: str, query: str) -> bool:
    """Return whether `text` contains `query`, ignoring case and how accents are composed.

    The text also matches with JSON's escapes resolved, because many encoders escape every character outside ASCII.
    """
    query = _folded(query)
    if query in _folded(text):
        return True
    return "\\" in text and query in _folded(_JSON_ESCAPES.sub(lambda run: json.loads(f'"{run[0]}"'), text))


def _folded(text: str) -> str:
    return unicodedata.normalize("NFC", text.casefold())
