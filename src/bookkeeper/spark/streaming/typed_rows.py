"""Chooses the DataFrame columns for streams that have a row schema, and decodes those columns from record payloads.

The columns are fixed when the DataFrame is loaded. Each batch looks up the schema versions after listing its segments,
so the version of every row in the batch is known.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import tzinfo
from functools import reduce
from itertools import pairwise

import pyarrow as pa
from pyspark.sql.types import StructField, StructType

from ... import SchemaError, StreamSchema
from ...errors import NamespaceNotBoundError
from ...streams.rows.arrow import decode_rows
from ...streams.rows.evolution import merge
from ...streams.rows.types import DataType, struct_of
from ..errors import OptionError, TombstoneError
from ..options import check_columns
from ..rows import gathered
from ..typed import spark_type, stored_type
from .records import TYPES, adopt_record_schema, record_schema
from .row_filter import RowCondition, matching
from .stream_options import (
    KAFKA_COLUMNS,
    NATIVE_COLUMNS,
    StreamOptions,
    TypedRead,
    columns_of,
    row_mode,
    selects_topics,
)
from .subscription import topic_partition

DELETED = "_deleted"
"""The column that is true for a tombstone."""
METADATA = {f"_{name}": name for name in (*NATIVE_COLUMNS, "topic", "partition", "offset", "deleted")}
"""The record columns, such as `txid`, by their name in a typed read. A stream's own column of that name wins."""
GATHERED_BYTES, GATHERED_ROWS = 256 << 10, 8192
"""The rows that a filter leaves are decoded together, because each step of decoding has a fixed cost."""
_NEEDED = ("payload", "stream", "segment", "entry_id", "slot")

Schemas = Mapping[str, StreamSchema | None]
"""Each stream's schema, None if untyped. Those with neither schema nor records are left out: they can become typed."""


def stored_schemas(given: Mapping[str, str], *, wait: bool = False) -> Schemas:
    """Return the schemas of a read's streams. If `wait` is set, wait up to `waitForStream` for missing streams."""
    if row_mode(given) in ("native", "kafka"):
        return {}
    options = StreamOptions.parse(_without_columns(given), streaming=None, typed=True)
    deadline = time.monotonic() + (options.wait_for_streams if wait else 0)
    while not _is_complete(found := _look_up(options), options) and time.monotonic() < deadline:
        time.sleep(options.min_poll)
    return found


def _is_complete(found: Schemas, options: StreamOptions) -> bool:
    if options.topics is not None:
        return set(options.topics.names) <= {topic_partition(stream)[0] for stream in found}
    return len(found) >= len(options.logs)


def _look_up(options: StreamOptions) -> Schemas:
    from ..session import namespace_session
    from .discovery import schemas_of

    reads = options.reads
    try:
        with namespace_session(reads.uri, reads.configuration(), reads.metadata_timeout) as connected:
            return connected.run(schemas_of(connected.client, options))
    except NamespaceNotBoundError:
        return {}  # the read reports it


def _without_columns(given: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in given.items() if key.lower() != "columns"}


def _listed(given: Mapping[str, str]) -> list[str]:
    listed = next((value for key, value in given.items() if key.lower() == "columns"), "*")
    return [part.strip() for part in listed.split(",")]


def _common_row(schemas: Schemas) -> DataType | None:
    """Return the union of the streams' row schemas, or None if there are no streams or one has no schema."""
    rows = [schema.row for schema in schemas.values() if schema is not None]
    if not rows or len(rows) < len(schemas):
        return None
    try:
        return reduce(merge, rows)
    except SchemaError as error:
        raise OptionError(f"the streams have conflicting schemas, so read them separately: {error}") from None


