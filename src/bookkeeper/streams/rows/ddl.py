"""Parses column types in Spark SQL's syntax, without Spark. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping

from ..errors import SchemaError
from .evolution import MAX_DEPTH
from .types import MAX_PRECISION, SCALARS, DataType, array_of, map_of, struct_of

_TOKEN = re.compile(r"`(?:[^`]|``)*`|interval\s+day\s+to\s+second\b|\w+|\S", re.IGNORECASE)
_ALIASES = {
    "byte": "tinyint", "short": "smallint", "integer": "int", "long": "bigint", "real": "float",
    "timestamp_ltz": "timestamp", "dec": "decimal", "numeric": "decimal",
}  # fmt: skip


def parse_type(text: str) -> DataType:
    """Parse a type such as `array<decimal(10,2)>`. Raises `SchemaError`."""
    parser = _Parser(text)
    kind = parser.type(0)
    parser.expect("")
    return kind


def parse_columns(columns: str | Mapping[str, str]) -> DataType:
    """Parse `"id bigint, note string"` or `{"id": "bigint"}`. Raises `SchemaError`."""
    if not isinstance(columns, str):
        return struct_of((name, parse_type(kind)) for name, kind in columns.items())
    parser = _Parser(columns)
    row = parser.fields(0)
    parser.expect("")
    return row


class _Parser:
    def __init__(self, text: str) -> None:
        self._text, self._tokens = text, ["", *reversed(_TOKEN.findall(text))]

    def type(self, depth: int) -> DataType:
        if depth > MAX_DEPTH:
            raise self._error(f"at most {MAX_DEPTH} levels")
        word = " ".join(self._tokens[-1].lower().split())
        name = _ALIASES.get(word, word)
        if name not in (*SCALARS, "decimal", "struct", "array", "map"):
            raise self._error("a type such as bigint, double, string, timestamp or decimal(10,2)")
        self._tokens.pop()
        if name == "decimal":
            return self._decimal()
        if name in SCALARS:
            return DataType(name)
        self.expect("<")
        kind = self.fields(depth + 1) if name == "struct" else self.type(depth + 1)
        if name == "map":
            self.expect(",")
            kind = map_of(kind, self.type(depth + 1))
        self.expect(">")
        return array_of(kind) if name == "array" else kind

    def fields(self, depth: int) -> DataType:
        fields: list[tuple[str, DataType]] = []
        while not fields or self._take(","):
            if not re.fullmatch(r"`.*`|\w+", self._tokens[-1], re.DOTALL):
                raise self._error("a column name")
            name = self._tokens.pop()
            self._take(":")
            fields.append((name[1:-1].replace("``", "`") if name[0] == "`" else name, self.type(depth)))
        return struct_of(fields)

    def expect(self, token: str) -> None:
        if not self._take(token):
            raise self._error(repr(token) if token else "the end")

    def _decimal(self) -> DataType:
        precision, scale = 10, 0
        if self._take("("):
            precision = self._number(1, MAX_PRECISION)
            scale = self._number(0, precision) if self._take(",") else 0
            self.expect(")")
        return DataType("decimal", (), precision, scale)

    def _number(self, least: int, most: int) -> int:
        if not re.fullmatch(r"[0-9]{1,2}", self._tokens[-1]) or not least <= int(self._tokens[-1]) <= most:
            raise self._error(f"a number from {least} to {most}")
        return int(self._tokens.pop())

    def _take(self, token: str) -> bool:
        found = self._tokens[-1] == token
        if found and token:
            self._tokens.pop()
        return found

    def _error(self, expected: str) -> SchemaError:
        found = repr(self._tokens[-1]) if self._tokens[-1] else "the end"
        return SchemaError(f"cannot parse {self._text!r:.200}: expected {expected}, found {found}")
