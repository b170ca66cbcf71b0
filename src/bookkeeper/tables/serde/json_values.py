"""Decodes JSON values, each straight to the types of its columns, so that no row depends on its neighbours.

`JsonReader.convert` decides what a value means, and learns the fields from the values that it sees. Arrow's parser is
much faster, but rejects a whole batch for one value. So a regular expression selects the values that have only
known fields, in forms that both read alike.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from itertools import groupby
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from ...ingest.parsing.json_rows import Number
from ...streams.rows.types import DataType, array_of, map_of, struct_of
from ...streams.rows.vectors import arrow_type
from ..columns import (
    EXACT_IN_DOUBLE,
    MAX_DEPTH,
    NESTED,
    NO_FIELDS,
    STRING,
    VOID,
    Columns,
    Path,
    TypeConflictError,
    advice,
    assembled,
    children_of,
    fields_of,
    walk,
    widened,
    with_fields,
)
from ..naming import Naming
from .conversions import TIMES, Convert, Targets
from .omission import Omission

DOUBLE_DIGITS = 17
"""The most significant digits with which programs print a double."""
_BIGINT, _DOUBLE, _BOOLEAN = DataType("bigint"), DataType("double"), DataType("boolean")

_DATE, _TIME = r"[12]\d{3}-(?:0[1-9]|1[012])-[0-3]\d", r"[T ](?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d{1,9})?"
_INTEGER = r"(?:0|-?[1-9]\d{0,14}|[1-8]\d{15})"
_LARGE_INTEGER = r"(?:0|-?[1-9]\d{0,17}|[1-8]\d{18})"
_FRACTIONS = "|".join(rf"[1-9]\d{{{whole - 1}}}\.\d{{1,{DOUBLE_DIGITS - whole}}}" for whole in range(1, 12))
_PLAIN = {
    "boolean": "true|false",
    "int": r"0|-?[1-9]\d{0,8}",
    "bigint": _INTEGER,
    "double": rf"{_INTEGER}|-?(?:0\.0{{0,4}}\d{{1,17}}|{_FRACTIONS})(?:[eE][-+]?\d\d?)?",
    "string": r'"(?:[^"\\\x00-\x1f]|\\["\\/bfnrtu])*"',
    "date": f'"{_DATE}"',
    "timestamp": rf'"{_DATE}{_TIME}(?:Z|[-+][01]\d:[0-5]\d)?"',
    "timestamp_ntz": f'"{_DATE}{_TIME}"',
}
_STRICT = ("boolean", "int", "bigint", "string", "struct", "array")
"""The types for which Arrow's parser itself rejects whatever it would read differently."""
_TEXT = r'"(?:[^"\\]|\\.)*"'
_WRONG_COMMA = rf'^(?:[^"]|{_TEXT})*(?:,\s*[}}\]]|(?:{_TEXT}|[\w}}\]])(?:\s*["{{\[]|\s+[-\w]))'


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(found := dict(pairs)) != len(pairs):
        raise ValueError("an object repeats a key")
    return found


_DECODER = json.JSONDecoder(parse_float=Number, parse_int=Number, parse_constant=Number, object_pairs_hook=_object)


def parse_json(value: bytes) -> Any:
    """Parse JSON, with its numbers as they were written. Raises `ValueError`."""
    try:
        return _DECODER.decode(value.decode())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"the value is not valid JSON: {error}") from None


class _MisfitError(Exception):
    """A value needs other fields or types than those seen so far."""


