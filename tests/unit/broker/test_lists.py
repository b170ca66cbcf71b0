"""Lists in parts: the cost of a change, concurrent changes, damage, conversion and backups (spec broker §2.7)."""

import asyncio
import hashlib
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count

import pytest

import bookkeeper
from bookkeeper.administration.backup.namespaces import read_namespace, write_namespace
from bookkeeper.broker.cluster.assignment import assign
from bookkeeper.errors import ServiceUnavailable, StreamMetadataError
from bookkeeper.topics import topic_list
from bookkeeper.topics.acls import Acl, AclList, Acls, Operation, ResourceType
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.credentials import Credential, Credentials
from bookkeeper.topics.errors import TopicLimitError
from bookkeeper.topics.growth import Growths
from bookkeeper.topics.lists import LargeTable
from bookkeeper.topics.parts import bucket_of, parts_directory
from bookkeeper.topics.revocations import UnsavedRevocation
from bookkeeper.topics.topic import Topic
from bookkeeper.topics.upgrade import lists_of, upgrade_namespace
from tests.support.formats import store_lists_whole

CONFIGS = {"cleanup.policy": "delete", "retention.ms": "604800000", "min.insync.replicas": "2"}


@asynccontextmanager
async def new_namespace(path):
    async with bookkeeper.connect_admin(uri := f"sqlite://{path}", metadata_only=True) as admin:
        await admin.cluster.create()
    async with bookkeeper.connect(uri) as client, bookkeeper.open_namespace("/ns", client=client, create=True) as ns:
        yield ns


@pytest.fixture
async def ns(tmp_path):
    async with new_namespace(tmp_path / "meta.db") as namespace:
        yield namespace


def noise(*seed):
    return hashlib.sha256(repr(seed).encode()).digest()


def acl(number):
    return Acl(f"User:{noise(number).hex()[:8]}", Operation.READ, ResourceType.TOPIC, f"t{number}")


def user(number):
    return {(f"u{number}", "SCRAM-SHA-256"): Credential(4096, *(noise(number, n) for n in range(3)))}


async def change(shared, function):
    await shared.update(lambda old: asyncio.sleep(0, function(old)))


