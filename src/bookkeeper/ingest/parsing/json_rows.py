"""Parses the rows of a JSON file (JSON Lines, an array or multi-line documents), keeping each row's original text."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from itertools import chain, islice
from typing import Any

from ...streams.formats.text import MAX_ROW_BYTES, NOT_UTF8, InputError, lines, long_row, peek
from ..reader_options import ReaderOptions

JsonRow = tuple[int, bytes, Any, str | None]
"""A row of a JSON file: its line number, its text, its parsed value, and an error message if it is bad."""

HEAD_BYTES = 2 << 20
MAX_VALUES = 1 << 21
"""The maximum number of JSON values in one row. It bounds memory, because each is a Python object."""
_TOO_MANY = f"the row has more than {MAX_VALUES:,} values"
_NEXT_VALUE = re.compile(r'(?:[^",\[{]++|"(?:[^"\\]++|\\.)*+"?)*+(?:[,\[{]|\Z)', re.DOTALL)
_SPACE = re.compile(r"[ \t\r\n]*")
_TOKENS = re.compile(r'"(?:[^"\\]++|\\.)*+"|[^" \t\r\n]+')


class Number(str):
    """A JSON number as it was written."""

    __slots__ = ()


class RepeatedKeys(dict[str, Any]):
    """A parsed JSON object with a duplicate key, which cannot be converted to columns without losing a value."""


class JsonLayout(Enum):
    LINES = auto()
    ARRAY_LINES = auto()
    """One JSON value per line, the first of which is an array."""
    DOCUMENT = auto()
    OBJECT_ARRAY = auto()
    VALUE_ARRAY = auto()
    """One line with an array of objects or other values, which are the rows unless similar files have more lines."""


def json_layout(text: Iterable[bytes], options: ReaderOptions, name: str) -> JsonLayout:
    """Detect from its first bytes whether a JSON file has a value per line, one array, or values that span lines."""
    if options.get("multiLine") is not None or options.line_separator is not None:
        return JsonLayout.DOCUMENT if options.flag("multiLine") else JsonLayout.LINES
    head = peek(text, HEAD_BYTES)[0].decode(errors="replace").strip()
    if not head.startswith(("[", "{")):
        return JsonLayout.LINES
    try:
        value, end = json.JSONDecoder(parse_int=len).raw_decode(head)
    except (ValueError, RecursionError):  # malformed, or longer than the head
        opens = re.match(r'\[\s*([-\[{"\d]|null|true|false)|\{[ \t]*[\r\n]+\s*"', head)
        return JsonLayout.DOCUMENT if opens else JsonLayout.LINES
    if "\n" in head[:end] or "\r" in head[:end]:
        return JsonLayout.DOCUMENT
    if not isinstance(value, list):
        return JsonLayout.LINES
    if end == len(head) and all(isinstance(each, dict) for each in value):
        return JsonLayout.OBJECT_ARRAY
    lines_by_name = re.search(r"\.(jsonl|ndjson)(\.\w+)?$", name, re.IGNORECASE)
    return JsonLayout.ARRAY_LINES if end < len(head) or lines_by_name else JsonLayout.VALUE_ARRAY


def json_rows(
    text: Iterable[bytes], options: ReaderOptions, first_line: int, *, document: bool, values: bool
) -> Iterator[JsonRow]:
    """Yield (line number, text, parsed value, error) for each row of JSON text. With `values=False`, only the syntax is
    checked. Raises `InputError` for an error that makes the remaining rows unreadable."""
    number = Number if values else len
    decoder = json.JSONDecoder(
        parse_float=number,
        parse_int=number,
        parse_constant=Number if options.flag("allowNonNumericNumbers") else _refuse_constant,
        object_pairs_hook=_object if values else None,
    )
    if document:
        yield from _Document(iter(text), decoder).rows()
        return
    for line, data in enumerate(chain.from_iterable(lines(text, options.line_separator)), first_line):
        if len(data) > MAX_VALUES and _has_too_many_values(data.decode("latin-1")):
            yield line, data, None, _TOO_MANY
            continue
        try:
            yield line, data, decoder.decode(data.decode()), None
        except (ValueError, RecursionError) as error:
            if data.strip():
                yield line, data, None, _cause(error)


def json_text(value: Any) -> str:
    """Serialize a parsed value, with its numbers as they were written. Raises `ValueError`."""
    if isinstance(value, RepeatedKeys):
        raise ValueError("an object repeats a key")
    if isinstance(value, dict):
        return "{" + ",".join(f"{json_text(key)}:{json_text(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(json_text, value)) + "]"
    return str(value) if isinstance(value, Number) else json.dumps(value, ensure_ascii=False)


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    return found if len(found) == len(pairs) else RepeatedKeys(found)


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not a JSON number; set allowNonNumericNumbers=true to accept it")


def _cause(error: Exception) -> str:
    if isinstance(error, UnicodeDecodeError):
        return NOT_UTF8
    if isinstance(error, json.JSONDecodeError):
        extra = "text after the value; put each value on its own line, or set multiLine=true"
        what = extra if error.msg == "Extra data" else error.msg
        return f"invalid JSON near {error.doc[max(0, error.pos - 15) : error.pos + 15]!r}: {what}"
    return "the value is nested too deeply" if isinstance(error, RecursionError) else str(error)


def _has_too_many_values(text: str) -> bool:
    """Return whether JSON text holds more than `MAX_VALUES` values, judging by its commas and brackets."""
    if sum(map(text.count, ",[{")) <= MAX_VALUES:
        return False
    return next(islice(_NEXT_VALUE.finditer(text), MAX_VALUES, MAX_VALUES + 1), None) is not None


class _Document:
    """Parses a JSON file whose values may span lines, one value at a time from a sliding window of its text."""

    def __init__(self, text: Iterator[bytes], decoder: json.JSONDecoder) -> None:
        self._chunks, self._decoder = codecs.iterdecode(text, "utf-8", "surrogateescape"), decoder
        self._window, self._at, self._line = "", 0, 1

    def rows(self) -> Iterator[JsonRow]:
        while self._next_character():
            if not self._take("["):
                yield self._value()
            elif not self._take("]"):
                yield self._value()
                while self._take(","):
                    yield self._value()
                if not self._take("]"):
                    raise InputError("invalid JSON: expected ',' or ']'; the file may be truncated", self._line)

    def _value(self) -> JsonRow:
        self._next_character()
        while True:
            try:
                value, end = self._decoder.raw_decode(self._window, self._at)
                if len(self._window) - end > len("e+") or not self._extend():  # a number may continue
                    break
            except json.JSONDecodeError as error:
                cut_off = error.pos >= len(self._window) - len("-Infinity") or error.msg.startswith("Unterminated")
                if not (cut_off and self._extend()):
                    self._advance(error.pos)
                    raise InputError(_cause(error), self._line) from None
            except (ValueError, RecursionError) as error:
                raise InputError(_cause(error), self._line) from None
        line, text = self._line, self._window[self._at : end]
        self._advance(end)
        if "\n" in text or "\r" in text:
            text = "".join(_TOKENS.findall(text))
        try:
            return line, text.encode(), value, None
        except UnicodeEncodeError:
            return line, text.encode(errors="surrogateescape"), None, NOT_UTF8

    def _take(self, character: str) -> bool:
        found = self._next_character() == character
        self._at += found
        return found

    def _next_character(self) -> str:
        while True:
            space = _SPACE.match(self._window, self._at)
            assert space is not None
            self._advance(space.end())
            if self._at < len(self._window) or not self._extend():
                return self._window[self._at : self._at + 1]

    def _advance(self, to: int) -> None:
        self._line += self._window.count("\n", self._at, to)
        self._at = to

    def _extend(self) -> bool:
        """Double the buffer of unparsed text, so that parse retries take linear time. Return False at end of file."""
        rest, more = self._window[self._at :], ""
        if len(rest) > MAX_ROW_BYTES:
            raise long_row(self._line)
        if len(rest) > MAX_VALUES and _has_too_many_values(rest):
            raise InputError(_TOO_MANY, self._line)
        for chunk in self._chunks:
            more += chunk
            if len(more) > len(rest):
                break
        if more:
            self._window, self._at = rest + more, 0
        return bool(more)
