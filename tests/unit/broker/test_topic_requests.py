"""A request creates or deletes all its topics together, and succeeds only once that is done (spec broker §2.1)."""

import asyncio

import pytest

from bookkeeper.broker.errors import Code
from bookkeeper.errors import BookKeeperError, RecordRefused
from bookkeeper.metadata.transactions import TreeTransaction
from bookkeeper.metadata.tree import TransactionLimits
from bookkeeper.streams.catalog.receipts import RECEIPT_KEY
from bookkeeper.streams.catalog.released_ledgers import released_directory
from bookkeeper.topics import changes, deletions, topic_list
from bookkeeper.topics.partition_writer import PartitionWriter

from .rig import simulated
from .test_restored_transactions import back_up, lose_store
from .test_takeover import count_calls


async def create(k, *names, partitions=1, **body):
    topics = [{"name": name, "num_partitions": partitions, "replication_factor": -1} for name in names]
    return [Code(each["error_code"]) for each in (await k.call("CreateTopics", topics=topics, **body))["topics"]]


async def delete(k, *names, **body):
    response = await k.call("DeleteTopics", topic_names=names, **body)
    return [Code(each["error_code"]) for each in response["responses"]]


async def streams(k):
    return [name async for name in k.ns.list(recursive=True)]


async def ledgers(k, *, receipts):
    client = k.ns.client
    stored = [await client.get_ledger_metadata(ledger_id) async for ledger_id in client.list_ledgers()]
    return [each.ledger_id for each in stored if (RECEIPT_KEY in each.custom_metadata) == receipts]


@simulated()
async def test_many_topics_share_their_transactions_and_a_receipt_that_a_restore_repeats(k, monkeypatch):
    await k.create("first")
    backup, before, names = await back_up(k), await ledgers(k, receipts=True), [f"t{n}" for n in range(20)]
    calls = count_calls(k, monkeypatch)
    assert await create(k, *names, partitions=3) == [Code.NONE] * 20
    assert calls["tree.commit"] == 3  # one registers the receipt
    assert len(await ledgers(k, receipts=True)) == len(before) + 1
    assert await delete(k, *names[10:]) == [Code.NONE] * 10
    kept = [(topic.id, topic.streams) for topic in await k.topics.list()]
    await lose_store(k, backup)
    assert [(topic.id, topic.streams) for topic in await k.ns.topics.list()] == kept
    assert len(kept) == 11


@simulated()
async def test_one_topics_error_does_not_affect_the_others(k, monkeypatch):
    monkeypatch.setattr(topic_list, "MAX_PARTITIONS", 4)
    await k.create("old"), await k.ns.create("stream")
    await k.ns.context.tree.create(f"{k.ns.path}/.config/streams/damaged%2F0", b"?")
    codes = await create(k, "a", "old", "stream", "damaged", "a/b", "b", "c", "one-too-many")
    exists, damaged, invalid = Code.TOPIC_ALREADY_EXISTS, Code.REQUEST_TIMED_OUT, Code.INVALID_TOPIC_EXCEPTION
    assert codes == [Code.NONE, exists, exists, damaged, invalid, Code.NONE, Code.NONE, Code.POLICY_VIOLATION]
    monkeypatch.undo()
    assert await delete(k, "a", "missing", "stream", "b") == [0, Code.UNKNOWN_TOPIC_OR_PARTITION, 0, 0]
    assert await streams(k) == ["c/0", "old/0"]


@simulated()
async def test_a_large_topic_takes_transactions_that_fit_the_store(k):
    tree = k.ns.context.tree
    while hasattr(tree, "_tree"):
        tree = tree._tree
    tree.limits = TransactionLimits(operations=100)
    await k.topics.create("t", 40)
    await asyncio.gather(*(k.send(b"a", partition=index) for index in range(40)))
    await k.topics.delete("t")
    assert (await streams(k), await ledgers(k, receipts=False), await k.topics.stored()) == ([], [], {})


@pytest.mark.parametrize("operation", ["create", "grow", "delete"])
@simulated()
async def test_an_operation_outlives_the_timeout_of_its_request(k, monkeypatch, operation):
    async def slow(*arguments):
        await asyncio.sleep(3)
        return await original(*arguments)

    if operation != "create":
        await k.create()
    owner, step = (deletions.TopicDeletions, "finish") if operation == "delete" else (changes.TopicChanges, "prepare")
    original = getattr(owner, step)
    monkeypatch.setattr(owner, step, slow)
    if operation == "grow":
        topics = [{"name": "t", "count": 2, "assignments": None}]
        codes = [(await k.call("CreatePartitions", topics=topics, timeout_ms=1000))["results"][0]["error_code"]]
    else:
        codes = await (create if operation == "create" else delete)(k, "t", timeout_ms=1000)
    assert codes == [Code.REQUEST_TIMED_OUT]
    await asyncio.sleep(10)
    assert await streams(k) == {"create": ["t/0"], "grow": ["t/0", "t/1"], "delete": []}[operation]


