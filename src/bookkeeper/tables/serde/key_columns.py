"""Writes the identities of many keys at a time, if their fields are integers or plain text. No I/O.

`keys` defines an identity. This module only inserts each key's values into the identity of an example.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...ingest.parsing.json_rows import Number
from ...streams.formats import buffers
from ...streams.formats.columns import Spans
from ..columns import children_of
from .layouts import Layout, ReadColumns

_MARKER = re.compile(rb'"\\u0000(\d+)"')
"""A value of `marked_fields`, as an identity has it."""
_UNESCAPED = r"^[ !#-\[\]-~]*$"
"""Text that `json.dumps` only puts in quotes."""


def has_plain_fields(value: Any) -> bool:
    return isinstance(value, dict) and bool(value) and all(type(each) in (int, Number, str) for each in value.values())


def json_layout(example: Mapping[str, Any]) -> Layout:
    members = {name: Layout("string" if type(each) is str else "bigint") for name, each in example.items()}
    return Layout("struct", members)


def marked_fields(example: Mapping[str, Any]) -> dict[str, str]:
    return {name: f"\0{index}" for index, name in enumerate(example)}


def filled_in(
    marked: bytes, example: Mapping[str, Any], keys: pa.Array, prefix: bytes, read: ReadColumns, *, quotes_numbers: bool
) -> pa.Array:
    """Return the identities of the keys with the example's prefix and fields, and null for others. Raises `ValueError`.

    - `marked`: the identity of the example's `marked_fields`.
    """
    has_prefix = buffers.truth(pc.starts_with(keys, prefix))
    bounds = buffers.bounds_of(keys)
    decoded = read(Spans(buffers.data_of(keys), bounds[:-1][has_prefix] + len(prefix), bounds[1:][has_prefix]))
    fields = children_of(decoded.values) if decoded.taken.any() else {}
    pieces = _MARKER.split(marked)
    if fields.keys() != example.keys() or len(pieces) != 2 * len(example) + 1:
        raise ValueError("the example does not stand for the keys")
    names = list(example)
    parts = [pieces[0]]
    for index, following in zip(pieces[1::2], pieces[2::2], strict=True):
        values = fields[names[int(index)]]
        quote = b'"' if quotes_numbers or pa.types.is_string(values.type) else b""
        parts += quote, _texts(values), quote + following
    identities = pc.binary_join_element_wise(*parts, b"")  # null where a field is
    chosen = np.zeros(len(keys), np.int64)
    chosen[has_prefix] = np.arange(len(identities))
    has_prefix[has_prefix] = decoded.taken
    return identities.take(buffers.wrap(chosen, valid=has_prefix))


def _texts(values: pa.Array) -> pa.Array:
    """Return integers and plain text as they are written, and null for other text. Raises `ValueError`."""
    if pa.types.is_string(values.type):
        return pc.if_else(pc.match_substring_regex(values, _UNESCAPED), values, None).cast(pa.binary())
    if not pa.types.is_integer(values.type):
        raise ValueError("a field is neither text nor an integer")
    return values.cast(pa.string()).cast(pa.binary())
