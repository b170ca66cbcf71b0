"""What clients and bookies say to each other, independent of how it is written.

The codecs (`v2`, `v3`) turn bytes into these values and back. One class per message; the data path uses `batches`
instead. Everything a version cannot say is left at its default.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum, IntFlag
from typing import Final

from .stripe import Stripe


class Status(IntEnum):
    """Outcome of a request; the numbers are v3's (spec wire-protocol §5.1)."""

    EOK = 0
    ENOLEDGER = 402
    ENOENTRY = 403
    EBADREQ = 404
    EIO = 501
    EUA = 502
    EBADVERSION = 503
    EFENCED = 504
    EREADONLY = 505
    ETOOMANYREQUESTS = 506
    EUNKNOWNLEDGERSTATE = 507


class Operation(IntEnum):
    """Kinds of requests; the numbers are v3's `OperationType`."""

    READ_ENTRY = 1
    ADD_ENTRY = 2
    RANGE_READ_ENTRY = 3
    RANGE_ADD_ENTRY = 4
    AUTH = 5
    WRITE_LAC = 6
    READ_LAC = 7
    GET_BOOKIE_INFO = 8
    START_TLS = 9
    FORCE_LEDGER = 10
    GET_LIST_OF_ENTRIES_OF_LEDGER = 11
    BATCH_READ_ENTRY = 12
    CUT = 1000


class Flags(IntFlag):
    """Request flags; the numbers are v2's. v3 writes them as `flag` fields and as priority."""

    NONE = 0
    DO_FENCING = 1
    RECOVERY_ADD = 2
    HIGH_PRIORITY = 4
    ENTRY_PIGGYBACK = 0x10000
    """v3 only; outside the 16 flag bits of a v2 packet."""


V2: Final = 2
V3: Final = 3

HIGH_PRIORITY: Final = 100
"""The v3 priority that Java clients send; a bookie tests `> 0` only."""


@dataclass(slots=True, kw_only=True)
class Message:
    """What every message carries besides its own fields."""

    txn_id: int = 0
    """v3: pairs an answer with its request. 0 in v2."""
    version: int = V2


@dataclass(slots=True, kw_only=True)
class Urgency(Message):
    """A message that may say how urgent it is."""

    priority: int = 0
    """v3; see `HIGH_PRIORITY`."""


@dataclass(slots=True)
class Answer(Message):
    """What every response carries besides its own fields."""

    status: int


@dataclass(slots=True)
class V3Answer(Answer):
    """A response that only v3 has."""

    version: int = field(default=V3, kw_only=True)


@dataclass(slots=True, kw_only=True)
class V3Request(Urgency):
    """A request that only v3 has."""

    version: int = V3


@dataclass(slots=True)
class AddRequest(Urgency):
    """Store one packaged entry. `entry` is what is stored: ids, LAC, length, digest, payload (§6.1).

    `ledger_id` and `entry_id` are the request's; in v2 they are read from the entry itself.
    """

    ledger_id: int
    entry_id: int
    entry: bytes
    master_key: bytes = field(repr=False)
    flags: int = 0
    write_flags: int = 0


@dataclass(slots=True)
class ReadRequest(Urgency):
    """Read one entry, the last entry (-1), fence, or long-poll (`previous_lac` given)."""

    ledger_id: int
    entry_id: int
    flags: int = 0
    master_key: bytes | None = field(default=None, repr=False)
    previous_lac: int | None = None
    timeout_ms: int | None = None
    await_ledger: int | None = None
    """1 lets a long poll wait for a ledger that the bookie does not have yet. Java ignores it."""


@dataclass(slots=True)
class BatchReadRequest(Message):
    """Read consecutive entries (v2 only). `max_count` <= 0: no limit."""

    ledger_id: int
    entry_id: int
    request_id: int
    max_count: int
    max_size: int
    flags: int = 0
    master_key: bytes | None = field(default=None, repr=False)
    stripe: Stripe | None = None
    """Read only these ids, which include `entry_id`. A bookie without this extension returns just the first entry."""


@dataclass(slots=True)
class AuthRequest(Urgency):
    plugin: str
    payload: bytes = field(repr=False)
    extensions: int | None = field(default=None, kw_only=True)
    """v3, and not in Java: the mask of the protocol extensions that the client offers."""


@dataclass(slots=True)
class StartTlsRequest(V3Request):
    """No fields of its own."""


@dataclass(slots=True)
class WriteLacRequest(V3Request):
    ledger_id: int
    lac: int
    master_key: bytes = field(repr=False)
    body: bytes


@dataclass(slots=True)
class ReadLacRequest(V3Request):
    ledger_id: int


