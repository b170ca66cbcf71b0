from __future__ import annotations

import pytest
from hypothesis import given

from bookkeeper.errors import ProtocolError
from bookkeeper.protocol import codec, v2
from bookkeeper.protocol.frames import frame
from bookkeeper.protocol.messages import (
    AddRequest,
    AddResponse,
    AuthRequest,
    AuthResponse,
    BatchReadRequest,
    BatchReadResponse,
    Flags,
    ForceLedgerRequest,
    HeaderOnlyResponse,
    ReadRequest,
    ReadResponse,
    Request,
    Response,
    Status,
)
from tests.support.wire import damaged_bodies, recorded, v2_requests, v2_responses

from .vectors import ENTRY, ENTRY_6, KEY, LEDGER, bytes_of

RECOVERY = Flags.RECOVERY_ADD | Flags.HIGH_PRIORITY
RECOVERY_READ = Flags.DO_FENCING | Flags.HIGH_PRIORITY

REQUESTS: list[tuple[str, Request]] = [
    ("00000041 02010000 K E", AddRequest(LEDGER, 5, ENTRY, KEY)),
    ("00000041 02010006 K E", AddRequest(LEDGER, 5, ENTRY, KEY, RECOVERY)),
    ("00000014 02020000 0000000000001234 0000000000000005", ReadRequest(LEDGER, 5)),
    ("00000028 02020001 0000000000001234 ffffffffffffffff K", ReadRequest(LEDGER, -1, Flags.DO_FENCING, KEY)),
    ("00000028 02020005 0000000000001234 0000000000000005 K", ReadRequest(LEDGER, 5, RECOVERY_READ, KEY)),
    (
        "00000028 02070000 0000000000001234 0000000000000005 0000000000000007 0000000a 0000000000500000",
        BatchReadRequest(LEDGER, 5, 7, 10, 5242880),
    ),
    (
        "0000003c 02070005 0000000000001234 0000000000000005 0000000000000007 0000000a 0000000000500000 K",
        BatchReadRequest(LEDGER, 5, 7, 10, 5242880, RECOVERY_READ, KEY),
    ),
    ("0000000c 02030000 0a 04 7361736c 12 00", AuthRequest("sasl", b"")),
]

RESPONSES: list[tuple[str, Response]] = [
    ("00000018 02010000 00000000 0000000000001234 0000000000000005", AddResponse(Status.EOK, LEDGER, 5)),
    ("00000018 02010000 00000068 0000000000001234 0000000000000005", AddResponse(Status.EFENCED, LEDGER, 5)),
    ("00000041 02020000 00000000 0000000000001234 0000000000000005 E", ReadResponse(Status.EOK, LEDGER, 5, ENTRY)),
    ("00000018 02020000 00000002 0000000000001234 0000000000000005", ReadResponse(Status.ENOENTRY, LEDGER, 5)),
    (
        "00000077 02070000 00000000 0000000000001234 0000000000000005 0000000000000007 00000029 E 00000026 E6",
        BatchReadResponse(Status.EOK, LEDGER, 5, 7, b"\0\0\0\x29" + ENTRY + b"\0\0\0\x26" + ENTRY_6),
    ),
    (
        "00000020 02070000 00000001 0000000000001234 0000000000000005 0000000000000007",
        BatchReadResponse(Status.ENOLEDGER, LEDGER, 5, 7),
    ),
    (
        "0000001a 02030000 0a 12 4175746844697361626c6564506c7567696e 12 00",
        AuthResponse(Status.EOK, "AuthDisabledPlugin", b""),
    ),
]

CODES = {0: 0, 1: 402, 2: 403, 100: 404, 101: 501, 102: 502, 103: 503, 104: 504, 105: 505, 106: 506, 107: 507}


@pytest.mark.parametrize(("text", "message"), REQUESTS)
def test_request_vectors(text: str, message: Request) -> None:
    assert v2.decode_request(bytes_of(text)[4:]) == message
    assert v2.encode_request(message) == bytes_of(text)


@pytest.mark.parametrize(("text", "message"), RESPONSES)
def test_response_vectors(text: str, message: Response) -> None:
    assert v2.decode_response(bytes_of(text)[4:]) == message
    assert v2.encode_response(message) == bytes_of(text)


