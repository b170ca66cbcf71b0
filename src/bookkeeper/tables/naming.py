"""Maps the fields of records to a table's columns, which may have other names. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import pyarrow as pa
import pyarrow.compute as pc

from ..streams.rows.types import DataType, struct_of
from ..streams.rows.vectors import arrow_type
from .columns import (
    DELETED,
    PARTITION,
    RECORD_COLUMNS,
    VOID,
    Path,
    children_of,
    column_type,
    converted,
    widened,
    with_children,
)

PORTABLE = {PARTITION: "_record_partition", DELETED: "_record_deleted"}
ICEBERG_RESERVED = frozenset({
    "_file", "_pos", "_deleted", "_spec_id", "_partition", "_row_id", "_last_updated_sequence_number", "_change_type",
    "_change_ordinal", "_commit_snapshot_id",
})  # fmt: skip
_REFUSED_BY_DELTA = re.compile(r"[ ,;{}()\n\t=]")


@dataclass(frozen=True)
class Naming:
    """The names of a table's columns."""

    moved: Mapping[Path, str | None] = field(default_factory=dict)
    """The present name of each renamed column, or None if it was dropped. A path ends with the former name."""
    reserved: frozenset[str] = frozenset(RECORD_COLUMNS)
    """The names that a top-level field cannot have, in lower case."""
    escapes: bool = False
    """Whether to replace the characters that Delta's Spark library refuses."""

    def column(self, parent: Path, name: str) -> str | None:
        """Return the name of a field's column within the column `parent`, or None if the owner has dropped it."""
        if not parent and name.lower() in self.reserved:
            name = f"value{name}"
        if self.escapes:
            name = _REFUSED_BY_DELTA.sub(lambda found: f"_x{ord(found[0]):02X}", name)
        return self.moved.get((*parent, name), name)

    def of_type(self, kind: DataType, path: Path = ()) -> DataType:
        """Rename the fields within a type. Raises `SchemaError`."""
        fields: dict[str, DataType] = {}
        for name, child in kind.fields:
            if (column := self.column(path, name)) is not None:
                own = (*path, column)
                fields[column] = widened(fields.get(column, VOID), self.of_type(child, own), own)
        return replace(kind, fields=struct_of(fields.items()).fields) if kind.fields else kind

    def of_array(self, values: pa.Array, path: Path = ()) -> pa.Array:
        """Rename the fields within an array. Raises `ValueError` if a row has two values for one column."""
        if not pa.types.is_nested(values.type) or (path and not self.moved and not self.escapes):
            return values
        children: dict[str, pa.Array] = {}
        for name, child in children_of(values).items():
            if (column := self.column(path, name)) is not None:
                own = self.of_array(child, (*path, column))
                children[column] = _either(children[column], own, (*path, column)) if column in children else own
        return with_children(values, children)

    def present(self, former: Sequence[str]) -> Path:
        """Return the present path of a column."""
        path: Path = ()
        for name in former:
            path = (*path, self.column(path, name) or name)
        return path

    def of_path(self, dotted: str) -> str:
        return self.moved.get((dotted,)) or ".".join(self.present(dotted.split(".")))


def _either(first: pa.Array, second: pa.Array, path: Path) -> pa.Array:
    if pc.and_(first.is_valid(), second.is_valid()).true_count:
        raise ValueError(f"two fields belong to the column {'.'.join(path)}; rename one, or add a column of its name")
    kind = arrow_type(widened(column_type(first.type), column_type(second.type), path))
    return pc.coalesce(converted(first, kind), converted(second, kind))
