"""Reads Avro values of one layout as Arrow arrays, with the decoder of typed rows. No I/O."""

from __future__ import annotations

from functools import partial

import numpy as np
import pyarrow as pa

from ...streams.formats import buffers
from ...streams.formats.buffers import Int64s, Mask
from ...streams.formats.columns import Spans
from ...streams.rows.types import DataType
from ...streams.rows.vectors import BYTES_PER_STEP, Reader, TooManyStepsError, arrow_type, structs
from .layouts import Decoded, Layout, finished


def is_covered(layout: Layout) -> bool:
    return layout.stored != "uncovered" and all(map(is_covered, layout.members.values()))


def read_avro(layout: Layout, values: Spans) -> Decoded:
    """Decode the values that fit a layout, which must be covered."""
    stored, is_whole = _read_some(layout, values)
    converted, covered = finished(layout, stored)
    return Decoded(is_whole & covered, converted)


def _read_some(layout: Layout, values: Spans) -> tuple[pa.Array, Mask]:
    """If some values are malformed, each half is tried separately, while that is quicker than reading them singly."""
    data, starts, ends = values
    reader = Reader(data, int((ends - starts).sum()) // BYTES_PER_STEP)
    try:
        stored, reached = _read(reader, layout, starts)
        return stored, reached == ends
    except (ValueError, IndexError) as error:
        if isinstance(error, TooManyStepsError) or len(starts) == 1:
            return pa.nulls(len(starts), arrow_type(_stored_type(layout))), np.zeros(len(starts), np.bool_)
    half = len(starts) // 2
    first, first_taken = _read_some(layout, Spans(data, starts[:half], ends[:half]))
    second, second_taken = _read_some(layout, Spans(data, starts[half:], ends[half:]))
    return pa.concat_arrays([first, second]), np.concatenate([first_taken, second_taken])


def _stored_type(layout: Layout) -> DataType:
    return DataType(layout.stored, tuple((name, _stored_type(each)) for name, each in layout.members.items()))


def _read(reader: Reader, layout: Layout, at: Int64s) -> tuple[pa.Array, Int64s]:
    kind = _stored_type(layout)
    if layout.branches:
        return reader.union(partial(_read, reader, layout._replace(branches=())), kind, at, layout.branches)
    reader.count_step()
    if layout.stored == "void":
        return pa.nulls(len(at)), at
    if layout.stored in ("array", "map"):
        return reader.collections([partial(_read, reader, each) for each in layout.members.values()], kind, at)
    if layout.size is not None:
        return buffers.slices(reader.data, at, at + layout.size), at + layout.size
    if layout.stored != "struct":
        return reader.scalars(kind, at)
    children = []
    for member in layout.members.values():
        child, at = _read(reader, member, at)
        children.append(child)
    return structs(kind, children, len(at)), at
