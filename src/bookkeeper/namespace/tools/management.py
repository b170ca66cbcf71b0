"""The steps of the `bookkeeper stream` commands that `Namespace` does not offer to applications.

A command that asks for confirmation reads the stream's `identity` first and passes it back, so that the answer is never
applied to a later stream of the same name.
"""

from __future__ import annotations

import logging
import shlex
from collections import defaultdict
from collections.abc import Sequence

from ...errors import IncorrectParameterError, NotFoundError, NotOwnerError
from ...runtime.concurrency import gather_bounded
from ...streams.catalog.offloads import Offloaded
from ...streams.compaction.compactor import Compacted
from ...streams.dlsn import DLSN, position_text
from ...streams.reading.queries import count_records
from ...streams.reading.starts import EARLIEST
from ...streams.retention.choice import OffloadedFiles
from ...streams.retention.truncation import Retained
from ...streams.stream import Stream
from ...topics.offloaded_files import offloaded_partitions
from ...topics.topic import Topic
from ...topics.topic_admin import topic_not_found
from ..namespace import Namespace

log = logging.getLogger(__name__)

CONCURRENT_PARTITIONS = 16


class StreamManager:
    """Acts on the stream that has a given name."""

    def __init__(self, namespace: Namespace, name: str) -> None:
        self._namespace = namespace
        self._context = namespace.context
        self._name = name

    async def list(self, *, recursive: bool) -> tuple[Sequence[str], Sequence[str]]:
        """Return the streams below this name, and the names that have unlisted streams below them."""
        names = [name async for name in self._namespace.list(self._name, recursive=recursive)]
        complete = recursive or self._context.federation is not None
        return names, [] if complete else await self._context.logs.parents(self._name, names)

    async def identity(self) -> int:
        return (await Stream.load(self._context, self._name)).records.incarnation

    async def truncation_risk(self, before: DLSN) -> str | None:
        return await (await Stream.load(self._context, self._name)).truncation_risk(before)

    async def truncate(self, identity: int, before: DLSN, delete: bool) -> Retained:
        return await (await Stream.load(self._context, self._name, identity)).truncate(before, delete=delete)

    async def check_deletion(self, files: OffloadedFiles | None) -> tuple[int, OffloadedFiles | None]:
        """Return the stream's identity, and what becomes of its offloaded files if it has any."""
        stream = await Stream.load(self._context, self._name)
        choice = await stream.files.check_deletion(files)
        return stream.records.incarnation, choice if stream.offloads.was_listed else None

    async def delete(self, identity: int | None, files: OffloadedFiles | None, *, ignore_topic: bool = False) -> None:
        await self._namespace._delete(self._name, identity, 30.0, ignore_topic, files)

    async def hidden_files(self) -> Sequence[Offloaded]:
        """Return the offloaded copies that are truncated, but whose files have not been deleted, oldest first."""
        stream = await Stream.load(self._context, self._name)
        return [copy async for copy in stream.offloads.hidden(stream.records.incarnation)][::-1]

    async def compact(self) -> Compacted:
        """Compact however little has changed. Raises `IncorrectParameterError` without a compaction policy."""
        stream = await Stream.load(self._context, self._name)
        if (await stream.settings.own_policy()).compaction is None:
            command = f"bookkeeper stream policy {shlex.quote(self._name)} --compact"
            raise IncorrectParameterError(f"stream {self._name} has no compaction policy; set one with `{command}`")
        return await stream.apply_compaction(force=True)

    async def subscribers(self, *, delete: str | None, lag: bool) -> tuple[dict[str, DLSN | None], dict[str, int]]:
        """Optionally delete one subscriber, and return the others' positions and, with `lag`, their lags."""
        await Stream.load(self._context, self._name)
        subscriptions = self._namespace.subscriptions(self._name)
        known = await subscriptions.list()
        if delete is not None:
            if delete not in known:
                raise NotFoundError(f"stream {self._name} has no subscriber {delete}")
            await subscriptions.delete(delete)
            where = "the beginning" if (position := known.pop(delete)) is None else position_text(position)
            text = "subscriber %s was at %s; retention no longer keeps its unread records of %s"
            log.warning(text, delete, where, self._name)
        if not (lag and known):
            return known, {}
        history = (await self._namespace._for_query(self._name, recover=True)).history
        return known, {who: await count_records(history, start or EARLIEST, None) for who, start in known.items()}


async def check_topic_deletion(
    namespace: Namespace, name: str, files: OffloadedFiles | None
) -> tuple[Topic, OffloadedFiles | None]:
    """Return a topic with its id, and what its deletion does with its offloaded files if it has any."""
    topic = await namespace.topics.identify(name)
    choices = {await each.files.check_deletion(files) for each in await offloaded_partitions(namespace.context, topic)}
    return topic, OffloadedFiles.DELETE if OffloadedFiles.DELETE in choices else next(iter(choices), None)


async def topic_subscribers(namespace: Namespace, name: str, *, delete: str | None = None) -> dict[str, list[int]]:
    """Optionally delete one subscriber from all partitions of a topic, and return the partitions of the others.

    Raises `TopicNotFoundError`, `NotFoundError`, and `NotOwnerError` if that subscriber has an open reader.
    """
    if (topic := await namespace.topics.get(name)) is None:
        raise topic_not_found(namespace, name)
    found, context = defaultdict(list), namespace.context
    listed = await gather_bounded(
        lambda each: namespace.subscriptions(each).list(), topic.streams, CONCURRENT_PARTITIONS
    )
    for partition, subscribers in enumerate(listed):
        for subscriber in subscribers:
            found[subscriber].append(partition)
    if delete is not None:
        if not (streams := [*map(topic.stream, found.pop(delete, ()))]):
            raise NotFoundError(f"topic {name} has no subscriber {delete}; see `bookkeeper topic subscribers {name}`")
        for stream in streams:  # first, so that a running subscriber keeps all its partitions
            if await context.new_lock(context.logs.paths(stream).subscriber_lock(delete)).owner() is not None:
                raise NotOwnerError(f"subscriber {delete} of {stream} has an open reader; stop it first")
        for stream in streams:
            await StreamManager(namespace, stream).subscribers(delete=delete, lag=False)
    return dict(sorted(found.items()))
