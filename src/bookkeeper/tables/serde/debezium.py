"""Interprets Debezium's change events. No I/O."""

from __future__ import annotations

import base64
import hashlib
import json
import uuid
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...streams.formats import buffers
from ...streams.formats.buffers import Mask
from ..columns import children_of

NEW_KEY_HEADER = "__debezium.newkey"
"""Marks the deletion with which the change of a primary key starts. The insertion has the same source position."""
OLD_KEY_HEADER = "__debezium.oldkey"
"""Marks that insertion."""
_TEXT = "__debezium_unavailable_value"
_BYTES = _TEXT.encode()
_SCALARS = {_TEXT, base64.b64encode(_BYTES).decode(), _BYTES.hex(), f'{{"{_TEXT}":"{_TEXT}"}}'}
_UUID = str(uuid.UUID(bytes=hashlib.md5(_BYTES, usedforsecurity=False).digest(), version=3))
_LISTS = [*([each] for each in (*_SCALARS, _BYTES, _UUID, (_TEXT, _TEXT))), list(_BYTES), list(map(str, _BYTES))]
_PLACEHOLDERS: dict[type, Any] = {str: _SCALARS, bytes: [_BYTES], list: _LISTS, dict: [{_TEXT: _TEXT}]}

DELETED_FIELD, OPERATION_FIELD = "__deleted", "__op"
"""What a flattened event can have besides its row."""
ROW_FIELDS = ("before", "after")
TABLE_FIELDS = ("name", "db", "schema", "table")
PLACE_FIELDS = ("file", "pos", "lsn", "scn", "sequence", "ts_ms")
"""These two are all the fields of an event's `source` that `change_of` reads."""
_OFFSET_BITS = 40
"""The bits of a position for the offset within a file of MySQL's log."""


class Source(NamedTuple):
    """The table in the database, as far as an event names it."""

    name: str = ""
    """The connector's name, the database, the schema and the table, with dots between them."""
    topics: tuple[str, ...] = ()
    """The names that Debezium can give the topic that has only this table."""


class Change(NamedTuple):
    """What a record does to the row of its key."""

    operation: str
    """Debezium's letter: `c`, `r` and `u` store the row, `d` deletes it, and `t` truncates the table."""
    row: Any
    position: int | None = None
    """The place in the database's log."""
    committed: int | None = None
    """The time in the database, in epoch milliseconds."""
    may_omit: bool = False
    """Whether it may be from a PostgreSQL table without REPLICA IDENTITY FULL, whose updates omit long values."""
    table: Source | None = None
    """None for a record that is not known to come from a database."""
    before: Any = None

    @property
    def is_incomplete(self) -> bool:
        """Whether a null in the row may stand for an unchanged value."""
        return self.may_omit and self.operation == "u"

    @property
    def source(self) -> tuple[int | None, int | None, bool]:
        return self.position, self.committed, self.operation == "r"


TOMBSTONE = Change("d", None)


def row_field(operation: str) -> str:
    """Return the field of an event that has the row of its change."""
    return "before" if operation == "d" else "after"


def change_of(event: Any) -> Change:
    """Return the change that an event describes. The row of a deletion is the one before it. Raises `ValueError`."""
    if event is None:
        return TOMBSTONE
    if not isinstance(event, dict) or (operation := event.get("op")) is None:
        raise ValueError("the value has no field op; omit --debezium for flattened events")
    if operation not in ("c", "r", "u", "d", "t"):
        raise ValueError(f"Debezium's operation {operation!r:.20} is not supported")
    row = event.get(row_field(operation))
    if row is None and operation not in ("d", "t"):
        raise ValueError("the change event has no field after")
    if not isinstance(row, dict | None):
        raise ValueError("the fields before and after must be objects")
    source = found if isinstance(found := event.get("source"), dict) else {}
    before = event.get("before")
    may_omit = "lsn" in source and before is None
    try:
        table = _source(*map(source.get, TABLE_FIELDS))
    except TypeError:
        raise ValueError("the field source must name its table with text") from None
    return Change(operation, row, _position(source), _integer(source.get("ts_ms")), may_omit, table, before)


