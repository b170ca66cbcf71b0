"""Conversions between Avro's primitive values, Python and JSON. No I/O."""

from __future__ import annotations

import base64
import json
import math
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any

from ..errors import SchemaError
from .types import DataType

_MICROSECOND = timedelta(microseconds=1)
_TIMES: dict[str, tuple[Any, timedelta]] = {
    "date": (date(1970, 1, 1), timedelta(days=1)),
    "timestamp": (datetime(1970, 1, 1, tzinfo=UTC), _MICROSECOND),
    "timestamp_ntz": (datetime(1970, 1, 1), _MICROSECOND),
    "interval day to second": (timedelta(), _MICROSECOND),
}
"""Origin and unit."""
_BITS = {**dict.fromkeys(_TIMES, 64), "tinyint": 8, "smallint": 16, "int": 32, "date": 32, "bigint": 64}
_CLASSES = {"boolean": bool, "string": str, "binary": bytes}
_NUMBERS: dict[str, Callable[[Any], Any]] = {"float": float, "double": float, "decimal": Decimal, "string": str}


def to_python(kind: DataType, value: Any) -> Any:
    """Convert a raw Avro value to Python. A time outside the years 1 to 9999 stays a number of days or microseconds."""
    if value is None:
        return None
    match kind.name:
        case "struct":
            return {name: to_python(child, value.get(name)) for name, child in kind.fields}
        case "array":
            (element,) = kind.children
            return [to_python(element, each) for each in value]
        case "map":
            key, item = kind.children
            pairs = [(to_python(key, each["key"]), to_python(item, each["value"])) for each in value]
            return pairs if key.name in ("struct", "array", "map") else dict(pairs)
        case "decimal":
            return Decimal(f"{int.from_bytes(value, signed=True)}e{-kind.scale}")
        case name if name in _TIMES:
            origin, unit = _TIMES[name]
            try:
                return origin + unit * value
            except OverflowError:
                return value
    return value


def from_python(kind: DataType, value: Any, path: str = "") -> Any:
    """Convert a Python value to a raw Avro value. Raises `SchemaError` for a value that the type cannot hold."""
    try:
        return None if value is None else _convert(kind, value, path)
    except (TypeError, ValueError, OverflowError):
        where = f"the column {path[:-1]}" if path else "a row"
        cause = ""
        if isinstance(value, datetime) and kind.name == ("timestamp" if value.utcoffset() is None else "timestamp_ntz"):
            cause = ": the datetime needs a tzinfo" if kind.name == "timestamp" else ": remove the datetime's tzinfo"
        raise SchemaError(f"{where} is {kind} and cannot hold {value!r:.80}{cause}") from None


def _convert(kind: DataType, value: Any, path: str) -> Any:
    if kind.name == "struct" and isinstance(value, Mapping):
        fields = dict(kind.fields)
        for name in value:
            if name not in fields:
                raise SchemaError(f"there is no column {path}{name}; the columns are {', '.join(fields)}")
        return {name: from_python(child, value.get(name), f"{path}{name}.") for name, child in kind.fields}
    if kind.name == "array" and isinstance(value, list | tuple):
        (element,) = kind.children
        return [from_python(element, each, f"{path}element.") for each in value]
    if kind.name == "map" and isinstance(value, Mapping | list):
        keys, items = kind.children
        return [
            {"key": _convert(keys, key, f"{path}key."), "value": from_python(items, item, f"{path}value.")}
            for key, item in (value.items() if isinstance(value, Mapping) else value)
        ]
    return _scalar(kind, value)


def _scalar(kind: DataType, value: Any) -> Any:
    name = kind.name
    if name in _TIMES and not isinstance(value, int):
        origin, unit = _TIMES[name]
        value = (value - origin) // unit  # a TypeError for a naive time where a zone is needed, and the reverse
    if isinstance(value, _CLASSES.get(name, ())):
        if isinstance(value, str):
            value.encode()  # refuses lone surrogates
        return value
    if name in _BITS and type(value) is int:
        value.to_bytes(_BITS[name] // 8, signed=True)  # checks the range
        return value
    if name in ("float", "double") and (isinstance(value, float) or type(value) is int):
        (stored,) = struct.unpack(f"<{name[0]}", struct.pack(f"<{name[0]}", float(value)))  # checks the range
        if isinstance(value, float) or stored == value:
            return float(value)
    if name == "decimal" and type(value) in (Decimal, int):
        unscaled = Fraction(value) * 10**kind.scale
        if unscaled.denominator == 1 and abs(unscaled) < 10**kind.precision:
            return int(unscaled).to_bytes(kind.width, signed=True)
    raise ValueError(value)


def adapt(kind: DataType, wanted: DataType, value: Any, path: str = "") -> Any:
    """Convert a decoded value from its stored type to the reader's type. Raises `SchemaError` if that is lossy."""
    if value is None or kind == wanted or wanted.name == "void":
        return value
    if kind.name == "array":
        return [adapt(kind.children[0], wanted.children[0], each, f"{path}element.") for each in value]
    if kind.name in ("struct", "map"):
        fields = dict(wanted.fields)
        pairs = [
            {name: adapt(child, fields.get(name, child), each[name], f"{path}{name}.") for name, child in kind.fields}
            for each in (value if kind.name == "map" else [value])
        ]
        return pairs if kind.name == "map" else pairs[0]
    given = to_python(kind, value)
    with suppress(ValueError, OverflowError):
        converted = _NUMBERS.get(wanted.name, int)(given)
        if wanted.name == "float":
            (converted,) = struct.unpack("<f", struct.pack("<f", converted))
        if converted == given or str(converted) == str(given):  # text, or NaN
            return _scalar(wanted, converted)
    raise SchemaError(f"the column {path[:-1]} is read as {wanted}, which cannot hold {given!r:.80}")


def to_json(value: Any) -> Any:
    """Return a decoded value in JSON-serializable form. Decimals, bytes, times, NaN and infinity become strings."""
    match value:
        case dict():
            return {to_json(key): to_json(item) for key, item in value.items()}
        case list() | tuple():
            return [to_json(each) for each in value]
        case Decimal():
            return format(value, "f")
        case bytes():
            return base64.b64encode(value).decode()
        case date():
            return value.isoformat()
        case timedelta():
            return f"PT{Decimal(f'{value // _MICROSECOND}e-6'):f}S"
        case float() if not math.isfinite(value):
            return json.dumps(value)
    return value