class JsonReader:
    """Converts JSON objects. It calls `admit` with the columns that it is about to use, which may refuse them."""

    def __init__(
        self,
        known: Columns,
        targets: Targets,
        naming: Naming,
        admit: Callable[[Columns], None],
        omission: Omission | None = None,
    ) -> None:
        self._omission = omission or Omission()
        self._targets, self._naming, self._admit = targets, naming, admit
        self.expect(known.row)
        self.seen = known
        """The table's columns, and the other fields so far under their names in the records."""
        self._convert = self._converter(known.row, (), known.large)
        self._misfit: Columns | None = None
        """The fields with which Arrow's parser has last rejected unselected values."""

    def expect(self, row: DataType) -> None:
        """Use the types that other records have given to new columns, as the next batch will."""
        self._expected = dict(walk(row))

    def _target(self, path: Path) -> DataType:
        return self._expected.get(path, VOID) if (known := self._targets.type_at(path)) == VOID else known

    def convert(self, value: Any) -> Any:
        """Prepare a parsed value for an array of the type `seen.row`. Raises `ValueError` and `SchemaError`."""
        if type(value) is not dict:
            raise ValueError("the value is not a JSON object")
        try:
            return self._convert(value)
        except _MisfitError:
            large = set(self.seen.large)
        if self._omission.names:
            value = self._omission.respelled(value, self.seen.row)
            with suppress(_MisfitError):
                return self._convert(value)
        # Omitted fields are null here. As strings, most of them let Arrow parse the other records.
        seen = Columns(
            self._omission.of_type(self._inferred(value, self.seen.row, (), large), STRING), frozenset(large)
        )
        convert = self._converter(seen.row, (), seen.large)
        row = convert(value)
        self._admit(replace(seen, row=self._naming.of_type(self._omission.of_type(seen.row))))
        self.seen, self._convert = seen, convert
        return row

    def _within(self, path: Path, name: str) -> Path | None:
        return None if (column := self._naming.column(path, name)) is None else (*path, column)

    def _inferred(self, value: Any, seen: DataType, path: Path | None, large: set[str]) -> DataType:
        """Return the type `seen`, extended to hold a value. The path of a dropped column is None."""
        if path is None:
            return STRING
        if value is None:
            return seen
        if len(path) > MAX_DEPTH:
            raise ValueError(f"the value has more than {MAX_DEPTH} levels; {advice(path[:1])}")
        target = self._target(path)
        if self._is_parsed(target, path):
            return target
        if type(value) is dict and target.name == "map":
            item = seen.children[1] if seen.fields else VOID
            for each in value.values():
                item = self._inferred(each, item, (*path, "value"), large)
            return map_of(target.children[0], item)
        if type(value) is dict and seen.name in ("void", "struct"):
            fields = dict(seen.fields)
            for name, each in value.items():
                name.encode()  # JSON can escape an unpaired surrogate
                fields[name] = self._inferred(each, fields.get(name, VOID), self._within(path, name), large)
            return struct_of(fields.items())
        if type(value) is list and seen.name in ("void", "array"):
            item = seen.children[0] if seen.fields else VOID
            for each in value:
                item = self._inferred(each, item, (*path, "element"), large)
            return array_of(item)
        if (own := _type_of(value)) == _BIGINT and abs(int(value)) > EXACT_IN_DOUBLE:
            large.add(".".join(path))
        return seen if own == seen else widened(seen, own, path, frozenset(large))

    def _is_parsed(self, kind: DataType, path: Path) -> bool:
        """Return whether a column's type decides how a value is read, instead of the value's own form."""
        if kind == STRING:
            return self._targets.is_declared(path)
        return kind.name in (*TIMES, "int", "float", "decimal", "binary")

    def _converter(self, kind: DataType, path: Path | None, large: frozenset[str]) -> Convert:
        if path is None:
            return lambda _: None
        if kind.name in NESTED:
            children = {name: self._converter(each, self._within(path, name), large) for name, each in kind.fields}
            if kind.name == "map":
                return _map(self._targets.parser(kind.children[0], (*path, "key")), children["value"])
            return _struct(children) if kind.name == "struct" else _list(children["element"])
        if self._is_parsed(kind, path):
            return self._targets.parser(kind, path)
        if kind == _BIGINT:
            return _integer(path, ".".join(path) in large)
        if kind == _DOUBLE:
            return _double(path, self._targets.is_declared(path))
        return _unchanged({STRING: str, _BOOLEAN: bool}.get(kind))

    def read_plain(self, values: pa.Array) -> tuple[pa.BooleanArray, pa.StructArray] | None:
        """Select and decode the values that Arrow reads as `convert` would. Returns None if there are none."""
        if self.seen != self._misfit and all(kind.name in _STRICT for _, kind in walk(self.seen.row)):
            try:
                return self._read(values, pc.not_equal(values, b""))
            except pa.ArrowInvalid:
                self._misfit = self.seen
        try:
            plain = pc.match_substring_regex(values.view(pa.string()), rf"^\s*{self._pattern(self.seen.row, ())}\s*$")
            try:
                return self._read(values, plain)
            except pa.ArrowInvalid:  # the pattern would double with each level if it checked commas
                return self._read(values, pc.and_not(plain, pc.match_substring_regex(values, _WRONG_COMMA)))
        except pa.ArrowInvalid:  # a rare error that the patterns let pass, such as a repeated key
            return None

    def _read(self, values: pa.Array, plain: pa.BooleanArray) -> tuple[pa.BooleanArray, pa.StructArray] | None:
        if not plain.true_count:
            return None
        return plain, _read(values.filter(plain) if plain.false_count else values, arrow_type(self.seen.row))

    def _pattern(self, kind: DataType, path: Path | None) -> str:
        if path is None:
            return _PLAIN["string"]
        if kind.name in ("struct", "array"):
            inner = {name: f"(?:null|{self._pattern(each, self._within(path, name))})" for name, each in kind.fields}
            if kind.name == "array":
                return rf"\[\s*(?:{inner['element']}\s*(?:,\s*)?)*\]"
            alike = groupby(sorted(inner, key=lambda name: (inner[name], name)), inner.get)
            members = "|".join(rf"(?:{'|'.join(map(_name_pattern, names))})\s*:\s*{each}" for each, names in alike)
            return rf"\{{\s*(?:(?:{members})\s*(?:,\s*)?)*\}}"
        if kind.name == "decimal" and kind.precision > kind.scale:
            fraction = rf"(?:\.\d{{1,{kind.scale}}})?" if kind.scale else ""
            number = rf"-?(?:0|[1-9]\d{{0,{kind.precision - kind.scale - 1}}}){fraction}"
            return f'{number}|"{number}"'
        return (
            _LARGE_INTEGER if kind == _BIGINT and ".".join(path) in self.seen.large else _PLAIN.get(kind.name, "null")
        )


