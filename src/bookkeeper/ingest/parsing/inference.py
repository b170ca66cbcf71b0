"""Infers column types that hold every observed value exactly."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...streams.formats import buffers
from . import casting
from .conversion import CODE, NON_FINITE, NUMBER, fits_double, parse_time
from .json_rows import Number
from .text_sample import Origin, TextSample

MAX_PRECISION = 38
MAX_FIELDS = 10_000
"""The most distinct keys of a JSON object column; with more it stays JSON text. Bounds memory where keys are data."""

_TYPES = {
    "boolean": pa.bool_(),
    "date": pa.date32(),
    "time": pa.timestamp("us", "UTC"),
    "local time": pa.timestamp("us"),
    "text": pa.string(),
}
_NON_FINITE = ("NaN", "Inf", "-Inf", "inf", "-inf")
_PLAIN = (
    ("number", casting.FRACTION, None),
    ("date", casting.DATE, pa.date32()),
    ("time", casting.LOCAL_TIME, pa.timestamp("us")),
    ("time", casting.OFFSET_TIME, _TYPES["time"]),
)


class ValueSummary:
    """The kinds and precision of the values seen in one column or nested field, from which its type is inferred."""

    def __init__(self) -> None:
        self.kinds: dict[str, Origin] = {}
        """Where each kind of value first occurred."""
        self.fields: defaultdict[str, ValueSummary] = defaultdict(ValueSummary)
        """The members of objects; the elements of arrays are under the empty name."""
        self.texts: TextSample | None = None
        """For a CSV column, the values that make it text."""
        self._has_codes = False
        self._digits = self._scale = 0
        self._long = self._double = True

    @property
    def is_empty(self) -> bool:
        """Whether no type can be inferred, because only nulls and arrays or objects without values were seen."""
        nested = self.kinds.keys() <= {"array", "object"} and len(self.fields) <= MAX_FIELDS
        return nested and all(each.is_empty for each in self.fields.values())

    def omitted(self, path: str, kind: pa.DataType | None) -> Iterator[str]:
        """Yield the paths of the JSON fields that the inferred type `kind` omits because they were always empty."""
        if kind is None:
            yield from [path] if self.kinds and self.is_empty else ()
        elif pa.types.is_struct(kind) or pa.types.is_list(kind):
            types = {"": kind.value_type} if pa.types.is_list(kind) else {each.name: each.type for each in kind}
            for name, each in self.fields.items():
                yield from each.omitted(f"{path}.{name}" if name else path, types.get(name))

    def add_json(self, value: Any, origin: Origin) -> None:
        if value is None:
            return
        if isinstance(value, Number):
            kind = self._add_number(value)
        elif isinstance(value, dict):
            kind = "object"
            for name, each in value.items() if len(self.fields) <= MAX_FIELDS else ():
                self.fields[name].add_json(each, origin)
        elif isinstance(value, list):
            kind = "array"
            for each in value:
                self.fields[""].add_json(each, origin)
        else:
            kind = "boolean" if isinstance(value, bool) else "text"
        self.kinds.setdefault(kind, origin)

    def add_text(self, text: str | None, origin: Origin) -> None:
        if text is not None:
            self.kinds.setdefault(self._add_plain(text), origin)

    def add_texts(
        self, texts: pa.Array, origin: Origin, lines: buffers.Int64s | None = None, shapes: Mapping[str, str] = {}
    ) -> None:
        """Add a CSV column to the summary for type inference. This is the vectorized form of `add_text`.

        `lines` has the line of each row. `shapes` has a regular expression for each kind with a date or time pattern.
        """
        sample = self.texts = self.texts or TextSample()
        if self._is_certainly_text(sample):
            return
        left = texts.drop_null()
        sample.values += len(left)
        for kind, shape in shapes.items():
            rows = casting.matches(left, shape) & ~casting.matches(left, r"\d+")
            if rows.any():
                self.kinds.setdefault(kind, origin)
                left = _without(left, rows)
        left = self._add_regular(left, origin)

        def locate(text: str) -> Origin:
            return origin if lines is None else (origin[0], int(lines[pc.index(texts, text).as_py()]))

        for each in left.value_counts():
            text = each["values"].as_py()
            self.kinds.setdefault(kind := self._add_plain(text), origin)
            if kind == "text":
                sample.add(text, each["counts"].as_py(), locate)
            if self._is_certainly_text(sample):
                return

    def _is_certainly_text(self, sample: TextSample) -> bool:
        return sample.is_full or self._has_codes

    def refusal(self, column: str) -> str | None:
        """Return why a CSV column that seems to hold numbers or dates would become text, and the remedy."""
        if self.texts is None or self._has_codes:
            return None
        return self.texts.refusal(column, self.kinds.keys() - {"text"})

    def _add_plain(self, text: str) -> str:
        """Return the kind of a CSV field, and note the precision of a number."""
        text = text.strip()
        if NUMBER.fullmatch(text) and CODE.match(text):
            self._has_codes = True
            return "text"
        if NUMBER.fullmatch(text) or text in _NON_FINITE:
            return self._add_number(text)
        if text.lower() in ("true", "false"):
            return "boolean"
        try:
            parse_time(text)
        except ValueError:
            return "text"
        return "time" if ":" in text else "date"

    def _add_regular(self, texts: pa.Array, origin: Origin) -> pa.Array:
        """Add the values that Arrow can check, of the kinds that the column is known to have. Return the others."""
        for text in texts[:1].to_pylist():
            self.add_text(text, origin)
        for kind, pattern, parsed in _PLAIN:
            if len(texts) and kind in self.kinds:
                rows = casting.matches(texts, pattern)
                with suppress(pa.ArrowInvalid):
                    if parsed is None:
                        rows = self._add_numbers(texts, rows)
                    else:
                        casting.selected(texts, rows).cast(parsed)
                    texts = _without(texts, rows)
        return texts

    def merge(self, other: ValueSummary) -> None:
        self.kinds = other.kinds | self.kinds
        self._has_codes = self._has_codes or other._has_codes
        if other.texts is not None:
            self.texts = self.texts or TextSample()
            self.texts.merge(other.texts)
        self._digits, self._scale = max(self._digits, other._digits), max(self._scale, other._scale)
        self._long, self._double = self._long and other._long, self._double and other._double
        for name, each in other.fields.items():
            self.fields[name].merge(each)

    def type(
        self, path: str, stored: pa.DataType | None = None, *, strict: bool = False, widen: bool = False
    ) -> pa.DataType:
        """Infer an Arrow type that holds all observed values.

        If the stream already has the column, its `stored` type is kept, but structs gain new fields, and `widen` lets
        integers widen. Values of mixed types become strings. With `strict`, they raise `ValueError` instead, and fields
        that were always empty are omitted.
        """
        if stored is not None:
            kind = "object" if pa.types.is_struct(stored) else "array" if pa.types.is_list(stored) else None
            if kind is None or kind not in self.kinds:
                return self._widened(stored) if widen else stored
        elif len(self.kinds) > 1 and strict:
            found = " and ".join(f"{name} ({file}, line {line})" for name, (file, line) in self.kinds.items())
            raise ValueError(f"{path} holds {found}; name its type in the schema")
        else:
            kind = next(iter(self.kinds)) if len(self.kinds) == 1 else "text"
        if kind == "array":
            return pa.list_(
                self.fields[""].type(path, None if stored is None else stored.value_type, strict=strict, widen=widen)
            )
        if kind == "object":
            fields = {field.name: field.type for field in stored or ()}
            for name, each in self.fields.items() if len(self.fields) <= MAX_FIELDS else ():
                if not (strict and each.is_empty):
                    fields[name] = each.type(f"{path}.{name}", fields.get(name), strict=strict, widen=widen)
            return pa.struct(fields) if fields else pa.string()
        return self._number_type() if kind == "number" else _TYPES[kind]

    def _add_number(self, text: str) -> str:
        whole, _, fraction = text.lstrip("-").partition(".")
        if (whole + fraction).isdecimal():
            digits, scale = len(whole), len(fraction)
            self._long = self._long and not scale and digits < 20 and -(2**63) <= int(text.rstrip(".")) < 2**63
        elif NUMBER.fullmatch(text):
            number = Decimal(text)
            digits, scale, self._long = number.adjusted() + 1, -int(number.as_tuple().exponent), False
        else:
            self._long, self._digits = False, MAX_PRECISION + 1
            self._double = self._double and bool(NON_FINITE.fullmatch(text))
            return "number"
        self._digits, self._scale = max(self._digits, digits), max(self._scale, scale)
        self._double = self._double and fits_double(text)
        return "number"

    def _add_numbers(self, texts: pa.Array, plain: buffers.Mask) -> buffers.Mask:
        """Update the observed precision and scale from the decimal strings that the mask `plain` selects. Return a mask
        of the rows handled, which excludes numbers with more than 18 integer digits."""
        bounds, points = buffers.bounds_of(texts), buffers.unwrap(pc.find_substring(texts, "."), np.int32)
        lengths = np.diff(bounds)
        digits = np.where(points < 0, lengths, points) - casting.mask(pc.starts_with(texts, "-"))
        rows = plain & (digits <= 18)
        if self._double:  # one long integer that a double cannot hold settles this
            for text in casting.selected(texts, rows & ~casting.exact_doubles(texts, rows)).drop_null():
                self._double = fits_double(text.as_py())
                if not self._double:
                    break
        if rows.any():
            scale = int(np.where(points < 0, 0, lengths - points - 1)[rows].max())
            self._digits, self._scale = max(self._digits, int(digits[rows].max())), max(self._scale, scale)
            self._long = self._long and not scale
        return rows

    def _widened(self, stored: pa.DataType) -> pa.DataType:
        """Return the type to which a stored bigint column must widen to hold the observed numbers."""
        if stored != pa.int64() or "number" not in self.kinds:
            return stored
        found = self._number_type()
        too_fine = pa.types.is_decimal(found) and found.scale > MAX_PRECISION - 19
        return stored if found == pa.string() or too_fine else found

    def _number_type(self) -> pa.DataType:
        if self._long:
            return pa.int64()
        if self._double:
            return pa.float64()
        return pa.decimal128(MAX_PRECISION, self._scale) if self._digits + self._scale <= MAX_PRECISION else pa.string()


def _without(texts: pa.Array, rows: buffers.Mask) -> pa.Array:
    return texts.take(buffers.wrap(np.flatnonzero(~rows)))
