"""Stores the receipts of changes to topics (spec streams §5.8).

The topic list commits a change, and whoever finishes it stores its receipt first. So no crash leaves one without.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace

from ...errors import StreamError
from ...metadata.walking import gather_bounded
from ..context import NamespaceContext
from ..formats.label import Action, Decision, StreamLabel
from ..stream import Stream
from .topic import OFFSETS_TOPIC, Topic, adopted_id

STREAMS_AT_ONCE = 32
REMEMBERED_DELETIONS = 1000


async def describe_stream(context: NamespaceContext, name: str) -> StreamLabel | None:
    """Return None for a stream that is deleted or damaged."""
    try:
        return await (await Stream.load(context, name)).describe()
    except StreamError:
        return None


class TopicReceipts:
    """`check_intent` raises unless the list still has that topic, which proves whose streams were read."""

    def __init__(self, context: NamespaceContext, check_intent: Callable[[Topic], Awaitable[None]]) -> None:
        self._context = context
        self._check_intent = check_intent
        self._deleted: deque[str] = deque(maxlen=REMEMBERED_DELETIONS)  # a blocked deletion is attempted many times

    async def changed(self, topic: Topic) -> None:
        """Call this once the partitions' settings describe the topic."""
        if topic.name != OFFSETS_TOPIC and (first := await describe_stream(self._context, topic.stream(0))):
            await self._context.decisions.store(Decision(Action.TOPIC, [first]))

    async def deleting(self, topic: Topic) -> None:
        """Call this before any partition is deleted."""

        async def identify(partition: int) -> StreamLabel | None:
            if (found := await describe_stream(self._context, topic.stream(partition))) is None:
                return None
            mark = (found.topic_mark or "").encode("latin-1")
            is_successor = topic.adopted and not partition and adopted_id(topic.name, mark) != topic.id
            return None if is_successor else replace(found, settings={}, stamp=None)

        if topic.id not in self._deleted:
            streams = await gather_bounded(identify, range(len(topic.leaders)), STREAMS_AT_ONCE)
            await self._check_intent(topic)
            decision = Decision(Action.DELETION, [*filter(None, streams)], topic=(topic.name, topic.id))
            if await self._context.decisions.store(decision):
                self._deleted.append(topic.id)
