"""The per-entry messages of v3 as typed loops, for `codec`. Used only when compiled; `fallback` is the equivalent.

    header         0a size  08 03  10 operation  18 txn  [20 priority]
    add            header  aa 06 size  08 ledger  10 entry  1a size key  22 size body  [28 write flags]  [a0 06 01]
    add response   header  10 status  aa 06 size  08 status  10 ledger  18 entry
    read           header  a2 06 size  08 ledger  10 entry
    read response  header  10 00  a2 06 size  08 00  10 ledger  18 entry  22 size body  [28 lac]

This is what protobuf writes: fields in numeric order and shortest varints. Newer Java clients put an add's recovery
flag (a0 06 01) first, which is accepted too. A `take_` function appends one message to a batch. For any other
encoding, legal or not, it returns False and appends nothing, and protobuf decides.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, final

from librt.strings import BytesWriter, write_i32_be
from mypy_extensions import i64, u8

from ..batches import Acks, AddBatch, ReadBatch, ReadResults
from ..messages import HIGH_PRIORITY, Flags

_READ: Final = 1
_ADD: Final = 2
_RECOVERY_FLAG: Final = int(Flags.RECOVERY_ADD)
_PRIORITY_FLAG: Final = int(Flags.HIGH_PRIORITY)
_INT32_MAX: Final = 0x7FFF_FFFF
_INT64_MAX: Final = 0x7FFF_FFFF_FFFF_FFFF
_LOW_57_BITS: Final = 0x01FF_FFFF_FFFF_FFFF


def _message_tag(operation: i64) -> i64:
    """The first tag byte of the operation's message; the second is 06."""
    return 0xAA if operation == _ADD else 0xA2


@final
class _Parser:
    """A position in one message. After a mismatch, values are meaningless and `complete` returns False.

    A flag is used instead of an exception because mismatches are routine: one ends every batch.
    """

    def __init__(self, body: bytes) -> None:
        self.body = body
        self.at: i64 = 0
        self.end: i64 = len(body)
        self.ok = True
        self.txn_id: i64 = 0
        self.priority: i64 = 0

    def complete(self) -> bool:
        return self.ok and self.at == self.end

    def require(self, condition: bool) -> None:
        if not condition:
            self.ok = False

    def skip(self, tag: i64) -> bool:
        """Consume the next byte if it is `tag`."""
        if self.at < self.end and self.body[self.at] == tag:
            self.at += 1
            return True
        return False

    def varint(self) -> i64:
        value: i64 = 0
        shift: i64 = 0
        while shift < 63 and self.at < self.end:
            byte: i64 = self.body[self.at]
            self.at += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                self.require(byte != 0 or shift == 0)
                return value
            shift += 7
        self.require(self.skip(1))  # the tenth byte holds the sign bit
        return value - _INT64_MAX - 1

    def number(self, tag: i64) -> i64:
        self.require(self.skip(tag))
        return self.varint()

    def optional_int32(self, tag: i64) -> i64:
        """A non-negative field that defaults to 0."""
        if not self.skip(tag):
            return 0
        value = self.varint()
        self.require(0 <= value <= _INT32_MAX)
        return value

    def blob(self, tag: i64) -> bytes:
        size = self.number(tag)
        self.require(0 <= size <= self.end - self.at)
        if not self.ok:
            return b""
        self.at += size
        return self.body[self.at - size : self.at]

    def recovery_flag(self) -> bool:
        if not self.skip(0xA0):
            return False
        self.require(self.number(0x06) == 1)
        return True

    def begin(self, operation: i64, *, response: bool) -> bool:
        """Parse a request or a successful response up to its ids."""
        size = self.number(0x0A)
        start = self.at
        if self.number(0x08) != 3 or self.number(0x10) != operation:
            return False
        self.txn_id = self.number(0x18)
        self.priority = self.optional_int32(0x20)
        self.require(self.at - start == size)
        self.require(not response or self.number(0x10) == 0)
        self.require(self.skip(_message_tag(operation)))
        size = self.number(0x06)
        self.require(self.end - self.at == size)
        self.require(not response or self.number(0x08) == 0)
        return self.ok


def take_add(batch: AddBatch, body: bytes) -> bool:
    parser = _Parser(body)
    if not parser.begin(_ADD, response=False):
        return False
    recovery = parser.recovery_flag()
    ledger_id = parser.number(0x08)
    entry_id = parser.number(0x10)
    master_key = parser.blob(0x1A)
    entry = parser.blob(0x22)
    write_flags = parser.optional_int32(0x28)
    recovery = recovery or parser.recovery_flag()
    flags = (_RECOVERY_FLAG if recovery else 0) | (_PRIORITY_FLAG if parser.priority else 0)
    return (
        parser.complete()
        and batch.match_flags(flags, write_flags)
        and batch.append(ledger_id, entry_id, master_key, entry, parser.txn_id)
    )


def take_ack(acks: Acks, body: bytes) -> bool:
    parser = _Parser(body)
    if not parser.begin(_ADD, response=True):
        return False
    ledger_id = parser.number(0x10)
    entry_id = parser.number(0x18)
    if not parser.complete():
        return False
    acks.append(ledger_id, entry_id)
    return True


