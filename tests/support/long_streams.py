"""Streams with many segments, made in the metadata store only."""

from bookkeeper.streams.publishing.drafts import SegmentDraft, place


async def add_segments(namespace, name, count, *, at_once=2000):
    """Append completed segments of one record each, whose ledgers do not exist."""
    for first in range(0, count, at_once):
        store = await namespace.segment_store(name)
        drafts = [SegmentDraft(10**9 + n, 1, 0, 0) for n in range(first, min(first + at_once, count))]
        await namespace._tree.commit(await store.attach(place(await store.load(), drafts, 1)))
