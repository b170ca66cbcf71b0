"""Types and constants shared by all layers."""

from __future__ import annotations

import re
from enum import Enum, IntEnum, IntFlag
from ipaddress import ip_address
from typing import NamedTuple, NewType

from .errors import ConfigurationError

INVALID_ENTRY_ID = -1
"""No entry. As a read's entry id it means 'the last entry you have' (`LAST_ADD_CONFIRMED`)."""

LAST_ADD_CONFIRMED = -1

MAX_LEDGER_ID = 2**63 - 1

MASTER_KEY_LENGTH = 20

BookieId = NewType("BookieId", str)
"""A bookie's name: usually `host:port`, else whatever `bookieId` says."""

# `:-_` is a range (0x3A to 0x5F); BookKeeper has accepted it as such from the start.
_BOOKIE_ID = re.compile(r"[a-zA-Z0-9:-_.\-]+")


def parse_bookie_id(text: str) -> BookieId:
    """Check the syntax of a bookie id (spec metadata §7.2).

    Raises `ConfigurationError` if it is not one.
    """
    if not _BOOKIE_ID.fullmatch(text) or text.lower() == "readonly":
        raise ConfigurationError(
            f"{text!r} is not a bookie id: letters, digits and .-:;<=>?@[]^_ are allowed, 'readonly' is not"
        )
    return BookieId(text)


class Quorums(NamedTuple):
    """The replication of a ledger: `ensemble_size >= write_quorum >= ack_quorum >= 1`."""

    ensemble_size: int
    """Bookies that share the ledger."""
    write_quorum: int
    """Bookies that store each entry."""
    ack_quorum: int
    """Bookies that must have stored an entry before it is acknowledged."""

    def __str__(self) -> str:
        return f"{self.ensemble_size}/{self.write_quorum}/{self.ack_quorum}"


class DigestType(Enum):
    """The checksum stored with each entry."""

    CRC32 = "CRC32"
    """Detects corruption. 8 bytes per entry."""
    MAC = "MAC"
    """HMAC-SHA-1: detects corruption, and forgery by anyone without the password. 20 bytes per entry."""
    CRC32C = "CRC32C"
    """Detects corruption, with hardware acceleration. 4 bytes per entry. The default."""
    DUMMY = "DUMMY"
    """No checksum: corruption goes undetected."""


class WriteFlag(IntFlag):
    """How an append is acknowledged."""

    NONE = 0
    """When its ack quorum has the entry on disk."""
    DEFERRED_SYNC = 1
    """Acknowledge before the bookie's journal is synced; `force` makes it durable."""


class LedgerState(IntEnum):
    """The state of a ledger, with the values used in stored metadata."""

    OPEN = 1
    """Its writer may append."""
    IN_RECOVERY = 2
    """Another client is fencing and closing the ledger."""
    CLOSED = 3
    """The entries are final."""


def is_loopback(host: str) -> bool:
    """Whether a host is `localhost` or a loopback address. Other names are not resolved."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
