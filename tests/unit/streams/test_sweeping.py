"""Deleted streams, topics and sinks leave nothing in the store, and maintenance takes nothing that is needed."""

from dataclasses import replace

import pytest

from bookkeeper import Codec, EpochConflictError, PublishKey, StalePositionError, StreamPolicy
from bookkeeper.errors import IncorrectParameterError, ServiceUnavailable, StreamConflictError
from bookkeeper.metadata.stores.identity import RESTORING
from bookkeeper.streams.catalog import sinks as stored_sinks
from bookkeeper.streams.catalog.paths import LogPaths
from bookkeeper.streams.catalog.retired_names import is_retired
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.errors import StagingLostError
from bookkeeper.streams.formats.sink_marker import encode_marker
from bookkeeper.streams.maintenance import maintain
from bookkeeper.streams.publishing import publisher
from bookkeeper.streams.publishing.targets import extended
from bookkeeper.topics.catalog import Topics
from tests.support.interleaving import before


async def paths(ns, path="/ns"):
    listing = await ns.context.tree.children(path)
    return {path}.union(*[await paths(ns, f"{path}/{name}") for name in listing.names])


async def names(ns):
    return {each[4:] for each in await paths(ns) if "/." not in each and "<" not in each} - {""}


async def sinks(ns):
    """Return the sinks that maintenance leaves."""
    await ns.maintain()
    return [name async for name in ns.sinks()]


async def write(ns, name):
    async with ns.open_writer(name, create=True) as writer:
        return await writer.append(b"x")


async def publish(ns, sink, epoch, *streams):
    staging, drafts = await ns.stage(sink, epoch), {}
    for name in streams:
        await ns.create(name, exist_ok=True)
        async with await staging.open_segment(name) as segment:
            await segment.append_batch([b"%d" % epoch])
            drafts[name] = [await segment.finish()]
    return await ns.publish_segments(drafts, PublishKey(sink, epoch), staging=staging)


async def test_a_name_goes_with_its_last_stream(ns):
    await ns.topics.create("orders", 5)
    for name in "a", "a/b/c", "d/e/f", "d/g":
        await ns.create(name)
    await ns.topics.delete("orders")
    await ns.delete("a/b/c")
    await ns.rename("d/e/f", "h")
    assert await names(ns) == {"a", "d", "d/g", "h"}


async def test_a_deleted_topic_leaves_the_keys_that_it_found(ns):
    found = []
    for name in "first", "second", "third":
        await ns.topics.create(name, 2, replication_factor=3)
        await write(ns, f"{name}/0")
        await Topics(ns).add_partitions(name, 3)
        await ns.topics.delete(name)
        for _ in range(2):
            await ns.maintain()
        found.append({each for each in await paths(ns) if "/.receipts/" not in each})  # those expire after a day
    assert found[0] == found[1] == found[2]


async def test_a_live_topic_keeps_its_rows(ns):
    topics = Topics(ns)
    topic = await topics.create("t", replication_factor=3)
    await write(ns, "t/0")
    await topics.add_partitions("t", 2)
    await ns.maintain()
    assert (await topics.factors.read(), await topics.growths.of(topic)) == ({topic.id: 3}, [[1]])


async def test_maintenance_reports_an_incomplete_stream_but_not_one_that_was_deleted_since_the_listing(ns):
    await ns.create("incomplete")
    await ns.context.tree.delete(ns.context.logs.paths("incomplete").max_txid)
    assert [*(await maintain(ns.context, ["deleted", "incomplete"], 0)).failed] == ["incomplete"]


async def test_maintenance_clears_what_other_clients_left(ns):
    tree = ns.context.tree
    await ns.create("kept/a.1")
    await ns.set_policy(StreamPolicy(codec=Codec.KV1), "kept/a.1")
    await ns.subscriptions("planned").commit("early", DLSN(1, 0, 0))
    for path in ".offload", "nested/empty", "other/available/readonly", "inherited/.config":
        await tree.make(f"/ns/{path}")
    await tree.write("/ns/nested", (await tree.get("/ns")).data)
    await tree.create("/ns/other/LAYOUT", b"2")
    expected = await paths(ns)
    await ns.subscriptions("late/0").commit("query", DLSN(5, 0, 0))
    side = ".config/streams/x%2F0", ".retention/x%2F0.7", ".offload/x%2F0.07/1", ".config/streams/kept"
    for path in "x/y/z", "kept/b", "kept/a.1/c", *side, *(f"old-{number}" for number in range(250)):
        await tree.make(f"/ns/{path}")
    await ns.maintain()
    assert await paths(ns) == expected


async def test_an_unreadable_position_is_kept_and_does_not_stop_the_sweep(ns):
    damaged = LogPaths("/ns", "damaged").subscriber("query")
    await ns.context.tree.make(damaged)
    await ns.context.tree.write(damaged, b"\xff no position")
    await ns.subscriptions("late").commit("query", DLSN(5, 0, 0))
    await ns.maintain()
    assert await names(ns) == {"damaged"}
    assert await ns.context.tree.get(damaged, fresh=True) is not None


