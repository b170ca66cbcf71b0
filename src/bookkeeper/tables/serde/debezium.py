"""Interprets Debezium's change events. No I/O."""

from __future__ import annotations

import base64
import hashlib
import json
import uuid
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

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
    def source(self) -> tuple[int | None, int | None, bool]:
        return self.position, self.committed, self.operation == "r"


TOMBSTONE = Change("d", None)


def change_of(event: Any) -> Change:
    """Return the change that an event describes. The row of a deletion is the one before it. Raises `ValueError`."""
    if event is None:
        return TOMBSTONE
    if not isinstance(event, dict) or (operation := event.get("op")) is None:
        raise ValueError("the value has no field op; omit --debezium for flattened events")
    if operation not in ("c", "r", "u", "d", "t"):
        raise ValueError(f"Debezium's operation {operation!r:.20} is not supported")
    row = event.get("before" if operation == "d" else "after")
    if row is None and operation not in ("d", "t"):
        raise ValueError("the change event has no field after")
    if not isinstance(row, dict | None):
        raise ValueError("the fields before and after must be objects")
    source = found if isinstance(found := event.get("source"), dict) else {}
    before = event.get("before")
    may_omit = "lsn" in source and before is None
    try:
        table = _source(source.get("name"), source.get("db"), source.get("schema"), source.get("table"))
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


def _position(source: dict[str, Any]) -> int | None:
    with suppress(ValueError, TypeError, LookupError, AttributeError):
        if source.get("file"):  # MySQL and MariaDB
            return _integer((int(source["file"].rpartition(".")[2]) << 40) + int(source["pos"]))
        found = source.get("lsn", source.get("scn"))
        return _integer(json.loads(source["sequence"])[-1] if found is None else found)
    return None


def _integer(value: Any) -> int | None:
    return int(value) if str(value).isdecimal() and int(value) < 1 << 63 else None
