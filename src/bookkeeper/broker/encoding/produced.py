"""A producer's record batch on its way to the log. Compiled."""

from __future__ import annotations

from typing import Final, final

from ...streams.formats.kafka_header import CODEC_BITS, HEADER_SIZE, read_unchecked_fields
from ...streams.formats.transcode import Summary

_NO_RECORDS: Final = Summary()


@final
class ProducedBatch:
    """Has the fields of the batch's header, or their defaults if it lacks one. `batches.check_batch` validates it, and
    sets the other attributes."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        """The batch as consumers get it, except for its offset and leader epoch."""
        self.records = data
        self.start = HEADER_SIZE
        """`records[start:]` are the uncompressed records."""
        self.size = len(data)
        """The bytes that the batch holds in memory, including its decompressed copy."""
        self.summary = _NO_RECORDS
        self.has_valid_records = False
        """Whether the records are decompressed and validated, and `summary` describes them."""
        self.append_time = -1
        """The timestamp of all records on a topic with `LogAppendTime`, else -1."""
        self.reported_time = -1
        """The append time for the response. For a retry, it is that of the stored records, or -1 if unknown."""
        self.transactional_id: str | None = None
        """Set for a batch in a transaction. It is empty until the request's id is filled in."""
        self.is_oldest = False
        """Whether its producer is known to have no earlier batch outstanding."""

        fields = read_unchecked_fields(data)
        self.attributes = fields.attributes
        self.codec = fields.attributes & CODEC_BITS
        self.last_offset_delta = fields.last_offset_delta
        self.base_time = fields.base_time
        self.max_time = fields.max_time
        self.producer_id = fields.producer_id
        """Negative unless the producer is idempotent."""
        self.producer_epoch = fields.producer_epoch
        self.sequence = fields.sequence
        self.record_count = fields.record_count

    def has_valid_numbers(self) -> bool:
        is_idempotent = self.producer_id >= 0
        if is_idempotent and (self.producer_epoch < 0 or self.sequence < 0):
            return False
        return self.record_count >= 1 and self.last_offset_delta == self.record_count - 1