@given(v2_requests)
def test_requests_round_trip(message: Request) -> None:
    assert v2.decode_request(v2.encode_request(message)[4:]) == message


@given(v2_responses)
def test_responses_round_trip(message: Response) -> None:
    assert v2.decode_response(v2.encode_response(message)[4:]) == message


@pytest.mark.parametrize(("code", "status"), CODES.items())
def test_error_codes_are_those_of_the_spec(code: int, status: int) -> None:
    body = bytes_of("02010000") + code.to_bytes(4, "big") + bytes(16)
    assert v2.decode_response(body) == AddResponse(status, 0, 0)
    assert v2.encode_response(AddResponse(status, 0, 0)) == frame(body)


def test_an_unknown_error_code_breaks_the_connection() -> None:
    with pytest.raises(ProtocolError, match="108"):
        v2.decode_response(bytes_of("02010000 0000006c") + bytes(16))


@pytest.mark.parametrize("opcode", [0, 4, 5, 6, 8, 200, 255])
def test_an_unknown_opcode_breaks_the_connection(opcode: int) -> None:
    body = bytes((2, opcode, 0, 0)) + bytes(100)
    with pytest.raises(ProtocolError):
        v2.decode_request(body)
    with pytest.raises(ProtocolError):
        v2.decode_response(body)


def test_version_0_has_its_opcode_in_the_low_byte_and_no_flags() -> None:
    request = v2.decode_request(bytes_of("00a5b602 0000000000001234 0000000000000005"))
    assert request == ReadRequest(LEDGER, 5, version=0)
    response = v2.encode_response(ReadResponse(Status.ENOENTRY, LEDGER, 5, version=0))
    assert response == bytes_of("00000018 00000002 00000002 0000000000001234 0000000000000005")


def test_version_1_reads_no_master_key() -> None:
    request = v2.decode_request(bytes_of("01020001 0000000000001234 0000000000000005"))
    assert request == ReadRequest(LEDGER, 5, Flags.DO_FENCING, None, version=1)


def test_a_version_from_the_future_is_decoded_and_echoed() -> None:
    request = v2.decode_request(bytes_of("05020000 0000000000001234 0000000000000005"))
    assert request.version == 5
    assert v2.encode_response(ReadResponse(Status.EBADVERSION, LEDGER, 5, version=5))[4] == 5


@pytest.mark.parametrize(("text", "message"), REQUESTS)
def test_a_request_cut_short_is_refused(text: str, message: Request) -> None:
    body = bytes_of(text)[4:]
    least = 40 if isinstance(message, AddRequest) else len(body)
    for size in range(least):
        with pytest.raises(ProtocolError):
            v2.decode_request(body[:size])


def test_bytes_behind_a_read_are_ignored() -> None:
    assert v2.decode_request(bytes_of("02020000 0000000000001234 0000000000000005 abcdef")) == ReadRequest(LEDGER, 5)


@pytest.mark.parametrize(
    "message",
    [
        AddRequest(1, 2, ENTRY, KEY, write_flags=1),
        AddRequest(1, 2, ENTRY, b"short"),
        ReadRequest(1, 2, previous_lac=3),
        ReadRequest(1, 2, Flags.DO_FENCING),
        ForceLedgerRequest(1),
    ],
)
def test_what_v2_cannot_say_is_refused_when_it_is_written(message: Request) -> None:
    with pytest.raises(ValueError):
        v2.encode_request(message)


def test_a_failed_auth_has_no_v2_answer() -> None:
    with pytest.raises(ValueError):
        v2.encode_response(AuthResponse(Status.EUA, "sasl", b""))
    with pytest.raises(ValueError):
        v2.encode_response(HeaderOnlyResponse(Status.EUA, 1, txn_id=1))


def test_damaged_frames_raise_protocol_errors_and_nothing_else() -> None:
    bodies = [item.body for item in recorded(2)]
    for body in damaged_bodies(bodies, 5_000, seed=1):
        for decode in (v2.decode_request, v2.decode_response):
            try:
                decode(body)
            except ProtocolError:
                continue
        codec.decode_adds([body], 0, 1)
        codec.decode_reads([body], 0, 1)
        codec.split_acks(2, [body])
        codec.decode_read_responses(2, [body], 0)
