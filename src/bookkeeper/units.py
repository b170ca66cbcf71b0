"""The parser of sizes, rates and durations, shared by commands, Spark options and the console, and the text of times.

A value is a non-negative decimal number with an optional unit. Callers check its range, and add the option's name to
the `ValueError`.
"""

from __future__ import annotations

import datetime
import re

_QUANTITY = re.compile(r"\s*(\d{1,30}(?:\.\d+)?)\s*([A-Za-z]*)\s*")
_SIZE_UNIT = re.compile(r"([kmgt]?)(i?b?)")
_POWERS = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}
_SECONDS = {
    **dict.fromkeys(("ms", "millisecond", "milliseconds"), 0.001),
    **dict.fromkeys(("s", "second", "seconds"), 1.0),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86400.0),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86400.0),
}


def parse_size(text: str, *, binary: bool = False) -> int:
    """Return the bytes in a size such as `4096`, `64m`, `1.5GiB` or `100MB`. Raises `ValueError`.

    `m`, `Mi` and `MiB` are powers of 1024. `MB` is a power of 1000, or with `binary` of 1024, as in Spark.
    """
    match = _QUANTITY.fullmatch(text)
    if match is None or (unit := _SIZE_UNIT.fullmatch(match[2].lower())) is None:
        raise ValueError(f"{text!r} is not a size such as 1048576, 64m or 128MiB")
    number = float(match[1]) if "." in match[1] else int(match[1])
    base = 1000 if unit[2] == "b" and not binary else 1024
    size = int(number * base ** _POWERS[unit[1]])
    if number and not size:  # 0 often means "no limit"
        raise ValueError(f"{text!r} is less than one byte: add a unit such as MiB")
    return size


def parse_rate(text: str, *, binary: bool = False) -> int:
    """Return the bytes per second in a size that may end in `/s`. Raises `ValueError`."""
    return parse_size(re.sub(r"/[sS]\s*$", "", text), binary=binary)


def parse_duration(text: str, *, default_unit: str | None = "s") -> float:
    """Return the seconds in a duration such as `500ms`, `1.5h` or `10 minutes`. Raises `ValueError`.

    A bare number is in `default_unit`; None requires a unit.
    """
    match = _QUANTITY.fullmatch(text)
    if match is None or (unit := match[2].lower() or default_unit or "") not in _SECONDS:
        raise ValueError(f"{text!r} is not a time such as 500ms, 30s, 15m, 12h or 7d")
    if match[2] == "M":  # a retention of six months must not become one of six minutes
        raise ValueError(f"{text!r} could mean minutes or months: use m for minutes, or d for days")
    return float(match[1]) * _SECONDS[unit]


def human_bytes(size: float) -> str:
    for unit in ("B", "KB", "MB", "GB"):
        if size < 1000:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:.1f} TB"


def date_text(ms: int) -> str:
    """Format epoch milliseconds as a UTC time, or a negative value as a dash."""
    if ms < 0:
        return "-"
    return datetime.datetime.fromtimestamp(ms / 1000, datetime.UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
