"""A function runs as one transaction, on every store (spec metadata §12.12)."""

import asyncio
from contextlib import asynccontextmanager, nullcontext

import pytest

from bookkeeper.errors import RecordChanged, RecordNotEmpty, RecordTooLarge, StreamConflictError
from bookkeeper.metadata import transactions
from bookkeeper.metadata.transactions import in_halves, transact
from bookkeeper.metadata.tree import TransactionLimits

from .test_tree import at, tree_of


async def data_at(tree, path):
    return (node := await tree.get(path, fresh=True)) and node.data


async def test_concurrent_functions_lose_no_change(store):
    async def increment(tx):
        node = await tx.get(path)
        tx.put(path, b"%d %d" % (int(node.data.split()[0]) + 1 if node else 1, id(tx)))

    trees, path = [await tree_of(store) for _ in range(3)], at(store, "a/b/counter")
    await asyncio.gather(*(transact(tree, increment) for tree in trees * 4))
    assert (await data_at(trees[0], path)).split()[0] == b"12"


@pytest.mark.parametrize("read", ["get", "peek"])
@pytest.mark.parametrize("change", ["write", "delete", "create", "create below a missing parent"])
async def test_only_a_checked_read_repeats_the_function(store, read, change):
    async def copy(tx):
        seen.append(node and node.data if (node := await getattr(tx, read)(source)) else None)
        if len(seen) == 1:
            await (rival.delete(source) if change == "delete" else transact(rival, overwrite))
        tx.put(at(store, "copy"), seen[-1] or b"none")

    async def overwrite(tx):
        tx.put(source, b"new")

    tree, rival, seen = await tree_of(store), await tree_of(store), []
    source = at(store, "x/y/source" if "missing" in change else "source")
    if change in ("write", "delete"):
        await tree.create(source, b"old")
    await transact(tree, copy)
    assert seen[1:] == ([None if change == "delete" else b"new"] if read == "get" else [])
    assert await data_at(tree, at(store, "copy")) == (seen[-1] or b"none")


async def test_the_check_of_a_missing_record_leaves_nothing(store):
    async def write(tx):
        assert await tx.get(at(store, "x/y")) is None
        tx.make(at(store, "a/b"), b"first")

    tree = await tree_of(store)
    await transact(tree, write)
    await tree.write(at(store, "a/b"), b"kept")
    await transact(tree, write)
    assert ((await tree.children(store.tree_root)).names, await data_at(tree, at(store, "a/b"))) == (("a",), b"kept")


async def test_deleting_a_directory_checks_its_listing(store):
    async def clear(tx):
        listings.append([*await tx.children(directory)])
        if len(listings) == 1:
            await tree.create(f"{directory}/late")
        for path in directory, *(f"{directory}/{name}" for name in listings[-1]):
            tx.delete(path)

    tree, directory, listings = await tree_of(store), at(store, "d"), []
    await tree.make(f"{directory}/early")
    await transact(tree, clear)
    assert (listings, await tree.get(directory)) == ([["early"], ["early", "late"]], None)


async def test_a_lost_response_applies_the_changes_once(store):
    async def append(tx):
        node = await tx.get(path)
        tx.put(path, (node.data if node else b"") + b"x")

    driver, path = await store.open(), at(store, "a")
    await driver.tree.make(store.tree_root)
    store.lose_answer(driver, "tree.commit")
    await transact(driver.tree, append)
    assert await data_at(driver.tree, path) == b"x"


async def test_a_function_that_always_loses_gives_up(store, monkeypatch):
    async def lose(tx):
        await tx.get(path)
        await tree.write(path, b"")
        tx.put(path, b"lost")

    monkeypatch.setattr(transactions, "MAX_ATTEMPTS", 3)
    await (tree := await tree_of(store)).create(path := at(store, "a"))
    with pytest.raises(StreamConflictError, match=path) as raised:
        await transact(tree, lose)
    assert isinstance(raised.value.__cause__, RecordChanged)


async def test_a_refusal_that_no_race_explains_is_raised(store):
    async def delete(tx):
        attempts.append(tx)
        tx.delete(at(store, "a"))

    tree, attempts = await tree_of(store), []
    await tree.make(at(store, "a/child"))
    with pytest.raises(RecordNotEmpty):
        await in_halves(range(128), lambda _: transact(tree, delete))
    assert len(attempts) == transactions.FUTILE_ATTEMPTS


async def test_a_short_lived_record_that_no_read_sees_is_a_race(store):
    async def delete(tx):
        attempts.append(tx)
        if len(attempts) == 3:
            await tree.delete(at(store, "a/child"))
        tx.delete(at(store, "a"))

    tree, attempts = await tree_of(store), []
    await tree.make(at(store, "a/child"))
    await transact(tree, delete)
    assert await tree.get(at(store, "a"), fresh=True) is None


async def test_large_changes_are_halved_until_they_fit(store):
    async def create(names):
        async def put(tx):
            for name in names:
                tx.put(at(store, f"{name}/child"), b"")

        await transact(tree, put)

    tree, names = await tree_of(store), [f"{n:03d}" for n in range(300)]
    tree.limits = TransactionLimits(operations=400)
    with pytest.raises(RecordTooLarge):
        await create(names)
    await in_halves(names, create)
    assert [*(await tree.children(store.tree_root)).names] == names


async def test_a_function_runs_again_after_its_own_conflict_or_a_refused_flush(store):
    async def in_two_commits(tx):
        attempts.append(tx)
        if len(attempts) == 1:
            raise transactions.Conflict("noticed by the function")
        tx.make(at(store, "first"))
        await tx.flush()
        await tx.get(at(store, "read"))
        if len(attempts) == 2:
            await tree.create(at(store, "read"))
        tx.put(at(store, "second"), b"%d" % len(attempts))
        await tx.flush()

    tree, attempts = await tree_of(store), []
    await transact(tree, in_two_commits)
    assert await data_at(tree, at(store, "second")) == b"3"


async def test_a_held_context_sees_whether_the_commit_was_refused(store):
    @asynccontextmanager
    async def receipt():
        outcomes.append("refused")
        yield
        outcomes[-1] = "committed"

    async def create(tx):
        await tx.get(at(store, "a"))
        await tx.hold(receipt())
        if len(outcomes) == 1:
            await tree.create(at(store, "a"))
        tx.put(at(store, "a"), b"data")

    tree, outcomes = await tree_of(store), []
    await transact(tree, create)
    assert outcomes == ["refused", "committed"]


@pytest.mark.parametrize("has_progressed", [False, True])
async def test_attempts_count_only_without_progress(store, monkeypatch, has_progressed):
    async def lose_five_times(tx):
        attempts.append(tx)
        tx.has_progressed = has_progressed
        if len(attempts) <= 5:
            raise transactions.Conflict("another client was faster")

    monkeypatch.setattr(transactions, "MAX_ATTEMPTS", 3)
    attempts = []
    with nullcontext() if has_progressed else pytest.raises(StreamConflictError, match="was faster"):
        await transact(await tree_of(store), lose_five_times)
    assert len(attempts) == (6 if has_progressed else 3)
