"""Decides whether a batch of an idempotent producer is new, a retry or out of order (spec broker §4). No I/O."""

from __future__ import annotations

from ...streams.formats.producers import SEQUENCES, ProducerState
from ..errors import Code, KafkaError


class ProducerTable(ProducerState):
    """A partition's producer state, with Kafka's rules for sequence numbers."""

    def stored_records(
        self, producer_id: int, epoch: int, sequence: int, size: int, is_oldest: bool = False
    ) -> tuple[int, int]:
        """Detect a retried batch: return how many of its records are already stored, and their base offset or -1.

        Raises `KafkaError` if the producer's epoch is outdated or the batch is out of sequence. A forgotten
        producer continues only with a batch that `is_oldest` (see `retries`).
        """
        producer = self._producers.get(producer_id)
        if producer is None and producer_id <= self._forgotten:
            if sequence and not is_oldest:
                message = f"the partition has no state for producer {producer_id}, and accepts the retry of this batch"
                raise KafkaError(Code.NOT_LEADER_OR_FOLLOWER, message)
            return 0, -1
        if producer is not None and epoch < producer.epoch:
            raise KafkaError(Code.INVALID_PRODUCER_EPOCH, f"producer {producer_id} has epoch {producer.epoch}")
        expected = 0
        if producer is not None and epoch == producer.epoch:
            last = producer.batches[-1]
            expected = (last.sequence + last.stored) % SEQUENCES
            if sequence != expected:
                for batch in reversed(producer.batches):
                    if (batch.sequence, batch.size) == (sequence, size) and (batch is last or batch.stored == size):
                        return batch.stored, batch.offset
                if size <= (expected - sequence) % SEQUENCES <= producer.known:
                    raise KafkaError(Code.DUPLICATE_SEQUENCE_NUMBER, "the batch is already stored")
        if sequence != expected:
            message = f"producer {producer_id} sent sequence number {sequence} instead of {expected}"
            raise KafkaError(Code.OUT_OF_ORDER_SEQUENCE_NUMBER, message)
        return 0, -1

    def append_time(self, producer_id: int, sequence: int) -> int:
        """Return the time that the records of a stored batch were given, or -1 if there is none or it is unknown."""
        batches = reversed(self._producers[producer_id].batches)
        return next(batch.append_time for batch in batches if batch.sequence == sequence)
