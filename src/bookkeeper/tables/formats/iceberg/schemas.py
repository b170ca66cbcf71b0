"""Applies the differences between column types to an Iceberg schema, and finds what its owner has changed. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pyarrow as pa
from pyiceberg.catalog import Catalog
from pyiceberg.io.pyarrow import schema_to_pyarrow
from pyiceberg.schema import Schema
from pyiceberg.table import Transaction
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.types import ListType, MapType, NestedField

from ....spark.errors import OptionError
from ....streams.rows.types import DataType, struct_of
from ...columns import Path, changed_types, column_type, fields_of, schema_of, walk, with_fields


def iceberg_schema(row: DataType) -> Schema:
    """Convert columns to a schema whose field ids are yet to be assigned."""
    return Catalog._convert_schema_if_needed(schema_of(row))


def arrow_schema(schema: Schema) -> pa.Schema:
    """Convert a schema to the Arrow types that tasks use, with its field ids."""
    return pa.schema(_narrow(pa.struct(schema_to_pyarrow(schema))))


def _narrow(kind: pa.DataType) -> pa.DataType:
    if fields := fields_of(kind):
        return with_fields(kind, [each.with_type(_narrow(each.type)) for each in fields.values()])
    return {pa.large_string(): pa.string(), pa.large_binary(): pa.binary()}.get(kind, kind)


def fields_by_path(kind: Any, path: Path = ()) -> Iterator[tuple[Path, NestedField]]:
    inner = [kind.key_field, kind.value_field] if isinstance(kind, MapType) else getattr(kind, "fields", ())
    for field in [kind.element_field] if isinstance(kind, ListType) else inner:
        yield (*path, field.name), field
        yield from fields_by_path(field.field_type, (*path, field.name))


def moved_columns(metadata: TableMetadata) -> dict[Path, str | None]:
    """Return the present name of each column that an earlier schema had under another, or None if it is gone."""
    present = {field.field_id: path for path, field in fields_by_path(metadata.schema())}
    paths, moved = set(present.values()), dict[Path, str | None]()
    for schema in sorted(metadata.schemas, key=lambda each: -each.schema_id):
        now: dict[Path, Path] = {(): ()}
        for path, field in fields_by_path(schema):
            if path[:-1] not in now:
                continue
            former = (*now[path[:-1]], path[-1])
            if field.field_id not in present and (name := path[-1] if former in paths else moved.get(former)):
                present[field.field_id] = (*former[:-1], name)  # a change of its type has replaced it
            if (found := present.get(field.field_id)) is not None:
                now[path] = found
            if former not in paths:
                moved.setdefault(former, found[-1] if found else None)
    return moved


def evolve(change: Transaction, row: DataType) -> bool:
    """Give the table these columns. Returns whether one was replaced, because Iceberg allows only a few promotions.

    Raises `OptionError` if the table's partitions, order or identifier depend on that column.
    """
    metadata = change.table_metadata
    old, fields = column_type(pa.struct(arrow_schema(metadata.schema()))), dict(fields_by_path(metadata.schema()))
    changed, parents = changed_types(old, row), dict(walk(old)) | {(): old}
    replaced = set[Path]()
    for path in (path for path, kinds in changed.items() if not _is_promotion(*kinds)):
        replaced.add(next(path[:end] for end in range(len(path), 0, -1) if parents[path[: end - 1]].name == "struct"))
    users: list[Any] = [*metadata.spec().fields, *metadata.sort_order().fields]
    used = {*(each.source_id for each in users), *metadata.schema().identifier_field_ids}
    with change.update_schema(allow_incompatible_changes=True) as update:
        for path, kind in walk(row):
            if path[:-1] not in parents or any(path[:end] in replaced for end in range(len(path))):
                continue
            if path in replaced:
                if any(each.field_id in used for inner, each in fields.items() if inner[: len(path)] == path):
                    raise OptionError(
                        f"the column {'.'.join(path)} must become {kind}, which Iceberg does not allow while the "
                        "table is sorted, partitioned or identified by it; remove that use, and restore it afterwards"
                    )
                update.delete_column(path).add_column(path, _type(kind), fields[path].doc, fields[path].required)
            elif path in changed:
                update.update_column(path, _type(kind))
            elif path not in fields:
                update.add_column(path, _type(kind))
    for path in (path for path in fields if path in replaced):  # back to its place
        names = [name for name, _ in parents[path[:-1]].fields]
        with change.update_schema() as update:
            if place := names.index(path[-1]):
                update.move_after(path, (*path[:-1], names[place - 1]))
            else:
                update.move_first(path)
    return bool(replaced)


def _type(kind: DataType) -> Any:
    return iceberg_schema(struct_of([("column", kind)])).fields[0].field_type


def _is_promotion(old: DataType, new: DataType) -> bool:
    pairs = ("int", "bigint"), ("float", "double"), ("decimal", "decimal")
    return (old.name, new.name) in pairs and old.scale == new.scale
