"""Describes the subset of protobuf (proto2) schemas that stored metadata uses.

A message is a dict from field name to value, without its unset fields. A repeated field is a list, and a nested message
a dict. `wire` and `text` implement the two encodings, and `messages` defines the types.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from ...errors import CorruptMetadata

Values = dict[str, Any]
"""A message: field name -> int (also enums), str, bytes, dict; or a list of those for a repeated field."""


class Kind(Enum):
    """The protobuf type of a field."""

    INT32 = 32
    INT64 = 64
    STRING = "string"
    BYTES = "bytes"
    ENUM = "enum"
    MESSAGE = "message"


@dataclass(frozen=True, slots=True)
class Field:
    """The number, name, type and label of one protobuf field."""

    number: int
    name: str
    kind: Kind
    repeated: bool = False
    required: bool = False
    names: Mapping[str, int] = field(default_factory=dict)
    """ENUM only: its identifiers and their numbers."""
    message: MessageType | None = None
    """MESSAGE only: its type."""


class MessageType:
    """A protobuf message type. Its fields are sorted by number, the order in which they are written."""

    def __init__(self, name: str, *fields: Field) -> None:
        self.name = name
        self.fields = tuple(sorted(fields, key=lambda field: field.number))
        self.by_number = {field.number: field for field in fields}
        self.by_name = {field.name: field for field in fields}
        self._required = tuple(field.name for field in self.fields if field.required)
        assert len(self.by_number) == len(self.by_name) == len(fields)

    def store(self, values: Values, field: Field, value: Any) -> None:
        """Add a decoded value to a message: append it to a repeated field, or replace a singular one."""
        if field.repeated:
            values.setdefault(field.name, []).append(value)
        else:
            values[field.name] = value

    def check_complete(self, values: Values) -> Values:
        """Return the message, or raise `CorruptMetadata` if a required field is unset."""
        for required in self._required:
            if required not in values:
                raise CorruptMetadata(f"{self.name}.{required} is missing")
        return values