@simulated(brokers=2)
async def test_a_deletion_that_the_controller_joins_succeeds_only_once_the_name_is_free(k, monkeypatch):
    async def slow(*arguments, original=deletions.TopicDeletions._delete_chunk):
        await asyncio.sleep(4)
        await original(*arguments)

    monkeypatch.setattr(deletions, "CHUNK", 1), monkeypatch.setattr(deletions, "CONCURRENT_CHUNKS", 1)
    monkeypatch.setattr(deletions.TopicDeletions, "_delete_chunk", slow)
    await k.create(partitions=6)
    await asyncio.gather(*(k.send(b"a", partition=index) for index in range(6)))
    assert await delete(k, "t", timeout_ms=29_000) == await create(k, "t") == [Code.NONE]
    await k.send(b"new")
    await asyncio.sleep(30)
    assert (await k.values(), await streams(k)) == ([b"new"], ["t/0"])


@simulated()
async def test_a_deletion_waits_for_a_native_subscriber_until_its_timeout(k):
    await create(k, "t", "u")
    async with k.ns.open_reader("t/0", subscriber="s"):
        assert await delete(k, "t", "u", timeout_ms=2000) == [Code.REQUEST_TIMED_OUT, Code.NONE]
        deleting = asyncio.ensure_future(delete(k, "t", timeout_ms=29_000))
        await asyncio.sleep(3)
        assert (deleting.done(), await streams(k)) == (False, ["t/0"])
    assert (await deleting, await streams(k)) == ([Code.NONE], [])


@simulated()
async def test_a_deletion_fences_a_writer_that_has_lost_its_lock_unawares(k):
    await k.create()
    writer = await k.ns.open_writer("t/0")
    await writer.append(b"a")
    tree, lock = k.ns.context.tree, k.ns.context.logs.paths("t/0").lock
    await tree.delete(f"{lock}/{(await tree.children(lock)).names[0]}")
    assert await delete(k, "t") == [Code.NONE]
    with pytest.raises(BookKeeperError):
        await writer.append(b"lost")
    await writer.abort()


@simulated()
async def test_a_deletion_takes_the_ledgers_that_compaction_has_replaced(k):
    await k.create(cleanup_policy="compact")
    await k.brokers.stop("k1")
    for value in b"a", b"b", b"c":
        async with k.ns.open_writer("t/0") as writer:
            await writer.append(value, key=b"k")
    await k.ns.compact("t/0", force=True)
    assert (await k.ns.context.tree.children(k.ns.context.logs.paths("t/0").compaction)).names
    await k.topics.delete("t")
    assert (await streams(k), await ledgers(k, receipts=False)) == ([], [])


@simulated()
async def test_a_repeated_topic_gets_one_result_and_the_others_are_served(k):
    assert await create(k, "twice", "twice", "a", "b") == [Code.INVALID_REQUEST, Code.NONE, Code.NONE]
    grown = await k.call("CreatePartitions", topics=[{"name": name, "count": 2, "assignments": None} for name in "aba"])
    assert [each["error_code"] for each in grown["results"]] == [Code.INVALID_REQUEST, Code.NONE]
    assert await delete(k, "a", "a", "b") == [Code.INVALID_REQUEST, Code.NONE]
    assert await streams(k) == ["a/0"]


@simulated()
async def test_the_chunks_of_a_deletion_do_not_refuse_each_other_and_leave_no_ledger(k, monkeypatch):
    async def commit(tx, original=TreeTransaction.commit):
        try:
            await original(tx)
        except RecordRefused as refusal:
            refused.append(refusal.path)
            raise

    names, refused = [f"t{n}" for n in range(3 * deletions.TOPICS_PER_CHUNK)], []
    await create(k, *names)
    for name in names:
        async with k.ns.open_writer(f"{name}/0") as writer:
            await writer.append(b"a")
    monkeypatch.setattr(TreeTransaction, "commit", commit)
    monkeypatch.setattr(deletions, "AT_ONCE", 10)
    assert await delete(k, *names) == [Code.NONE] * len(names)
    assert released_directory(k.ns.path) not in refused
    assert (await streams(k), await ledgers(k, receipts=False)) == ([], [])
    assert not (await k.ns.context.tree.children(released_directory(k.ns.path))).names


@simulated(brokers=2)
async def test_a_deletion_waits_for_more_of_the_brokers_locks_than_it_watches(k, monkeypatch):
    async def abort(writer, original=PartitionWriter.abort):
        await asyncio.sleep(next(delays))
        await original(writer)

    size = 3 * deletions.WATCHED_LOCKS
    delays = (number / 10 for number in range(1, size + 1))
    await k.create(partitions=size)
    await asyncio.gather(*(k.send(b"a", partition=index) for index in range(size)))
    monkeypatch.setattr(PartitionWriter, "abort", abort)
    monkeypatch.setattr(deletions.TopicDeletions, "_delete_under_lock", None)
    assert await delete(k, "t") == [Code.NONE]
    assert (await streams(k), await ledgers(k, receipts=False)) == ([], [])
