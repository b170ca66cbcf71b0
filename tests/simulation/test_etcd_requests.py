"""Large transactions on etcd read each record once, and a small subtree by its levels (spec metadata §12.5)."""

import asyncio

import pytest

from bookkeeper.errors import RecordChanged, RecordNotEmpty
from bookkeeper.metadata.stores.etcd.store import EtcdStore
from bookkeeper.metadata.stores.etcd.transaction import WHOLE_KEYS
from bookkeeper.metadata.tree import Create, Delete
from tests.simulation.on_etcd import play

DIRECTORIES = [f"/top/{name}" for name in ("a", "a-b", "a0", "b", "c")]
NEIGHBOURS = ["/top-", "/top-/a", "/top0", "/top0/a"]


@pytest.fixture
def ranges(monkeypatch):
    """Collect the keys and ranges of the tree that any client asks etcd for."""

    async def read(self, requests, revision=0, original=EtcdStore.read):
        found.extend(each["key"] for each in requests if self.layout.in_tree(each["key"]))
        return await original(self, requests, revision)

    found = []
    monkeypatch.setattr(EtcdStore, "read", read)
    return found


async def create_subtree(tree, leaves):
    """Return the paths, parents first."""
    paths = ["/top", *DIRECTORIES, *(f"/top/a/{number}" for number in range(leaves))]
    await tree.commit([Create(path, path.encode()) for path in (*paths, *NEIGHBOURS)])
    return paths


@pytest.mark.parametrize("leaves", [0, 3, WHOLE_KEYS - 2, WHOLE_KEYS - 1, WHOLE_KEYS, 3 * WHOLE_KEYS])
def test_a_batch_finds_what_separate_reads_do(ranges, leaves):
    async def scenario(s):
        tree = (await s.driver("a")).tree
        paths = [*await create_subtree(tree, leaves), *NEIGHBOURS, "/top/missing", "/top/a/missing"]
        await tree.create_ephemeral("/top/b", lambda _: "member")
        paths.append(f"/top/b/{(await tree.children('/top/b')).names[0]}")
        directories = ["/top", *DIRECTORIES, "/top/missing", "/top0"]
        ranges.clear()
        batch = await tree.read_batch(paths, directories)
        assert leaves > 3 or len(ranges) <= 10
        assert batch.nodes == {path: await tree.get(path) for path in paths}
        assert batch.listings == {path: await tree.children(path) for path in directories}

    play(scenario)


@pytest.mark.parametrize("leaves", [3, 3 * WHOLE_KEYS])
def test_a_subtree_is_deleted_only_if_it_is_unchanged(ranges, leaves):
    async def scenario(s):
        tree = (await s.driver("a")).tree
        paths = (await create_subtree(tree, leaves))[::-1]
        deletions = [Delete(path, node.version) for path, node in zip(paths, await tree.get_many(paths), strict=True)]
        for unexpected in "/top/z", "/top/c/z", "/top/a/2/z":
            await tree.create(unexpected)
            with pytest.raises(RecordNotEmpty):
                await tree.commit(deletions)
            await tree.delete(unexpected)
        version = await tree.write(paths[0], b"new")
        with pytest.raises(RecordChanged):
            await tree.commit(deletions)
        ranges.clear()
        await tree.commit([Delete(paths[0], version), *deletions[1:]])
        assert leaves > 3 or len(ranges) <= 4
        assert not any(await tree.get_many(paths))
        assert all(await tree.get_many(NEIGHBOURS))

    play(scenario)


def test_a_transaction_that_must_wait_for_the_next_commit_reads_only_then(ranges):
    async def scenario(s):
        tree = (await s.driver("a")).tree
        await tree.commit([*map(Create, ("/a", "/b", "/c"))])
        ranges.clear()
        await asyncio.gather(*(tree.commit([Create(f"/{name}/{n}") for n in range(130)]) for name in "abc"))
        assert len(ranges) == len(set(ranges))

    play(scenario)
