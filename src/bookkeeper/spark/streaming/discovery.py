"""Finds the streams that the options of a read select: by name, by pattern or by topic."""

from __future__ import annotations

import asyncio
import difflib
import logging
from contextlib import suppress

from ... import Namespace, StreamSchema
from ...runtime.concurrency import gather_bounded
from ...topics.catalog import Topics
from ...topics.errors import TopicNotFoundError
from ..errors import OptionError
from ..planning import AT_ONCE
from .stream_options import StreamOptions, check_count
from .subscription import topic_partition

log = logging.getLogger(__name__)


async def selected_streams(
    namespace: Namespace, topics: Topics, options: StreamOptions, *, required: bool = False
) -> list[str]:
    """List the streams that read options select. With `required`, a missing topic raises `TopicNotFoundError`."""
    names, wanted = list(options.logs), options.topics
    if wanted is not None:
        found = await topics.find(wanted.names or list(filter(wanted.has_topic, await topics.names())))
        if required and (missing := sorted(set(wanted.names) - {topic.name for topic in found})):
            near = difflib.get_close_matches(missing[0], await topics.names(), 1, cutoff=0.8)
            hint = f" (did you mean {near[0]}?)" if near else ""
            raise TopicNotFoundError(f"there is no topic {missing[0]}{hint}; create it, or set waitForStream=5min")
        names = [stream for topic in found for stream in topic.streams if wanted.has_stream(stream)]
        if required and (absent := (wanted.assigned or frozenset()) - set(map(topic_partition, names))):
            raise OptionError("assign: topic {} has no partition {}".format(*min(absent)))
    elif not names:
        names = [name async for name in namespace.list(recursive=True) if options.reads_stream(name)]
    check_count(names)
    return names


async def wait_until_created(namespace: Namespace, topics: Topics, options: StreamOptions) -> None:
    """Wait up to `waitForStream` for the named streams or topics. The read reports those that are still missing."""
    subscribed = () if options.topics is None else options.topics.names
    with suppress(TimeoutError):
        async with asyncio.timeout(options.wait_for_streams):
            while subscribed and len(await topics.find(subscribed)) < len(subscribed):
                log.info("waiting for the topics %s to be created", ", ".join(subscribed))
                await asyncio.sleep(options.min_poll)
            for name in options.logs:
                while not await namespace.exists(name):
                    log.info("waiting for stream %s to be created", name)
                    await asyncio.sleep(options.min_poll)


async def schemas_of(
    namespace: Namespace, options: StreamOptions, *, unused: bool = False
) -> dict[str, StreamSchema | None]:
    """Return the row schema, or None, of each stream that the read options select. Streams that have no schema and were
    never written to are omitted unless `unused` is set."""
    names = await selected_streams(namespace, Topics(namespace), options)
    used = await gather_bounded(namespace.context.logs.max_segment, names, AT_ONCE)
    schemas = await gather_bounded(namespace.schema, names, AT_ONCE)
    return {name: schema for name, last, schema in zip(names, used, schemas, strict=True) if last or schema or unused}
