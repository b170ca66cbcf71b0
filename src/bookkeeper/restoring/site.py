"""The further steps of rolling forward in a site that has started from the bucket (spec sites §6).

Clients may have seen what the earlier site did after the cut. These steps keep them from building on that.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ..errors import StreamError, StreamNotFoundError
from ..metadata.tree import Node
from ..runtime.concurrency import AT_ONCE, gather_bounded
from ..streams.catalog.sinks import sink_names, sink_path, update_marker
from ..streams.catalog.streams import note_recovered
from ..streams.formats.sink_marker import Marker, decode_marker
from ..streams.operations import Streams
from ..streams.reading.history import END
from ..streams.stream import Stream
from ..topics.catalog import CONCURRENT_STREAMS, Topics
from ..topics.lists import SharedList
from ..topics.topic import OFFSETS_TOPIC
from .access_copy import AccessCopy
from .report import Notes, StreamEnd


async def adopt_copied_list(stored: SharedList[Any], copy: AccessCopy) -> bool:
    """Replace a list by the bucket's copy, which is newer than the cut. Return False if the copy lacks the list."""
    copied = copy.lists.get(stored.path)
    if copied is None:
        return False
    wanted = stored.decode(*copied.stored())

    async def change(_: Any) -> Any:
        return wanted

    await stored.update(change)
    return True


async def retire_producers(namespace: Streams) -> None:
    """Make each coordinator abort its open transactions and fence all producers, before it serves a request."""
    logs = (await Topics(namespace).stored()).get(OFFSETS_TOPIC)
    for name in logs.streams if logs else ():
        with suppress(StreamNotFoundError):  # it was never written
            await note_recovered(namespace.context.tree, namespace.context.logs.paths(name))


async def note_sinks(namespace: Streams, notes: Notes) -> None:
    """Make each sink refuse a batch that does not follow its last one in the cut."""
    tree = namespace.context.tree

    async def note(sink: str) -> None:
        path = sink_path(namespace.path, sink)

        def as_cut(node: Node | None) -> Marker | None:
            return replace(decode_marker(node.data, path), is_last_in_cut=True) if node and node.data else None

        with notes.unless_damaged(f"sink {sink} in {namespace.path}"):
            await update_marker(tree, path, as_cut)

    await gather_bounded(note, await sink_names(tree, namespace.path), AT_ONCE)


async def find_ends(namespace: Streams, names: Iterable[str]) -> list[StreamEnd]:
    """Return where these streams end, except the coordinators' logs. All their segments must be completed."""
    topics: Mapping[str, str] = {}
    with suppress(StreamError):
        topics = {name: topic.name for topic in (await Topics(namespace).stored()).values() for name in topic.streams}

    async def end_of(name: str) -> StreamEnd | None:
        with suppress(StreamError):  # the report names such a stream already
            segments = await (await Stream.load(namespace.context, name)).history.near(END)
            offset = segments[-1].sequence_id + segments[-1].records if segments else 0
            return StreamEnd(namespace.path, name, topics.get(name), offset)
        return None

    wanted = sorted(name for name in set(names) if topics.get(name) != OFFSETS_TOPIC)
    return [*filter(None, await gather_bounded(end_of, wanted, CONCURRENT_STREAMS))]
