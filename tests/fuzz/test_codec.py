"""Differential fuzzing: whatever a batch decoder accepts, the single-message decoder (for v3, protobuf) reads alike.

The typed loops and the protobuf fallback are both called directly, so either build tests both.
"""

from __future__ import annotations

import random
import struct
from dataclasses import replace
from itertools import chain

import pytest

from bookkeeper.protocol import v2, v2_bulk, v3
from bookkeeper.protocol.batches import Acks, AddBatch, ReadBatch, ReadResults
from bookkeeper.protocol.messages import V2, V3, AddRequest, AddResponse, ReadRequest, ReadResponse, Status
from bookkeeper.protocol.protobuf import VARINT, fields, sized, tag, varint
from bookkeeper.protocol.v3 import bulk, fallback
from tests.support.batches import messages_of, without_priority
from tests.support.wire import damaged_bodies

from .test_protocol import COUNT, SEED

EMPTY = {
    "add": AddBatch,
    "ack": lambda _: Acks(),
    "read": lambda version: ReadBatch(-1, version, [], []),
    "read_response": lambda _: ReadResults(),
}


def number(rng, bits=63):
    """Every varint width is about equally likely."""
    return rng.getrandbits(rng.randint(0, bits))


def message(kind, version, rng):
    ids = number(rng), number(rng)
    entry = struct.pack(">qqq", *ids, ids[1] - 1) + rng.randbytes(number(rng, 8))
    if kind == "add":
        flags, write_flags = rng.choice((0, 2, 4, 6)), rng.randrange(2) if version == V3 else 0
        return AddRequest(*ids, entry, rng.randbytes(20), flags, write_flags, txn_id=number(rng, 64), version=version)
    if kind == "ack":
        return AddResponse(0, *ids, txn_id=number(rng, 64))
    if kind == "read":
        return ReadRequest(*ids, txn_id=number(rng))
    return ReadResponse(0, *ids, entry, rng.choice((None, -1, number(rng))), txn_id=number(rng))


def neighbours(body):
    """Every truncation and every single-bit error."""
    for at, byte in enumerate(body):
        yield body[:at]
        for bit in range(8):
            yield body[:at] + bytes([byte ^ 1 << bit]) + body[at + 1 :]


def extremes(body, top=True):
    """A v3 message with each value and size in turn extreme or overlong, and the enclosing sizes still right."""
    parsed = [*fields(body)]
    written = [tag(field, kind) + (varint(value) if kind == VARINT else sized(value)) for field, kind, value in parsed]
    for at, (field, kind, value) in enumerate(parsed):
        usual, data = (varint(value), b"") if kind == VARINT else (varint(len(value)), value)
        overlong = bytes(byte | 0x80 for byte in usual).ljust(8, b"\x80") + b"\0"
        odd = [head + data for head in (overlong, *map(varint, (2**31, 2**32, 2**63 - 1, 2**63, -1, -1000)))]
        if top and data:
            odd += map(sized, extremes(data, top=False))
        for replacement in odd:
            yield b"".join([*written[:at], tag(field, kind), replacement, *written[at + 1 :]])


@pytest.mark.parametrize("kind", EMPTY)
@pytest.mark.parametrize("module", [v2_bulk, bulk, fallback], ids=["v2", "v3 loops", "v3 fallback"])
def test_an_accepted_message_is_what_the_single_decoder_reads(module, kind):
    version, single = (V2, v2) if module is v2_bulk else (V3, v3)
    is_request = kind in ("add", "read")
    encode = single.encode_request if is_request else single.encode_response
    take, rng = getattr(module, f"take_{kind}"), random.Random(SEED)
    good = [encode(message(kind, version, rng))[4:] for _ in range(200)]
    assert all(take(EMPTY[kind](version), body) for body in good)
    accepted = rejected = 0
    samples = good[: 1 + COUNT // 10_000]
    edited = [*map(neighbours, samples), *map(extremes, samples if version == V3 else ())]
    for body in chain(good, *edited, damaged_bodies(good, COUNT // 5, SEED)):
        batch = EMPTY[kind](version)
        if not take(batch, body):
            assert len(batch) == 0
            rejected += 1
            continue
        accepted += 1
        expected = without_priority(single.decode_request(body)) if is_request else single.decode_response(body)
        assert expected.version == version
        if kind == "ack":
            expected = replace(expected, txn_id=0, version=V2)
        assert messages_of(batch, version) == [expected], body.hex()
    assert accepted > len(good)
    assert rejected > 0


def test_the_v3_loops_write_the_bytes_that_protobuf_writes():
    rng = random.Random(SEED)
    for _ in range(COUNT // 20):
        add = message("add", V3, rng)
        ledger_id, entry_id, txn_id = add.ledger_id, add.entry_id, number(rng, 62)
        key, payload = rng.randbytes(number(rng, 8)), bytes(number(rng, 15))
        reads = ReadBatch(ledger_id, V3, [entry_id, number(rng)], [txn_id, number(rng)])
        calls = {
            "encode_add": (txn_id, ledger_id, entry_id, key, add.flags, add.write_flags, add.entry, payload),
            "encode_add_responses": (AddBatch.of(add), rng.choice([*Status])),
            "encode_read_requests": (ledger_id, [entry_id, -1, -number(rng)], txn_id),
            "encode_read_responses": (reads, [payload, add.entry], rng.choice((None, -1, -113, number(rng)))),
        }
        for name, arguments in calls.items():
            assert getattr(bulk, name)(*arguments) == getattr(fallback, name)(*arguments), name
