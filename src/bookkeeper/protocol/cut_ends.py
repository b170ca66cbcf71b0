"""The encoding of `CutResponse.ends`: for each ledger its id and an entry id, as big-endian 64-bit numbers."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import starmap
from struct import Struct

from ..errors import ProtocolError

MAX_LEDGERS = 200_000
"""The most ledgers in one response, which then fits the default frame of 5 MiB."""

_END = Struct(">qq")


def encode_ends(ends: Mapping[int, int]) -> bytes:
    return b"".join(starmap(_END.pack, ends.items()))


def decode_ends(data: bytes) -> dict[int, int]:
    """Return the entry ids by ledger. Raises `ProtocolError`."""
    if len(data) % _END.size:
        raise ProtocolError(f"{len(data)} bytes are no list of ledgers' ends")
    return dict(_END.iter_unpack(data))
