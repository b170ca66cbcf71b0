"""Positions after a restore and in recreated streams (spec streams §5.6)."""

import json
import pickle
from dataclasses import replace

import pytest

from bookkeeper import EARLIEST, LATEST, Position, StalePositionError, TruncatedError
from bookkeeper.metadata.stores.records.store import PERMANENT, Table
from bookkeeper.metadata.tree import Create, Delete
from bookkeeper.streams.catalog.paths import completed_name
from bookkeeper.streams.dlsn import position_text
from bookkeeper.streams.formats.segment import TAGGED, encode_segment
from tests.support.long_streams import publish_batch

FORMS = {
    "object": lambda position: position,
    "str": str,
    "repr": repr,
    "command": position_text,
    "pickle": lambda position: pickle.loads(pickle.dumps(position)),
}


async def write(ns, *segments, name="a"):
    """One segment per string, one entry per character. Returns the positions."""
    found = []
    for text in segments:
        async with ns.open_writer(name, create=True) as writer:
            found += [await writer.append(each.encode()) for each in text]
    return found


async def read(ns, start=EARLIEST, **options):
    async with ns.open_reader("a", start, tail=False, **options) as reader:
        return b"".join([record.payload async for record in reader]).decode(), reader.position


def backup(bookies):
    return [record for record in bookies.driver.store.records(Table.TREE).values() if record.session == PERMANENT]


async def restore(bookies, records):
    def replace(tx):
        tx.clear(Table.TREE)
        for record in records:
            tx.put(Table.TREE, record.key, record.data)

    bookies.driver.store.transact(replace)
    await bookies.driver.restores.skip_ids(0)


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("new", [["x"], ["x", "y"], ["xxx", "yyy", "zzz"]], ids=len)
async def test_a_position_from_lost_history_is_refused_and_others_stay_valid(ns, bookies, form, new):
    await write(ns, "ab")
    saved, (_, kept) = backup(bookies), await read(ns)
    _, kept_end = await read(ns, LATEST)
    lost = [*await write(ns, "cd", "ef"), (await read(ns))[1], (await read(ns, LATEST))[1]]
    await restore(bookies, saved)
    issued = await write(ns, *new)
    assert not set(map(str, issued)) & set(map(str, lost))
    for position in (kept, kept_end, lost[0]):
        assert (await read(ns, form(position)))[0] == "".join(new)
    for position in map(form, lost[1:]):
        with pytest.raises(StalePositionError, match="restored") as refused:
            await read(ns, position)
        assert (await read(ns, refused.value.first_available))[0] == "".join(new)
        assert (await read(ns, position, skip_truncated=True))[0] == "".join(new)
        for call in (ns.truncate("a", position), ns.count("a", position), ns.subscriptions("a").commit("s", position)):
            with pytest.raises(StalePositionError):
                await call
    for index, position in enumerate(issued):
        assert (await read(ns, form(position)))[0] == "".join(new)[index:]


async def test_a_restore_is_detected_within_the_first_entry_of_a_segment(ns, bookies):
    await write(ns, "a")
    await ns.subscriptions("a").commit("s", (await read(ns))[1])
    saved = backup(bookies)
    for _ in range(2):  # the second time, the lost segment is tagged too
        async with ns.open_writer("a") as writer:
            await writer.append_batch([b"b", b"c"])
        async with ns.open_reader("a") as reader:
            await reader.read(1)
            lost = [(await reader.read(1))[0].position.next(), reader.position]
        await ns.subscriptions("a").commit("s", lost[0])
        lost.append(await ns.subscriptions("a").get("s"))
        assert lost == [(2, 0, 1)] * 3
        await restore(bookies, saved)
        await write(ns, "xy")
        for position in lost:
            with pytest.raises(StalePositionError):
                await read(ns, str(position))
        assert (await read(ns, await ns.subscriptions("a").get("s")))[0] == "xy"
        await restore(bookies, saved)


async def test_a_reader_that_opens_before_the_new_records_does_not_skip_them(ns, bookies):
    await write(ns, "a")
    saved = backup(bookies)
    position = (await write(ns, "b", "c"))[-1].next()
    await restore(bookies, saved)
    async with ns.open_reader("a", str(position)) as reader:
        waiting = reader.read()
        await write(ns, "x")
        with pytest.raises(StalePositionError):
            await waiting


async def test_restoring_twice_tells_all_three_histories_apart(ns, bookies):
    await write(ns, "a")
    first = backup(bookies)
    await restore(bookies, first)
    [kept] = await write(ns, "b")
    second = backup(bookies)
    [lost] = await write(ns, "c")
    await restore(bookies, second)
    with pytest.raises(StalePositionError):
        await read(ns, str(lost.next()))
    await write(ns, "x", "y")
    assert (await read(ns, str(kept.next())))[0] == "xy"
    assert (await read(ns, str(lost.next()), skip_truncated=True))[0] == "xy"


