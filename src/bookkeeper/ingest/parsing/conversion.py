"""Converts CSV fields and JSON values to a column's type, and refuses those that the type would alter.

Spark's parsers round decimals, read `12,50` as 1250 and drop unknown keys, all without an error.
"""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Callable
from datetime import date, datetime, timedelta, timezone, tzinfo
from decimal import Context, Decimal, Inexact, InvalidOperation
from functools import partial
from typing import Any

import pyarrow as pa

from ...spark.errors import OptionError
from .json_rows import RepeatedKeys, json_text

Converter = Callable[[Any], Any]

NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d{1,4})?", re.ASCII)
NON_FINITE = re.compile(r"[-+]?(nan|inf|infinity)", re.IGNORECASE)
CODE = re.compile(r"\+|-?0\d")
"""Matches a leading plus sign or zero, which postal codes and phone numbers would lose as numbers."""
_TIME = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d([.,]\d{1,6}0*)?)? ?(Z|[-+]\d\d(:?\d\d)?)?)?", re.ASCII)
_WIDEN = "; to widen the column, name its new type in the schema"
_FLOAT_OVERFLOW = 2.0**128 - 2.0**103


class _ExplainedError(ValueError):
    """A conversion error whose message is shown instead of the generic one."""


def skipped_time(text: str, zone: tzinfo) -> str:
    return f"{text!r} does not exist in {zone}; set spark.sql.session.timeZone or use timestamp_ntz"


def converter(kind: pa.DataType, zone: tzinfo, *, declared: bool = False) -> Converter:
    """Return a function that converts a non-null CSV or JSON value to the type `kind`, or raises `ValueError`.

    `zone` applies to times without an offset. `declared`: the user chose the type, so a floating-point type takes the
    nearest value, and a number may be padded with zeros or have a plus sign. Raises `OptionError` for an unsupported
    type.
    """
    nested = partial(converter, zone=zone, declared=declared)
    if pa.types.is_string(kind):
        return _string
    if pa.types.is_struct(kind):
        return partial(convert_object, {field.name: nested(field.type) for field in kind})
    if pa.types.is_map(kind):
        return partial(_map, nested(kind.key_type), nested(kind.item_type))
    if pa.types.is_list(kind):
        return partial(_list, nested(kind.value_type))
    parse, expected = _parser(kind, zone, declared)
    numeric = is_numeric(kind)

    def convert(value: Any) -> Any:
        text = value if isinstance(value, str) else json_text(value)
        try:
            parsed = parse(text.strip())
        except _ExplainedError:
            raise
        except (ValueError, ArithmeticError, KeyError):
            remedy = _WIDEN if numeric and NUMBER.fullmatch(text) else ""
            raise ValueError(f"{text[:60]!r} is not {expected}{remedy}") from None
        if numeric and not declared and CODE.match(text.strip()):
            raise ValueError(
                f"{text[:60]!r} would lose its prefix as a number; name the column's type in the schema: string keeps "
                "the prefix, and a numeric type drops it"
            )
        return parsed

    return convert


def is_numeric(kind: pa.DataType) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind))


def convert_object(fields: dict[str, Converter], value: Any) -> dict[str, Any] | None:
    """Convert each member of a JSON object with its function in `fields`. Raises `ValueError`."""
    if value is None:
        return None
    converted = {}
    for name, each in _members(value).items():
        if each is None or (name not in fields and _is_empty(each)):
            continue
        if name not in fields:
            raise ValueError(f"the schema has no field {name!r}")
        try:
            converted[name] = fields[name](each)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None
    return converted


def fits_double(text: str) -> bool:
    """Return whether a number's text keeps its value when it is parsed as a double and printed again."""
    if len(text) <= 15 and "e" not in text and "E" not in text:
        return True
    return Decimal(text) in (Decimal(repr(float(text))), Decimal(f"{float(text):.17g}"))


def parse_time(text: str) -> datetime:
    """Parse ISO 8601 with at most microseconds. Raises `ValueError`."""
    _require(_TIME.fullmatch(text))
    return datetime.fromisoformat(text[:11] + text[11:].replace(" ", ""))


