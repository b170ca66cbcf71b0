"""Validates stream names (spec streams §2.3). No I/O.

A name may have several components, as in `orders/eu`. Names that start with `.` or `<` are reserved for metadata beside
the streams, and Java ignores them.
"""

from __future__ import annotations

from ...errors import InvalidStreamNameError

RESERVED = (".", "<")
"""The first characters of reserved names."""

_BANNED = "<> "

_BANNED_RANGES = ((0x00, 0x1F), (0x7F, 0x9F), (0xD800, 0xF8FF), (0xFFF0, 0x10FFFF))
"""Control characters, and what ZooKeeper refuses; inclusive."""


def stream_name(text: str) -> str:
    """Validate a stream name and return it without a leading slash. Raises `InvalidStreamNameError`."""

    def wrong(what: str) -> InvalidStreamNameError:
        return InvalidStreamNameError(f"invalid stream name {text!r}: {what}")

    name = text.removeprefix("/")
    if not name:
        raise wrong("the name is empty")
    if is_reserved(text) or is_reserved(name):
        raise wrong(f"names that begin with {name[0]} are reserved")
    for part in name.split("/"):
        if part in ("", ".", ".."):
            raise wrong(f"{part!r} is not a valid name component")
    for character in name:
        is_in_banned_range = any(first <= ord(character) <= last for first, last in _BANNED_RANGES)
        if character in _BANNED or is_in_banned_range:
            raise wrong(f"it has the character {character!r}")
    return name


def is_reserved(name: str) -> bool:
    """Return whether a name is reserved for metadata, and so cannot be a stream's."""
    return name.startswith(RESERVED)
