"""A backup of a namespace in use succeeds, and restores each stream to a state that it had (spec metadata §12.9)."""

import asyncio
import itertools
from collections import Counter

import pytest

from bookkeeper import CompactionPolicy, PublishKey, open_namespace
from bookkeeper.administration.backup.namespaces import read_namespace, write_namespace
from bookkeeper.metadata.tree import TransactionLimits
from bookkeeper.streams.catalog import paging
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.publishing import publisher
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.configs import compaction_policy
from tests.support.scale import scaled


class Observed:
    """The tree as the backup sees it: `before` runs ahead of each read."""

    def __init__(self, tree, before):
        self._tree, self._before, self.reads = tree, before, Counter()

    async def _call(self, name, path, **options):
        await self._before()
        self.reads[path] += 1
        return await getattr(self._tree, name)(path, **options)

    async def get(self, path, **options):
        return await self._call("get", path, **options)

    async def children(self, path, **options):
        return await self._call("children", path, **options)

    async def get_fresh(self, paths):
        return await self.get_many(paths)

    async def get_many(self, paths):
        return [await self.get(path) for path in paths]


async def write(ns, name, *segments):
    async with ns.open_writer(name, create=True, keyed=True) as writer:
        for keys in segments:
            for key in keys:
                await writer.append(None if key.isupper() else b"v", key=key.lower().encode())
            await writer.roll()


async def keys(ns, name):
    async with ns.open_reader(name, tail=False) as reader:
        return "".join([each.key.decode() if each.value else each.key.decode().upper() async for each in reader])


async def publish(ns, epoch, names="ab"):
    staging, drafts = await ns.stage("sink", epoch), {}
    for name in names:
        async with await staging.open_segment(name) as segment:
            await segment.append_batch([b"%d" % epoch])
            drafts.setdefault(name, []).append(await segment.finish())
    return await ns.publish_segments(drafts, PublishKey("sink", epoch), staging=staging)


class Roll:
    async def prepare(self, ns):
        await write(ns, "a", "a")
        self.writer = await ns.open_writer("a")
        await self.writer.append(b"v", key=b"b")

    async def act(self, ns):
        await self.writer.roll()
        await self.writer.append(b"v", key=b"c")
        await self.writer.close()

    async def check(self, ns):
        await write(ns, "a", "z")
        assert await keys(ns, "a") in ("abz", "abcz")


class Truncate:
    async def prepare(self, ns):
        await write(ns, "a", *"abcd")

    async def act(self, ns):
        await write(ns, "a", "e")
        await ns.truncate("a", DLSN(5, 0, 0))

    async def check(self, ns):
        assert await keys(ns, "a") in ("abcd", "abcde", "e")
        await write(ns, "a", "y", "z")
        await ns.truncate("a", DLSN(1, 0, 0))  # applies the restored mark
        assert await keys(ns, "a") in ("abcdyz", "abcdeyz", "eyz")


class Purge:
    async def prepare(self, ns):
        await write(ns, "a", *"abcde")

    async def act(self, ns):
        await ns.truncate("a", DLSN(5, 0, 0), delete=True)

    async def check(self, ns):
        numbers = [each.number for each in (await ns.info("a")).segments]
        assert numbers == list(range(numbers[0], 6))


class Compact:
    async def prepare(self, ns):
        await write(ns, "a", *"abcd", "A", "z")
        await (await Stream.load(ns.context, "a")).compact(CompactionPolicy(min_dirty_ratio=0))
        await write(ns, "a", "B", "y")

    async def act(self, ns):
        for _ in range(2):
            await asyncio.sleep(0.002)
            await (await Stream.load(ns.context, "a")).compact(CompactionPolicy(min_dirty_ratio=0, delete_retention=0))

    async def check(self, ns):
        assert await keys(ns, "a") in ("bcdAzBy", "cdAzBy", "bcdzBy", "cdzBy", "cdzy")


class Publish:
    names = "ab"

    async def prepare(self, ns):
        for name in "ab":
            await ns.create(name)
        await publish(ns, 0)

    async def act(self, ns):
        await publish(ns, 1, self.names)

    async def check(self, ns):
        await ns.collect_staged(lost_after=0)
        await publish(ns, 1, self.names)
        for name in "ab":
            async with ns.open_reader(name, tail=False) as reader:
                assert [each.payload async for each in reader] == [b"0"] + [b"1"] * self.names.count(name)


class PublishInParts(Publish):
    names = "aabb"


class Rename:
    limits = TransactionLimits()
    segments = "ab"

    async def prepare(self, ns):
        await write(ns, "x/a", *self.segments)
        await write(ns, "m/m", "m")

    async def act(self, ns):
        await ns.rename("x/a", "b")

    async def check(self, ns):
        if len(names := {name async for name in ns.list(recursive=True)} - {"m/m"}) == 2:
            await ns.rename("x/a", "b")  # only an interrupted rename can be repeated
            names.remove("x/a")
        [name] = names
        assert await keys(ns, name) == self.segments


