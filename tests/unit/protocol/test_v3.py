from __future__ import annotations

from typing import TypeVar

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.errors import ProtocolError
from bookkeeper.protocol import codec, v3
from bookkeeper.protocol.messages import (
    V3,
    AddRequest,
    AddResponse,
    AuthRequest,
    AuthResponse,
    BatchReadRequest,
    BatchReadResponse,
    Flags,
    ForceLedgerRequest,
    ForceLedgerResponse,
    GetBookieInfoRequest,
    GetBookieInfoResponse,
    GetListOfEntriesRequest,
    HeaderOnlyResponse,
    Operation,
    ReadLacRequest,
    ReadLacResponse,
    ReadRequest,
    ReadResponse,
    Request,
    Response,
    StartTlsRequest,
    StartTlsResponse,
    Status,
    UnsupportedRequest,
    WriteLacRequest,
    WriteLacResponse,
)
from bookkeeper.protocol.protobuf import read_varint, varint
from bookkeeper.protocol.schema import Request as WireRequest
from bookkeeper.protocol.schema import Response as WireResponse
from tests.support.wire import INT64, damaged_bodies, recorded, v3_requests, v3_responses

from .vectors import ENTRY, KEY, LAC_PACKET, LEDGER, bytes_of

RECOVERY = Flags.RECOVERY_ADD | Flags.HIGH_PRIORITY

REQUESTS: list[tuple[str, Request]] = [
    ("00000051 0a06 0803 1002 1801 aa0646 08b424 1005 1a14 K 2229 E", AddRequest(LEDGER, 5, ENTRY, KEY, txn_id=1)),
    (
        "00000053 0a06 0803 1002 1801 aa0648 08b424 1005 1a14 K 2229 E 2801",
        AddRequest(LEDGER, 5, ENTRY, KEY, write_flags=1, txn_id=1),
    ),
    (
        "00000056 0a08 0803 1002 1801 2064 aa0649 08b424 1005 1a14 K 2229 E a00601",
        AddRequest(LEDGER, 5, ENTRY, KEY, RECOVERY, txn_id=1, priority=100),
    ),
    ("00000010 0a06 0803 1001 1802 a20605 08b424 1005", ReadRequest(LEDGER, 5, txn_id=2)),
    (
        "00000032 0a06 0803 1001 1802 a20627 08b424 10ffffffffffffffffff01 1a14 K a00601",
        ReadRequest(LEDGER, -1, Flags.DO_FENCING, KEY, txn_id=2),
    ),
    (
        "00000021 0a06 0803 1001 1803 a20616 08b424 10ffffffffffffffffff01 2004 28e807 a00602",
        ReadRequest(LEDGER, -1, Flags.ENTRY_PIGGYBACK, previous_lac=4, timeout_ms=1000, txn_id=3),
    ),
    ("0000000b 0a06 0803 1009 1801 d20600", StartTlsRequest(txn_id=1)),
    ("00000013 0a06 0803 1005 1802 b20608 0a047361736c 1200", AuthRequest("sasl", b"", txn_id=2)),
    (
        "0000003c 0a06 0803 1006 1804 ba0631 08b424 1005 1a14 K 2214 L",
        WriteLacRequest(LEDGER, 5, KEY, LAC_PACKET, txn_id=4),
    ),
    ("0000000e 0a06 0803 1007 1805 c20603 08b424", ReadLacRequest(LEDGER, txn_id=5)),
    ("0000000e 0a06 0803 100a 1806 da0603 08b424", ForceLedgerRequest(LEDGER, txn_id=6)),
    ("0000000d 0a06 0803 1008 1807 ca0602 0803", GetBookieInfoRequest(3, txn_id=7)),
    ("0000000e 0a06 0803 100b 1808 e20603 08b424", GetListOfEntriesRequest(LEDGER, txn_id=8)),
    ("00000008 0a06 0803 100c 1809", UnsupportedRequest(Operation.BATCH_READ_ENTRY, txn_id=9)),
]

