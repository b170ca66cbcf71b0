"""Protocol version 2: fixed binary layouts (spec wire-protocol §2).

Every body starts with the packet header, one big-endian int32:

    bits    field
    31..24  version: 2; 0 and 1 are legacy; a bookie answers anything above 2 with EBADVERSION
    23..16  opcode: 1 ADDENTRY, 2 READENTRY, 3 AUTH, 7 BATCH_READ_ENTRY
    15..0   flags: 1 DO_FENCING, 2 RECOVERY_ADD, 4 HIGH_PRIORITY; unknown bits are ignored;
            in responses 0, or 0x8000 if a batch read applied its stripe

In version 0 the header is the opcode alone, in the low byte.

Requests, offsets in the body:

    ADDENTRY          4 master key (20), 24 packaged entry: ledger and entry id are read from there
    READENTRY         4 ledger id (8), 12 entry id (8), 20 master key (20) if DO_FENCING and version >= 2
    BATCH_READ_ENTRY  4 ledger id (8), 12 entry id (8), 20 request id (8), 28 max count (4), 32 max size (8),
                      40 master key (20) if DO_FENCING and version >= 2, then optionally a stripe:
                      "STRP", max count (4), period (1), remainders (1 each); the max count at 28 is then 1
    AUTH              4 AuthMessage (see `auth`)

Responses: 4 error code (4), 8 ledger id (8), 16 entry id (8), then at 24

    ADDENTRY          nothing
    READENTRY         the packaged entry, when EOK
    BATCH_READ_ENTRY  request id (8), then, when EOK, for each entry its size (4) and the packaged entry

except AUTH: 4 AuthMessage, with no error code and no ids. There is no transaction id: a response belongs to the request
with the same ledger id, entry id and opcode (a batch read: the same request id).

This module handles any single message. The data path is in `codec` and `v2_bulk`.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import cache
from struct import Struct

from ..errors import ProtocolError
from ..types import MASTER_KEY_LENGTH
from . import entry as packaged
from .auth import decode_auth_message, encode_auth_message
from .frames import LENGTH_SIZE, frame
from .messages import (
    V2,
    AddRequest,
    AddResponse,
    AuthRequest,
    AuthResponse,
    BatchReadRequest,
    BatchReadResponse,
    Flags,
    ReadRequest,
    ReadResponse,
    Request,
    Response,
    Status,
)
from .stripe import Stripe

OP_ADD = 1
OP_READ = 2
OP_AUTH = 3
OP_BATCH_READ = 7

_STATUS_BY_CODE = {
    0: Status.EOK,
    1: Status.ENOLEDGER,
    2: Status.ENOENTRY,
    100: Status.EBADREQ,
    101: Status.EIO,
    102: Status.EUA,
    103: Status.EBADVERSION,
    104: Status.EFENCED,
    105: Status.EREADONLY,
    106: Status.ETOOMANYREQUESTS,
    107: Status.EUNKNOWNLEDGERSTATE,
}
_CODE_BY_STATUS = {int(status): code for code, status in _STATUS_BY_CODE.items()}

_HEADER = Struct(">I")
_HEADER_SIZE = 4
_FLAG_BITS = 0xFFFF
_DO_FENCING = int(Flags.DO_FENCING)  # an `IntFlag` takes a microsecond to combine

_ADD_HEAD = Struct(">I20sqq")
_ENTRY_AT = 24
_READ_REQUEST = Struct(">Iqq")
_BATCH_REQUEST = Struct(">Iqqqiq")
_STRIPE_HEAD = Struct(">4siB")
_STRIPE_MAGIC = b"STRP"
_STRIPED_RESPONSE = 0x8000
_RESPONSE_HEAD = Struct(">Iiqq")
_BATCH_RESPONSE_HEAD = Struct(">Iiqqq")
_MASTER_KEY = Struct(f">{MASTER_KEY_LENGTH}s")


def decode_request(body: bytes) -> Request:
    """Raises `ProtocolError` for an unknown opcode and for a body that is too short; trailing bytes are ignored."""
    version, opcode, flags = decode_header(body)
    decode = _REQUEST_DECODERS.get(opcode)
    if decode is None:
        raise ProtocolError(f"unknown v2 opcode {opcode}")
    try:
        return decode(body, version, flags)
    except struct.error:
        raise ProtocolError(f"v2 request with opcode {opcode} is cut short at {len(body)} bytes") from None


def encode_request(message: Request) -> bytes:
    """The frame, length included. Raises `ValueError` for what v2 cannot say."""
    version = message.version
    if isinstance(message, AddRequest):
        _refuse(message.write_flags != 0, "write flags")
        key = checked_key(message.master_key)
        return frame(_encode_header(version, OP_ADD, message.flags) + key + message.entry)
    if isinstance(message, ReadRequest):
        _refuse(message.previous_lac is not None or message.timeout_ms is not None, "a long poll")
        return frame(
            _encode_header(version, OP_READ, message.flags)
            + packaged.LAC_HEADER.pack(message.ledger_id, message.entry_id)
            + _fencing_key(message)
        )
    if isinstance(message, BatchReadRequest):
        return frame(_encode_batch_read(message))
    if isinstance(message, AuthRequest):
        return frame(_encode_header(version, OP_AUTH, 0) + encode_auth_message(message.plugin, message.payload))
    raise ValueError(f"v2 has no {type(message).__name__}")


def decode_response(body: bytes) -> Response:
    """Raises `ProtocolError` for an unknown opcode or error code, and for a body that is too short."""
    version, opcode, flags = decode_header(body)
    if opcode == OP_AUTH:
        plugin, payload = decode_auth_message(body[_HEADER_SIZE:])
        return AuthResponse(Status.EOK, plugin, payload, version=version)
    try:
        _, code, ledger_id, entry_id = _RESPONSE_HEAD.unpack_from(body)
        status = _STATUS_BY_CODE[code]
        if opcode == OP_ADD:
            return AddResponse(status, ledger_id, entry_id, version=version)
        if opcode == OP_READ:
            entry = body[_RESPONSE_HEAD.size :] if status is Status.EOK else None
            return ReadResponse(status, ledger_id, entry_id, entry, version=version)
        if opcode == OP_BATCH_READ:
            request_id = _BATCH_RESPONSE_HEAD.unpack_from(body)[4]
            entries = memoryview(body)[_BATCH_RESPONSE_HEAD.size :] if status is Status.EOK else b""
            striped = flags & _STRIPED_RESPONSE != 0
            return BatchReadResponse(status, ledger_id, entry_id, request_id, entries, striped, version=version)
    except struct.error:
        raise ProtocolError(f"v2 response with opcode {opcode} is cut short at {len(body)} bytes") from None
    except KeyError as error:
        raise ProtocolError(f"unknown v2 error code {error}") from None
    raise ProtocolError(f"unknown v2 opcode {opcode}")


def encode_response(message: Response) -> bytes:
    """The frame, length included. `message.version` is the request's. Raises `ValueError` for what v2 cannot say."""
    if isinstance(message, AddResponse):
        return frame(_encode_response_head(message, OP_ADD))
    if isinstance(message, ReadResponse):
        return frame(_encode_response_head(message, OP_READ) + (message.entry or b""))
    if isinstance(message, BatchReadResponse):
        request_id = message.request_id.to_bytes(8, "big", signed=True)
        flags = _STRIPED_RESPONSE if message.striped else 0
        head = _encode_response_head(message, OP_BATCH_READ, flags) + request_id
        return (len(head) + len(message.body)).to_bytes(LENGTH_SIZE, "big") + head + message.body  # copied only once
    if isinstance(message, AuthResponse):
        _refuse(message.status != Status.EOK, "a failed AUTH: the connection is closed instead")
        return frame(_encode_header(message.version, OP_AUTH, 0) + encode_auth_message(message.plugin, message.payload))
    raise ValueError(f"v2 has no {type(message).__name__}")