async def fill(ns, size):
    ids = {f"production.eu-west-1.cdc.inventory.public.table_{n:05}": noise(n).hex()[:32] for n in range(size)}
    topics = {name: Topic(name, each, 1, (-1,), CONFIGS) for name, each in ids.items()}
    await Topics(ns).update(lambda _: assign(topics, (1, 2, 3)))
    await change(Topics(ns).factors, lambda _: dict.fromkeys(ids.values(), 3))
    await Acls(ns).add([*map(acl, range(size)), acl(0)._replace(host="10.0.0.0/8")])
    await change(Credentials(ns), lambda _: {k: v for n in range(size // 2) for k, v in user(n).items()})
    await change(Growths(ns), lambda old: old._replace(growths=[(each, [n]) for each in ids.values() for n in (7, 5)]))
    await change(LargeTable(ns, "node-ids"), lambda _: {f"{noise(n).hex()[:12]}:9092": n for n in range(size)})


async def values(ns):
    *others, node_ids = [await each.read() for each in lists_of(ns)]
    return *others, [*node_ids.items()]


@pytest.mark.slow
async def test_a_change_among_5000_rows_writes_under_32_kb(ns, monkeypatch):
    await fill(ns, 5000)
    topics, commit, written = Topics(ns), ns.context.tree.commit, []

    async def counting(operations):
        written.extend(len(each.path) + len(getattr(each, "data", b"")) for each in operations)
        return await commit(operations)

    monkeypatch.setattr(ns.context.tree, "commit", counting)
    for name, operation in {
        "create": lambda: topics.create("t", 1, CONFIGS, replication_factor=3),
        "configure": lambda: topics.configure("t", lambda _: {"retention.ms": "5"}),
        "grow": lambda: topics.add_partitions("t", 2),
        "fail over": lambda: topics.update(lambda old: assign(old, (1, 2))),
        "delete": lambda: topics.delete("t"),
        "ACL": lambda: Acls(ns).add([acl(-1)]),
        "user": lambda: change(Credentials(ns), lambda old: old | user(-1)),
        "growth": lambda: change(Growths(ns), lambda old: old._replace(growths=[*old.growths[1:], ("id", [1])])),
        "address": lambda: change(LargeTable(ns, "node-ids"), lambda old: dict([*old.items()][1:]) | {"h:1": 0}),
    }.items():
        written.clear()
        await operation()
        assert 0 < sum(written) < 32_000, name
    assert await Topics(ns).stored() == await topics.stored()
    assert {topic.leaders for topic in (await Topics(ns).stored()).values()} == {(1,), (2,)}


async def test_the_size_limit_refuses_only_growth(ns, monkeypatch):
    await Topics(ns).create("a")
    monkeypatch.setattr(topic_list, "MAX_RECORD_BYTES", 100)
    with pytest.raises(TopicLimitError, match=r"delete topics$"):
        await Topics(ns).create("b")
    await Topics(ns).delete("a")
    assert await Topics(ns).stored() == {}


async def test_concurrent_writers_lose_nothing(ns):
    await asyncio.gather(*(Acls(ns).add([acl(n)]) for n in range(12)))
    assert await Acls(ns).read() == {*map(acl, range(12))}


async def test_a_reader_never_sees_half_of_a_change(ns, monkeypatch):
    reader, writer, read = AclList(ns), Acls(ns), ns.context.tree.get_fresh
    await writer.add(map(acl, range(20)))

    async def overtaken(paths):
        monkeypatch.undo()
        first = await read(paths[:5])
        with pytest.raises(UnsavedRevocation, match="is in effect"):  # this cluster has no bookies or backups
            await writer.discard(map(acl, range(1, 20)))
        return first + await read(paths[5:])

    monkeypatch.setattr(ns.context.tree, "get_fresh", overtaken)
    assert (await reader.read()).acls == {acl(0)}
    assert await reader.read() is await reader.read()


@pytest.mark.parametrize("data", [None, b"", b"damaged"])
async def test_a_lost_part_is_an_error_until_the_list_is_deleted(ns, data):
    tree, path = ns.context.tree, Acls(ns).path
    await Acls(ns).add(map(acl, range(5)))
    part = f"{parts_directory(path)}/{bucket_of(acl(0))}-0"
    await (tree.delete(part) if data is None else tree.write(part, data))
    with pytest.raises(StreamMetadataError, match=f"{part} is missing or damaged"):
        await Acls(ns).read()
    assert path in [each.path for each in await read_namespace(tree, "/ns")]
    await tree.delete(path)
    await Acls(ns).add([acl(0), acl(1)])
    assert await Acls(ns).read() == {acl(0), acl(1)}


async def test_parts_that_an_older_backup_copied_at_different_times_are_usable(ns):
    topics, tree = Topics(ns), ns.context.tree
    await topics.create("t")
    await topics.update(lambda old: {"t": replace(old["t"], leaders=(1,))})
    paths = topics.path, f"{parts_directory(topics.path)}/{bucket_of('t')}-1"
    early = await tree.get_many(paths)
    await topics.add_partitions("t", 2)
    for path, node in zip(paths, early, strict=True):
        await tree.write(path, node.data)
    assert (await Topics(ns).get("t")).leaders == (-1, -1)
    await Topics(ns).update(lambda old: assign(old, [2]))
    assert (await Topics(ns).get("t")).leaders == (2, 2)


@pytest.mark.slow
async def test_a_conversion_can_stop_after_any_write_and_be_restored(ns, tmp_path, monkeypatch):
    await fill(ns, 4)
    await store_lists_whole(ns)
    before, commit, forms = await values(ns), ns.context.tree.commit, set()

    async def last_commit(operations):
        await commit(operations)
        raise ServiceUnavailable("interrupted")

    monkeypatch.setattr(ns.context.tree, "commit", last_commit)
    for number in count():
        try:
            assert not await upgrade_namespace(ns)
            break
        except ServiceUnavailable:
            forms.add(sum([(await each.load())[1].split for each in lists_of(ns)]))
        async with new_namespace(tmp_path / f"{number}.db") as copy:
            nodes = await read_namespace(ns.context.tree, "/ns")
            await write_namespace(copy.context.tree, nodes, copy.client.service_uri)
            assert await values(copy) == await values(ns) == before
    assert forms == {*range(7)}


async def test_a_backup_copies_a_changing_list_at_one_moment(ns, tmp_path, monkeypatch):
    await Acls(ns).add(map(acl, range(20)))
    read = ns.context.tree.get_many

    async def overtaken(paths):
        if any("/parts/acls/" in path for path in paths):
            monkeypatch.undo()
            await Acls(ns).add(map(acl, range(20, 60)))
        return await read(paths)

    monkeypatch.setattr(ns.context.tree, "get_many", overtaken)
    async with new_namespace(tmp_path / "copy.db") as copy:
        await write_namespace(copy.context.tree, await read_namespace(ns.context.tree, "/ns"), copy.client.service_uri)
        assert await Acls(copy).read() == {*map(acl, range(60))}


async def test_a_whole_list_is_converted_by_its_next_change(ns):
    await Acls(ns).add([acl(0)])
    await store_lists_whole(ns)
    await Acls(ns).add([acl(1)])
    _, contents = await AclList(ns).load()
    assert (contents.split, contents.value.acls) == (True, {acl(0), acl(1)})


async def test_a_nested_namespace_is_converted_by_name(ns):
    async with bookkeeper.open_namespace("/ns/inner", client=ns.client, create=True) as inner:
        await Topics(inner).create("t")
        await store_lists_whole(inner)
        assert await bookkeeper.Admin(ns.client).cluster.upgrade(namespaces=["/ns/inner"]) == ("/ns", "/ns/inner")
        assert (await Topics(inner).topic_list.load())[1].split
