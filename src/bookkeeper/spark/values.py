"""Parses the values of Spark options.

Each function looks up `name` in options with lower-case keys, and raises `OptionError` for an invalid value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from ..units import parse_duration, parse_size
from .errors import OptionError


def number(given: Mapping[str, str], name: str, default: Any = None, *, least: int) -> Any:
    """Return an option as an integer of at least `least`."""
    text = given.get(name.lower())
    if text is None:
        return default
    if not text.strip().isdecimal() or int(text) < least:
        raise OptionError(f"{name}={text!r} must be an integer of at least {least}")
    return int(text)


def size(
    given: Mapping[str, str], name: str, default: int = 0, *, zero: bool = False, parse: Callable[..., int] = parse_size
) -> int:
    """Return a size option in bytes. As in Spark's own settings, `MB` means MiB. `zero` allows 0."""
    text = given.get(name.lower())
    if text is None:
        return default
    try:
        value = parse(text, binary=True)
    except ValueError as error:
        raise OptionError(f"{name}={error}") from None
    if not (value or zero):
        raise OptionError(f"{name}={text!r} is not a size above 0")
    return value


def seconds(
    given: Mapping[str, str], name: str, default: float = 0.0, *, zero: bool = False, integer_unit: str = "s"
) -> float:
    """Return a duration option in seconds. A bare integer is in `integer_unit`. `zero` allows 0."""
    text = given.get(name.lower())
    if text is None:
        return default
    try:  # Spark ignores case, so `5M` is five minutes
        value = parse_duration(text.lower(), default_unit=integer_unit if text.isdigit() else "s")
    except ValueError as error:
        raise OptionError(f"{name}={error}") from None
    if not (value or zero):
        raise OptionError(f"{name}={text!r} is not a time above 0")
    return value


def choice(given: Mapping[str, str], name: str, choices: tuple[str, ...]) -> str:
    """Return an option that must be one of `choices`. The first is the default."""
    value = given.get(name.lower(), choices[0]).strip().lower()
    if value not in choices:
        raise OptionError(f"{name}={value!r} must be one of {', '.join(choices)}")
    return value


def flag(given: Mapping[str, str], name: str, default: bool = False) -> bool:
    """Return a boolean option."""
    value = given.get(name.lower())
    if value is None:
        return default
    if value.strip().lower() not in ("true", "false"):
        raise OptionError(f"{name}={value!r} is neither true nor false")
    return value.strip().lower() == "true"


def names(given: Mapping[str, str], name: str) -> tuple[str, ...]:
    """Return the non-empty items of a comma-separated option."""
    return tuple(filter(None, map(str.strip, given.get(name.lower(), "").split(","))))


def pattern(given: Mapping[str, str], name: str) -> str:
    """Return the value of the option `name`. Raises `OptionError` unless it is a valid regular expression."""
    text = given[name.lower()]
    try:
        return re.compile(text).pattern
    except re.error as error:
        raise OptionError(f"{name}={text!r} is not a valid regular expression: {error}") from None
