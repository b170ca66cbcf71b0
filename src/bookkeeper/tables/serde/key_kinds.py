"""Decides whether a key finds the row that was stored for it in another encoding or under another schema. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from enum import Enum, auto
from typing import NamedTuple

from .logical_types import Form

BYTES, FRAMED = "bytes", "framed"
_ENCODINGS = {
    BYTES: "text or bytes",
    FRAMED: "framed values whose schema the job does not have",
    "json": "JSON without a schema",
    "null schema": "Kafka Connect's JSON without a schema",
    "json schema": "JSON of a schema registry",
    "connect": "Kafka Connect's JSON",
    "avro": "Avro",
    "protobuf": "Protobuf",
}
_UNTYPED = ("json", "null schema", "json schema")
_OF_REGISTRY = ("json schema", "avro", "protobuf")
_FORMS = {Form.PLAIN: "", Form.NUMBER: " with decimals or fractions", Form.TIME: " with times"}


class Comparison(Enum):
    """What makes two keys of a table the same."""

    EXACT = auto()
    """Their bytes, or if they have a schema, its name and their fields. This spares parsing plain JSON."""
    FIELDS = auto()
    """Their fields, in any encoding. A table changes to this when its keys change their encoding."""
    PRIMARY = auto()
    """Their values, in any encoding and under any names. This is for change events."""


class KeyKind(NamedTuple):
    """What some keys have in common. Only a schema has a name and columns, and a primary key's are left out."""

    encoding: str
    form: Form = Form.PLAIN
    is_single: bool = False
    """Whether the key is one value instead of fields."""
    name: str = ""
    columns: tuple[str, ...] = ()

    def __str__(self) -> str:
        text = "single values in " * self.is_single + _ENCODINGS[self.encoding] + _FORMS[self.form]
        return f"{text}, {self.name} ({', '.join(self.columns)})" if self.name else text


Change = tuple[KeyKind, KeyKind]


def changes_among(known: Collection[KeyKind], new: Collection[KeyKind]) -> Iterator[Change]:
    """Yield each pair of an earlier or a new kind, and a new one."""
    added = sorted(set(new).difference(known))
    for each in added:
        yield from ((old, each) for old in (*known, *added) if old != each)


def are_comparable(old: KeyKind, new: KeyKind) -> bool:
    """Return whether a key of the kind `new` can find its row, if that was stored under the kind `old`."""
    encodings = old.encoding, new.encoding
    if FRAMED in encodings:  # binary keys can look framed, and a stored key is decoded again with each search
        return BYTES in encodings or (old.encoding == FRAMED and new.encoding in _OF_REGISTRY)
    if BYTES in encodings or old.is_single != new.is_single:
        return False
    are_debeziums = old.name.endswith(".Key") and new.name.endswith(".Key")
    if are_debeziums and old.columns != new.columns:
        return False
    form = max(old.form, new.form)
    if old.encoding in _UNTYPED or new.encoding in _UNTYPED:
        return form == Form.PLAIN
    return form != Form.TIME or encodings.count("protobuf") != 1


def is_renamed(old: KeyKind, new: KeyKind) -> bool:
    """Return whether two kinds differ as a renamed schema does, but also as two types of keys can."""
    return old.encoding == new.encoding and old.columns == new.columns and old.name != new.name
