"""A round of maintenance examines many streams at once, but rewrites one at a time."""

import asyncio

from bookkeeper import Codec, CompactionPolicy, StreamPolicy
from bookkeeper.streams.stream import Stream

from .test_subscribers import bk as bk
from .test_subscribers import namespace as namespace


async def test_only_compacted_streams_take_turns(namespace, monkeypatch):
    for number in range(5):
        await namespace.create(f"plain-{number}")
        await namespace.create(f"compacted-{number}")
        await namespace.set_policy(StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy()), f"compacted-{number}")
    running, most = {"plain": 0, "compacted": 0}, {"plain": 0, "compacted": 0}
    all_plain_run = asyncio.Event()
    apply_compaction = Stream.apply_compaction

    async def counted(stream, **options):
        kind = stream.name.partition("-")[0]
        running[kind] += 1
        most[kind] = max(most[kind], running[kind])
        if running["plain"] == 5:
            all_plain_run.set()
        try:
            await all_plain_run.wait()
            return await apply_compaction(stream, **options)
        finally:
            running[kind] -= 1

    monkeypatch.setattr(Stream, "apply_compaction", counted)
    assert not (await namespace.maintain()).failed
    assert most == {"plain": 5, "compacted": 1}