LIGHTPROTO: list[tuple[str, Request]] = [
    (
        "00000056 0a08 0803 1002 1801 2064 aa0649 a00601 08b424 1005 1a14 K 2229 E",
        AddRequest(LEDGER, 5, ENTRY, KEY, RECOVERY, txn_id=1, priority=100),
    ),
    (
        "00000032 0a06 0803 1001 1802 a20627 a00601 08b424 10ffffffffffffffffff01 1a14 K",
        ReadRequest(LEDGER, -1, Flags.DO_FENCING, KEY, txn_id=2),
    ),
    (
        "00000021 0a06 0803 1001 1803 a20616 a00602 08b424 10ffffffffffffffffff01 2004 28e807",
        ReadRequest(LEDGER, -1, Flags.ENTRY_PIGGYBACK, previous_lac=4, timeout_ms=1000, txn_id=3),
    ),
    ("00000017 0a06 0803 1007 1805 c20603 08b424 c20c06 0a016b 120176", ReadLacRequest(LEDGER, txn_id=5)),
]
"""The same messages as newer Java clients write them, and one with a logging context."""

RESPONSES: list[tuple[str, Response]] = [
    ("00000014 0a06 0803 1002 1801 1000 aa0607 0800 10b424 1805", AddResponse(Status.EOK, LEDGER, 5, txn_id=1)),
    ("00000016 0a06 0803 1002 1801 10f803 aa0608 08f803 10b424 1805", AddResponse(Status.EFENCED, LEDGER, 5, txn_id=1)),
    (
        "00000048 0a06 0803 1001 1802 1000 a2063b 0800 10b424 18ffffffffffffffffff01 2229 E",
        ReadResponse(Status.EOK, LEDGER, -1, ENTRY, txn_id=2),
    ),
    (
        "00000041 0a06 0803 1001 1802 1000 a20634 0800 10b424 1805 2229 E 2804",
        ReadResponse(Status.EOK, LEDGER, 5, ENTRY, 4, txn_id=2),
    ),
    (
        "00000016 0a06 0803 1001 1802 109303 a20608 089303 10b424 1805",
        ReadResponse(Status.ENOENTRY, LEDGER, 5, txn_id=2),
    ),
    ("0000000d 0a06 0803 1009 1801 1000 d20600", StartTlsResponse(Status.EOK, txn_id=1)),
    ("0000000b 0a06 0803 1009 1801 109403", HeaderOnlyResponse(Status.EBADREQ, Operation.START_TLS, txn_id=1)),
    (
        "00000023 0a06 0803 1005 1802 1000 b20616 0a124175746844697361626c6564506c7567696e 1200",
        AuthResponse(Status.EOK, "AuthDisabledPlugin", b"", txn_id=2, version=V3),
    ),
    ("0000000b 0a06 0803 1005 1802 10f603", HeaderOnlyResponse(Status.EUA, Operation.AUTH, txn_id=2)),
    ("00000012 0a06 0803 1006 1804 1000 ba0605 0800 10b424", WriteLacResponse(Status.EOK, LEDGER, txn_id=4)),
    (
        "00000053 0a06 0803 1007 1805 1000 c20646 0800 10b424 1a14 L 2229 E",
        ReadLacResponse(Status.EOK, LEDGER, LAC_PACKET, ENTRY, txn_id=5),
    ),
    ("00000012 0a06 0803 100a 1806 1000 da0605 0800 10b424", ForceLedgerResponse(Status.EOK, LEDGER, txn_id=6)),
    (
        "0000001d 0a06 0803 1008 1807 1000 ca0610 0800 10808080808020 18808080808010",
        GetBookieInfoResponse(Status.EOK, 2**40, 2**39, txn_id=7),
    ),
    ("0000000b 0a06 0803 100c 1809 109403", HeaderOnlyResponse(Status.EBADREQ, Operation.BATCH_READ_ENTRY, txn_id=9)),
]


Message = TypeVar("Message", Request, Response)


def _as_v3(message: Message) -> Message:
    message.version = V3
    return message


@pytest.mark.parametrize(("text", "message"), REQUESTS)
def test_request_vectors(text: str, message: Request) -> None:
    assert v3.decode_request(bytes_of(text)[4:]) == _as_v3(message)
    assert v3.encode_request(message) == bytes_of(text)


