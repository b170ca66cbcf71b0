"""A producer's record batch on its way to the log. Compiled."""

from __future__ import annotations

from typing import Final, final

from librt.strings import read_i16_be, read_i32_be, read_i64_be

from ...streams.formats.transcode import BATCH_HEADER, Summary

MAGIC: Final = 2
MAGIC_AT: Final = 16
UNCOUNTED: Final = 12
"""The bytes of a batch that its length field omits."""

_NO_RECORDS: Final = Summary()


@final
class ProducedBatch:
    """Has the fields of the batch's header, or their defaults if it lacks one. `batches.check_batch` validates it, and
    sets the other attributes."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        """The batch as consumers get it, except for its offset and leader epoch."""
        self.records, self.start = data, BATCH_HEADER
        """`records[start:]` are the uncompressed records."""
        self.size = len(data)
        """The bytes that the batch holds in memory, including its decompressed copy."""
        self.summary = _NO_RECORDS
        self.append_time = -1
        """The timestamp of all records on a topic with `LogAppendTime`, else -1."""
        self.reported_time = -1
        """The append time for the response. For a retry, it is that of the stored records, or -1 if unknown."""
        self.transactional_id: str | None = None
        """Set for a batch in a transaction. It is empty until the request's id is filled in."""
        self.is_oldest = False
        """Whether its producer is known to have no earlier batch outstanding."""
        is_long = len(data) >= BATCH_HEADER
        self.is_complete = is_long and int(read_i32_be(data, 8)) + UNCOUNTED == len(data)
        """Whether the bytes are exactly one batch."""
        known = is_long and data[MAGIC_AT] == MAGIC
        self.checksum = int(read_i32_be(data, 17)) & 0xFFFFFFFF if known else -1
        self.attributes = int(read_i16_be(data, 21)) if known else 0
        self.codec = self.attributes & 7
        self.last_delta = int(read_i32_be(data, 23)) if known else 0
        self.base_time = int(read_i64_be(data, 27)) if known else 0
        self.max_time = int(read_i64_be(data, 35)) if known else 0
        self.producer_id = int(read_i64_be(data, 43)) if known else -1
        """Negative unless the producer is idempotent."""
        self.producer_epoch = int(read_i16_be(data, 51)) if known else -1
        self.sequence = int(read_i32_be(data, 53)) if known else -1
        self.record_count = int(read_i32_be(data, 57)) if known else 0

    def has_valid_numbers(self) -> bool:
        is_numbered = self.producer_id < 0 or (self.producer_epoch >= 0 and self.sequence >= 0)
        return is_numbered and self.record_count >= 1 and self.last_delta == self.record_count - 1
