"""Merging of segments on our side only, which no Kafka client may notice."""

import random
from contextlib import asynccontextmanager

import bookkeeper

from .steps import Step

EAGER = bookkeeper.MergingPolicy(min_segments=2)
MERGE = Step("merge", 0, {}, "merge")


@asynccontextmanager
async def opened_namespace(uri):
    async with bookkeeper.connect(uri) as client:
        one_copy = bookkeeper.Replication(1, 1, 1)
        async with bookkeeper.open_namespace("/streams", client=client, replication=one_copy) as namespace:
            yield namespace


async def merge_eagerly(namespace):
    """Let all streams of the namespace merge as soon as two segments can."""
    await namespace.set_policy(bookkeeper.StreamPolicy(merging=EAGER))


def with_merges(seed, steps):
    """In every other sequence, end the segment and merge after most writes."""
    rng = random.Random(seed)
    for step in steps:
        yield step
        if seed % 2 and step.api == "Produce" and rng.random() < 0.8:
            yield MERGE
