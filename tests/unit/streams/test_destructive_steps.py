"""Streams keep their data when the evidence is weak (spec streams §8.5, §10)."""

from contextlib import AsyncExitStack, suppress

import pytest

from bookkeeper import Codec, Namespace, PublishKey, StreamPolicy, WritePolicy, open_namespace
from bookkeeper.client.reader import LedgerReader
from bookkeeper.errors import (
    ConfigurationError,
    IncorrectParameterError,
    LockError,
    NoSuchEntryError,
    NoSuchLedgerOnMetadataError,
    StreamMetadataError,
    StreamStateError,
)
from bookkeeper.metadata.tree import TransactionLimits
from bookkeeper.streams.errors import SegmentLimitError
from bookkeeper.streams.ledgers import StreamLedgers
from bookkeeper.streams.segments import listing as segments
from tests.support.dying_tree import DyingTree, Killed, lives
from tests.support.fake_bookie import FakeCluster
from tests.support.long_streams import add_segments


async def abandon(ns):
    writer = await ns.open_writer("a", create=True)
    await writer.append(b"kept")
    await writer.abort()


@pytest.mark.parametrize(
    ("kind", "method", "error"),
    [(StreamLedgers, "recover", NoSuchLedgerOnMetadataError), (LedgerReader, "read_entry", NoSuchEntryError)],
)
async def test_not_found_does_not_make_a_segment_empty(ns, kind, method, error):
    async def not_found(*_):
        raise error

    await abandon(ns)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kind, method, not_found)
        with pytest.raises((StreamStateError, NoSuchEntryError)):
            await ns.open_writer("a")
    await ns.recover("a", lock_timeout=0)
    assert (await ns.first("a")).payload == b"kept"


@pytest.mark.parametrize("pinned", [True, False])
async def test_a_client_of_another_cluster_is_refused(tmp_path, pinned):
    async with AsyncExitStack() as stack:
        ours, theirs = (FakeCluster(0, f"sqlite://{tmp_path}/{name}.db") for name in ("ours", "theirs"))
        for cluster in (ours, theirs):
            await cluster.start()
            stack.push_async_callback(cluster.close)
        address = f"distributedlog-{ours.uri}?namespace=/ns"
        await (await open_namespace(address, create=True)).close()
        if not pinned:
            await ours.driver.tree.delete("/ns/.cluster")
        with pytest.raises(ConfigurationError, match="another cluster"):
            await open_namespace(address, client=await theirs.connect(), create=True)
        await (await open_namespace(address, client=await ours.connect())).close()


async def test_a_stale_open_ledger_record_misleads_neither_publisher_nor_reader(ns, monkeypatch):
    await ns.create("a")
    staging, ledgers = await ns.stage("sink", 0), ns.client.context.driver.ledgers
    async with await staging.open_segment("a") as segment:
        stale = await ledgers.read(segment.ledger_id)
        await segment.append_batch([b"last"])
        draft = await segment.finish()
    read, behind = ledgers.read, True

    async def lagging(ledger_id, *, fresh=False):
        nonlocal behind
        behind = behind and not fresh
        return stale if behind else await read(ledger_id)

    monkeypatch.setattr(ledgers, "read", lagging)
    await ns.publish_segments({"a": [draft]}, staging=staging)
    behind = True
    assert (await ns.first("a")).payload == b"last"


async def test_a_refused_delete_deletes_nothing(ns):
    await abandon(ns)
    async with ns.open_reader("a", subscriber="s"):
        with pytest.raises(LockError, match="in use"):
            await ns.delete("a")
    assert (await ns.first("a")).payload == b"kept"


async def test_an_allocated_ledger_that_a_segment_uses_is_kept(ns):
    await abandon(ns)
    await ns.context.tree.write("/ns/a/<default>/allocation", b"%d" % (await ns.info("a")).segments[0].ledger_id)
    await abandon(ns)
    assert (await ns.first("a")).sequence_id == 0


