"""Keeps a retriable failure from making a producer start a new epoch (spec broker §4). No I/O.

The batches in flight behind a failed one are out of sequence. On OUT_OF_ORDER_SEQUENCE_NUMBER, librdkafka starts a new
epoch and renumbers all its unacknowledged batches, so those that were stored are stored again. The batches behind a
failed one therefore get its error, and the producer retries them all unchanged.
"""

from __future__ import annotations

from dataclasses import dataclass

from .errors import Code, KafkaError
from .producers import REMEMBERED_BATCHES

RETRIABLE = {Code.NOT_LEADER_OR_FOLLOWER, Code.REQUEST_TIMED_OUT, Code.NOT_ENOUGH_REPLICAS}

MAX_FAILURES = 20_000
MAX_TOPIC_LENGTH = 249


@dataclass(slots=True)
class _Failure:
    sequence: int
    code: Code
    followers: int = REMEMBERED_BATCHES - 1
    """How many more batches can be in flight behind it. A gap that outlasts them is real."""


class ExpectedRetries:
    """The latest retriable failure of each idempotent producer on each partition, oldest first."""

    def __init__(self) -> None:
        self._failures: dict[tuple[str, int, int], _Failure] = {}

    def failed(self, topic: str, partition: int, producer_id: int, sequence: int, error: KafkaError) -> KafkaError:
        """Record the failure of a batch, and return the error to send."""
        key = topic, partition, producer_id
        if error.error_code in RETRIABLE and producer_id >= 0 and len(topic) <= MAX_TOPIC_LENGTH:
            self._failures.pop(key, None)
            self._failures[key] = _Failure(sequence, error.error_code)
            if len(self._failures) > MAX_FAILURES:
                del self._failures[next(iter(self._failures))]
        elif error.error_code is Code.OUT_OF_ORDER_SEQUENCE_NUMBER and (earlier := self._failures.get(key)):
            if sequence != earlier.sequence and earlier.followers:
                earlier.followers -= 1
                return KafkaError(earlier.code, f"the earlier batch with sequence number {earlier.sequence} failed")
            del self._failures[key]
        return error

    def stored(self, topic: str, partition: int, producer_id: int, sequence: int) -> None:
        """Forget a failure once its batch is stored."""
        key = topic, partition, producer_id
        if (earlier := self._failures.get(key)) is not None and earlier.sequence == sequence:
            del self._failures[key]
