"""Reaches a stream's segments below the public API."""

from bookkeeper.streams.stream import Stream


async def segment_store(namespace, name):
    """Return a caching view of a stream's segments, which notices the changes of other clients."""
    store = (await Stream.load(namespace.context, name)).segments
    store.rereads_counters = True
    return store


async def release_offloaded(namespace, name, segments):
    """Delete the ledgers of a stream's oldest segments, as the offload job does. Return the deleted segments."""
    stream = await Stream.load(namespace.context, name)
    return await stream.release_offloaded(segments)