async def test_a_rename_in_steps_is_resumed_after_a_crash_at_any_step(ns):
    await ns.create("s0")
    await add_segments(ns, "s0", 30)
    await ns.set_policy(StreamPolicy(codec=Codec.KV1), "s0", encoded=True)
    await ns.subscriptions("s0").commit("s", "7/0/0")
    before, halfway = (await ns.info("s0")).segments, 0
    for n, life in enumerate(lives()):
        old, new, tree = f"s{n}", f"s{n + 1}", DyingTree(ns.context.tree, life)
        tree.limits = TransactionLimits(operations=32)
        with suppress(Killed):
            await Namespace(ns.client, tree, ns.path, None, "x", AsyncExitStack()).rename(old, new)
            break
        if await ns.exists(old) and await ns.exists(new):
            halfway += 1
            for name in (old, new):
                for call in (ns.delete, ns.open_writer, ns.open_reader, ns.purge):
                    with pytest.raises(StreamMetadataError, match=f"stream rename {old} {new}"):
                        await call(name)
        if await ns.exists(old):
            await ns.rename(old, new, reuse_name=True)
    assert halfway >= 4
    assert [name async for name in ns.list()] == [new]
    assert ((await ns.info(new)).segments, await ns.codec(new), await ns.lag(new, "s")) == (before, Codec.KV1, 24)
    async with ns.open_writer(new) as writer:
        assert (await writer.append(b"next")).segment == 31


async def test_a_publish_refuses_two_names_of_one_stream(ns):
    await ns.create("a")
    staging = await ns.stage("sink", 0)
    drafts = []
    for payload in b"x", b"y":
        async with await staging.open_segment("a") as segment:
            await segment.append_batch([payload])
            drafts.append(await segment.finish())
    with pytest.raises(IncorrectParameterError, match="a and /a are the same stream"):
        await ns.publish_segments({"a": drafts[:1], "/a": drafts[1:]}, staging=staging)
    assert (await ns.publish_segments({"/a": drafts}, staging=staging)).streams == {"a": (1, 2)}


@pytest.mark.parametrize(
    ("limits", "names"),
    [
        (TransactionLimits(operations=24), ["a"] * 10 + list("bcdefghijk")),
        (TransactionLimits(bytes=18_000), ["a"] * 10 + ["b" * 1500] * 10),
        (TransactionLimits(bytes=45_000, path_copies=2), ["a" * 700] + ["語" * 699] * 9),
        (TransactionLimits(bytes=30_500), [f"{n:0>1000}" for n in range(21)]),
    ],
    ids=["more streams", "longer names", "names with more bytes", "a large marker"],
)
async def test_every_part_of_a_publish_fits_a_transaction(ns, limits, names):
    staging = await ns.stage("sink", 0)
    drafts = {}
    for name in names:
        await ns.create(name, exist_ok=True)
        async with await staging.open_segment(name) as segment:
            await segment.append_batch([b"x"])
            drafts.setdefault(name, []).append(await segment.finish())
    ns.context.tree.limits = limits
    published = await ns.publish_segments(drafts, PublishKey("sink", 0), staging=staging)
    assert published.streams == {name: (1, names.count(name)) for name in names}


async def test_the_segment_limit_warns_early_and_refuses_clearly(ns, monkeypatch, caplog):
    monkeypatch.setattr(segments, "MAX_SEGMENTS", 4)
    async with ns.open_writer("a", create=True, policy=WritePolicy(roll_records=1)) as writer:
        assert [(await writer.append(b"x")).segment for _ in range(6)] == [1, 2, 3, 4, 4, 4]
    assert "has 2 of at most 4 segments" in caplog.text
    with pytest.raises(SegmentLimitError, match="truncate"):
        await abandon(ns)
    staging = await ns.stage("sink", 0)
    async with await staging.open_segment("a") as segment:
        await segment.append_batch([b"x"])
        drafts = {"a": [await segment.finish()]}
    with pytest.raises(SegmentLimitError):
        await ns.publish_segments(drafts, staging=staging)
    await ns.truncate("a", "3/0/0", delete=True)
    assert (await ns.publish_segments(drafts, staging=staging)).streams == {"a": (5, 5)}
