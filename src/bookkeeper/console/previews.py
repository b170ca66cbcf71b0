"""Bounded previews of users' bytes."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

PREVIEW_BYTES = 512
VALUE_BYTES = 16 * 1024
MAX_HEADERS = 50
MAX_INDENT = 20
INT_BYTES = 4
LONG_BYTES = 8

_JSON_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}\[\],:]|[^\s{}\[\],:"]+')


def contents(
    key: bytes | None, headers: Sequence[tuple[str, bytes | None]], value: bytes | None, *, is_whole: bool = False
) -> dict[str, Any]:
    """Describe the key, headers and value of a record, and say whether anything was left out."""
    limit = None if is_whole else PREVIEW_BYTES
    shown_headers = headers if is_whole else headers[:MAX_HEADERS]
    shown_key = preview(key, limit)
    shown_value = formatted(value, None if is_whole else VALUE_BYTES)
    pairs = [[preview(name.encode(errors="replace"), limit), preview(data, limit)] for name, data in shown_headers]
    previews = [shown_key, shown_value, *chain.from_iterable(pairs)]
    return {
        "key": shown_key,
        "headers": pairs,
        "more_headers": len(headers) - len(pairs),
        "value": shown_value,
        "is_cut": len(headers) > len(pairs) or any(each and each["cut"] for each in previews),
    }


def is_binary(data: bytes) -> bool:
    """Return whether data is shown as hexadecimal. A leading zero byte indicates a binary number."""
    return data.startswith(b"\0") or _text(data, None) is None


def as_integer(data: bytes) -> str | None:
    """Return the number that Kafka's serializers for integers would have stored as this data, if it is plausible."""
    is_integer = len(data) in (INT_BYTES, LONG_BYTES) and data.startswith(b"\0")
    return str(int.from_bytes(data)) if is_integer else None


def preview(data: bytes | None, limit: int | None = PREVIEW_BYTES) -> dict[str, Any] | None:
    """The first bytes as text if they are UTF-8, else as hexadecimal. Without a `limit`, all bytes."""
    if data is None:
        return None
    data = bytes(data)
    text = None if data.startswith(b"\0") else _text(data, limit)
    if text is not None:
        return {"text": text, "hex": False, "cut": len(data[:limit]) < len(data), "size": len(data)}
    head = data if limit is None else data[:PREVIEW_BYTES]
    found = {"text": head.hex(" "), "hex": True, "cut": len(head) < len(data), "size": len(data)}
    return found | {"integer": as_integer(data)}


def _text(data: bytes, limit: int | None) -> str | None:
    head = data[:limit]
    with suppress(UnicodeDecodeError):
        return codecs.getincrementaldecoder("utf-8")().decode(head, final=len(head) == len(data))
    return None


def formatted(data: bytes | None, limit: int | None) -> dict[str, Any] | None:
    """Like `preview`, but a JSON object or array is indented."""
    found = preview(data, limit)
    if found is not None and not found["hex"] and not found["cut"] and found["text"].lstrip().startswith(("{", "[")):
        try:
            json.loads(found["text"], parse_int=str, parse_float=str)
        except (ValueError, RecursionError):
            return found
        found["text"] = _indented(found["text"])
    return found


def _indented(text: str) -> str:
    """Indent JSON. Only white space changes, so long numbers and repeated keys appear as they are stored."""
    parts, depth = [], 0
    for token in _JSON_TOKEN.findall(text):
        depth += (token in ("{", "[")) - (token in ("}", "]"))
        line = "\n" + "  " * min(depth, MAX_INDENT)
        if token in ("{", "[", ","):
            parts.append(token + line)
        else:
            parts.append(line + token if token in ("}", "]") else ": " if token == ":" else token)
    return "".join(parts)
