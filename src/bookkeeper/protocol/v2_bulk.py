"""The per-entry messages of v2, for `codec`. Their layouts are described in `v2`.

A `take_` function appends one message to a batch, or returns False and appends nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from librt.strings import BytesWriter, read_i32_be, read_i64_be, write_i32_be, write_i64_be

from .batches import Acks, AddBatch, ReadBatch, ReadResults

_ADD: Final = b"\x02\x01"  # version and opcode
_PLAIN_READ: Final = b"\x02\x02\0\0"  # version, opcode and no flags
_ADD_OK: Final = b"\x02\x01\0\0\0\0\0\0"  # packet header and EOK
_READ_OK: Final = b"\x02\x02\0\0\0\0\0\0"

_ENTRY_AT: Final = 24  # in an add request and in a read response
_READ_SIZE: Final = 20
_ACK_SIZE: Final = 24


def take_add(batch: AddBatch, body: bytes) -> bool:
    if len(body) < _ENTRY_AT + 16 or not body.startswith(_ADD):
        return False
    entry = body[_ENTRY_AT:]
    return batch.match_flags(read_i32_be(body, 0) & 0xFFFF, 0) and batch.append(
        read_i64_be(entry, 0), read_i64_be(entry, 8), body[4:_ENTRY_AT], entry
    )


def take_ack(acks: Acks, body: bytes) -> bool:
    if len(body) != _ACK_SIZE or not body.startswith(_ADD_OK):
        return False
    acks.append(read_i64_be(body, 8), read_i64_be(body, 16))
    return True


def take_read(batch: ReadBatch, body: bytes) -> bool:
    if len(body) != _READ_SIZE or not body.startswith(_PLAIN_READ):
        return False
    return batch.append(read_i64_be(body, 4), read_i64_be(body, 12), 0)


def take_read_response(results: ReadResults, body: bytes) -> bool:
    if len(body) < _ENTRY_AT or not body.startswith(_READ_OK):
        return False
    results.append(0, read_i64_be(body, 8), read_i64_be(body, 16), body[_ENTRY_AT:], None)
    return True


def encode_add(master_key: bytes, flags: int, head: bytes, payload: bytes) -> bytes:
    """The frame that adds the packaged entry `head + payload`."""
    out = BytesWriter()
    write_i32_be(out, _ENTRY_AT + len(head) + len(payload))
    write_i32_be(out, 0x0201_0000 | flags & 0xFFFF)
    out.write(master_key)
    out.write(head)
    return out.getvalue() + payload


def encode_add_responses(batch: AddBatch, prefix: bytes) -> bytes:
    """`prefix` is the frame up to the ids, from `v2.add_response_prefix`."""
    out = BytesWriter()
    for i in range(len(batch)):
        out.write(prefix)
        write_i64_be(out, batch.ledger_ids[i])
        write_i64_be(out, batch.entry_ids[i])
    return out.getvalue()


def encode_read_requests(ledger_id: int, entry_ids: Iterable[int]) -> bytes:
    out = BytesWriter()
    for entry_id in entry_ids:
        write_i32_be(out, _READ_SIZE)
        out.write(_PLAIN_READ)
        write_i64_be(out, ledger_id)
        write_i64_be(out, entry_id)
    return out.getvalue()


def encode_read_responses(batch: ReadBatch, entries: list[bytes]) -> bytes:
    pieces: list[bytes] = []  # joined at the end, so that each entry is copied once
    out = BytesWriter()
    for i, entry in enumerate(entries):
        out.truncate(0)
        write_i32_be(out, _ENTRY_AT + len(entry))
        out.write(_READ_OK)
        write_i64_be(out, batch.ledger_id)
        write_i64_be(out, batch.entry_ids[i])
        pieces.append(out.getvalue())
        pieces.append(entry)
    return b"".join(pieces)
