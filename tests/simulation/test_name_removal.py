"""A seeded search of deletions and maintenance against creations in the same directories (spec streams §10.10).

Each client owns its streams, so it knows which must exist. Release 0.5.0 creates a stream as this one does.
"""

import asyncio
import random
from collections import Counter

import pytest

from bookkeeper import Codec, StreamPolicy
from bookkeeper.errors import NoSuchRecord, RecordExists
from bookkeeper.metadata.tree import Create, Delete
from bookkeeper.streams.sweeping import sweep
from tests.simulator.workloads.streams.base import namespace_on
from tests.support.scale import scaled
from tests.unit.streams.test_sweeping import paths

from . import on_etcd
from .scenario import play

ROUNDS = 6


async def use_streams(ns, rng, own):
    name, renamed = (f"{rng.choice(['a', 'a/b', 'c'])}/{own}{number}" for number in range(2))
    await ns.create(name)
    await ns.set_policy(StreamPolicy(codec=Codec.KV1), name)
    await ns.rename(name, renamed, reuse_name=True)
    assert await ns.codec(renamed) is Codec.KV1
    await ns.delete(renamed)


async def use_a_topic(ns, rng, _):
    await ns.topics.create("t", count := rng.randint(1, 3))
    assert [await ns.codec(name) async for name in ns.list("t")] == [Codec.KV1] * count
    await ns.topics.delete("t")


async def act_as_java(ns, rng, own):
    """Create what is missing in one transaction, without a retry. Delete the root, but no directory or setting."""
    tree, stream = ns.context.tree, ns.context.logs.paths(f"{rng.choice(['a', 'c', 'd/e'])}/{own}")
    records = stream.records()
    for _ in range(3):
        nodes = zip(records, await tree.get_many([*records]), strict=True)
        try:
            await tree.commit([Create(path, records[path]) for path, node in nodes if node is None])
        except (NoSuchRecord, RecordExists):
            assert await tree.get(stream.root) is None
            continue
        await ns.set_policy(StreamPolicy(codec=Codec.KV1), stream.name)
        assert all(await tree.get_many([*records]))
        assert await ns.codec(stream.name) is Codec.KV1
        await tree.commit([Delete(path) for path in reversed(records) if path.startswith(stream.root)])


async def search(s, seed, races):
    rng = random.Random(seed)

    async def client(machine):
        """Open a namespace whose commits are delayed, so that what it has read before is often outdated."""
        ns = await namespace_on(s, machine)
        commit = ns.context.tree.commit

        async def delayed(operations):
            await asyncio.sleep(rng.choice([0, 0, 0.3]) * rng.random())
            try:
                return await commit(operations)
            except NoSuchRecord as error:
                races[machine] += isinstance(operations[0], Create) and "/." not in error.path
                raise

        ns.context.tree.commit = delayed
        return ns

    async def repeat(work, ns, machine):
        for _ in range(ROUNDS):
            await asyncio.sleep(rng.random())
            await work(ns, rng, machine)

    async def maintain(ns):
        while not all(task.done() for task in tasks):
            await sweep(ns.context, ns._sweep_topics)
            await asyncio.sleep(rng.random())

    work = {"x": use_streams, "y": use_streams, "kafka": use_a_topic, "java": act_as_java}
    spaces = {machine: await client(machine) for machine in (*work, "m", "n")}
    tasks = [s.begin(machine, repeat(each, spaces[machine], machine)) for machine, each in work.items()]
    for task in [*tasks, *[s.begin(machine, maintain(spaces[machine])) for machine in "mn"]]:
        await s.wait(task)
    await s.on("m", spaces["m"].maintain())
    left = {each for each in await s.on("m", paths(spaces["m"])) if "/.kafka" not in each and "/.receipts" not in each}
    assert left == {"/ns", "/ns/.archives", "/ns/.config", "/ns/.config/streams", "/ns/.retention"}


def run(player, seeds):
    races = Counter()
    for seed in seeds:
        print("seed", seed)
        player(lambda s, seed=seed: search(s, seed, races), seed=seed, bookies=0)
    assert races["x"] + races["y"], "no directory vanished during a creation"
    assert races["java"]


def test_removing_names_never_harms_a_concurrent_creation():
    run(play, range(6))


@pytest.mark.long
@pytest.mark.parametrize(("player", "seeds"), [(play, 20), (on_etcd.play, 6)], ids=["memory", "etcd"])
def test_more_seeds(player, seeds):
    run(player, range(100, 100 + scaled(seeds, 10 * seeds)))
