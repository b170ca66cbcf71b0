"""Scans JSON values of a known layout into the buffers of their columns. Compiled.

It accepts only what Python's parser accepts, and of that only what has one meaning in its column. It leaves every other
value out, without naming a cause: `json_values` and `connect_values` decide what becomes of those.

Each function takes the offset at which its part begins, and returns the offset after it, or `_REFUSED`.
"""

from __future__ import annotations

from binascii import a2b_base64
from json import dumps
from json.decoder import scanstring  # type: ignore[attr-defined]
from typing import Final, final

from librt.strings import BytesWriter, read_i64_le, write_i32_le
from librt.vecs import append, pop, vec
from mypy_extensions import i32, i64

NULL: Final = 0
"""What a column accepts besides null: with this token, nothing."""
BOOLEAN: Final = 1
INTEGER: Final = 2
DOUBLE: Final = 3
"""A number that a double holds to its last digit. Its text is stored."""
TEXT: Final = 4
BASE64: Final = 5
SCALAR: Final = 6
"""A string, or a number or boolean as it was written."""
IGNORED: Final = 7
"""Any scalar. Nothing is stored."""
STRUCT: Final = 8
ARRAY: Final = 9
MAP: Final = 10

DOUBLE_DIGITS: Final = 17
"""The most significant digits with which programs print a double."""
LONGEST_DOUBLE: Final = 40

_REFUSED: Final[i64] = -1  # with the type `int`, mypyc would box each conditional expression that has it
_QUOTE: Final = 0x22
_PLUS: Final = 0x2B
_COMMA: Final = 0x2C
_MINUS: Final = 0x2D
_POINT: Final = 0x2E
_ZERO: Final = 0x30
_NINE: Final = 0x39
_COLON: Final = 0x3A
_OPEN_ARRAY: Final = 0x5B
_BACKSLASH: Final = 0x5C
_CLOSE_ARRAY: Final = 0x5D
_LOWER_E: Final = 0x65
_LOWER_N: Final = 0x6E
_OPEN_OBJECT: Final = 0x7B
_CLOSE_OBJECT: Final = 0x7D


@final
class Column:
    """Collects the values that are not null at one path.

    The column has a row for each record, or within an array or map, for each element. For each value, `rows` has its
    row, and `numbers` has:

    - for a boolean or an integer, the value;
    - for text, the size of `text` after it;
    - for an array or a map, the number of elements after it;
    - for an object, with `notes_fields`, a number that it shares with the objects of the same fields in the same order.
    """

    def __init__(
        self, name: str, token: int, children: list[Column], limit: int, keeps_nulls: bool, notes_fields: bool
    ) -> None:
        """`limit` bounds an integer of either sign. A map omits its null values, unless it `keeps_nulls`."""
        self.name = name.encode()
        self.quoted = dumps(name, ensure_ascii=False).encode()
        self.token: i64 = token
        self.children = children
        self.indexes = {each.name: index for index, each in enumerate(children)}
        self.limit: i64 = limit
        self.keeps_nulls = keeps_nulls
        self.notes_fields = notes_fields
        self.rows = vec[i64]()
        self.numbers = vec[i64]()
        self.text = BytesWriter()
        self.elements: i64 = 0
        self.last_row: i64 = -1
        """Of the last object that had this field, even as null."""
        self.field_list = BytesWriter()
        self.field_lists: dict[bytes, int] = {}

    def add(self, row: i64, number: i64) -> None:
        self.rows = append(self.rows, row)
        self.numbers = append(self.numbers, number)

    def add_text(self, row: i64, text: bytes) -> None:
        self.text.write(text)
        self.add(row, len(self.text))

    def drop_from(self, row: i64) -> None:
        """Forget the values from this row on, and any that is only partly scanned."""
        while len(self.rows) and self.rows[-1] >= row:
            self.rows, _ = pop(self.rows)
            self.numbers, _ = pop(self.numbers)
        self.last_row = -1
        last = self.numbers[-1] if len(self.numbers) else i64(0)
        if self.token >= ARRAY:
            self.elements = row = last
        elif DOUBLE <= self.token <= SCALAR:
            self.text.truncate(last)
        for child in self.children:
            child.drop_from(row)


def scan(root: Column, data: bytes, starts: bytes, ends: bytes, closes: bool) -> bytes:
    """Scan the values between pairs of offsets, which are little-endian 64-bit integers. With `closes`, a closing brace
    must follow each. Return a byte for each value, which is 1 if its columns now have it."""
    taken = BytesWriter()
    count: i64 = len(starts) >> 3
    for row in range(count):
        end = read_i64_le(ends, row << 3)
        try:
            at = _value(root, row, data, read_i64_le(starts, row << 3), end)
        except ValueError:  # of a library that decodes a string
            at = _REFUSED
        if at != _REFUSED and closes:
            at = _punctuation(_CLOSE_OBJECT, data, at, end)
        if at != _REFUSED and _spaces(data, at, end) == end:
            taken.append(1)
        else:
            taken.append(0)
            root.drop_from(row)
    return taken.getvalue()


