"""Validates and copies the arguments of appends, for the asyncio writer and the sync writer. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from enum import Enum
from operator import index
from typing import Final

from ...client.arguments import Payload, check_integer, check_payloads, payload_bytes, wrong_type
from ...errors import IncorrectParameterError, WrongTypeError
from ..formats.keyed import EncodedRecord, Headers, KeyedRecord, encode_keyed, is_encoded
from ..formats.record_set import LARGEST_SET, LENGTH_SIZE
from ..formats.records import LARGEST_PAYLOAD
from .packing import check_size

HeadersArgument = Mapping[str, bytes | None] | Iterable[tuple[str, bytes | None]]

RecordFields = tuple[bytes | None, bytes | None, Headers, int | None]
"""A record's value, key, headers and timestamp."""

PayloadCheck = Callable[..., bytes]
"""`checked_payload` or `checked_value`."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class Omitted(Enum):
    """A sentinel that distinguishes an omitted argument from an explicit None."""

    OMITTED = "OMITTED"

    def __repr__(self) -> str:
        return self.name


OMITTED: Final = Omitted.OMITTED


def epoch_ms(time: datetime) -> int:
    """Return milliseconds since 1970. A naive time is local time."""
    return (time.astimezone(UTC) - _EPOCH) // timedelta(milliseconds=1)


def _copied(data: Payload | KeyedRecord) -> bytes:
    if isinstance(data, KeyedRecord):
        raise WrongTypeError("a record must be bytes, not KeyedRecord: pass KeyedRecord(...).encode()")
    return payload_bytes(data)


def checked_payload(data: Payload, most: int = LARGEST_PAYLOAD) -> bytes:
    """Validate a payload to be appended, and return it as `bytes`. Raises `WrongTypeError`, `RecordTooLargeError`."""
    if type(data) is not bytes:
        data = _copied(data)
    if len(data) > most:
        check_size((data,), most)
    return data


def checked_value(payload: Payload, most: int = LARGEST_PAYLOAD) -> bytes:
    """Like `checked_payload`, for a keyed stream, whose readers must not take a value for another record."""
    data = checked_payload(payload, most)
    if type(payload) is not EncodedRecord and is_encoded(data):
        raise IncorrectParameterError(
            "readers of a keyed stream would take this value for an encoded key and value. To store it as a value, "
            "pass key=None, or in a batch KeyedRecord(value).encode(); to store encoded records, pass encoded=True "
            "to open_writer, or to a staged segment's append_batch"
        )
    return data


def checked_record(
    value: Payload | None,
    key: Payload | Omitted | None,
    headers: HeadersArgument | Omitted | None,
    timestamp: datetime | int | Omitted | None,
    keyed: bool,
    check: PayloadCheck,
) -> bytes:
    """Validate the arguments of an append and return the payload to store. If the stream stores keys and `key`,
    `headers` or `timestamp` is passed (even as None), the payload encodes all four fields. Otherwise it is `value`."""
    if key is OMITTED and headers is OMITTED and timestamp is OMITTED and value is not None:
        return check(value)
    key = None if key is OMITTED else key
    headers = None if headers is OMITTED else headers
    timestamp = None if timestamp is OMITTED else timestamp
    if key is None and headers is None and timestamp is None:
        if value is None:
            wrong_type("a record without a key", "bytes, bytearray or memoryview", value)
        data = checked_payload(value)
        return checked_payload(encode_keyed(data)) if keyed else data
    if not keyed:
        raise IncorrectParameterError(
            "key, headers and timestamp need a keyed stream: pass keyed=True to open_writer, or set the codec kv1 in "
            "the stream's policy"
        )
    return checked_payload(encode_keyed(*checked_fields(value, key, headers, timestamp)))


def checked_fields(
    value: Payload | None, key: Payload | None, headers: HeadersArgument | None, timestamp: datetime | int | None
) -> RecordFields:
    """Validate and copy the fields of a keyed record. Raises `WrongTypeError`."""
    if isinstance(timestamp, datetime):
        timestamp = epoch_ms(timestamp)
    elif timestamp is not None:
        check_integer("a timestamp that is no datetime (milliseconds since 1970)", timestamp)
    return (
        value if type(value) is bytes else _optional("the value", value),
        key if key is None or type(key) is bytes else _optional("the key", key),
        () if headers is None or headers == () else _headers(headers),
        timestamp,
    )


def _optional(what: str, data: object) -> bytes | None:
    if data is None:
        return None
    if not isinstance(data, bytes | bytearray | memoryview):
        wrong_type(what, "bytes or None", data)
    return bytes(data)


def _headers(headers: object) -> list[tuple[str, bytes | None]]:
    if headers is None:
        return []
    if not isinstance(headers, list | tuple):  # the checks for abstract types are slow
        if not isinstance(headers, Iterable):
            wrong_type("the headers", "a mapping or a list of (name, value) pairs", headers)
        headers = headers.items() if isinstance(headers, Mapping) else headers
    found = []
    for header in headers:
        match header:
            case (str(name), value):
                found.append((name, value if type(value) is bytes else _optional(f"header {name!r}", value)))
            case (name, _):
                wrong_type("a header's name", "a str", name)
            case _:
                wrong_type("a header", "a pair whose name is a str", header)
    return found


def checked_batch(
    payloads: Iterable[Payload],
    txid: int | None,
    txids: Iterable[int] | None,
    as_sets: bool,
    check: PayloadCheck = checked_payload,
) -> tuple[list[bytes], int | list[int] | None]:
    """Validate the arguments of `append_batch`, and return copies of the payloads and transaction ids."""
    if isinstance(payloads, bytes | bytearray | memoryview | str | KeyedRecord):
        raise WrongTypeError(
            f"append_batch takes a sequence of records, not a single {type(payloads).__name__}: use append, or put it "
            "into a list"
        )
    check_payloads(payloads)
    most = LARGEST_SET - LENGTH_SIZE if as_sets else LARGEST_PAYLOAD
    if check is checked_payload:  # saves a call for each record
        copied = [data if type(data) is bytes and len(data) <= most else check(data, most) for data in payloads]
    else:
        copied = [check(data, most) for data in payloads]
    if txids is None:
        return copied, checked_txid(txid)
    if as_sets:
        raise IncorrectParameterError("a record set has one transaction id: pass txid instead of txids")
    try:
        return copied, list(map(index, txids))
    except TypeError as error:
        raise WrongTypeError(f"txids must be a sequence of integers: {error}") from None


def checked_txid(txid: int | None) -> int | None:
    """Convert a transaction id of any integer type, such as NumPy's, to an int. None is returned unchanged."""
    try:
        return None if txid is None else index(txid)
    except TypeError:
        raise WrongTypeError(f"the transaction id must be an int, not {type(txid).__name__}") from None
