"""Finds the decoded values that the rules of `decoding` treat alike. No I/O.

A group's values have the same encoding, and agree in every field that the rules read, except for a change's place in
its database. A new rule that reads another field must add it to `Values.deciding`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...streams.formats import buffers
from ...streams.formats.buffers import Int64s, Mask
from ...streams.rows.types import DataType
from ...streams.rows.vectors import arrow_type
from ..columns import children_of, converted
from .debezium import (
    DELETED_FIELD,
    OPERATION_FIELD,
    PLACE_FIELDS,
    ROW_FIELDS,
    TABLE_FIELDS,
    Change,
    may_be_unavailable,
    places_of,
)
from .layouts import Decoded
from .logical_types import Shape
from .long_values import LongValues

SMALLEST_GROUP = 4
"""The rules decode up to three of a group's values, so a smaller one gains nothing."""


class Group(NamedTuple):
    members: Int64s
    """Ascending indexes among the `Values`."""
    shape: Shape | None
    change: Change
    """That of one member."""


class Values:
    """The values of one encoding in a batch of records."""

    def __init__(self, numbers: Int64s, decoded: Decoded, *, debezium: bool, from_connect: bool) -> None:
        """Raises `ValueError` if a field that the rules read has an unusual type."""
        self.numbers = numbers
        """The index of each value's record."""
        self.taken = decoded.taken
        self._values = decoded.values
        self.places: tuple[pa.Array, pa.Array] | None = None
        """The `position` and `committed` of each change event."""
        self.deciding: list[pa.Array | Int64s | Mask] = [buffers.validity(decoded.values), *decoded.field_lists]
        """The columns on which the rules depend."""
        if debezium:
            self._add_event_fields(_members(decoded.values))
        elif from_connect and pa.types.is_struct(decoded.values.type):
            self.deciding += _scalars(_members(decoded.values), (DELETED_FIELD, OPERATION_FIELD)).values()

    def _add_event_fields(self, fields: Mapping[str, pa.Array]) -> None:
        self.deciding += _scalars(fields, ["op"]).values()
        self.deciding += [buffers.validity(fields[name]) for name in (*ROW_FIELDS, "source") if name in fields]
        source = _members(fields["source"]) if "source" in fields else {}
        self.deciding += _scalars(source, TABLE_FIELDS).values()
        place = _scalars(source, PLACE_FIELDS)
        if {"lsn", "scn"} <= place.keys() or pa.bool_() in (each.type for each in place.values()):
            raise ValueError("the source has no usual position")
        self.places = places_of(place, len(self.numbers))

    def rows(self, field: str, kind: DataType) -> pa.Array:
        """Return a field of the values, or with "" the values, with the type that the rules have found."""
        return converted(children_of(self._values)[field] if field else self._values, arrow_type(kind))


def _members(values: pa.Array) -> Mapping[str, pa.Array]:
    if pa.types.is_null(values.type):
        return {}
    if not pa.types.is_struct(values.type):
        raise ValueError("the values are no objects")
    return children_of(values)


def _scalars(fields: Mapping[str, pa.Array], names: Iterable[str]) -> dict[str, pa.Array]:
    found = {name: fields[name] for name in names if name in fields}
    if not all(each.type in (pa.null(), pa.bool_(), pa.int32(), pa.int64(), pa.string()) for each in found.values()):
        raise ValueError("a field has an unusual type")
    return found


def groups_of(values: Values) -> Iterator[Int64s]:
    """Yield the ascending indexes of the decoded values that agree in all deciding columns, unless they are too few."""
    members = np.flatnonzero(values.taken)
    codes = np.zeros(len(members), np.int64)
    for column in values.deciding:
        own = column if isinstance(column, np.ndarray) else _codes(column)
        own = own[members].astype(np.int64)
        if len(own) and own.min() != own.max():
            codes = _codes(buffers.wrap(codes * (own.max() + 1) + own))
    sizes = np.bincount(codes)
    if len(sizes) > 1:
        members = members[np.argsort(codes, kind="stable")]
    ends = np.cumsum(sizes)
    for index in np.flatnonzero(sizes >= SMALLEST_GROUP):
        yield members[ends[index] - sizes[index] : ends[index]]


def _codes(values: pa.Array) -> Int64s:
    """Number the distinct values from 0, null included."""
    if values.null_count == len(values):
        return np.zeros(len(values), np.int64)
    return buffers.unwrap(pc.dictionary_encode(values, "encode").indices, np.int32).astype(np.int64)


def without_doubts(
    groups: Sequence[Group], columns: Mapping[str, pa.Array], long_values: LongValues, carried: frozenset[str]
) -> list[Group]:
    """Drop the changes that may have or lack a long value, which the rules must see. Count the nulls of the others.

    - `columns`: the fields of the rows of the groups' `Values`.
    - `carried`: the fields in which a null can stand for an unchanged value.
    """
    if not columns:
        return list(groups)
    has_placeholder = np.logical_or.reduce([may_be_unavailable(each) for each in columns.values()])
    is_long = np.zeros(len(has_placeholder), np.bool_)
    if any(each.change.may_omit for each in groups):
        is_long = long_values.may_be_long(columns, len(is_long), is_text=groups[0].shape is None)
    is_null = {name: ~buffers.validity(values) for name, values in columns.items() if values.null_count}
    kept = []
    for members, shape, change in groups:
        counted = is_null.keys() & change.row.keys() if change.is_incomplete else set()
        in_doubt = has_placeholder[members]
        if change.may_omit:
            in_doubt |= is_long[members]
        for name in counted & carried:
            in_doubt |= is_null[name][members]
        certain = members[~in_doubt]
        long_values.add_nulls({name: int(is_null[name][certain].sum()) for name in sorted(counted)})
        if len(certain):
            kept.append(Group(certain, shape, change))
    return kept
