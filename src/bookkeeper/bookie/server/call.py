"""A decoded request together with its protocol version, which determines how its response is encoded."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar

from ...protocol import messages as m
from ...protocol import v2, v3
from ...protocol.batches import ReadBatch
from ...protocol.frames import version_of
from ...protocol.messages import V2, V3, Response, Status
from .error_status import wire_status

_PRIORITY_FLAGS = int(m.Flags.DO_FENCING | m.Flags.HIGH_PRIORITY)

R = TypeVar("R", bound=m.Request, covariant=True)

EMPTY_RESPONSES: dict[type[m.Request], Callable[[Status, Any], Response]] = {
    m.AddRequest: lambda status, add: m.AddResponse(status, add.ledger_id, add.entry_id),
    m.ReadRequest: lambda status, read: m.ReadResponse(status, read.ledger_id, read.entry_id),
    m.BatchReadRequest: lambda status, read: m.BatchReadResponse(
        status, read.ledger_id, read.entry_id, read.request_id
    ),
    m.WriteLacRequest: lambda status, write: m.WriteLacResponse(status, write.ledger_id),
    m.ReadLacRequest: lambda status, read: m.ReadLacResponse(status, read.ledger_id),
    m.ForceLedgerRequest: lambda status, force: m.ForceLedgerResponse(status, force.ledger_id),
    m.GetBookieInfoRequest: lambda status, _: m.GetBookieInfoResponse(status),
    m.GetListOfEntriesRequest: lambda status, get: m.GetListOfEntriesResponse(status, get.ledger_id),
    m.CutRequest: lambda status, _: m.CutResponse(status),
    m.StartTlsRequest: lambda status, tls: m.HeaderOnlyResponse(status, m.Operation.START_TLS, priority=tls.priority),
    m.AuthRequest: lambda status, auth: m.HeaderOnlyResponse(status, m.Operation.AUTH, priority=auth.priority),
    m.UnsupportedRequest: lambda status, other: m.HeaderOnlyResponse(status, other.operation, priority=other.priority),
}
"""For each request type, builds a response with only a status and the request's ids (spec wire-protocol §3.4)."""


class Call(Generic[R]):
    """A request and its wire protocol, `V2` or `V3`, with helpers that encode a response in the same protocol."""

    __slots__ = ("protocol", "request")

    def __init__(self, request: R, protocol: int) -> None:
        self.request = request
        self.protocol = protocol

    @property
    def version(self) -> int:
        """The version for the response header. A v2 response echoes the request's, which may also be 0 or 1."""
        return V3 if self.protocol == V3 else self.request.version

    @property
    def high_priority(self) -> bool:
        """Whether the request is part of a ledger recovery, and so must not queue behind ordinary reads."""
        return bool(getattr(self.request, "flags", 0) & _PRIORITY_FLAGS)

    @property
    def version_supported(self) -> bool:
        """Whether the version in the request's header is valid for its protocol (spec wire-protocol §2.1, §4)."""
        return self.request.version == V3 if self.protocol == V3 else self.request.version <= V2

    def status_response(self, status: Status) -> bytes:
        """Encode a response without a payload: any error, or the success of WRITE_LAC and FORCE_LEDGER."""
        request: m.Request = self.request
        return self.response(EMPTY_RESPONSES[type(request)](wire_status(status, self.protocol), request))

    def auth_response(self, status: Status, plugin: str, payload: bytes, extensions: int | None = None) -> bytes:
        """Encode a response to AUTH. In v3, the response copies the request's whole header."""
        request: Any = self.request
        response = m.AuthResponse(status, plugin, payload, txn_id=request.txn_id, priority=request.priority)
        response.extensions = extensions
        response.version = request.version if self.protocol == V3 else V2
        return v3.encode_response(response) if self.protocol == V3 else v2.encode_response(response)

    def response(self, response: Response) -> bytes:
        """Copy this request's transaction id and version into `response`, and encode the response."""
        response.txn_id = self.request.txn_id
        response.version = self.version
        return v3.encode_response(response) if self.protocol == V3 else v2.encode_response(response)


def call_of(batch: ReadBatch, row: int = 0) -> Call[m.ReadRequest]:
    """Return one of a batch's plain reads as a request of its own."""
    request = m.ReadRequest(batch.ledger_id, batch.entry_ids[row], txn_id=batch.txn_ids[row], version=batch.version)
    return Call(request, batch.version)


def decode_call(frame: bytes) -> Call[Any]:
    """Decode a frame's body in either protocol. Raises `ProtocolError`."""
    return Call(v2.decode_request(frame), V2) if version_of(frame) == V2 else Call(v3.decode_request(frame), V3)
