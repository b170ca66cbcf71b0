"""Recognises the oldest batch that an idempotent producer has outstanding (spec broker §4). No I/O.

Two decisions are safe only for that batch:

- Accepting any sequence number from a forgotten producer. librdkafka takes the success of a later batch as proof that
  the earlier ones are stored.
- Reporting a gap after a failure. On OUT_OF_ORDER_SEQUENCE_NUMBER for a later batch, librdkafka starts a new epoch and
  renumbers the unacknowledged batches of all partitions, so those that were stored are stored again.

After a retriable error, a client resends from its oldest unacknowledged batch. So a batch is the oldest if its sequence
number goes back. Any other gets a retriable error. Dropping this state costs a retry, and never accepts a batch.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from ...streams.formats.producers import SEQUENCES
from ..errors import Code, KafkaError

RETRIABLE = {
    Code.CORRUPT_MESSAGE, Code.UNKNOWN_TOPIC_OR_PARTITION, Code.LEADER_NOT_AVAILABLE, Code.NOT_LEADER_OR_FOLLOWER,
    Code.REQUEST_TIMED_OUT, Code.NOT_ENOUGH_REPLICAS, Code.KAFKA_STORAGE_ERROR,
}  # fmt: skip

MAX_FAILURES = 100_000
MAX_TOPIC_LENGTH = 249


class Attempt(NamedTuple):
    """One transmission of a batch."""

    key: tuple[str, int, int, int]
    """The topic, the partition, and the producer's id and epoch."""
    sequence: int
    connected_at: float
    """When its connection was opened, which identifies that connection."""
    is_oldest: bool
    """Whether the producer is known to have no earlier batch outstanding."""


@dataclass(slots=True)
class _Failure:
    code: Code
    latest: Attempt
    """The last one to arrive."""
    arrived_at: float


class ExpectedRetries:
    """The idempotent producers that have had a retriable failure on a partition, least recent first."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._failures: dict[tuple[str, int, int, int], _Failure] = {}

    def arrived(self, key: tuple[str, int, int, int], sequence: int, connected_at: float) -> Attempt:
        """Record the arrival of a batch. Call this in the order of the connection."""
        if not self._failures or (failure := self._failures.get(key)) is None:
            return tuple.__new__(Attempt, (key, sequence, connected_at, False))
        # The requests of an abandoned connection may arrive between those of the current one.
        follows = connected_at == failure.latest.connected_at or connected_at > failure.arrived_at
        goes_back = (failure.latest.sequence - sequence) % SEQUENCES < SEQUENCES // 2
        failure.latest, failure.arrived_at = Attempt(key, sequence, connected_at, follows and goes_back), self._now()
        return failure.latest

    def failed(self, attempt: Attempt, error: KafkaError) -> KafkaError:
        """Record the failure of a batch, and return the error to send."""
        topic, _, producer_id, _ = key = attempt.key
        if error.error_code in RETRIABLE and producer_id >= 0 and len(topic) <= MAX_TOPIC_LENGTH:
            earlier = self._failures.pop(key, None)
            self._failures[key] = earlier or _Failure(error.error_code, attempt, self._now())
            self._failures[key].code = error.error_code
            if len(self._failures) > MAX_FAILURES:
                del self._failures[next(iter(self._failures))]
        elif error.error_code is Code.OUT_OF_ORDER_SEQUENCE_NUMBER and key in self._failures and not attempt.is_oldest:
            return KafkaError(self._failures[key].code, "an earlier batch of this producer has failed")
        return error

    def stored(self, attempt: Attempt) -> None:
        """Forget a failure once the producer's latest batch is stored."""
        if self._failures and (failure := self._failures.get(attempt.key)) is not None and failure.latest is attempt:
            del self._failures[attempt.key]
