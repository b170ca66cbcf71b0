"""What the text of an option says: numbers, sizes, times, words.

Each takes the options by their names in lower case.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ..units import parse_duration, parse_size
from .errors import OptionError


def number(given: Mapping[str, str], name: str, default: Any, *, least: int) -> Any:
    """A whole number. Raises `OptionError`."""
    text = given.get(name.lower())
    if text is None:
        return default
    if not re.fullmatch(r"\s*\d+\s*", text) or int(text) < least:
        raise OptionError(f"{name}={text!r} must be an integer of at least {least}")
    return int(text)


def size(given: Mapping[str, str], name: str, default: int) -> int:
    """Bytes. Raises `OptionError`."""
    text = given.get(name.lower())
    if text is None:
        return default
    try:
        value = parse_size(text, binary=True)
    except ValueError as error:
        raise OptionError(f"{name}={error}") from None
    if not value:
        raise OptionError(f"{name}={text!r} is not a size above 0")
    return value


def seconds(
    given: Mapping[str, str], name: str, default: float, *, zero: bool = False, integer_unit: str = "s"
) -> float:
    """A time. Raises `OptionError`."""
    text = given.get(name.lower())
    if text is None:
        return default
    try:
        value = parse_duration(text.lower(), default_unit=integer_unit if text.isdigit() else "s")
    except ValueError as error:
        raise OptionError(f"{name}={error}") from None
    if not (value or zero):
        raise OptionError(f"{name}={text!r} is not a time above 0")
    return value


def choice(given: Mapping[str, str], name: str, choices: tuple[str, ...]) -> str:
    """One of several words; the first is the default. Raises `OptionError`."""
    value = given.get(name.lower(), choices[0]).strip().lower()
    if value not in choices:
        raise OptionError(f"{name}={value!r} must be one of {', '.join(choices)}")
    return value


def flag(given: Mapping[str, str], name: str, default: bool) -> bool:
    """True or false. Raises `OptionError`."""
    value = given.get(name.lower())
    if value is None:
        return default
    if value.strip().lower() not in ("true", "false"):
        raise OptionError(f"{name}={value!r} is neither true nor false")
    return value.strip().lower() == "true"
