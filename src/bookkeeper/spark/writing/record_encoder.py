"""Encodes a task's records with the codec and schema of each target stream (spec streams §15.8, §17.6).

For a stream without segments, the task chooses the codec that the first rows need, and the driver stores that codec
before the rows become visible. If a stream already has unkeyed records, keys, headers and times are refused.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

import numpy as np

from ... import Codec, Namespace, SchemaError
from ...streams.catalog.naming import stream_name
from ...streams.formats import buffers
from ...streams.formats.columns import join_keyed
from ...streams.retention.policies import decode_policy
from ...streams.rows.types import DataType
from ...streams.segments.windows import NEWEST
from ...streams.stream import Stream
from ...topics.topic import Topic, described_topic
from ..errors import OptionError
from ..streaming.record_columns import LATEST_MS
from .admitting import TaskAdmission, summary_of
from .record_fields import Column, Fields
from .sink_options import KAFKA_SINK_COLUMNS

Records = Fields | Sequence[bytes]
"""Records to write: either their fields, or payloads that are already encoded."""


class RecordEncoder:
    """Encodes one task's records, and caches the codec and row type of each target stream."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._codecs: dict[str, Codec] = {}
        self._compacted: set[str] = set()
        self.newly_keyed: set[str] = set()
        """New streams that got keyed records, and whose codec must be set to kv1 before they are read."""
        self.types: dict[str, DataType | None] = {}
        """The row type written to each stream; None for untyped records."""
        self._topics: dict[str, Topic | None] = {}
        self.admission = TaskAdmission(namespace)
        self.max_times: dict[str, int] = {}
        """For each keyed stream, a time that no timestamp exceeds."""

    async def admit(self, stream: str, given: Records, payloads: Sequence[bytes]) -> bool:
        """Check encoded records against their topic, if they have one. Return whether some need an entry above the
        limit of a plain stream, and may have it. Raises `RecordTooLargeError`, `OptionError`."""
        if not isinstance(given, Fields):
            return False
        keyed, topic = self._codecs[stream] is Codec.KV1, given.topic or self._topics.get(stream)
        if not (keyed or topic):
            return False
        batch = summary_of(given, payloads, keyed=keyed)
        if keyed:
            self.max_times[stream] = max(self.max_times.get(stream, 0), batch.times[1] if batch.times else 0)
        return topic is not None and await self.admission.admit(topic, batch, payloads)

    async def records(self, stream: str, given: Records) -> tuple[Sequence[bytes], Sequence[int] | None]:
        """Encode records for a stream; return payloads and transaction ids. Raises `OptionError` and `SchemaError`."""
        return (await self.payloads(stream, given), given.txids) if isinstance(given, Fields) else (given, None)

    async def payloads(self, stream: str, fields: Fields) -> Sequence[bytes]:
        """Encode records for a stream. Raises `OptionError` or `SchemaError` if it cannot store them."""
        if not fields.values:
            return ()
        fits_any_schema = fields.row is None and fields.only_tombstones
        if stream not in self.types and not fits_any_schema:
            await self._refuse_guessed_schema(stream, fields)
            self.types[stream] = await check_schema(self._namespace, stream, fields.row)
        codec = self._codecs.get(stream)
        if codec is None:
            codec = self._codecs[stream] = await self._codec(stream, fields)
            if codec is Codec.KV1:
                own = await self._namespace.context.settings(stream).own()
                self._topics[stream] = described_topic(stream_name(stream), own)
                if decode_policy(own, stream).compaction:
                    self._compacted.add(stream)
        if stream in self._compacted and _lacks_keys(fields):
            raise OptionError(f"stream {stream} is compacted, so every row needs a key that is not null")
        row = None if fits_any_schema else self.types[stream]
        if (row is None) != (fields.row is None):
            raise OptionError(f"stream {stream} would get both typed rows and values of rawColumn; use two streams")
        if row is not None:
            fields = fields.encoded(row)
        if codec is not Codec.KV1:
            return unkeyed_payloads(stream, fields)
        _check_times(stream, fields)
        return keyed_payloads(fields)

    async def _refuse_guessed_schema(self, stream: str, fields: Fields) -> None:
        """Refuse to give a topic its first schema for rows of which Kafka's sink would write only the value."""
        if fields.guesses_typed and fields.topic is not None and await self._namespace.schema(stream) is None:
            assert fields.row is not None
            extra = ", ".join(name for name, _ in fields.row.fields if name not in KAFKA_SINK_COLUMNS)
            raise OptionError(
                f"topic {fields.topic.name} has no schema, and the rows have columns beside value that Kafka's sink "
                f"would ignore: {extra}. Set rowMode=kafka to ignore them too, or rowMode=typed to store whole rows, "
                "which consumers get as Avro"
            )

    async def _codec(self, stream: str, fields: Fields) -> Codec:
        codec = await self._namespace.codec(stream)
        if codec is Codec.KV1 or not fields.wants_keys:
            return codec
        context = self._namespace.context
        was_written = await context.logs.max_segment(stream)
        if was_written and await (await Stream.load(context, stream)).segments.listed(NEWEST):
            return codec
        self.newly_keyed.add(stream)
        return Codec.KV1


