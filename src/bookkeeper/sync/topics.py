"""The blocking wrappers of a namespace's topics and their producers."""

from __future__ import annotations

from collections.abc import Coroutine, Iterable
from typing import Any, TypeVar

from .. import KeyedRecord, Produced
from .. import TopicProducer as AsyncTopicProducer
from ..client.arguments import Payload
from ..errors import BookKeeperError
from ..topics.producer import fields_of
from .blocking import ClosedAtExit
from .kafka import TopicAdmin as TopicAdminCalls
from .kafka import TopicProducerCalls
from .operations import Start

T = TypeVar("T")


class TopicProducer(ClosedAtExit, TopicProducerCalls):
    """The blocking equivalent of `bookkeeper.TopicProducer`. Threads may share it. Each call also accepts `timeout`."""

    _target: AsyncTopicProducer

    def _call(self, work: Coroutine[Any, Any, T], timeout: float | None) -> T:
        try:
            return super()._call(work, timeout)
        except TimeoutError as error:
            if isinstance(error, BookKeeperError):
                raise
            raise TimeoutError(f"timed out after {timeout} s: the records may still be stored") from None

    def send_batch(
        self, records: Iterable[KeyedRecord | Payload], *, partition: int | None = None, timeout: float | None = None
    ) -> list[Produced]:
        """Write records or plain values, wait until all are acknowledged, and return where each is stored."""
        copied = fields_of(records)  # a generator must not block the event loop
        return self._call(self._target._send(copied, partition), timeout)

    def close(self, *, timeout: float | None = None) -> None:
        """Finish the calls in progress, make all records visible, and release the partitions."""
        self._call_started(self._target.close(), timeout)


class TopicAdmin(TopicAdminCalls):
    """The blocking equivalent of `bookkeeper.TopicAdmin`. Each call also accepts `timeout`."""

    def _open_producer(self, start: Start[AsyncTopicProducer], timeout: float | None) -> TopicProducer:
        return TopicProducer(self._run(start, timeout), self._thread)
