"""The schema evolution rules for a stream's columns. No I/O.

A column widens only to a type that holds all its values. Two further *conversions*, bigint to double and integer to
string, never happen automatically: the caller must request them after checking the stored values.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from ..errors import SchemaError
from .types import INTEGER_DIGITS, MAX_PRECISION, DataType, struct_of

MAX_DEPTH = 30
"""Arrow passes on 64 levels, and a map takes two."""

_DOUBLE, _STRING = DataType("double"), DataType("string")
_HELD_BY = {"float": ("tinyint", "smallint", "float"), "double": ("tinyint", "smallint", "int", "float", "double")}


def merge(stored: DataType, new: DataType, path: str = "", *, convert: bool = False) -> DataType:
    """Return the narrowest type that holds the values of a stored and a new column type. Raises `SchemaError`."""
    if "void" in (stored.name, new.name):
        return new if stored.name == "void" else stored
    if stored.name == new.name and stored.name in ("struct", "array", "map"):
        known = dict(stored.fields)
        for name, kind in new.fields:
            known[name] = merge(known[name], kind, f"{path}{name}.", convert=convert) if name in known else kind
        merged = replace(stored, fields=struct_of(known.items()).fields)
        if merged.name != "map" or not any(changes(stored.children[0], merged.children[0], added=False)):
            return merged
    elif (wider := _wider(stored, new, convert)) is not None:
        return wider
    remedy = "cast it to a decimal" if (stored.name, new.name) == ("bigint", "double") else "use the stored type"
    raise SchemaError(f"the column {path[:-1]} is stored as {stored}, not {new}; {remedy}")


def _wider(stored: DataType, new: DataType, convert: bool) -> DataType | None:
    names = {stored.name, new.name}
    if len(names) == 1 and stored.name != "decimal":
        return stored
    if names <= INTEGER_DIGITS.keys():
        return max(stored, new, key=lambda kind: INTEGER_DIGITS[kind.name])
    if names <= {*INTEGER_DIGITS, "decimal"}:
        scale = max(stored.scale, new.scale)
        whole = max(INTEGER_DIGITS.get(each.name, each.precision - each.scale) for each in (stored, new))
        wider = DataType("decimal", (), whole + scale, scale)
        renamed = stored.renamed or (stored.name, stored.width, stored.scale) != (wider.name, wider.width, scale)
        return replace(wider, renamed=renamed) if wider.precision <= MAX_PRECISION else None
    for name, held in _HELD_BY.items():
        if names <= {*held, *(["bigint"] if convert and name == "double" else [])}:
            return DataType(name)
    return _STRING if convert and names <= {*INTEGER_DIGITS, "string"} else None


def conform(stored: DataType, new: DataType, path: str = "") -> DataType:
    """Return the type in which to write data of type `new`, widened to match the stream's `stored` type.

    A bigint may be written to a double column; its values are checked when they are encoded. Raises `SchemaError`.
    """
    if "void" in (stored.name, new.name):
        return new
    if stored.name != new.name or not new.fields:
        return stored if (stored, new.name) == (_DOUBLE, "bigint") else merge(stored, new, path)
    known = dict(stored.fields)
    fields = [
        (name, conform(known[name], kind, f"{path}{name}.") if name in known else kind) for name, kind in new.fields
    ]
    return replace(new, fields=tuple(fields))


def changes(old: DataType, new: DataType, path: str = "", *, added: bool = True) -> Iterator[str]:
    """Yield a message for each column of the schema `new` whose values do not fit its type in the schema `old`. If
    `added` is true, also report the columns that `old` lacks."""
    if old.name == new.name and new.name in ("struct", "array", "map"):
        known = dict(old.fields)
        for name, kind in new.fields:
            if name in known:
                yield from changes(known[name], kind, f"{path}{name}.", added=added)
            elif added:
                yield f"the column {path}{name} ({kind}) was added"
    elif new.name != "void" and (added or old.name != "void") and str(_wider(old, new, False)) != str(old):
        yield f"the column {path[:-1]} changed from {old} to {new}"


def check_not_renamed(versions: Sequence[DataType], new: DataType, path: str = "") -> None:
    """Raise `SchemaError` if a schema change looks like a rename: it adds a field and omits an original one.

    A field that was added in a later schema version may be omitted, because the writer may not know about it yet.
    """
    earlier = [dict(each.fields) for each in versions if each.name == new.name]
    if not earlier:
        return
    given = dict(new.fields)
    added = [name for name in given if not any(name in each for each in earlier)]
    if added and (omitted := [name for name in earlier[0] if name not in given]):
        raise SchemaError(
            f"the rows add the column {path}{added[0]} and lack {path}{omitted[0]}, and columns cannot be renamed; "
            "include all stored columns when you add one, if only as nulls, or use another stream"
        )
    for name, kind in new.fields:
        check_not_renamed([each[name] for each in earlier if name in each], kind, f"{path}{name}.")


def check_storable(kind: DataType, path: str = "", depth: int = 0) -> None:
    """Raises `SchemaError` for a type that Parquet or Arrow cannot hold, so that offload would fail."""
    if depth > MAX_DEPTH + 1:
        raise SchemaError(
            f"the column {path.partition('.')[0]} has more than {MAX_DEPTH} levels; store it as JSON text"
        )
    if kind.name == "struct" and not kind.fields:
        raise SchemaError(f"the column {path[:-1] or 'list'} is a struct without fields; drop it or give it a field")
    if kind.name == "map" and kind.children[0].name == "void":
        raise SchemaError(f"the column {path[:-1]} is a map without a key type; cast it, as to map<string,string>")
    for name, child in kind.fields:
        check_storable(child, f"{path}{name}.", depth + 1)
