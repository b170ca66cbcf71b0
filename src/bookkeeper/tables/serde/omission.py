"""Leaves fields out of rows and dead letters. No I/O.

A field is named by its dotted path in the record, in any case. The path passes through arrays, and can start in the
`payload` of Kafka Connect's JSON without a usable schema.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from ...spark.errors import JobError
from ...streams.rows.types import DataType
from ...streams.rows.vectors import arrow_type
from ..columns import NO_FIELDS, column_type, converted
from .registry import FRAME_BYTES


def key_field_error(name: str) -> JobError:
    return JobError(
        f"the field {name} is part of the key, which every row stores; run the job with --stop-omitting {name} "
        "instead, or copy the records to a topic with other keys"
    )


def is_wrapper(fields: Collection[str]) -> bool:
    """Return whether these may be the fields of Connect's wrapper around a row."""
    return "schema" in fields and "payload" in fields


class Omission:
    """The fields to omit, in lower case."""

    def __init__(self, names: Collection[str] = ()) -> None:
        self.names = frozenset(names)
        self._parents = {"", *(name[: dot.end()] for name in names for dot in re.finditer(r"\.", name))}

    def omits(self, field: str) -> bool:
        """Return whether a whole top-level field is omitted."""
        return self._omits(f"{field.lower()}.")

    def concerns(self, field: str) -> bool:
        """Return whether a top-level field or a part of it is omitted."""
        return self.omits(field) or f"{field.lower()}." in self._parents

    def _omits(self, path: str) -> bool:
        """Return whether a path, which ends with a dot, is omitted. A name with dots counts as nested fields."""
        return any(path.startswith(f"{name}.") for name in self.names)

    def of_type(self, kind: DataType, instead: DataType | None = None, path: str = "") -> DataType:
        """Remove the fields from a type, or give them another. Raises `JobError` if one could hide in a value."""
        if not self.names or path not in self._parents:
            return kind
        if kind.name in ("string", "binary", "map"):
            raise JobError(
                f"cannot omit a part of the field {path[:-1]}, which is a {kind.name}; "
                "omit all of it, or use --stop-omitting"
            )
        fields = []
        for name, child in kind.fields:
            own = path if kind.name == "array" else f"{path}{name.lower()}."
            if (kept := instead if self._omits(own) else self.of_type(child, instead, own)) is not None:
                fields.append((name, kept))
        return replace(kind, fields=tuple(fields))

    def of_array(self, rows: pa.StructArray) -> pa.StructArray:
        return converted(rows, arrow_type(self.of_type(column_type(rows.type)))) if self.names else rows

    def of_value(self, value: Any, path: str = "", *, unchecked: bool = False) -> Any:
        """Make the fields null. If no type is to check the value, so is anything in which they could hide."""
        if not self.names or path not in self._parents:
            return value
        if isinstance(value, list):
            return [self.of_value(each, path, unchecked=unchecked) for each in value]
        if not isinstance(value, dict):
            return None if unchecked else value
        if not path and is_wrapper(value):
            value = value | {"payload": self.of_value(value["payload"], unchecked=unchecked)}
        paths = ((name, each, f"{path}{name}.".lower()) for name, each in value.items())
        return {
            name: None if self._omits(own) else self.of_value(each, own, unchecked=unchecked)
            for name, each, own in paths
        }

    def respelled(self, value: Any, kind: DataType) -> Any:
        """Give each omitted field one spelling, that of `kind` if it has one. No type can hold `email` and `Email`."""
        spellings: dict[tuple[str, str], str] = {}

        def visit(value: Any, kind: DataType, path: str) -> Any:
            if path not in self._parents or not isinstance(value, list | dict):
                return value
            known, fields = dict(kind.fields), dict[str, Any]()
            if isinstance(value, list):
                return [visit(each, known.get("element", NO_FIELDS), path) for each in value]
            spellings.update({(path, name.lower()): name for name in known})
            for name, each in value.items():
                if self._omits(own := f"{path}{name.lower()}."):
                    fields[spellings.setdefault((path, name.lower()), name)] = None
                else:
                    fields[name] = visit(each, known.get(name, NO_FIELDS), own)
            return fields

        return visit(value, kind, "")

    def found_in(self, value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
        """Yield the name and the value of each omitted field that a value has."""
        if self._omits(path):
            yield from ((name, value) for name in self.names if path.startswith(f"{name}."))
        elif isinstance(value, list):
            yield from (found for each in value for found in self.found_in(each, path))
        elif isinstance(value, dict):
            if not path and is_wrapper(value):
                yield from self.found_in(value["payload"])
            yield from (
                found for name, each in value.items() for found in self.found_in(each, f"{path}{name}.".lower())
            )

    def named_in(self, kind: DataType, path: str = "") -> set[str]:
        """Return the omitted fields that a type has, even if only with nulls."""
        if self._omits(path):
            return {name for name in self.names if path.startswith(f"{name}.")} | self._within(path)
        fields = dict(kind.fields)
        found = self.named_in(fields["payload"]) if not path and is_wrapper(fields) else set()
        for name, child in fields.items():
            found |= self.named_in(child, path if kind.name == "array" else f"{path}{name.lower()}.")
        return found

    def _within(self, path: str) -> set[str]:
        return {name for name in self.names if name.startswith(path)}

    def doubtful_keys(self, keys: pa.Array) -> set[bytes]:
        """Return the keys that show whether any has such a field: JSON that may name one, and one of each schema."""
        names = "|".join(re.escape(name.rpartition(".")[2]) for name in self.names)
        named = pc.match_substring_regex(keys, rf'(?s)\{{.*(?:[".](?:{names})[".]|\\u|[^\x00-\x7f])', ignore_case=True)
        framed = keys.filter(pc.starts_with(keys, b"\0"))
        frames = pc.binary_slice(framed, 0, FRAME_BYTES)
        return {*keys.filter(named).to_pylist(), *framed.take(pc.index_in(pc.unique(frames), frames)).to_pylist()}