@pytest.mark.parametrize(("text", "message"), LIGHTPROTO)
def test_fields_in_another_order_are_understood(text: str, message: Request) -> None:
    assert v3.decode_request(bytes_of(text)[4:]) == _as_v3(message)


@pytest.mark.parametrize(("text", "message"), RESPONSES)
def test_response_vectors(text: str, message: Response) -> None:
    assert v3.decode_response(bytes_of(text)[4:]) == _as_v3(message)
    assert v3.encode_response(message) == bytes_of(text)


@given(v3_requests)
def test_requests_round_trip(message: Request) -> None:
    assert v3.decode_request(v3.encode_request(message)[4:]) == message


@given(v3_responses)
def test_responses_round_trip(message: Response) -> None:
    assert v3.decode_response(v3.encode_response(message)[4:]) == message


@given(v3_responses)
def test_responses_written_by_hand_are_those_of_protobuf(message: Response) -> None:
    body = v3.encode_response(message)[4:]
    assert WireResponse.FromString(body).SerializeToString() == body


@given(INT64 | st.integers(0, 2**64 - 1))
def test_varints_are_those_of_protobuf(value: int) -> None:
    wire = WireRequest()
    wire.header.txnId = value % 2**64
    assert read_varint(varint(value), 0)[0] == value % 2**64
    assert wire.header.SerializePartialToString() == b"\x18" + varint(value)


@pytest.mark.parametrize("shift", range(64))
def test_varints_at_their_size_limits(shift: int) -> None:
    for value in (2**shift - 1, 2**shift):
        wire = WireRequest()
        wire.header.txnId = value
        assert wire.header.SerializePartialToString() == b"\x18" + varint(value)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "0a06 0803 100d 1801",  # operation 13
        "0a06 0803 1063 1801",  # operation 99
        "0a06 0803 1000 1801",  # operation 0, which our schema knows as unset
        "0a06 0804 1002 1801 aa0646 08b424 1005 1a14 K 2229 E",  # version 4
        "0a06 0800 1002 1801 aa0646 08b424 1005 1a14 K 2229 E",  # version 0
        "a20605 08b424 1005",  # no header
        "0a04 0803 1001 a20605 08b424 1005",  # no txn id
        "0a06 0803 1001 1801 a20603 08b424",  # no entry id
        "0a06 0803 1001 1801 a20602 1005",  # no ledger id
        "0a06 0803 1002 1801 aa0642 08b424 1a14 K 2229 E",  # add without entry id
        "0a06 0803 1002 1801 aa0630 08b424 1005 2229 E",  # add without key
        "0a06 0803 1002 1801 aa061b 08b424 1005 1a14 K",  # add without body
        "0a06 0803 1005 1802 b20602 1200",  # AUTH without a plug-in name
        "0a06 0803 1005 1802 b20606 0a02fffe 1200",  # AUTH with a name that is no UTF-8
        "0a06 0803 1001 1801 a20605 08b424",  # cut short
        "1603010200",
        "474554202f20485454502f312e310d0a",
    ],
)
def test_incomplete_and_unknown_requests_break_the_connection(text: str) -> None:
    """SEC-4, SEC-5."""
    body = bytes_of(text)
    with pytest.raises(ProtocolError):
        v3.decode_request(body)
    assert codec.decode_adds([body], 0, 1) is None
    assert codec.decode_reads([body], 0, 1) is None


@pytest.mark.parametrize(
    "text",
    [
        "",
        "0a06 0803 1001 1801",  # no status
        "0a06 0803 1001 1801 1001",  # status 1
        "0a06 0803 1001 1801 10ffffffffffffffffff01",  # status -1, which our schema knows as unset
        "0a06 0803 1001 1801 1000 a20608 08ffffffffffffffffff01 10b424 1805",  # the same, inside
        "0a06 0803 1001 1801 1000 a20605 10b424 1805",  # no status inside
        "0a06 0803 1002 1801 1000 aa0605 10b424 1805",
        "0a06 0803 1001 1801 1000",  # success without its message
        "0a06 0803 1063 1801 1000",
    ],
)
def test_incomplete_and_unknown_responses_break_the_connection(text: str) -> None:
    with pytest.raises(ProtocolError):
        v3.decode_response(bytes_of(text))


