"""The functions of `bulk`, implemented with protobuf, which is several times faster than `bulk` uncompiled."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from google.protobuf.message import DecodeError

from ..batches import Acks, AddBatch, ReadBatch, ReadResults, signed
from ..frames import frame
from ..messages import Flags, Operation
from ..schema import ADD_RECOVERY_ADD, UNSET_INT64, VERSION_THREE, Request, Response
from .flags import ADD_FLAGS, priority_flag, priority_of

_READ = int(Operation.READ_ENTRY)
_ADD = int(Operation.ADD_ENTRY)
_RECOVERY_FLAG = int(Flags.RECOVERY_ADD)
_OPERATION_AT = 5  # in a message that begins with its header, as every known peer writes it


def _parse(wire_class: Any, operation: int, body: bytes) -> Any:
    """A complete message of this operation, or None. The first test avoids parsing other operations twice."""
    if len(body) <= _OPERATION_AT or body[_OPERATION_AT] != operation:
        return None
    try:
        wire = wire_class.FromString(body)
    except DecodeError:
        return None
    header = wire.header
    return wire if header.version == VERSION_THREE and header.operation == operation and wire.IsInitialized() else None


def take_add(batch: AddBatch, body: bytes) -> bool:
    wire = _parse(Request, _ADD, body)
    if wire is None:
        return False
    header, add = wire.header, wire.addRequest
    return batch.match_flags(ADD_FLAGS[add.flag] | priority_flag(header.priority), add.writeFlags) and batch.append(
        add.ledgerId, add.entryId, add.masterKey, add.body, signed(header.txnId)
    )


def take_ack(acks: Acks, body: bytes) -> bool:
    wire = _parse(Response, _ADD, body)
    if wire is None or wire.status or (add := wire.addResponse).status:  # an absent status is not 0: see `schema`
        return False
    acks.append(add.ledgerId, add.entryId)
    return True


def take_read(batch: ReadBatch, body: bytes) -> bool:
    wire = _parse(Request, _READ, body)
    if wire is None:
        return False
    header, read = wire.header, wire.readRequest
    plain = not header.priority and len(read.ListFields()) == 2  # the two required ids
    return plain and batch.append(read.ledgerId, read.entryId, signed(header.txnId))


def take_read_response(results: ReadResults, body: bytes) -> bool:
    wire = _parse(Response, _READ, body)
    if wire is None or wire.status:
        return False
    read = wire.readResponse
    if read.status or not read.HasField("body") or read.HasField("lacUpdateTimestamp"):
        return False
    lac = read.maxLAC
    results.append(wire.header.txnId, read.ledgerId, read.entryId, read.body, None if lac == UNSET_INT64 else lac)
    return True


def _begin(wire_class: Any, operation: int) -> tuple[Any, Any]:
    """A new message and its header."""
    wire = wire_class()
    header = wire.header
    header.version, header.operation = VERSION_THREE, operation
    return wire, header


def encode_add(
    txn_id: int, ledger_id: int, entry_id: int, key: bytes, flags: int, write_flags: int, head: bytes, payload: bytes
) -> bytes:
    wire, header = _begin(Request, _ADD)
    add = wire.addRequest
    header.txnId, add.ledgerId, add.entryId, add.masterKey, add.body = txn_id, ledger_id, entry_id, key, head + payload
    if priority := priority_of(flags):
        header.priority = priority
    if write_flags:
        add.writeFlags = write_flags
    if flags & _RECOVERY_FLAG:
        add.flag = ADD_RECOVERY_ADD
    return frame(wire.SerializeToString())


def encode_add_responses(batch: AddBatch, status: int) -> bytes:
    wire, header = _begin(Response, _ADD)
    add = wire.addResponse
    wire.status = add.status = status
    frames = []
    for txn_id, ledger_id, entry_id in zip(batch.txn_ids, batch.ledger_ids, batch.entry_ids, strict=True):
        header.txnId, add.ledgerId, add.entryId = txn_id % 2**64, ledger_id, entry_id
        frames.append(frame(wire.SerializeToString()))
    return b"".join(frames)


def encode_read_requests(ledger_id: int, entry_ids: Iterable[int], first_txn_id: int) -> bytes:
    wire, header = _begin(Request, _READ)
    read = wire.readRequest
    read.ledgerId = ledger_id
    frames = []
    for txn_id, entry_id in enumerate(entry_ids, first_txn_id):
        header.txnId, read.entryId = txn_id, entry_id
        frames.append(frame(wire.SerializeToString()))
    return b"".join(frames)


def encode_read_responses(batch: ReadBatch, entries: list[bytes], lac: int | None) -> bytes:
    wire, header = _begin(Response, _READ)
    read = wire.readResponse
    wire.status = read.status = 0
    read.ledgerId = batch.ledger_id
    if lac is not None:
        read.maxLAC = lac
    frames = []
    for txn_id, entry_id, entry in zip(batch.txn_ids, batch.entry_ids, entries, strict=False):
        header.txnId, read.entryId, read.body = txn_id, entry_id, entry
        frames.append(frame(wire.SerializeToString()))
    return b"".join(frames)
