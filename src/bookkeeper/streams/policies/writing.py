"""A stream writer's settings for batching, visibility and rolling (spec streams §8.3, §8.4, §15.4)."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum

from ...errors import ConfigurationError
from ..formats.codec import Compression
from ..formats.entry import HEADER_SIZE, LARGEST_ENTRY

LARGEST_BODY = LARGEST_ENTRY - HEADER_SIZE

MAX_PENDING_BYTES = 64 << 20


class Visibility(StrEnum):
    """When acknowledged records become visible to readers.

    An entry becomes visible when a later one is stored. If none follows, the writer adds a control record. These are
    the latest times: a reader that is already tailing usually gets a record as soon as it is acknowledged.
    """

    ACK = "ack"
    """Before the append returns."""
    LINGER = "linger"
    """A control record is sent at most `linger` after the acknowledgement."""
    MANUAL = "manual"
    """After `flush`, a roll or `close`, or when more is appended."""


@dataclass(frozen=True, slots=True)
class WritePolicy:
    """Batching, visibility and rolling of a stream writer. Raises `ConfigurationError` for invalid values."""

    buffer_bytes: int = 16 * 1024
    """An entry is sent once its records exceed this size. 0 sends each record in its own entry."""
    linger: float = 0.001
    """Maximum seconds that a record waits for its entry to fill. It waits only while another entry is in flight."""
    visibility: Visibility = Visibility.LINGER
    """When acknowledged records become visible."""
    compression: Compression = Compression.NONE
    """The compression of each entry."""
    roll_bytes: int | None = 1 << 30
    """Roll a segment at this size, or up to 1/64 later under load; None disables the limit."""
    roll_age: float | None = 7200.0
    """Roll a segment this many seconds after its first record, even if the writer is idle; None disables the limit."""
    roll_records: int | None = None
    """Roll a segment after the batch that reaches this record count; None disables the limit."""
    pending_bytes: int = MAX_PENDING_BYTES
    """The bound on unacknowledged bytes. Beyond it `append_nowait` raises and other appends wait."""

    def __post_init__(self) -> None:
        if not 0 <= self.buffer_bytes <= LARGEST_BODY:
            raise ConfigurationError(f"buffer_bytes {self.buffer_bytes} is invalid: expected 0 to {LARGEST_BODY}")
        if not 0 <= self.linger < 3600:
            raise ConfigurationError(f"linger {self.linger} is invalid: expected 0 to 3600 seconds")
        if self.roll_age is not None and math.isnan(self.roll_age):
            raise ConfigurationError("roll_age nan is invalid: expected seconds or None")
        if self.pending_bytes < 1:
            raise ConfigurationError(f"pending_bytes {self.pending_bytes} is invalid: expected 1 or more")

    def is_roll_due(self, *, size: int, records: int, age: float) -> bool:
        """Return whether a segment of this size, record count and age in seconds should be rolled."""
        return records > 0 and (
            (self.roll_bytes is not None and size >= self.roll_bytes)
            or (self.roll_records is not None and records >= self.roll_records)
            or (self.roll_age is not None and age >= self.roll_age)
        )