@pytest.mark.parametrize("ledger", ["08b424", "0800"])
@pytest.mark.parametrize("entry", ["1005", "1000"])
@pytest.mark.parametrize("txn", ["1802", "1800"])
def test_numbers_that_are_zero_are_not_missing(ledger: str, entry: str, txn: str) -> None:
    size = len(bytes.fromhex(ledger + entry))
    read = v3.decode_request(bytes.fromhex(f"0a06 0803 1001 {txn} a206{size:02x} {ledger} {entry}"))
    assert isinstance(read, ReadRequest)
    assert (read.ledger_id == 0, read.entry_id == 0, read.txn_id == 0) == (
        ledger == "0800",
        entry == "1000",
        txn == "1800",
    )
    response = v3.decode_response(
        bytes.fromhex(f"0a06 0803 1001 {txn} 1000 a206{size + 2:02x} 0800 10{ledger[2:]} 18{entry[2:]}")
    )
    assert isinstance(response, ReadResponse)
    assert (response.ledger_id, response.entry_id, response.txn_id) == (read.ledger_id, read.entry_id, read.txn_id)


def test_an_unknown_flag_is_no_flag_and_unknown_fields_are_skipped() -> None:
    """SEC-5."""
    read = v3.decode_request(bytes_of("0a06 0803 1001 1802 a2060b 08b424 1005 a00609 aa1f00 c01f01"))
    assert read == ReadRequest(LEDGER, 5, txn_id=2, version=V3)


def test_a_repeated_header_merges_and_its_last_value_wins() -> None:
    read = v3.decode_request(bytes_of("0a06 0803 1001 1802 a20605 08b424 1005 0a06 0803 1001 1807"))
    assert read == ReadRequest(LEDGER, 5, txn_id=7, version=V3)


def test_an_operation_without_its_message_is_unsupported() -> None:
    """SEC-4."""
    for operation in Operation:
        header = bytes.fromhex("0803 10") + varint(operation) + bytes.fromhex("1801 2005")
        body = bytes((0x0A, len(header))) + header
        assert v3.decode_request(body) == UnsupportedRequest(operation, txn_id=1, priority=5, version=V3)


def test_the_status_of_the_response_counts_unless_it_is_success() -> None:
    inner = v3.decode_response(bytes_of("0a06 0803 1001 1802 1000 a20608 089303 10b424 1805"))
    outer = v3.decode_response(bytes_of("0a06 0803 1001 1802 10f603 a20608 089303 10b424 1805"))
    assert (inner.status, outer.status) == (Status.ENOENTRY, Status.EUA)
    inner = v3.decode_response(bytes_of("0a06 0803 1002 1802 1000 aa0608 08f803 10b424 1805"))
    assert inner.status == Status.EFENCED


def test_a_header_version_is_handed_on_for_the_bookie_to_refuse() -> None:
    request = v3.decode_request(bytes_of("0a06 0802 1001 1802 a20605 08b424 1005"))
    assert request.version == 2


def test_what_v3_cannot_say_is_refused_when_it_is_written() -> None:
    with pytest.raises(ValueError):
        v3.encode_request(BatchReadRequest(1, 2, 3, 4, 5))
    with pytest.raises(ValueError):
        v3.encode_response(BatchReadResponse(Status.EOK, 1, 2, 3))
    with pytest.raises(ValueError):
        v3.encode_request(ReadRequest(1, -1, Flags.DO_FENCING | Flags.ENTRY_PIGGYBACK, KEY))


def test_the_high_priority_flag_is_written_as_a_priority() -> None:
    request = v3.decode_request(v3.encode_request(ReadRequest(1, 2, Flags.HIGH_PRIORITY))[4:])
    assert request.priority == 100


def test_damaged_frames_raise_protocol_errors_and_nothing_else() -> None:
    bodies = [item.body for item in recorded(3)]
    for body in damaged_bodies(bodies, 5_000, seed=3):
        for decode in (v3.decode_request, v3.decode_response):
            try:
                decode(body)
            except ProtocolError:
                continue
        codec.decode_adds([body], 0, 1)
        codec.decode_reads([body], 0, 1)
        codec.split_acks(3, [body])
        codec.decode_read_responses(3, [body], 0)
