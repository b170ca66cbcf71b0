"""The values of a JSON file: one per line, the elements of an array, or indented documents. Their text is kept."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from .reader_options import ReaderOptions
from .text import MAX_ROW_BYTES, NOT_UTF8, InputError, lines, peek

JsonRow = tuple[int, bytes, Any, str | None]
"""Line, text, value and problem."""

HEAD_BYTES = 2 << 20
_SPACE = re.compile(r"[ \t\r\n]*")
_TOKENS = re.compile(r'"(?:[^"\\]++|\\.)*+"|[^" \t\r\n]+')


class Number(str):
    """A JSON number as it was written."""

    __slots__ = ()


class RepeatedKeys(dict[str, Any]):
    """An object that had a key twice, so that columns would lose a value."""


def json_rows(text: Iterable[bytes], options: ReaderOptions, *, values: bool) -> Iterator[JsonRow]:
    """Without `values`, rows are only validated. Raises `InputError` if the following rows cannot be found."""
    number = Number if values else len
    decoder = json.JSONDecoder(
        parse_float=number,
        parse_int=number,
        parse_constant=Number if options.flag("allowNonNumericNumbers") else _refuse_constant,
        object_pairs_hook=_object if values else None,
    )
    head, text = peek(text, HEAD_BYTES)
    if options.flag("multiLine", options.line_separator is None and _is_document(head)):
        yield from _Document(text, decoder).rows()
        return
    for line, data in enumerate(chain.from_iterable(lines(text, options.line_separator)), 1):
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
        what = "text after the value; put each value on its own line" if error.msg == "Extra data" else error.msg
        return f"invalid JSON near {error.doc[max(0, error.pos - 15) : error.pos + 15]!r}: {what}"
    return "the value is nested too deeply" if isinstance(error, RecursionError) else str(error)


def _is_document(head: bytes) -> bool:
    """Whether the file is one array, or starts with a value that spans lines."""
    text = head.decode(errors="replace").strip()
    if not text.startswith(("[", "{")):
        return False
    try:
        _, end = json.JSONDecoder(parse_int=len).raw_decode(text)
    except (ValueError, RecursionError):  # malformed, or longer than the head
        return bool(re.match(r'\[\s*([-\[{"\d]|null|true|false)|\{[ \t]*[\r\n]+\s*"', text))
    return "\n" in text[:end] or "\r" in text[:end] or (text[0] == "[" and end == len(text))


class _Document:
    """Parses one value at a time from a window of the text."""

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
                if not self._extend():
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
        """Double the unread part of the window, which keeps repeated parsing linear."""
        rest, more = self._window[self._at :], ""
        if len(rest) > MAX_ROW_BYTES:
            return False
        for chunk in self._chunks:
            more += chunk
            if len(more) > len(rest):
                break
        if more:
            self._window, self._at = rest + more, 0
        return bool(more)