def default_schema(given: Mapping[str, str], schemas: Schemas) -> StructType:
    """Return the columns of a read without `.schema(...)`. Raises `OptionError`."""
    row = _common_row(schemas)
    if row is None and row_mode(given) == "typed":
        untyped = next((name for name, schema in schemas.items() if schema is None), None)
        raise OptionError(
            f"rowMode=typed: stream {untyped} has no schema; read it with rowMode=native"
            if untyped
            else "rowMode=typed: no schema is stored yet; set waitForStream, or declare the columns with .schema(...)"
        )
    if row is None:
        return record_schema(columns_of(given))
    stored = {name: spark_type(kind) for name, kind in row.fields}
    every = stored | {name: TYPES[native][0] for name, native in METADATA.items() if name not in stored}
    names = [name for part in _listed(given) for name in (stored if part == "*" else [part])]
    return StructType([StructField(name, every[name]) for name in check_columns(names, tuple(every))])


def read_options(
    given: Mapping[str, str], schema: StructType, schemas: Schemas, *, streaming: bool, declared: bool = False
) -> StreamOptions:
    """Validate the options of a stream read that outputs the columns `schema`, which the user may have `declared`.

    Raises `OptionError` and `SchemaError`.
    """
    mode, row, names = row_mode(given), _common_row(schemas), set(schema.names)
    stored = dict(row.fields) if row is not None else {}
    untyped = {*KAFKA_COLUMNS, "headers"} if selects_topics(given) else set(NATIVE_COLUMNS)
    native = None in schemas.values() or (names <= untyped and not names <= set(stored))
    if mode in ("native", "kafka") or (mode == "auto" and native):
        options = adopt_record_schema(StreamOptions.parse(given, streaming=streaming), schema)
        return replace(options, awaits_schema=mode == "auto" and not schemas and not declared)
    output = stored_type(schema)
    metadata = {name: METADATA[name] for name in schema.names if name in METADATA and name not in stored}
    for field, kind in zip(schema.fields, output.children, strict=True):
        expected = TYPES[metadata[field.name]][0] if field.name in metadata else spark_type(kind)
        if not field.nullable or _without_comments(field.dataType.jsonValue()) != _without_comments(
            expected.jsonValue()
        ):
            raise OptionError(f"declare the column {field.name} as {expected.simpleString()}, nullable at every level")
    wanted = struct_of(field for field in output.fields if field[0] not in metadata)
    options = StreamOptions.parse(_without_columns(given), streaming=streaming, typed=True)
    available = stored | dict(wanted.fields)
    conditions = tuple(RowCondition.bind(each, struct_of(available.items())) for each in options.where.stored)
    wanted = struct_of((dict(wanted.fields) | {each.path[0]: available[each.path[0]] for each in conditions}).items())
    typed = TypedRead(wanted, tuple(schema.names), conditions=conditions, skips_tombstones=options.skips_tombstones)
    if row is not None:
        typed.check_names(row)
    for name, found in schemas.items():
        typed.check_width(name, typed.check(name, found))
    loaded = wanted if row is None else merge(wanted, row, convert=True)
    typed = replace(typed, loaded=loaded, selected=declared or "*" not in _listed(given))
    of_records = (native for name, native in metadata.items() if name != DELETED)  # derived from the payload
    return replace(options, typed=typed, columns=tuple(dict.fromkeys((*_NEEDED, *of_records))))


def _without_comments(kind: object) -> object:
    if isinstance(kind, dict):
        return {key: _without_comments(value) for key, value in kind.items() if key != "metadata"}
    return list(map(_without_comments, kind)) if isinstance(kind, list) else kind


def typed_batches(
    batches: Iterable[pa.RecordBatch],
    typed: TypedRead,
    schemas: Mapping[str, StreamSchema],
    *,
    strict: bool,
    zone: tzinfo | None = None,
) -> Iterator[pa.RecordBatch]:
    """Decode batches of records into batches of typed rows, keeping those that match `where`.

    Raises `SchemaError`, and `TombstoneError` if a tombstone would look like a live row.
    """
    stored = dict(typed.row.fields)
    if typed.skips_tombstones:
        batches = map(_without_tombstones, batches)
    elif not _marks_tombstones(typed):
        batches = map(_refuse_tombstones, batches)
    if typed.conditions:
        batches = gathered(_matching(batches, typed, schemas, strict, zone), GATHERED_BYTES, GATHERED_ROWS)
    for batch, schema in _by_schema(batches, schemas):
        rows = _decoded(batch, typed.row, schema, strict) if stored else batch
        columns = [_column(name, batch, rows.column(name) if name in stored else None) for name in typed.names]
        yield pa.RecordBatch.from_arrays(columns, names=list(typed.names))