@dataclass(slots=True)
class ForceLedgerRequest(V3Request):
    ledger_id: int


TOTAL_CAPACITY = 1
FREE_SPACE = 2
HEADROOM = 1 << 28
FULLEST_DISK = 1 << 29
WALL_CLOCK = 1 << 30


@dataclass(slots=True)
class GetBookieInfoRequest(V3Request):
    """`requested` is a mask of `TOTAL_CAPACITY`, `FREE_SPACE`, `FULLEST_DISK` and `WALL_CLOCK`, or just `HEADROOM`."""

    requested: int


@dataclass(slots=True)
class GetListOfEntriesRequest(V3Request):
    ledger_id: int
    partial: int | None = None
    """Not in Java. If 1, a ledger in limbo is listed too, although the bookie may have lost other entries of it."""


@dataclass(slots=True)
class CutRequest(V3Request):
    """Not in Java. One of the two steps of a cut (spec sites §2): with `hold_ms` a hold, and with 0 its release."""

    number: int
    """Pairs a release with its hold."""
    hold_ms: int


@dataclass(slots=True)
class UnsupportedRequest(V3Request):
    """A legal v3 request that lacks its operation's message, or whose operation has none: answered EBADREQ."""

    operation: int


Request = (
    AddRequest
    | ReadRequest
    | BatchReadRequest
    | AuthRequest
    | StartTlsRequest
    | WriteLacRequest
    | ReadLacRequest
    | ForceLedgerRequest
    | GetBookieInfoRequest
    | GetListOfEntriesRequest
    | CutRequest
    | UnsupportedRequest
)


@dataclass(slots=True)
class AddResponse(Answer):
    ledger_id: int
    entry_id: int


@dataclass(slots=True)
class ReadResponse(Answer):
    """`entry_id` echoes the request (-1 stays -1), except for a long poll that delivers an entry."""

    ledger_id: int
    entry_id: int
    entry: bytes | None = None
    max_lac: int | None = None
    lac_update_timestamp: int | None = None


Packed = bytes | memoryview
"""A run of entries. What was received is a view of its frame, so that megabytes need not be copied."""


@dataclass(slots=True)
class BatchReadResponse(Answer):
    """`body` holds, for each entry, its size (int32) and the packaged entry: as on disk in an entry log."""

    ledger_id: int
    entry_id: int
    request_id: int
    body: Packed = b""
    striped: bool = False
    """Whether the bookie applied the request's `stripe`."""


@dataclass(slots=True)
class AuthResponse(Answer):
    plugin: str
    payload: bytes = field(repr=False)
    priority: int = field(default=0, kw_only=True)
    extensions: int | None = field(default=None, kw_only=True)
    """Those of the offered extensions that the connection now uses."""


@dataclass(slots=True)
class StartTlsResponse(V3Answer):
    """No fields of its own."""


@dataclass(slots=True)
class WriteLacResponse(V3Answer):
    ledger_id: int


@dataclass(slots=True)
class ReadLacResponse(V3Answer):
    ledger_id: int
    lac_body: bytes | None = None
    last_entry: bytes | None = None


@dataclass(slots=True)
class ForceLedgerResponse(V3Answer):
    ledger_id: int


@dataclass(slots=True)
class GetBookieInfoResponse(V3Answer):
    total_disk_capacity: int | None = None
    free_disk_space: int | None = None
    wall_clock_ms: int | None = None
    """Not sent by Java or by earlier releases."""


@dataclass(slots=True)
class GetListOfEntriesResponse(V3Answer):
    """`availability` is the encoding of spec wire-protocol §9 (see `availability`)."""

    ledger_id: int
    availability: bytes | None = None


@dataclass(slots=True)
class CutResponse(V3Answer):
    """Only the response to a release has fields."""

    serial: int | None = None
    """One more than in the bookie's previous response, unless `ends` may omit adds since then."""
    was_held: int | None = None
    """1 if the hold with the request's number was still in effect."""
    ends: bytes | None = None
    """The highest entry of each ledger with adds since the previous release, and before that hold (`cut_ends`)."""


@dataclass(slots=True)
class HeaderOnlyResponse(V3Answer):
    """A v3 response without an operation's message: EUA before authentication, EBADREQ for what is unsupported."""

    operation: int
    priority: int = field(default=0, kw_only=True)


Response = (
    AddResponse
    | ReadResponse
    | BatchReadResponse
    | AuthResponse
    | StartTlsResponse
    | WriteLacResponse
    | ReadLacResponse
    | ForceLedgerResponse
    | GetBookieInfoResponse
    | GetListOfEntriesResponse
    | CutResponse
    | HeaderOnlyResponse
)
