"""The limits and the framing of a batch read response, wherever its entries come from (spec wire-protocol §2.6)."""

from __future__ import annotations

from ...config import ServerConfiguration
from ...protocol import messages as m
from .call import Call

SIZE_BYTES = 4

_HEADER_BYTES = 36
"""The size of a batch read response without entries."""
_UNLIMITED = 2**31 - 1


def batch_limits(request: m.BatchReadRequest, config: ServerConfiguration) -> tuple[int, int]:
    """Return the most entries, and the most bytes of framed entries, that the response may have."""
    max_count = request.max_count if request.max_count > 0 else _UNLIMITED
    return max_count, max(0, min(request.max_size, config.maxBatchReadSize) - _HEADER_BYTES)


def batch_response(call: Call[m.BatchReadRequest], body_size: int, *, striped: bool) -> bytes:
    """Encode the beginning of a successful response, which `body_size` bytes of framed entries must follow."""
    request = call.request
    response = m.BatchReadResponse(m.Status.EOK, request.ledger_id, request.entry_id, request.request_id)
    response.striped = striped
    head = call.response(response)[SIZE_BYTES:]
    return (len(head) + body_size).to_bytes(SIZE_BYTES, "big") + head
