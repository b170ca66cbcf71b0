"""Records as lines of text, as `bookkeeper stream read` prints them and `stream append` accepts them.

A *keyed line* is a key, a tab and a value. With `tombstones`, a line without a tab is a key whose value is null.
"""

from __future__ import annotations

import base64
import json
from json.encoder import encode_basestring

from ...streams.dlsn import position_text
from ...streams.formats.keyed import Headers, encode_keyed
from ...streams.formats.text import InputError
from ...streams.reading.records import DecodedRecord, Record
from ...streams.rows.values import to_json
from ...topics.records import TopicRecord


def value_line(record: Record) -> bytes:
    """Return a record's value, or its typed row as JSON."""
    if record.schema is not None:
        return _row_text(record).encode() + b"\n"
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
    """Return a record with all its fields as a JSON object. A field that is not UTF-8 gets the suffix `_base64`.

    The members are written as `json.dumps` would write them, at less than half its cost.
    """
    members = [
        f'"position": "{position_text(record.position)}", "txid": {record.txid}, "sequence": {record.sequence_id}'
    ]
    typed = record.schema is not None
    members.append(f'"row": {_row_text(record)}' if typed else _member("data", record.payload))
    if isinstance(record, DecodedRecord):
        members.append(_member("key", record.key))
        if not typed:
            members.append(_member("value", record.value))
        members.append(f'{_headers(record.headers)}, "timestamp": {_number(record.timestamp)}')
    return f"{{{', '.join(members)}}}\n".encode()


def topic_json_line(record: TopicRecord) -> bytes:
    """Like `json_line`, for a record of a topic."""
    place = f'"partition": {record.partition}, "offset": {record.offset}, "timestamp": {_number(record.timestamp)}'
    fields = f"{_member('key', record.key)}, {_member('value', record.value)}, {_headers(record.headers)}"
    return f"{{{place}, {fields}}}\n".encode(errors="backslashreplace")


def _row_text(record: Record) -> str:
    return json.dumps(to_json(record.row), ensure_ascii=False)


def _number(number: int | None) -> int | str:
    return "null" if number is None else number


def _headers(headers: Headers) -> str:
    items = [f'{{"name": {encode_basestring(name)}, {_member("value", value)}}}' for name, value in headers]
    return f'"headers": [{", ".join(items)}]'


def _member(name: str, data: bytes | None) -> str:
    if data is None:
        return f'"{name}": null'
    try:
        return f'"{name}": {encode_basestring(data.decode())}'
    except UnicodeDecodeError:
        return f'"{name}_base64": "{base64.b64encode(data).decode()}"'
