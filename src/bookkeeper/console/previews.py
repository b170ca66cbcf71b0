"""Bounded previews of users' bytes."""

from __future__ import annotations

import codecs
from typing import Any

PREVIEW_BYTES = 512


def preview(data: bytes | None) -> dict[str, Any] | None:
    """The first bytes as text if they are UTF-8, else as hexadecimal."""
    if data is None:
        return None
    head, cut = bytes(data[:PREVIEW_BYTES]), len(data) > PREVIEW_BYTES
    try:
        text, is_hex = codecs.getincrementaldecoder("utf-8")().decode(head, final=not cut), False
    except UnicodeDecodeError:
        text, is_hex = head.hex(" "), True
    return {"text": text, "hex": is_hex, "cut": cut, "size": len(data)}
