"""Concurrent reads share a call, and each gets the result that it would get alone (spec streams §15.1)."""

import asyncio

import pytest

from bookkeeper.errors import ConfigurationError, ServiceUnavailable
from bookkeeper.metadata.tree import ReadBatch
from bookkeeper.streams.shared_reads import MAX_PATHS


@pytest.fixture
async def tree(ns):
    await ns.context.tree.make("/ns/a/b")
    return ns.context.tree


@pytest.fixture
def batches(tree, monkeypatch):
    calls, read_batch = [], tree._tree.read_batch

    def recorded(paths, directories=(), *, fresh=False):
        calls.append(([*paths], [*directories], fresh))
        return read_batch(paths, directories, fresh=fresh)

    monkeypatch.setattr(tree._tree, "read_batch", recorded)
    return calls


def reads(tree):
    return [
        tree.get("/ns/a"),
        tree.get("/ns/x", fresh=True),
        tree.get_many(["/ns/a/b", "/ns/a"]),
        tree.children("/ns/a"),
    ]


async def test_concurrent_reads_share_one_batch_and_single_ones_need_none(tree, batches):
    alone = [await each for each in reads(tree)]
    assert not batches
    assert await asyncio.gather(*reads(tree)) == alone
    assert batches == [(["/ns/a", "/ns/x", "/ns/a/b"], ["/ns/a"], True)]


async def test_results_that_the_batch_omits_are_read_alone(tree, monkeypatch):
    alone = [await each for each in reads(tree)]

    async def partly(*_, **__):
        return ReadBatch({"/ns/a": alone[0]})

    monkeypatch.setattr(tree._tree, "read_batch", partly)
    assert await asyncio.gather(*reads(tree)) == alone


async def test_a_read_does_not_join_a_batch_that_was_sent_before_it(tree, monkeypatch):
    sent, respond, read_batch = asyncio.Event(), asyncio.Event(), tree._tree.read_batch

    async def slow(*arguments, **options):
        batch = await read_batch(*arguments, **options)
        sent.set()
        await respond.wait()
        return batch

    monkeypatch.setattr(tree._tree, "read_batch", slow)
    earlier = asyncio.gather(*reads(tree))
    await sent.wait()
    await tree.write("/ns/a", b"new")
    later = asyncio.gather(*reads(tree))
    await asyncio.sleep(0)
    respond.set()
    assert [(await each)[0].data for each in (earlier, later)] == [b"", b"new"]


async def test_an_invalid_or_cancelled_read_does_not_affect_the_others(tree, batches):
    tasks = [asyncio.create_task(each) for each in (tree.get("/ns/x"), tree.get("no path"), *reads(tree))]
    await asyncio.sleep(0)
    tasks[0].cancel()
    cancelled, invalid, *others = await asyncio.gather(*tasks, return_exceptions=True)
    assert (type(cancelled), type(invalid), len(batches)) == (asyncio.CancelledError, ConfigurationError, 1)
    assert others == [await each for each in reads(tree)]


async def test_a_failed_batch_fails_every_read(tree, monkeypatch):
    async def failing(*_, **__):
        raise ServiceUnavailable("down")

    monkeypatch.setattr(tree._tree, "read_batch", failing)
    assert {*map(type, await asyncio.gather(*reads(tree), return_exceptions=True))} == {ServiceUnavailable}


async def test_a_batch_is_bounded(tree, batches):
    assert not any(await asyncio.gather(*(tree.get(f"/ns/{number}") for number in range(MAX_PATHS + 2))))
    assert [len(paths) for paths, _, _ in batches] == [MAX_PATHS, 2]
