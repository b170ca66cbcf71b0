"""A recursive listing has each stream once, in the order of a walk that visits a name before those below it."""

import random

from bookkeeper.streams.catalog import streams

from .test_subscribers import bk as bk
from .test_subscribers import namespace as namespace


async def test_a_recursive_listing_equals_a_walk_of_one_name_at_a_time(namespace, monkeypatch):
    monkeypatch.setattr(streams, "AT_ONCE", 2)
    rng = random.Random(1)
    parts = ["a", "a-b", "a.b", "a0", "b"]
    created = {"/".join(rng.choices(parts, k=rng.randint(1, 4))) for _ in range(30)}
    for name in created:
        await namespace.create(name)

    def walk(prefix):
        for name in (f"{prefix}/{part}".lstrip("/") for part in sorted(parts)):
            yield from {name} & created
            if name.count("/") < 3:
                yield from walk(name)

    for prefix in "", "a":
        assert [name async for name in namespace.list(prefix, recursive=True)] == list(walk(prefix))
