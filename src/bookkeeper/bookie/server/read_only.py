"""Decides which requests a profile with the role `read` may send. A ledger's key gives it no further rights. No I/O."""

from __future__ import annotations

from ...protocol import messages as m
from ...protocol import push

_RECOVERY_FLAGS = int(m.Flags.DO_FENCING | m.Flags.RECOVERY_ADD)

_HARMLESS = (
    m.ReadLacRequest,
    m.GetBookieInfoRequest,
    m.GetListOfEntriesRequest,
    m.AuthRequest,
    m.StartTlsRequest,
    m.UnsupportedRequest,
    push.Subscribe,
    push.Credit,
    push.Unsubscribe,
)


def only_reads(request: object) -> bool:
    """Return whether a request changes nothing that another client can see. A new kind counts as a change."""
    if isinstance(request, m.ReadRequest | m.BatchReadRequest):
        return not request.flags & _RECOVERY_FLAGS
    return isinstance(request, _HARMLESS)
