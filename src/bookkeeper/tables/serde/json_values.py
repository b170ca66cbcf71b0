"""Decodes JSON values, each straight to the types of its columns, so that no row depends on its neighbours.

`JsonReader.convert` decides what a value means, and learns the fields from the values that it sees. Its `layout` covers
the values that have only known fields, in their usual forms.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from typing import Any

from ...ingest.parsing.json_rows import Number
from ...streams.rows.types import DataType, array_of, map_of, struct_of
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
    walk,
    widened,
)
from ..naming import Naming
from . import column_steps
from .conversions import TIMES, Convert, Targets
from .json_scanner import DOUBLE_DIGITS
from .layouts import UNCOVERED, Layout
from .omission import Omission

_BIGINT, _DOUBLE, _BOOLEAN = DataType("bigint"), DataType("double"), DataType("boolean")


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

    def layout(self) -> Layout:
        """Return the layout of the values that `convert` takes without learning or refusing anything."""
        return self._layout(self.seen.row, ())

    def _layout(self, kind: DataType, path: Path | None) -> Layout:
        if path is None:
            return Layout("scalar") if kind == STRING else UNCOVERED
        if kind.name == "map" and kind.children[0] != STRING:
            return UNCOVERED
        if kind.name in NESTED:
            members = {name: self._layout(each, self._within(path, name)) for name, each in kind.fields}
            return Layout(kind.name, members, keeps_nulls=False)
        if kind == STRING:
            return Layout("scalar" if self._is_parsed(kind, path) else "string")
        if kind == _BIGINT:
            return Layout("bigint", limit=None if ".".join(path) in self.seen.large else EXACT_IN_DOUBLE)
        if kind.name in TIMES:
            return Layout("string").then(column_steps.time_from_text(kind))
        if kind.name == "decimal" and kind.precision > kind.scale:
            return Layout("scalar").then(column_steps.decimal_from_text(kind))
        return Layout(kind.name) if kind.name in ("boolean", "int", "double") else UNCOVERED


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