def _spaces(data: bytes, at: i64, end: i64) -> i64:
    while at < end:
        byte: i64 = data[at]
        if byte > 0x20 or not (byte == 0x20 or byte == 0x0A or byte == 0x0D or byte == 0x09):
            break
        at += 1
    return at


def _punctuation(wanted: i64, data: bytes, at: i64, end: i64) -> i64:
    if at < end and data[at] == wanted:
        return at + 1
    at = _spaces(data, at, end)
    return at + 1 if at < end and data[at] == wanted else _REFUSED


def _literal(word: bytes, data: bytes, at: i64, end: i64) -> i64:
    size: i64 = len(word)
    if size > end - at:
        return _REFUSED
    for index in range(size):
        if data[at + index] != word[index]:
            return _REFUSED
    return at + size


def _value(column: Column, row: i64, data: bytes, at: i64, end: i64) -> i64:
    if at < end and data[at] <= 0x20:
        at = _spaces(data, at, end)
    if at >= end:
        return _REFUSED
    first: i64 = data[at]
    token = column.token
    if first == _QUOTE:
        return _string(column, row, data, at, end) if TEXT <= token <= IGNORED else _REFUSED
    if first == _LOWER_N:
        return _literal(b"null", data, at, end)
    if token == INTEGER:
        return _integer(column, row, data, at, end)
    if token == DOUBLE:
        return _double(column, row, data, at, end)
    if token == BOOLEAN:
        after = _boolean(data, at, end)
        column.add(row, 1 if after - at == 4 else 0)
        return after
    if SCALAR <= token <= IGNORED:
        after = _number(data, at, end) if first <= _NINE else _boolean(data, at, end)
        if token == SCALAR and after != _REFUSED:
            column.add_text(row, data[at:after])
        return after
    if token == STRUCT and first == _OPEN_OBJECT:
        return _struct(column, row, data, at + 1, end)
    if token == MAP and first == _OPEN_OBJECT:
        return _map(column, row, data, at + 1, end)
    if token == ARRAY and first == _OPEN_ARRAY:
        return _array(column, row, data, at + 1, end)
    return _REFUSED


def _boolean(data: bytes, at: i64, end: i64) -> i64:
    after = _literal(b"true", data, at, end)
    return _literal(b"false", data, at, end) if after == _REFUSED else after


def _plain_string(data: bytes, at: i64, end: i64) -> i64:
    """Pass a string that has only printable ASCII and no escape."""
    at += 1
    while at < end:
        byte: i64 = data[at]
        at += 1
        if byte == _QUOTE:
            return at
        if byte < 0x20 or byte > 0x7F or byte == _BACKSLASH:
            break
    return _REFUSED


def _any_string(data: bytes, at: i64, end: i64) -> i64:
    """Pass a string without checking it."""
    at += 1
    while at < end:
        byte: i64 = data[at]
        at += 2 if byte == _BACKSLASH else 1
        if byte == _QUOTE:
            return at
    return _REFUSED


def _read_string(data: bytes, at: i64, end: i64) -> tuple[bytes, i64]:
    """Return a string as UTF-8, and the offset after it. Raises `ValueError`."""
    after = _plain_string(data, at, end)
    if after != _REFUSED:
        return data[at + 1 : after - 1], after
    after = _any_string(data, at, end)
    if after == _REFUSED:
        raise ValueError("a string does not end")
    text: str = scanstring(data[at:after].decode(), 1)[0]
    return text.encode(), after


def _string(column: Column, row: i64, data: bytes, at: i64, end: i64) -> i64:
    if column.token == IGNORED:
        after = _plain_string(data, at, end)
        return _read_string(data, at, end)[1] if after == _REFUSED else after
    text, after = _read_string(data, at, end)
    column.add_text(row, a2b_base64(text, strict_mode=True) if column.token == BASE64 else text)
    return after


def _digits(data: bytes, at: i64, end: i64) -> i64:
    """Pass one or more digits."""
    start = at
    while at < end and _ZERO <= data[at] <= _NINE:
        at += 1
    return at if at > start else _REFUSED


def _whole_part(data: bytes, at: i64, end: i64) -> i64:
    if data[at] == _MINUS:
        at += 1
    return at + 1 if at < end and data[at] == _ZERO else _digits(data, at, end)


def _fraction(data: bytes, at: i64, end: i64) -> i64:
    return _digits(data, at + 1, end) if _REFUSED < at < end and data[at] == _POINT else at


def _exponent(data: bytes, at: i64, end: i64) -> i64:
    if not _REFUSED < at < end or data[at] | 0x20 != _LOWER_E:
        return at
    has_sign = at + 1 < end and (data[at + 1] == _PLUS or data[at + 1] == _MINUS)
    return _digits(data, at + 2 if has_sign else at + 1, end)


def _number(data: bytes, at: i64, end: i64) -> i64:
    return _exponent(data, _fraction(data, _whole_part(data, at, end), end), end)