@cache
def add_response_prefix(version: int, status: int) -> bytes:
    """The frame of an add response without its ledger and entry id."""
    return encode_response(AddResponse(status, 0, 0, version=version))[:-16]


def decode_header(body: bytes) -> tuple[int, int, int]:
    """Version, opcode and flags."""
    if len(body) < _HEADER_SIZE:
        raise ProtocolError(f"v2 packet of {len(body)} bytes")
    version, opcode, high, low = body[:_HEADER_SIZE]
    if version == 0:
        return 0, low, 0
    return version, opcode, high << 8 | low


def _encode_header(version: int, opcode: int, flags: int) -> bytes:
    if version == 0:
        return _HEADER.pack(opcode)
    return _HEADER.pack(version << 24 | opcode << 16 | (flags & _FLAG_BITS))


def _encode_response_head(
    message: AddResponse | ReadResponse | BatchReadResponse, opcode: int, flags: int = 0
) -> bytes:
    code = _CODE_BY_STATUS[message.status]
    header = _encode_header(message.version, opcode, flags)
    return header + struct.pack(">iqq", code, message.ledger_id, message.entry_id)


def _has_key(version: int, flags: int) -> bool:
    return version >= V2 and flags & _DO_FENCING != 0


def _decode_add(body: bytes, version: int, flags: int) -> AddRequest:
    _, key, ledger_id, entry_id = _ADD_HEAD.unpack_from(body)
    return AddRequest(ledger_id, entry_id, body[_ENTRY_AT:], key, flags, version=version)


