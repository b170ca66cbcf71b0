"""Decides what a topic's deletion does with its offloaded files (spec streams §18.3).

The choice is stored in the partitions' policies, because any process may finish a deletion.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from ..errors import StreamNotFoundError
from ..streams.archive.errors import OffloadedFilesError
from ..streams.catalog.offloads import offloaded_streams
from ..streams.context import NamespaceContext
from ..streams.retention.choice import OffloadedFiles
from ..streams.stream import Stream
from .changes import partitions_of
from .errors import TopicError
from .topic import State, Topic
from .topic_list import TopicList


class OffloadedTopicError(TopicError, OffloadedFilesError):
    """A topic is not deleted, because the user must first decide about its offloaded files."""


async def offloaded_partitions(context: NamespaceContext, topic: Topic) -> list[Stream]:
    """Return the streams of a topic that list offloaded files, even if the topic is being deleted."""
    offloaded = await offloaded_streams(context.tree, context.path)
    found = []
    for partition in partitions_of([topic]):
        if partition.stream in offloaded:
            with suppress(StreamNotFoundError):
                stream = await Stream.load(context, partition.stream)
                if await stream.offloads.numbers():
                    found.append(stream)
    return found


async def check_deletions(context: NamespaceContext, topics: TopicList, wanted: Mapping[str, str | None]) -> None:
    """Raise `OffloadedTopicError` if one of these topics has offloaded files that it can neither keep nor delete.
    `wanted` has their names, and perhaps their ids."""
    offloaded = await offloaded_streams(context.tree, context.path)
    if not any(stream.partition("/")[0] in wanted for stream in offloaded):
        return
    for name, topic in (await topics.read()).items():
        if name in wanted and wanted[name] in (None, topic.id) and topic.state is not State.DELETING:
            for stream in await offloaded_partitions(context, topic):
                try:
                    await stream.files.check_deletion(None)
                except OffloadedFilesError as error:
                    raise OffloadedTopicError(str(error)) from error


async def stored_choice(stream: Stream) -> OffloadedFiles:
    """Return the choice for a partition that is being deleted. If an earlier release began that, the files stay."""
    choice = await stream.files.choice() if await stream.offloads.numbers() else None
    return choice or OffloadedFiles.KEEP