def _marks_tombstones(typed: TypedRead) -> bool:
    """Whether the read outputs a boolean column `_deleted`, which may be one that the stream stores."""
    stored = dict(typed.row.fields).get(DELETED)
    return DELETED in typed.names and (stored is None or stored.name == "boolean")


def _without_tombstones(batch: pa.RecordBatch) -> pa.RecordBatch:
    payloads = batch.column("payload")
    return batch.filter(payloads.is_valid()) if payloads.null_count else batch


def _refuse_tombstones(batch: pa.RecordBatch) -> pa.RecordBatch:
    payloads = batch.column("payload")
    if payloads.null_count:
        stream = batch.column("stream").filter(payloads.is_null())[0]
        raise TombstoneError(
            f"stream {stream} has a tombstone, which deletes a key and has no row. Set columns=*,{DELETED} to mark "
            "tombstones, with _key to see their keys, or tombstones=skip to omit them"
        )
    return batch


def _column(name: str, records: pa.RecordBatch, stored: pa.Array | None) -> pa.Array:
    """Return an output column, given its decoded values if the stream stores it."""
    import pyarrow.compute as pc

    if name != DELETED:
        return records.column(METADATA[name]) if stored is None else stored
    is_tombstone = records.column("payload").is_null()
    if stored is None:
        return is_tombstone
    return pc.or_kleene(is_tombstone, stored) if pa.types.is_boolean(stored.type) else stored


def _matching(
    batches: Iterable[pa.RecordBatch],
    typed: TypedRead,
    schemas: Mapping[str, StreamSchema],
    strict: bool,
    zone: tzinfo | None,
) -> Iterator[tuple[pa.RecordBatch, int]]:
    """Filter record batches by the `where` conditions on row columns, and yield each with its size in bytes.

    Tombstones are kept, because the rows that they delete may have matched.
    """
    import pyarrow.compute as pc

    compared = struct_of(field for field in typed.row.fields if any(at.path[0] == field[0] for at in typed.conditions))
    for batch, schema in _by_schema(batches, schemas):
        # Unless it fails the read, a malformed row must count as null here too.
        rows = _decoded(batch, compared, schema, strict, partial=strict)
        is_tombstone = batch.column("payload").is_null()
        kept = batch.filter(pc.or_kleene(is_tombstone, matching(rows, typed.conditions, zone)))
        if len(kept):
            yield kept, kept.nbytes


def _by_schema(
    batches: Iterable[pa.RecordBatch], schemas: Mapping[str, StreamSchema]
) -> Iterator[tuple[pa.RecordBatch, StreamSchema]]:
    """Split record batches by stream, and yield each part with its stream's row schema. Streams with different schemas
    must be decoded separately, because the same bytes can mean different decimal types in each."""
    import pyarrow.compute as pc

    first, *others = set(schemas.values())
    for batch in batches:
        if not others:
            yield batch, first
            continue
        runs = pc.run_end_encode(batch.column("stream"))
        for name, (start, end) in zip(runs.values.to_pylist(), pairwise([0, *runs.run_ends.to_pylist()]), strict=True):
            yield batch[start:end], schemas[name]


def _decoded(
    batch: pa.RecordBatch, row: DataType, schema: StreamSchema, strict: bool, partial: bool = False
) -> pa.RecordBatch:
    try:
        return decode_rows(batch.column("payload"), schema, row, strict=strict, partial=partial)
    except SchemaError as error:
        if batch.num_rows == 1:
            where = "stream {stream}, record {segment}/{entry_id}/{slot}".format_map(batch.to_pylist()[0])
            raise SchemaError(f"{where}: {error}; set malformedRows=null to read such records as nulls") from None
        for half in batch[: batch.num_rows // 2], batch[batch.num_rows // 2 :]:  # find the record
            _decoded(half, row, schema, strict)
        raise
