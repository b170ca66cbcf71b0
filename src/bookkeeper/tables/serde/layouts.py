"""Describes how values are stored, so that many can be decoded at a time into Arrow arrays. No I/O.

A decoder of single values decides what a value means, and why it is bad. A layout covers only the values about which
there is nothing to decide. Its readers leave the others out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from ... import SchemaError
from ...streams.formats import buffers
from ...streams.formats.buffers import Int64s, Mask
from ...streams.formats.columns import Spans
from ...streams.rows.types import DataType
from ...streams.rows.vectors import arrow_type
from ..columns import children_of, with_children

BAD_VALUE = (ValueError, ArithmeticError, RecursionError, SchemaError, pa.ArrowTypeError, pa.ArrowNotImplementedError)
"""The errors that a record's value can cause."""


class Step(NamedTuple):
    """A conversion of a column. For a value that it does not cover, it returns null or raises one of `BAD_VALUE`."""

    kind: DataType
    convert: Callable[[pa.Array], pa.Array]


class Layout(NamedTuple):
    stored: str
    """The name of a column type. JSON also has `scalar`, for the text of any, and `ignored`, for any that is unused."""
    members: Mapping[str, Layout] = {}
    """Under their names in a `Path`."""
    steps: tuple[Step, ...] = ()
    limit: int | None = None
    """In JSON, the greatest absolute value of an integer, if that is less than its type's."""
    keeps_nulls: bool = True
    """In JSON, whether a map keeps its null values."""
    notes_fields: bool = False
    """In JSON, whether it matters which fields an object has, and in which order."""
    size: int | None = None
    """In Avro, the size of a `fixed`."""
    branches: tuple[bool, ...] = ()
    """In Avro, for a union: whether each branch has the value, and not null."""

    def then(self, step: Step) -> Layout:
        return self._replace(steps=(*self.steps, step))


UNCOVERED = Layout("uncovered")
"""For values that only the decoder of single ones can read."""


class Decoded(NamedTuple):
    """Values as columns."""

    taken: Mask
    """Which of the values were decoded. The others have arbitrary elements below."""
    values: pa.Array
    field_lists: Sequence[Int64s] = ()
    """For each layout that `notes_fields`, numbers that are equal where the objects have the same fields."""


ReadColumns = Callable[[Spans], Decoded]


def value_by_value(kind: DataType, prepare: Callable[[Any], Any]) -> Step:
    """Return a step that applies the conversion of a single value to each."""

    def convert(values: pa.Array) -> pa.Array:
        return pa.array([None if each is None else prepare(each) for each in values.to_pylist()], arrow_type(kind))

    return Step(kind, convert)


def finished(layout: Layout, values: pa.Array) -> tuple[pa.Array, Mask]:
    """Apply the steps of a layout and its members to stored values. Also return which of those they have covered."""
    covered = np.ones(len(values), np.bool_)
    if any(map(_has_steps, layout.members.values())):
        children = children_of(values)
        for name, member in layout.members.items():
            if _has_steps(member):
                children[name], own = finished(member, children[name])
                covered &= own if layout.stored == "struct" else _all_elements(values, own)
        values = with_children(values, children)
    for step in layout.steps:
        converted = _applied(step, values)
        covered &= buffers.validity(converted) == buffers.validity(values)
        values = converted
    return values, covered


def _has_steps(layout: Layout) -> bool:
    return bool(layout.steps) or any(map(_has_steps, layout.members.values()))


def _all_elements(collections: pa.Array, holds: Mask) -> Mask:
    exceptions_before = buffers.offsets_of(~holds)[buffers.bounds_of(collections)]
    all_hold: Mask = np.diff(exceptions_before) == 0
    return all_hold


def _applied(step: Step, values: pa.Array) -> pa.Array:
    """Convert values. If only some of them fail, each half is tried separately."""
    if values.null_count == len(values):
        return pa.nulls(len(values), arrow_type(step.kind))
    try:
        return step.convert(values)
    except (*BAD_VALUE, TypeError, LookupError):
        if len(values) == 1:
            return pa.nulls(1, arrow_type(step.kind))
    half = len(values) // 2
    return pa.concat_arrays([_applied(step, values[:half]), _applied(step, values[half:])])
