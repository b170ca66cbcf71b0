"""Records as lines of text, as `bookkeeper stream read` prints them and `stream append` accepts them.

A *keyed line* is a key, a tab and a value. With `tombstones`, a line without a tab is a key whose value is null.
"""

from __future__ import annotations

import base64
import json

from ...streams.dlsn import position_text
from ...streams.formats.keyed import Headers, encode_keyed
from ...streams.formats.text import InputError
from ...streams.reading.records import DecodedRecord, Record
from ...streams.rows.values import to_json
from ...topics.records import TopicRecord


def value_line(record: Record) -> bytes:
    """Return a record's value, or its typed row as JSON."""
    if record.schema is not None:
        return json.dumps(to_json(record.row), ensure_ascii=False).encode() + b"\n"
    return (record.value or b"") + b"\n"


def keyed_line(record: Record, *, tombstones: bool) -> bytes:
    if tombstones and record.key and record.value is None:
        return record.key + b"\n"
    return (record.key or b"") + b"\t" + value_line(record)


def parse_keyed_line(line: bytes, *, headers: Headers, tombstones: bool) -> bytes:
    """Return the payload to store for a keyed line. Raises `InputError`."""
    if not line:
        raise InputError("there is no tab, because the line is empty; remove it")
    key, tab, value = line.partition(b"\t")
    if not tab and not tombstones:
        raise InputError(
            "there is no tab between key and value; start the line with a tab for no key, "
            "or pass --tombstones to delete the key"
        )
    return encode_keyed(value if tab else None, key or None, headers)


def json_line(record: Record) -> bytes:
    """Return a record with all its fields as a JSON object. A field that is not UTF-8 gets the suffix `_base64`."""
    row: dict[str, object] = {
        "position": position_text(record.position),
        "txid": record.txid,
        "sequence": record.sequence_id,
    }
    typed = record.schema is not None
    row |= {"row": to_json(record.row)} if typed else _field("data", record.payload)
    if isinstance(record, DecodedRecord):
        row |= _field("key", record.key) | ({} if typed else _field("value", record.value))
        row["headers"] = [{"name": name} | _field("value", value) for name, value in record.headers]
        row["timestamp"] = record.timestamp
    return json.dumps(row, ensure_ascii=False).encode() + b"\n"


def topic_json_line(record: TopicRecord) -> bytes:
    """Like `json_line`, for a record of a topic."""
    row = {"partition": record.partition, "offset": record.offset, "timestamp": record.timestamp}
    headers = [{"name": name} | _field("value", value) for name, value in record.headers]
    fields = row | _field("key", record.key) | _field("value", record.value) | {"headers": headers}
    return json.dumps(fields, ensure_ascii=False).encode(errors="backslashreplace") + b"\n"


def _field(name: str, data: bytes | None) -> dict[str, object]:
    if data is None:
        return {name: None}
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}