@pytest.mark.parametrize("how", ["delete", "rename"])
async def test_a_position_of_an_earlier_stream_of_the_same_name_is_refused(ns, how):
    saved = []
    for life in range(3):
        await write(ns, "abc")
        for position in saved:
            with pytest.raises(StalePositionError, match="created again"):
                await read(ns, position)
            assert (await read(ns, position, skip_truncated=True))[0] == "abc"
        saved.append(str((await read(ns))[1]))
        assert (await read(ns, saved[-1]))[0] == ""
        await (ns.delete("a") if how == "delete" else ns.rename("a", f"old{life}"))


async def test_every_position_that_a_recreated_stream_returns_is_accepted(ns):
    await write(ns, "old")
    await ns.delete("a")
    async with ns.open_writer("a", create=True) as writer:
        batch = await writer.append_batch([b"a", b"b"])
        found = [*batch, batch.last, await writer.append_nowait(b"c")]
    await write(ns, "de")
    async with ns.open_reader("a", subscriber="s", tail=False) as reader:
        [record, *_] = await reader.read(4)
        await reader.ack()
    async with ns.open_reader("a", until=Position(1, 0, 1)) as bounded:
        assert len([each async for each in bounded]) == 1
    found += [
        record.position,
        pickle.loads(pickle.dumps(record)).position,
        reader.position,
        bounded.position,
        (await ns.last("a")).position,
        await ns.position_for("a", txid=2**60),
        await ns.subscriptions("a").get("s"),
        (await ns.subscriptions("a").list())["s"],
    ]
    for position in found:
        assert "@" in str(position)
        assert await ns.count("a", str(position)) == await ns.count("a", json.loads(json.dumps(position)))
    assert (await read(ns, None, subscriber="s"))[0] == "e"
    assert (await read(ns, str((await ns.truncate("a", str(found[1]))).truncated)))[0] == "bcde"


async def test_what_java_and_earlier_releases_read_has_no_tag(ns, bookies):
    assert len(str((await write(ns, "old"))[0])) == 36
    await ns.delete("a")
    [_, position] = await write(ns, "ab")
    await ns.subscriptions("a").commit("s", position)
    await ns.truncate("a", position)
    assert not [record.key for record in backup(bookies) if b"@" in record.data]


async def test_dropping_a_segment_does_not_make_its_readers_skip(ns):
    await write(ns, "a")
    writer = await ns.open_writer("a")
    position = (await writer.append_batch([b"b", b"c"])).last.next()
    await ns.subscriptions("a").commit("s", position)
    await writer.abort()
    await ns.client.delete_ledger((await ns.info("a")).segments[-1].ledger_id, ignore_stream=True)
    await ns.recover("a", drop_missing=True)
    await write(ns, "xyz")
    assert (await read(ns, None, subscriber="s"))[0] == "xyz"
    with pytest.raises(StalePositionError):
        await read(ns, str(position))


async def test_a_restored_segment_whose_entries_are_gone_does_not_make_its_subscriber_skip(ns, bookies):
    writer = await ns.open_writer("a", create=True)
    await ns.subscriptions("a").commit("s", (await writer.append_batch([b"a", b"b"])).last.next())
    ledgers = list(bookies.driver.store.records(Table.LEDGERS).values())
    await writer.abort()
    for record in ledgers:  # open again, as in the backup
        bookies.driver.store.transact(lambda tx, record=record: tx.put(Table.LEDGERS, record.key, record.data))
    await bookies.driver.restores.skip_ids(0)
    for bookie in bookies.bookies:
        bookie.ledgers.clear()
    await write(ns, "xyz")
    assert (await read(ns, None, subscriber="s"))[0] == "xyz"


async def test_purging_the_new_records_does_not_make_a_stale_position_valid(ns, bookies):
    await write(ns, "a")
    saved = backup(bookies)
    await write(ns, "b")
    lost = [(await read(ns, start))[1] for start in (EARLIEST, LATEST)]
    further = (await write(ns, "c"))[0].next()
    await restore(bookies, saved)
    await write(ns, "x")
    valid = [(await read(ns, start))[1] for start in (EARLIEST, LATEST)]
    [kept] = await write(ns, "y")
    await ns.truncate("a", kept, delete=True)
    for position in (*lost, further):
        with pytest.raises(TruncatedError, match="truncated"):
            await read(ns, str(position))
    for position in (*valid, kept, (await ns.truncate("a", kept)).truncated, await ns.position_for("a", txid=0)):
        assert (await read(ns, str(position)))[0] == "y"


async def test_a_keyed_publish_keeps_tagging_after_an_untagged_segment(ns):
    old = await write(ns, *"abcd")
    await ns.delete("a")
    await write(ns, "x", "y")
    second, path = (await ns.info("a")).segments[1], ns.context.logs.paths("a").segment(completed_name(2))
    as_java_writes = replace(second, status=second.status & ~TAGGED)
    await ns.context.tree.commit([Delete(path), Create(path, encode_segment(as_java_writes))])
    for epoch in range(2):
        await publish_batch(ns, "a", epoch)
    assert [segment.tag is not None for segment in (await ns.info("a")).segments] == [True, False, True, True]
    with pytest.raises(StalePositionError):
        await read(ns, str(old[2].next()))