class RenameInSteps(Rename):
    limits = TransactionLimits(operations=24)
    segments = "abcdefghijklmn"


class ChangeTopics:
    async def prepare(self, ns):
        await Topics(ns).create("old", 1)

    async def act(self, ns):
        await Topics(ns).create("new", 2, {"cleanup.policy": "compact"})
        await write(ns, "new/1", "a")
        await Topics(ns).configure("old", lambda _: {"cleanup.policy": "compact"})
        await Topics(ns).add_partitions("old", 2)

    async def check(self, ns):
        for name in await Topics(ns).stored():
            await Topics(ns).finish(name)
        topics = await Topics(ns).stored()
        streams = {stream: topic for topic in topics.values() for stream in topic.streams}
        assert {name async for name in ns.list(recursive=True)} == streams.keys()
        for stream, topic in streams.items():
            assert (await ns.policy(stream)).compaction == compaction_policy(topic)


class DeleteTopic(ChangeTopics):
    async def act(self, ns):
        await Topics(ns).delete("old")
        await Topics(ns).create("old", 2)


async def restored(ns, nodes, uri):
    path = f"{ns.path}-restored"
    moved = [node.model_copy(update={"path": path + node.path.removeprefix(ns.path)}) for node in nodes]
    await write_namespace(ns.context.tree, moved, uri)
    return await open_namespace(path, client=ns.client)


CHANGES = Roll, Truncate, Purge, Compact, Publish, PublishInParts, Rename, RenameInSteps, ChangeTopics, DeleteTopic


@pytest.mark.parametrize("pace", [None, 10])
@pytest.mark.parametrize("kind", CHANGES)
async def test_a_change_that_starts_at_any_read_leaves_the_backup_consistent(bookies, monkeypatch, kind, pace):
    """Without `pace` the change is completed between two reads; otherwise each read gives it as many loop turns."""
    monkeypatch.setattr(paging, "PAGE_SEGMENTS", 2)
    if kind is PublishInParts:
        monkeypatch.setattr(publisher, "SEGMENTS_PER_TRANSACTION", 1)
    client = await bookies.connect()

    async def back_up_with_change(start):
        change, reads, acting = kind(), itertools.count(), []

        async def before():
            if next(reads) == start:
                acting.append(asyncio.create_task(change.act(ns)))
            if pace is None:
                await asyncio.gather(*acting)
            for _ in range(pace if pace and acting else 0):
                await asyncio.sleep(0)

        async with open_namespace(f"/ns{start}", client=client, create=True, ledgers=bookies.uri) as ns:
            await change.prepare(ns)
            ns.context.tree.limits = getattr(change, "limits", ns.context.tree.limits)
            nodes = await read_namespace(Observed(ns.context.tree, before), ns.path)
            await asyncio.gather(*acting or [change.act(ns)])
            async with await restored(ns, nodes, bookies.uri) as copy:
                await change.check(copy)
        return acting

    for start in itertools.count(0, scaled(5, 1)):
        if not await back_up_with_change(start):
            break
    assert start > 15


async def test_constant_activity_repeats_only_the_streams_that_it_changes(ns, bookies):
    await Topics(ns).create("idle", 20)
    await write(ns, "long", *"x" * 150)
    await ns.create("a")
    reads, busy, epochs, firsts = itertools.count(), asyncio.Lock(), itertools.count(), itertools.count(2)

    async def before():
        async with busy:
            await ns.context.tree.write("/ns/.kafka/producer-ids", b"%d" % (number := next(reads)))
            await ns.subscriptions("long").commit("reader", DLSN(150, 0, 0))
            if number % 15 == 0 and (first := next(firsts)) < 150:
                await ns.truncate("long", DLSN(first, 0, 0), delete=True)
            if number % 100 == 0:
                await publish(ns, next(epochs), "a")
                await write(ns, "long", "y")
                await Topics(ns).create(f"new{number}", 1)

    await ns.context.tree.make("/ns/.kafka/producer-ids")
    nodes = await read_namespace(tree := Observed(ns.context.tree, before), "/ns")
    assert {tree.reads[f"/ns/idle/{index}/<default>/maxtxid"] for index in range(20)} == {1}
    assert tree.reads["/ns/long/<default>/ledgers/logrecs_000000000000000149"] == 1
    async with await restored(ns, nodes, bookies.uri) as copy:
        numbers = [each.number for each in (await copy.info("long")).segments]
        assert numbers == list(range(numbers[0], numbers[-1] + 1))
        assert (await Topics(copy).get("idle")).partitions == 20
