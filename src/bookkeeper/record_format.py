"""Encodes and decodes versioned JSON records, in the metadata store and in files (spec metadata §12.10). No I/O.

A record is a JSON object with its format version under `"v"`. One rule applies to all of them:

- A record with an unknown version, a missing field or a value of the wrong type is refused as a whole.
- Unknown fields are ignored, and dropped when the record is rewritten. A release may therefore add a field only if
  older processes can safely do both. Any other change needs a new version.
- Records that grant access are *closed*: an unknown field could be a restriction, so it is refused too.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import cached_property
from typing import Any, Generic, TypeVar

from pydantic import TypeAdapter, ValidationError

from .errors import BookKeeperError, CorruptMetadata

log = logging.getLogger(__name__)

T = TypeVar("T")


class Style(Enum):
    """The layout of a record's JSON text. It never changes, because retries compare stored bytes."""

    SPACED = auto()
    COMPACT = auto()
    SORTED = auto()
    """Compact, with sorted keys."""
    LINE = auto()
    """Spaced, with a final line feed."""
    CHECKSUMMED = auto()
    """Two lines: spaced JSON, and its CRC-32 in hex."""


@dataclasses.dataclass(frozen=True)
class RecordFormat(Generic[T]):
    """The codec of one kind of record."""

    kind: type[T]
    """A dataclass or named tuple, whose annotations are checked on decoding, or `dict` for arbitrary fields. A kind
    with several versions declares a field `v`."""
    name: str
    """The record's name in messages."""
    style: Style = Style.SPACED
    error: type[BookKeeperError] = CorruptMetadata
    optional: Collection[str] = ()
    """The fields that may be absent, and then have their defaults. They are not written while they are None."""
    transient: Collection[str] = ()
    """The fields that are not stored. The caller passes them to `decode`."""
    closed: bool = False
    latest: int = 1
    """The highest version that this release reads."""
    remedy: str = "upgrade if a newer release wrote it"

    @cached_property
    def _fields(self) -> list[str]:
        names = getattr(self.kind, "_fields", None) or getattr(self.kind, "__dataclass_fields__", ())
        return [name for name in names if name not in self.transient]

    @cached_property
    def _adapter(self) -> TypeAdapter[T]:
        return TypeAdapter(self.kind)

    def encode(self, record: T) -> bytes:
        """Return the bytes to store."""
        values = record if isinstance(record, dict) else {name: getattr(record, name) for name in self._fields}
        values = {"v": 1} | {
            name: each for name, each in values.items() if each is not None or name not in self.optional
        }
        separators = (",", ":") if self.style in (Style.COMPACT, Style.SORTED) else None
        text = json.dumps(
            values, separators=separators, sort_keys=self.style is Style.SORTED, default=dataclasses.asdict
        )
        data = text.encode()
        if self.style is Style.CHECKSUMMED:
            return b"%s\n%08x\n" % (data, zlib.crc32(data))
        return data + b"\n" if self.style is Style.LINE else data

    def decode(self, data: bytes, path: str, /, **transient: object) -> T:
        """Parse the record that was read from `path`. Raises `error` if it is refused."""
        with self.decoding(data, path, **transient) as record:
            return record

    def decode_or_none(self, data: bytes, *, warn_about: str | None = None) -> T | None:
        """Parse a record whose absence is safe, and return None if it is refused. `warn_about` is its path, if a
        refusal should be logged."""
        try:
            return self.decode(data, warn_about or "")
        except self.error as error:
            if warn_about is not None:
                log.warning("%s", error)
            return None

    @contextmanager
    def decoding(self, data: bytes, path: str, /, **transient: object) -> Iterator[T]:
        """Parse a record for a block that converts it further. A failure in the block also raises `error`."""
        try:
            yield self._adapter.validate_python(self._values(data) | transient)
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError, BookKeeperError) as error:
            raise self.error(f"cannot read the {self.name} at {path} ({_cause(error)}): {self.remedy}") from None

    def is_newer(self, data: bytes) -> bool:
        """Return whether the record is intact, but has a version that only a later release can read."""
        try:
            return self._load(data)[0] > self.latest
        except (ValueError, RecursionError):
            return False

    def _load(self, data: bytes) -> tuple[int, dict[str, Any]]:
        """Return the version and the other fields."""
        if self.style is Style.CHECKSUMMED:
            data, checksum = data.splitlines()
            if int(checksum, 16) != zlib.crc32(data):
                raise ValueError("wrong checksum")
        values = json.loads(data)
        if not isinstance(values, dict) or not isinstance(values.get("v"), int):
            raise ValueError("no format version")
        return values.pop("v"), values

    def _values(self, data: bytes) -> dict[str, Any]:
        """Return the known fields, after checking the version and which fields are present."""
        version, values = self._load(data)
        if not 1 <= version <= self.latest:
            raise ValueError(f"unknown format version {version}")
        if not self._fields:
            return values
        if self.closed and (unknown := values.keys() - self._fields):
            raise ValueError(f"unknown field {min(unknown)}")
        values["v"] = version
        if missing := [name for name in self._fields if name not in values and name not in self.optional]:
            raise ValueError(f"missing field {missing[0]}")
        return {name: values[name] for name in self._fields if name in values}


def _cause(error: Exception) -> str:
    """Describe a failure without the rejected value, which may be a secret."""
    if isinstance(error, ValidationError):
        first = error.errors()[0]
        return f"{'.'.join(map(str, first['loc']))}: {first['msg']}"
    return str(error)