def _parser(kind: pa.DataType, zone: tzinfo, rounding: bool) -> tuple[Callable[[str], Any], str]:
    if pa.types.is_integer(kind):
        return partial(_integer, 1 << (kind.bit_width - 1)), f"an integer of {kind.bit_width} bits"
    if pa.types.is_floating(kind):
        exact = "" if rounding else " exactly"
        return partial(_floating, kind, rounding), f"a number like 1234.5 that fits a {kind}{exact}"
    if pa.types.is_decimal(kind):
        context, unit = Context(kind.precision, traps=[Inexact, InvalidOperation]), Decimal(1).scaleb(-kind.scale)
        expected = f"a number like 1234.5 that fits decimal({kind.precision},{kind.scale})"
        return lambda text: context.quantize(_decimal(text), unit), expected
    if pa.types.is_boolean(kind):
        return lambda text: {"true": True, "false": False}[text.lower()], "true or false"
    if pa.types.is_date(kind):
        return date.fromisoformat, "a date like 2024-01-31; set the option dateFormat"
    if pa.types.is_timestamp(kind):
        option = "timestampFormat" if kind.tz else "timestampNTZFormat"
        expected = f"a time like 2024-01-31T12:00:00.123456; set the option {option}"
        return partial(_timestamp, zone if kind.tz else None), expected
    if pa.types.is_binary(kind):
        return partial(base64.b64decode, validate=True), "Base64"
    raise OptionError(f"ingest cannot convert text to {kind}: use string for this column")


def _is_empty(value: Any) -> bool:
    items = _members(value).values() if isinstance(value, dict) else value
    return all(map(_is_empty, items)) if isinstance(value, dict | list) else value is None


def _require(condition: object) -> None:
    if not condition:
        raise ValueError


def _string(value: Any) -> str:
    text = value if isinstance(value, str) else json_text(value)
    if not text.isascii():
        text.encode()  # JSON can escape an unpaired surrogate
    return text


def _decimal(text: str) -> Decimal:
    _require(NUMBER.fullmatch(text))
    return Decimal(text)


def _integer(limit: int, text: str) -> int:
    number = int(text) if text.isdecimal() and text.isascii() else _decimal(text)
    _require(-limit <= number < limit and number == int(number))
    return int(number)


def _floating(kind: pa.DataType, rounding: bool, text: str) -> float:
    number = float(text)
    if not NUMBER.fullmatch(text):
        _require(NON_FINITE.fullmatch(text))
    elif kind.bit_width == 64:
        _require(math.isfinite(number) and (rounding or fits_double(text)))
    else:
        _require(abs(number) < _FLOAT_OVERFLOW and (rounding or Decimal(f"{number:.6g}") == Decimal(text)))
    return number


def _timestamp(zone: tzinfo | None, text: str) -> datetime:
    time = parse_time(text)
    if zone is None:
        _require(time.tzinfo is None)
        return time
    if time.tzinfo is not None:
        return time
    offset, later = (zone.utcoffset(time.replace(fold=fold)) or timedelta() for fold in (0, 1))
    if offset < later:
        raise _ExplainedError(skipped_time(text, zone))
    return time.replace(tzinfo=timezone(offset))  # in UTC, it may be beyond Python's last year


def _members(value: Any) -> dict[str, Any]:
    if isinstance(value, RepeatedKeys):
        raise ValueError("an object repeats a key")
    if not isinstance(value, dict):
        raise ValueError(f"{json_text(value)[:60]} is not an object")
    return value


def _map(key: Converter, item: Converter, value: Any) -> list[tuple[Any, Any]]:
    return [(key(name), None if each is None else item(each)) for name, each in _members(value).items()]


def _list(element: Converter, value: Any) -> list[Any]:
    if not isinstance(value, list):
        raise ValueError(f"{json_text(value)[:60]} is not an array")
    return [None if each is None else element(each) for each in value]
