r"""Prints and parses protobuf's text format (spec metadata §2.7).

Written: one field per line, `name: value` LF, two spaces of indentation per level, fields in number order;
`name {` LF, fields, `}` LF for a nested message; enums by identifier; strings and bytes in double quotes, with `\b \t
\n \f \r \" \' \\`, printable ASCII as it is, and every other octet (of UTF-8, for strings) as three octal digits.

The printer is our own, because the protobuf library escapes `\b` and `\f` differently from Java. The parser is the
library's. Unknown names are skipped, and a singular field that is given twice keeps the last value.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from ...errors import CorruptMetadata
from ...protocol.descriptors import FieldSpec, message_classes
from .schema import Field, Kind, MessageType, Values

MAX_CAUSE_LENGTH = 200
"""The library's errors quote the line, which may be long."""

# --- writing ---------------------------------------------------------------------------------------

_SHORT_ESCAPES = {
    8: "\\b",
    9: "\\t",
    10: "\\n",
    12: "\\f",
    13: "\\r",
    34: '\\"',
    39: "\\'",
    92: "\\\\",
}
_ESCAPED = [_SHORT_ESCAPES.get(o) or (chr(o) if 0x20 <= o <= 0x7E else f"\\{o:03o}") for o in range(256)]


def print_message(message: MessageType, values: Values, *, indent: str = "") -> str:
    """Return a message in protobuf's text format, one field per line."""
    lines = []
    for field in message.fields:
        if field.name not in values:
            continue
        value = values[field.name]
        items = value if field.repeated else [value]
        for item in items:
            if field.message is None:
                lines.append(f"{indent}{field.name}: {_scalar_text(field, item)}\n")
            else:
                body = print_message(field.message, item, indent=indent + "  ")
                lines.append(f"{indent}{field.name} {{\n{body}{indent}}}\n")
    return "".join(lines)


def _scalar_text(field: Field, value: Any) -> str:
    """Format a value that is not a nested message: an enum by its identifier, and strings and bytes in quotes."""
    if field.kind is Kind.ENUM:
        return next(name for name, number in field.names.items() if number == value)
    if field.kind is Kind.STRING:
        return _quoted(value.encode())
    if field.kind is Kind.BYTES:
        return _quoted(value)
    return str(value)


def _quoted(data: bytes) -> str:
    escaped = "".join([_ESCAPED[octet] for octet in data])
    return f'"{escaped}"'


# --- reading ---------------------------------------------------------------------------------------


def parse_message(message: MessageType, data: bytes) -> Values:
    """Parse a message from protobuf's text format. Raises `CorruptMetadata`."""
    from google.protobuf import text_format  # on first use, which keeps the start of commands fast

    parsed = _library_class(message)()
    try:
        text_format.Merge(data.decode(), parsed, allow_unknown_field=True)
    except (text_format.ParseError, ValueError, RecursionError) as error:
        cause = str(error)[:MAX_CAUSE_LENGTH]
        raise CorruptMetadata(f"invalid text format: {cause}") from None
    return _to_values(message, parsed)


def _to_values(message: MessageType, parsed: Any) -> Values:
    """Convert one of the library's messages to a dict. Raises `CorruptMetadata` if a required field is unset."""
    values: Values = {}
    for descriptor, value in parsed.ListFields():  # only the fields that are set
        field = message.by_number[descriptor.number]
        items = value if field.repeated else [value]
        for item in items:
            converted = item if field.message is None else _to_values(field.message, item)
            message.store(values, field, converted)  # sets `values[field.name]`, or appends to it if it is repeated
    return message.check_complete(values)  # returns `values` unchanged


@cache
def _library_class(message: MessageType) -> Any:
    """Return the protobuf library's class for a message type.

    The library needs the definitions of all message and enum types within `message`, so they are collected first.
    """
    messages: dict[str, list[FieldSpec]] = {}
    enums: dict[str, Mapping[str, int]] = {}
    pending = [message]
    while pending:
        current = pending.pop()
        messages[current.name] = [_field_spec(current, field) for field in current.fields]
        for field in current.fields:
            if field.message is not None:
                pending.append(field.message)
            if field.kind is Kind.ENUM:
                enums[_type_name(current, field)] = field.names
    return message_classes(messages, enums)[message.name]


def _field_spec(message: MessageType, field: Field) -> FieldSpec:
    """Describe a field for the library. A required field is declared optional, because `_to_values` checks those."""
    label = "repeated" if field.repeated else "optional"
    return FieldSpec(field.number, field.name, _type_name(message, field), label)


def _type_name(message: MessageType, field: Field) -> str:
    """Return the name of a field's type. Each enum field gets a type of its own, nested in its message."""
    if field.message is not None:
        return field.message.name
    if field.kind is Kind.ENUM:
        return f"{message.name}.{field.name}Enum"
    return field.kind.name.lower()
