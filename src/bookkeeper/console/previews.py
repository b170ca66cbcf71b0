"""Bounded previews of users' bytes."""

from __future__ import annotations

import codecs
import json
import re
from contextlib import suppress
from typing import Any

PREVIEW_BYTES = 512
MAX_INDENT = 20

_JSON_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}\[\],:]|[^\s{}\[\],:"]+')


def preview(data: bytes | None, limit: int = PREVIEW_BYTES) -> dict[str, Any] | None:
    """The first bytes as text if they are UTF-8, else as hexadecimal. A leading zero byte indicates a binary number."""
    if data is None:
        return None
    head, cut = bytes(data[:limit]), len(data) > limit
    if not head.startswith(b"\0"):
        with suppress(UnicodeDecodeError):
            text = codecs.getincrementaldecoder("utf-8")().decode(head, final=not cut)
            return {"text": text, "hex": False, "cut": cut, "size": len(data)}
    head = head[:PREVIEW_BYTES]
    return {"text": head.hex(" "), "hex": True, "cut": len(data) > len(head), "size": len(data)}


def formatted(data: bytes | None, limit: int) -> dict[str, Any] | None:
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