def _decode_read(body: bytes, version: int, flags: int) -> ReadRequest:
    _, ledger_id, entry_id = _READ_REQUEST.unpack_from(body)
    key = _MASTER_KEY.unpack_from(body, _READ_REQUEST.size)[0] if _has_key(version, flags) else None
    return ReadRequest(ledger_id, entry_id, flags, key, version=version)


def _decode_batch_read(body: bytes, version: int, flags: int) -> BatchReadRequest:
    _, ledger_id, entry_id, request_id, max_count, max_size = _BATCH_REQUEST.unpack_from(body)
    key = _MASTER_KEY.unpack_from(body, _BATCH_REQUEST.size)[0] if _has_key(version, flags) else None
    rest, stripe = body[_BATCH_REQUEST.size + len(key or b"") :], None
    if rest.startswith(_STRIPE_MAGIC):
        _, max_count, period = _STRIPE_HEAD.unpack_from(rest)
        remainders = rest[_STRIPE_HEAD.size :]
        if not 0 < len(remainders) <= period or max(remainders) >= period or entry_id % period not in remainders:
            raise ProtocolError(f"batch read with an invalid stripe of period {period} for entry {entry_id}")
        stripe = Stripe.of(period, remainders)
    return BatchReadRequest(ledger_id, entry_id, request_id, max_count, max_size, flags, key, stripe, version=version)


def _encode_batch_read(message: BatchReadRequest) -> bytes:
    count, extension = message.max_count, b""
    if (stripe := message.stripe) is not None:
        # A bookie that ignores the extension reads one entry, which is a correct prefix of any stripe.
        count, extension = 1, _STRIPE_HEAD.pack(_STRIPE_MAGIC, count, stripe.period) + bytes(stripe.remainders)
    head = int.from_bytes(_encode_header(message.version, OP_BATCH_READ, message.flags), "big")
    fields = _BATCH_REQUEST.pack(head, message.ledger_id, message.entry_id, message.request_id, count, message.max_size)
    return fields + _fencing_key(message) + extension


def _decode_auth(body: bytes, version: int, _flags: int) -> AuthRequest:
    plugin, payload = decode_auth_message(body[_HEADER_SIZE:])
    return AuthRequest(plugin, payload, version=version)


_REQUEST_DECODERS: dict[int, Callable[[bytes, int, int], Request]] = {
    OP_ADD: _decode_add,
    OP_READ: _decode_read,
    OP_AUTH: _decode_auth,
    OP_BATCH_READ: _decode_batch_read,
}


def _fencing_key(message: ReadRequest | BatchReadRequest) -> bytes:
    if not _has_key(message.version, message.flags):
        return b""
    if message.master_key is None:
        raise ValueError("a fencing read needs the master key")
    return checked_key(message.master_key)


def checked_key(key: bytes) -> bytes:
    """Raises `ValueError` unless v2 can carry this master key."""
    if len(key) != MASTER_KEY_LENGTH:
        raise ValueError(f"a v2 master key has {MASTER_KEY_LENGTH} bytes, not {len(key)}")
    return key


def _refuse(impossible: bool, what: str) -> None:
    if impossible:
        raise ValueError(f"v2 does not support {what}")