def _check_times(stream: str, fields: Fields) -> None:
    if fields.times is not None:
        millis = buffers.unwrap(fields.times.array, np.int64)[buffers.validity(fields.times.array)]
        if ((millis < 0) | (millis > LATEST_MS)).any():
            raise OptionError(
                f"stream {stream}: a row's event time is outside the years 1970 to 9999, which a record can hold; "
                "correct it, make it null, or choose another event time"
            )


def _lacks_keys(fields: Fields) -> bool:
    return fields.keys is None or bool(fields.keys.array.null_count)


def keyed_payloads(fields: Fields) -> Sequence[bytes]:
    """Encode each value, with its key, headers and timestamp, as the payload of one stream record."""
    keys, headers, times = (
        None if each is None else each.array for each in (fields.keys, fields.headers, fields.times)
    )
    return Column(join_keyed(values=fields.values.array, keys=keys, headers=headers, times=times))


def _has_any(column: Column | None) -> bool:
    return column is not None and column.array.null_count < len(column)


def unkeyed_payloads(stream: str, fields: Fields) -> Sequence[bytes]:
    """Return the payloads for an unkeyed stream. Raises `OptionError` for keys, headers, times or null values."""
    has_headers = fields.headers is not None and buffers.lengths_of(fields.headers.array).any()
    if _has_any(fields.keys) or has_headers:
        raise OptionError(
            f"stream {stream} has records without keys, but the rows have a key or headers: drop these "
            "columns, write to another stream, or set the codec kv1 with Namespace.set_policy"
        )
    if fields.row is not None and fields.times is not None:
        raise OptionError(f"timestampColumn needs a keyed stream; {_convert_hint(stream)}")
    if _has_any(fields.times):
        raise OptionError(f"stream {stream} cannot store the column timestamp: drop it, or {_convert_hint(stream)}")
    if missing := fields.values.array.null_count:
        raise OptionError(f"{missing} rows have null for {fields.column}: only keyed streams accept null values")
    return fields.values


def _convert_hint(stream: str) -> str:
    return f"convert it with `bookkeeper stream policy {shlex.quote(stream)} --codec kv1`"


async def check_schema(namespace: Namespace, stream: str, row: DataType | None) -> DataType | None:
    """Check that a stream accepts rows with the schema `row`, and return the schema to encode them with. If `row` is
    None, the stream must have no schema, and None is returned. Raises `SchemaError`."""
    schema = await namespace.schema(stream)
    if row is not None:
        try:
            row = row if schema is None else schema.conform(row)
        except SchemaError as error:
            raise SchemaError(f"stream {stream}: {error}") from None
        await namespace.context.settings(stream).schema_for(row)
    elif schema is not None:
        raise SchemaError(
            f"stream {stream} has typed rows with the columns {', '.join(schema.columns)}; write those columns with "
            "rowMode=typed, or use another stream"
        )
    return row


async def make_keyed(namespace: Namespace, stream: str) -> None:
    """Switch a stream to the record format that stores keys, headers and event times (`Codec.KV1`).

    Raises `StreamNotFoundError`, or `StreamConflictError` on a concurrent change.
    """
    if await namespace.codec(stream) is not Codec.KV1:
        await namespace.update_policy(stream, codec=Codec.KV1, encoded=True)  # it has no records yet