def _magnitude(data: bytes, at: i64, after: i64) -> i64:
    """Return the absolute value of the integer `data[at:after]`. Refuse -0, and anything from 9 * 10^18 on."""
    is_negative = data[at] == _MINUS
    first = at + 1 if is_negative else at
    if after - first > 19 or (after - first == 19 and data[first] == _NINE):
        return _REFUSED
    value: i64 = 0
    for index in range(first, after):
        digit: i64 = data[index]
        value = value * 10 + (digit - _ZERO)
    return _REFUSED if is_negative and not value else value


def _integer(column: Column, row: i64, data: bytes, at: i64, end: i64) -> i64:
    after = _whole_part(data, at, end)
    if after == _REFUSED:
        return _REFUSED
    magnitude = _magnitude(data, at, after)
    if magnitude == _REFUSED or magnitude > column.limit:
        return _REFUSED
    column.add(row, -magnitude if data[at] == _MINUS else magnitude)
    return after


def _double(column: Column, row: i64, data: bytes, at: i64, end: i64) -> i64:
    whole_end = _whole_part(data, at, end)
    digits_end = _fraction(data, whole_end, end)
    after = _exponent(data, digits_end, end)
    if after == _REFUSED or after - at > LONGEST_DOUBLE:
        return _REFUSED
    if after == whole_end:
        is_exact = 0 <= _magnitude(data, at, after) <= column.limit
    else:
        is_exact = _significant_digits(data, at, digits_end) <= DOUBLE_DIGITS
    is_in_range = _significant_digits(data, digits_end, after) <= 2
    if not (is_exact and is_in_range):
        return _REFUSED
    column.add_text(row, data[at:after])
    return after


def _significant_digits(data: bytes, start: i64, stop: i64) -> i64:
    count: i64 = 0
    for at in range(start, stop):
        byte: i64 = data[at]
        if _ZERO <= byte <= _NINE and (count or byte != _ZERO):
            count += 1
    return count


def _struct(column: Column, row: i64, data: bytes, at: i64, end: i64) -> i64:
    children = column.children
    expected: i64 = 0
    column.field_list.truncate(0)
    after = _punctuation(_CLOSE_OBJECT, data, at, end)
    while after == _REFUSED:
        at = _spaces(data, at, end)
        index = expected
        name_end = _literal(children[index].quoted, data, at, end) if index < len(children) else _REFUSED
        if name_end == _REFUSED:
            if at >= end or data[at] != _QUOTE:
                return _REFUSED
            name, name_end = _read_string(data, at, end)
            index = column.indexes.get(name, _REFUSED)
        at = _punctuation(_COLON, data, name_end, end)
        if index == _REFUSED or at == _REFUSED:
            return _REFUSED
        child = children[index]
        if child.last_row == row:  # the object repeats a key
            return _REFUSED
        child.last_row = row
        if column.notes_fields:
            write_i32_le(column.field_list, i32(index))
        expected = index + 1
        value_end = _value(child, row, data, at, end)
        if value_end == _REFUSED:
            return _REFUSED
        at = _punctuation(_COMMA, data, value_end, end)
        if at == _REFUSED:
            after = _punctuation(_CLOSE_OBJECT, data, value_end, end)
            break
    lists = column.field_lists
    column.add(row, lists.setdefault(column.field_list.getvalue(), len(lists)) if column.notes_fields else 0)
    return after


def _array(column: Column, row: i64, data: bytes, at: i64, end: i64) -> i64:
    element = column.children[0]
    after = _punctuation(_CLOSE_ARRAY, data, at, end)
    while after == _REFUSED:
        value_end = _value(element, column.elements, data, at, end)
        if value_end == _REFUSED:
            return _REFUSED
        column.elements += 1
        at = _punctuation(_COMMA, data, value_end, end)
        if at == _REFUSED:
            after = _punctuation(_CLOSE_ARRAY, data, value_end, end)
            break
    column.add(row, column.elements)
    return after


def _map(column: Column, row: i64, data: bytes, at: i64, end: i64) -> i64:
    keys = column.children[0]
    items = column.children[1]
    names: set[bytes] = set()
    after = _punctuation(_CLOSE_OBJECT, data, at, end)
    while after == _REFUSED:
        at = _spaces(data, at, end)
        if at >= end or data[at] != _QUOTE:
            return _REFUSED
        name, at = _read_string(data, at, end)
        at = _punctuation(_COLON, data, at, end)
        if at == _REFUSED or name in names:
            return _REFUSED
        names.add(name)
        value_end = _value(items, column.elements, data, at, end)
        if value_end == _REFUSED:
            return _REFUSED
        if column.keeps_nulls or data[_spaces(data, at, end)] != _LOWER_N:
            keys.add_text(column.elements, name)
            column.elements += 1
        at = _punctuation(_COMMA, data, value_end, end)
        if at == _REFUSED:
            after = _punctuation(_CLOSE_OBJECT, data, value_end, end)
            break
    column.add(row, column.elements)
    return after