def _name_pattern(name: str) -> str:
    forms = sorted({json.dumps(name), json.dumps(name, ensure_ascii=False)})
    return "|".join(map(re.escape, forms))


def _is_integer(value: Any) -> bool:
    return type(value) is Number and value.lstrip("-").isdecimal()


def _type_of(value: Any) -> DataType:
    if type(value) is Number:
        return _BIGINT if _is_integer(value) else _DOUBLE
    return {str: STRING, bool: _BOOLEAN, dict: NO_FIELDS, list: array_of(VOID)}[type(value)]


def _struct(fields: dict[str, Convert]) -> Convert:
    def convert(value: Any) -> Any:
        if type(value) is not dict or not value.keys() <= fields.keys():
            raise _MisfitError
        return {name: fields[name](each) for name, each in value.items() if each is not None}

    return convert


def _map(key: Convert, item: Convert) -> Convert:
    def convert(value: Any) -> Any:
        if type(value) is not dict:
            raise _MisfitError
        return [(key(name), item(each)) for name, each in value.items() if each is not None]

    return convert


def _list(element: Convert) -> Convert:
    def convert(value: Any) -> Any:
        if type(value) is not list:
            raise _MisfitError
        return [None if each is None else element(each) for each in value]

    return convert


def _unchanged(kind: type | None) -> Convert:
    def convert(value: Any) -> Any:
        if type(value) is not kind:
            raise _MisfitError
        return value

    return convert


def _integer(path: Path, large: bool) -> Convert:
    def convert(value: Any) -> int:
        if not _is_integer(value) or (abs(number := int(value)) > EXACT_IN_DOUBLE and not large):
            raise _MisfitError
        if not -(1 << 63) <= number < 1 << 63:
            raise ValueError(f"the integer {value:.60} exceeds a bigint; {advice(path, 'decimal(38,0)')}")
        return number

    return convert


def _double(path: Path, rounds: bool) -> Convert:
    def convert(value: Any) -> float:
        if type(value) is not Number:
            raise _MisfitError
        if _is_integer(value):
            if abs(int(value)) > EXACT_IN_DOUBLE:
                raise TypeConflictError(path, "fractions and integers beyond 2^53")
            return float(int(value))
        number = float(value)
        if math.isinf(number) and value[-1].isdecimal():
            raise ValueError(f"the number {value:.60} exceeds a double; {advice(path)}")
        if not rounds and (len(value) > DOUBLE_DIGITS + 1 or not number):
            digits = len(bytes(Decimal(value).as_tuple().digits).strip(b"\0"))
            if digits > (DOUBLE_DIGITS if number else 0) and Decimal(f"{number:.{digits}g}") != Decimal(value):
                raise ValueError(f"a double would round {value:.60}; {advice(path)}, or as a double to allow that")
        return number

    return convert


def _read(values: pa.Array, kind: pa.DataType) -> pa.StructArray:
    # The wrapper makes an incomplete value an error, where it would otherwise shift the following rows.
    lines = pc.binary_join_element_wise(b'{"v":', values, b"}\n", b"")
    text = lines.buffers()[2][: pc.sum(pc.binary_length(lines)).as_py()]
    reading = pyarrow.json.ReadOptions(use_threads=False, block_size=text.size + 1)
    parsing = pyarrow.json.ParseOptions(pa.schema([("v", _as_parsed(kind))]), True, "error")
    rows = pyarrow.json.read_json(pa.BufferReader(text), reading, parsing).column(0).combine_chunks()
    rows.validate(full=True)
    if len(rows) != len(values) or rows.null_count:
        raise pa.ArrowInvalid("a value is not exactly one object")
    return _from_parsed(rows, kind)


def _as_parsed(kind: pa.DataType) -> pa.DataType:
    """Return the type as Arrow's parser can read it."""
    if pa.types.is_temporal(kind) or pa.types.is_map(kind) or pa.types.is_null(kind):
        return pa.string()
    fields = [field.with_type(_as_parsed(field.type)) for field in fields_of(kind).values()]
    return with_fields(kind, fields) if fields else kind


def _from_parsed(values: pa.Array, kind: pa.DataType) -> pa.Array:
    if values.type == kind:
        return values
    if values.null_count == len(values):
        return pa.nulls(len(values), kind)
    if fields := fields_of(kind):
        return assembled(
            values, kind, [_from_parsed(each, fields[name].type) for name, each in children_of(values).items()]
        )
    if pc.match_substring_regex(values, r"\.\d{7}").true_count:
        values = pc.replace_substring_regex(values, r"(\.\d{6})\d+", r"\1")
    if pa.types.is_timestamp(kind) and kind.tz:
        zones = pc.if_else(pc.match_substring_regex(values, r"[T ].*[Z+-]"), "", "Z")
        values = pc.binary_join_element_wise(values, zones, "")
    return values.cast(kind)