@lru_cache(4096)
def _source(connector: str | None, database: str | None, schema: str | None, table: str | None) -> Source:
    name = ".".join(filter(None, (connector, database, schema, table)))
    return Source(name, (name, f"{connector}.{schema}.{table}"))


def unavailable_fields(row: dict[str, Any]) -> list[str]:
    """Return the fields that have a placeholder, because the database omits unchanged long values from its log."""
    return [name for name, value in row.items() if value in _PLACEHOLDERS.get(type(value), ())]


def may_be_unavailable(values: pa.Array) -> Mask:
    """Select the values of a column among which `unavailable_fields` would find all its placeholders."""
    kind = values.type
    if kind in (pa.string(), pa.binary()):
        return buffers.truth(pc.is_in(values, pa.array([*_SCALARS, _UUID], pa.string()).cast(kind)))
    if pa.types.is_struct(kind) and _TEXT in children_of(values):
        return buffers.validity(values)
    if not (pa.types.is_list(kind) or pa.types.is_map(kind)):
        return np.zeros(len(values), np.bool_)
    lengths = buffers.lengths_of(values)
    selected: Mask = lengths == len(_BYTES)
    items = values.keys if pa.types.is_map(kind) else values.values
    selected[lengths == 1] = may_be_unavailable(items)[buffers.bounds_of(values)[:-1][lengths == 1]]
    return selected


def places_of(sources: Mapping[str, pa.Array], count: int) -> tuple[pa.Array, pa.Array]:
    """Return the `position` and `committed` of many changes, given their `PLACE_FIELDS` as text or integers.

    An absent field counts as null here, so there must not be both `lsn` and `scn`.
    """
    assert not {"lsn", "scn"} <= sources.keys()
    files = sources.get("file", pa.nulls(count))
    positions = None
    if files.null_count == count:
        numbers = sources.get("lsn", sources.get("scn", pa.nulls(count)))
        if not numbers.null_count or "sequence" not in sources:
            positions = _integers(numbers)
    elif not files.null_count and "pos" in sources:
        positions = _binlog_positions(files, sources["pos"])
    if positions is None:
        positions = pa.array(list(map(_position, pa.record_batch(dict(sources)).to_pylist())), pa.int64())
    return positions, _integers(sources.get("ts_ms", pa.nulls(count)))


def _integers(values: pa.Array) -> pa.Array:
    if pa.types.is_string(values.type):
        return pa.array(list(map(_integer, values.to_pylist())), pa.int64())
    numbers = values.cast(pa.int64())
    return pc.if_else(pc.greater_equal(numbers, 0), numbers, None)


def _binlog_positions(files: pa.Array, offsets: pa.Array) -> pa.Array | None:
    """Add each offset to the position at which its file starts. Return None unless all are as MySQL writes them."""
    coded = pc.dictionary_encode(files)
    starts = [_position({"file": each, "pos": 0}) for each in coded.dictionary.to_pylist()]
    numbers = _integers(offsets)
    if None in starts or numbers.null_count or pc.max(numbers).as_py() >> _OFFSET_BITS:
        return None
    return pc.add(pa.array(starts, pa.int64()).take(coded.indices), numbers)


def _position(source: dict[str, Any]) -> int | None:
    with suppress(ValueError, TypeError, LookupError, AttributeError):
        if source.get("file"):  # MySQL and MariaDB
            return _integer((int(source["file"].rpartition(".")[2]) << _OFFSET_BITS) + int(source["pos"]))
        found = source.get("lsn", source.get("scn"))
        return _integer(json.loads(source["sequence"])[-1] if found is None else found)
    return None


def _integer(value: Any) -> int | None:
    return int(value) if str(value).isdecimal() and int(value) < 1 << 63 else None
