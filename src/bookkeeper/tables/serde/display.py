"""Turns keys and values into JSON with the table job's decoders, for `topic consume` and the console.

It needs no Spark. The decoders are loaded on demand, because their packages are optional.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, NamedTuple

from ... import SchemaError, TopicRecord
from ...errors import BookKeeperError
from ...namespace.tools.search import contains
from ...spark.errors import OptionError
from ...streams.rows.values import to_json
from ...version import install_hint

if TYPE_CHECKING:
    import pyarrow as pa

    from .connect_values import Wrappers
    from .logical_types import Shape
    from .registry import Registry

_BAD = (ValueError, TypeError, ArithmeticError, RecursionError, SchemaError)
_FRAME_BYTES = 5


class Shown(NamedTuple):
    record: TopicRecord
    """With its key and value as JSON, where they could be decoded."""
    problem: str | None = None
    """The reason why the value is as it was stored."""

    def contains(self, text: str) -> bool:
        """Return whether the key, a header or the value contains `text`, ignoring case."""
        if not text:
            return True
        headers = (name.encode(errors="replace") + b": " + (value or b"") for name, value in self.record.headers)
        parts = filter(None, [self.record.key, *headers, self.record.value])
        return contains(b"\n".join(parts).decode(errors="replace"), text)


def can_decode() -> bool:
    return all(map(find_spec, ("pyarrow", "numpy")))


class Display:
    """Decodes typed rows; with `decode` also Connect's JSON; and with a `registry` also the values that name a schema.

    The registry finds the schemas' context by the `topic`. Raises `OptionError` if a package is missing or the
    registry's settings are invalid.
    """

    def __init__(self, registry: Mapping[str, str] | None, *, decode: bool, topic: str = "") -> None:
        self.failure: BookKeeperError | None = None
        """The registry's failure, after which it is not asked again."""
        self._wrappers: Wrappers | None = None
        self._registry: Registry | None = None
        if decode or registry:
            try:
                from ..plan import RegistryAccess
                from . import connect_values
                from . import registry as client

                self._wrappers = connect_values.Wrappers()
                self._registry = client.Registry(RegistryAccess(registry, topic)) if registry else None
            except ImportError as error:
                raise OptionError(
                    f"decoding needs the package {error.name}: {install_hint('arrow,registry')}"
                ) from None

    def close(self) -> None:
        if self._registry is not None:
            self._registry.close()

    def show(self, records: Sequence[TopicRecord]) -> list[Shown]:
        """Decode records. Blocks while it fetches a schema."""
        return list(map(self._show, records))

    def _show(self, record: TopicRecord) -> Shown:
        if record.key and self._wrappers:
            with suppress(*_BAD):  # a binary number also starts with a zero byte
                record = record._replace(key=self._decoded(record.key, is_key=True))
        if record.value is None:
            return Shown(record)
        try:
            value = self._decoded(record.value) if record.schema is None else _json(record.schema.decode(record.value))
        except _BAD as error:
            return Shown(record, str(error))
        return Shown(record if value is record.value else record._replace(value=value))

    def _decoded(self, data: bytes, *, is_key: bool = False) -> bytes:
        if len(data) >= _FRAME_BYTES and data[0] == 0:
            return self._framed(int.from_bytes(data[:_FRAME_BYTES]), data[_FRAME_BYTES:], is_key=is_key)
        if self._wrappers and (wrapper := self._wrappers.of(data)) and wrapper.field:
            return _typed_json(*wrapper.decode(data))
        return data

    def _framed(self, schema_id: int, body: bytes, *, is_key: bool) -> bytes:
        if self._registry is None:
            raise ValueError(
                f"the value may name schema {schema_id} of a schema registry; pass --registry to decode it"
            )
        if self.failure is None:
            from .registry import Decoded

            try:
                decode = self._registry.decoder(schema_id, Decoded.SHOWN_KEY if is_key else Decoded.VALUE)
            except BookKeeperError as error:
                self.failure = error
            else:
                return body if decode is None else _typed_json(*decode(body))
        raise ValueError(str(self.failure))


def _typed_json(shape: Shape | None, value: Any) -> bytes:
    import pyarrow as pa

    from ...streams.rows.vectors import arrow_type

    if shape is not None:
        with suppress(OverflowError, KeyError, pa.ArrowException):  # a time outside Python's years stays a number
            value = _plain(pa.scalar(value, arrow_type(shape.kind)))
    return _json(value)


def _plain(scalar: pa.Scalar) -> Any:
    """Like `as_py`, but a map with unique text or integer keys is a dict, and a 32-bit float gains no digits."""
    import pyarrow as pa

    if not scalar.is_valid:
        return None
    if isinstance(scalar, pa.StructScalar):
        return {name: _plain(each) for name, each in scalar.items()}
    if isinstance(scalar, pa.MapScalar):
        pairs = [(_plain(each[0]), _plain(each[1])) for each in scalar.values]
        entries = {key: value for key, value in pairs if isinstance(key, str | int)}
        return entries if len(entries) == len(pairs) else pairs
    if isinstance(scalar, pa.ListScalar):
        return list(map(_plain, scalar.values))
    if isinstance(scalar, pa.FloatScalar):
        return float(scalar.cast(pa.string()).as_py())
    return scalar.as_py()


def _json(value: Any) -> bytes:
    return json.dumps(to_json(value), ensure_ascii=False).encode(errors="backslashreplace")