def take_read(batch: ReadBatch, body: bytes) -> bool:
    parser = _Parser(body)
    if not parser.begin(_READ, response=False) or parser.priority:
        return False
    ledger_id = parser.number(0x08)
    entry_id = parser.number(0x10)
    return parser.complete() and batch.append(ledger_id, entry_id, parser.txn_id)


def take_read_response(results: ReadResults, body: bytes) -> bool:
    parser = _Parser(body)
    if not parser.begin(_READ, response=True) or parser.txn_id < 0:
        return False
    ledger_id = parser.number(0x10)
    entry_id = parser.number(0x18)
    entry = parser.blob(0x22)
    lac: int | None = None
    if parser.skip(0x28):
        lac = int(parser.varint())
        parser.require(lac >= -1)
    if not parser.complete():
        return False
    results.append(parser.txn_id, ledger_id, entry_id, entry, lac)
    return True


def _size(value: i64) -> i64:
    """The bytes that `_put` writes."""
    if value < 0:
        return 11
    size: i64 = 2
    while value > 0x7F:
        value >>= 7
        size += 1
    return size


def _put(out: BytesWriter, tag: i64, value: i64) -> None:
    """Write a tag byte and a varint. Only with a `u8` does `append` compile to a plain store."""
    out.append(u8(tag))
    while not 0 <= value <= 0x7F:
        out.append(u8(value & 0x7F | 0x80))
        value = value >> 7 & _LOW_57_BITS  # an unsigned shift
    out.append(u8(value))


def _put_header(out: BytesWriter, operation: i64, txn_id: i64, priority: i64, rest: i64) -> None:
    """Begin a frame in which `rest` bytes follow the header."""
    size = 4 + _size(txn_id)
    if priority:
        size += _size(priority)
    write_i32_be(out, int(_size(size) + size + rest))
    _put(out, 0x0A, size)
    _put(out, 0x08, 3)
    _put(out, 0x10, operation)
    _put(out, 0x18, txn_id)
    if priority:
        _put(out, 0x20, priority)


def _put_request(
    out: BytesWriter, operation: i64, txn_id: i64, priority: i64, ledger_id: i64, entry_id: i64, rest: i64
) -> None:
    """Begin a request in which `rest` bytes follow the entry id."""
    size = _size(ledger_id) + _size(entry_id) + rest
    _put_header(out, operation, txn_id, priority, 1 + _size(size) + size)
    out.append(u8(_message_tag(operation)))
    _put(out, 0x06, size)
    _put(out, 0x08, ledger_id)
    _put(out, 0x10, entry_id)


def _put_response(
    out: BytesWriter, operation: i64, txn_id: i64, status: i64, ledger_id: i64, entry_id: i64, rest: i64
) -> None:
    """Begin a response in which `rest` bytes follow the entry id."""
    size = _size(status) + _size(ledger_id) + _size(entry_id) + rest
    _put_header(out, operation, txn_id, 0, _size(status) + 1 + _size(size) + size)
    _put(out, 0x10, status)
    out.append(u8(_message_tag(operation)))
    _put(out, 0x06, size)
    _put(out, 0x08, status)
    _put(out, 0x10, ledger_id)
    _put(out, 0x18, entry_id)


def encode_add(
    txn_id: i64, ledger_id: i64, entry_id: i64, key: bytes, flags: int, write_flags: int, head: bytes, payload: bytes
) -> bytes:
    """The frame that adds the packaged entry `head + payload`."""
    out = BytesWriter()
    if write_flags:
        _put(out, 0x28, write_flags)
    if flags & _RECOVERY_FLAG:
        out.write(b"\xa0\x06\x01")
    tail = out.getvalue()
    out.truncate(0)
    size = len(head) + len(payload)
    rest = _size(len(key)) + len(key) + _size(size) + size + len(tail)
    _put_request(out, _ADD, txn_id, HIGH_PRIORITY if flags & _PRIORITY_FLAG else 0, ledger_id, entry_id, rest)
    _put(out, 0x1A, len(key))
    out.write(key)
    _put(out, 0x22, size)
    out.write(head)
    return b"".join([out.getvalue(), payload, tail])


def encode_add_responses(batch: AddBatch, status: i64) -> bytes:
    out = BytesWriter()
    for i in range(len(batch)):
        _put_response(out, _ADD, batch.txn_ids[i], status, batch.ledger_ids[i], batch.entry_ids[i], 0)
    return out.getvalue()


def encode_read_requests(ledger_id: i64, entry_ids: Iterable[int], first_txn_id: i64) -> bytes:
    out = BytesWriter()
    for i, entry_id in enumerate(entry_ids):
        _put_request(out, _READ, first_txn_id + i, 0, ledger_id, entry_id, 0)
    return out.getvalue()


def encode_read_responses(batch: ReadBatch, entries: list[bytes], lac: int | None) -> bytes:
    out = BytesWriter()
    if lac is not None:
        _put(out, 0x28, lac)
    tail = out.getvalue()
    pieces: list[bytes] = []  # joined at the end, so that each entry is copied once
    for i, entry in enumerate(entries):
        out.truncate(0)
        rest = _size(len(entry)) + len(entry) + len(tail)
        _put_response(out, _READ, batch.txn_ids[i], 0, batch.ledger_id, batch.entry_ids[i], rest)
        _put(out, 0x22, len(entry))
        pieces.append(out.getvalue())
        pieces.append(entry)
        pieces.append(tail)
    return b"".join(pieces)