async def test_nothing_is_swept_while_a_backup_is_loaded(ns):
    store = ns.client.context.driver
    await store.unwrapped.restores.set_instance_id(await store.instance_id(), f"{RESTORING}digest")
    await ns.context.tree.make("/ns/a")
    await ns.maintain()
    assert await names(ns) == {"a"}


async def test_a_stream_that_is_created_during_the_sweep_keeps_its_settings(ns):
    async def create():
        await ns.create("a/b")
        await ns.set_policy(StreamPolicy(codec=Codec.KV1), "a/b")

    await ns.context.tree.make("/ns/.config/streams/a%2Fb")
    with before(ns.context.tree, "commit", create):
        await ns.maintain()
    assert await ns.codec("a/b") is Codec.KV1


@pytest.mark.parametrize("rounds", range(3))
async def test_a_position_stays_stale_while_its_name_moves_into_the_bitmap(ns, rounds):
    await write(ns, "a")
    old = str(await write(ns, "a"))
    await ns.delete("a")
    for _ in range(rounds):
        await ns.maintain()
    assert len(await paths(ns, "/ns/.retired")) == (1 if rounds == 2 else 2)
    assert not await is_retired(ns.context.tree, ns.context.logs.paths("b"))
    for _ in range(2):
        await write(ns, "a")
    with pytest.raises(StalePositionError):
        await ns.open_reader("a", old)


async def test_a_damaged_bitmap_retires_every_name(ns):
    await ns.context.tree.create("/ns/.retired", b"BR\x01?")
    assert await is_retired(ns.context.tree, ns.context.logs.paths("a"))


async def test_a_marker_goes_with_the_last_of_its_streams(ns):
    for epoch, streams in enumerate([[], ["a"], ["b/0"], []]):
        await publish(ns, "s", epoch, *streams)
        assert await sinks(ns) == ["s"]
    await ns.delete("b/0")
    await ns.rename("a", "c")
    assert await sinks(ns) == ["s"]
    with pytest.raises(EpochConflictError):
        await publish(ns, "s", 1, "c")
    await ns.collect_staged()
    await ns.delete("c")
    assert await sinks(ns) == []


async def test_a_marker_with_unknown_targets_goes_only_on_request(ns):
    await publish(ns, "s", 0, "a")
    await ns.context.tree.write("/ns/.sinks/s", encode_marker(replace(await ns.last_published("s"), targets=None)))
    await publish(ns, "s", 1, "b")
    await ns.delete("b")
    assert await sinks(ns) == ["s"]
    staging = await ns.stage("s", 2)
    await ns.delete_sink("s")
    assert (await sinks(ns), await ns.count("a")) == ([], 1)
    with pytest.raises(StagingLostError):
        await staging.open_segment("a")
    with pytest.raises(IncorrectParameterError, match="no sink s"):
        await ns.delete_sink("s")


@pytest.mark.parametrize("event", ["create", "stage", "publish"])
async def test_a_sink_that_is_used_during_its_removal_stays(ns, event):
    await publish(ns, "s", 0, "a")
    await ns.delete("a")
    events = {"create": lambda: ns.create("a"), "stage": lambda: ns.stage("s", 1)}
    with before(stored_sinks, "_delete_records", events.get(event, lambda: publish(ns, "s", 1, "b"))):
        assert await sinks(ns) == ["s"]
    with before(stored_sinks, "_delete_records", lambda: publish(ns, "s", 2, "b")), pytest.raises(StreamConflictError):
        await ns.delete_sink("s")


async def test_a_run_begins_although_maintenance_removes_its_empty_sink(ns):
    await ns.context.tree.make("/ns/.sinks/s/staging")
    with before(ns.context.tree, "commit", ns.maintain):
        await ns.stage("s", 0)
    assert await sinks(ns) == ["s"]


async def test_an_unfinished_publish_goes_with_its_streams(ns, monkeypatch):
    async def fail():
        raise ServiceUnavailable("the driver has died")

    monkeypatch.setattr(publisher, "SEGMENTS_PER_TRANSACTION", 1)
    with before(publisher.Publisher, "_publish_parts", fail), pytest.raises(ServiceUnavailable):
        await publish(ns, "s", 0, "a", "b")
    for name in "ab":
        await ns.delete(name)
    assert len((await ns.maintain()).collected.ledgers) == 2
    assert await sinks(ns) == []


async def test_only_the_first_confirmation_of_a_publish_is_pinned(ns):
    for epoch in range(2):
        for _ in range(4):
            await publish(ns, "s", epoch, "a")
        run = (await ns.last_published("s")).run.encode()
        receipts = await ns.context.tree.get_many([*await paths(ns, "/ns/.receipts")])
        assert sum(run in each.data for each in receipts) == 2


def test_many_targets_are_replaced_by_their_directories():
    assert extended(None, ["a", *(f"orders/{number}" for number in range(1000))]) == ("a", "orders")
    assert extended(None, map(str, range(1000))) is None
