"""Merging changes nothing that a reader can observe, and leaks no ledger (spec streams §10.8)."""

import random
from contextlib import suppress
from copy import copy

import pytest

from bookkeeper import (
    Codec,
    Compression,
    MergingPolicy,
    RetentionMode,
    RetentionPolicy,
    SequenceId,
    StreamPolicy,
    TxId,
    open_namespace,
)
from bookkeeper.errors import Unsupported
from bookkeeper.streams.catalog import paging
from bookkeeper.streams.catalog.namespaces import bind
from bookkeeper.streams.catalog.offloads import Offloaded
from bookkeeper.streams.compaction import writing
from bookkeeper.streams.dlsn import DLSN, position_text
from bookkeeper.streams.errors import StalePositionError, TruncatedError
from bookkeeper.streams.formats.binding import Binding, encode_binding
from bookkeeper.streams.reading.seek import position_of
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.offsets import stream_offsets
from tests.support.dying_tree import DyingTree, Killed, lives

from .test_compaction import EAGER, HOUR, advance, compact, last_of_each_key, letters, read, spare_ledgers, write

__all__ = ["advance"]

PAIRS = MergingPolicy(min_segments=2, grace=0)


@pytest.fixture
async def ns(ns, monkeypatch):
    monkeypatch.setattr(writing, "BLOCK_BYTES", 100)
    monkeypatch.setattr(paging, "PAGE_SEGMENTS", 4)
    await ns.set_policy(StreamPolicy(merging=PAIRS))
    return ns


async def shape(ns, name="a"):
    return [each.last_number - each.number + 1 for each in (await ns.info(name)).segments]


async def reuse_the_name(ns):
    """Makes the positions of the next stream `a` carry tags."""
    await write(ns, "x")
    await ns.delete("a")


def texts(records):
    return [(position_text(each.position), *each) for each in records]


@pytest.mark.parametrize("seed", range(4))
async def test_every_way_of_reading_gives_the_same_records_at_the_same_positions(ns, seed):
    rng, everything, compacts = random.Random(seed), [], seed & 1
    if seed & 2:
        await reuse_the_name(ns)
    for _ in range(4):
        some = ("".join(rng.choices("aaabbcdefghijklABC-", k=rng.randint(1, 7))) for _ in range(3))
        await write(ns, *some, as_sets=rng.random() < 0.3, compression=rng.choice(list(Compression)))
        everything += await read(ns, start=SequenceId(len(everything)))
        await compact(ns, EAGER if compacts else None)
        kept = last_of_each_key(everything) if compacts else everything
        assert texts(await read(ns)) == texts(kept)
    assert len(await shape(ns)) <= 4
    for record in rng.sample(everything, 12):
        later = [each for each in kept if each.position >= record.position]
        assert await read(ns, start=record.position) == await read(ns, start=SequenceId(record.sequence_id)) == later
        assert await read(ns, start=position_text(record.position.next())) == [r for r in later if r != record]
        assert await read(ns, until=record.position) + later == kept
        assert await read(ns, start=TxId(record.txid)) == [each for each in kept if each.txid >= record.txid]
        assert await ns.count("a", record.position) == len(later)
        assert await read(ns, start=f"last:{len(later)}") == later
    assert (await ns.first("a"), await ns.last("a"), (await ns.info("a")).records) == (kept[0], kept[-1], len(kept))
    assert await stream_offsets(ns, "a") == (0, len(everything))
    assert not [finding async for each in ns.verify("a") for finding in each.findings]
    assert not await spare_ledgers(ns)
    await ns.delete("a")
    assert not await spare_ledgers(ns)


@pytest.mark.parametrize("compacts", [False, True])
async def test_truncation_at_each_offset_is_exact_and_passes_a_reader_that_missed_nothing(ns, compacts):
    await write(ns, "abc", "da", "b", "aecb", "f")
    everything = await read(ns)
    await compact(ns, EAGER if compacts else None)
    kept, history = await read(ns), (await Stream.load(ns.context, "a")).history
    assert await shape(ns) == [4, 1]
    for offset in range(1, len(everything)):
        await ns.truncate("a", await position_of(history, await history.segments(), offset), delete=True)
        assert await stream_offsets(ns, "a") == (offset, len(everything))
        later = [each for each in kept if each.sequence_id >= offset]
        assert await read(ns) == later
        if not compacts or everything[offset].position[1:] == (0, 0):
            assert await read(ns, start=everything[offset - 1].position.next()) == later
        if everything[offset - 1] in kept:
            with pytest.raises(TruncatedError):
                await read(ns, start=everything[offset - 1].position)
    assert (await shape(ns), await spare_ledgers(ns)) == ([1], set())


async def test_a_partly_truncated_merged_segment_is_compacted(ns):
    await write(ns, "ab", "cd", "ec", "f")
    await ns.compact("a")
    await ns.truncate("a", (await read(ns))[3].position)
    await write(ns, "e")
    await compact(ns)
    assert (letters(await read(ns)), await stream_offsets(ns, "a")) == ("dcfe", (3, 8))


async def test_outdated_segment_metadata_answers_as_before(ns):
    await write(ns, "abc", "de", "fgh", "i")
    history, versions = (await Stream.load(ns.context, "a")).history, []

    async def answers(segment):
        records = [each for each in everything if segment.number <= each.segment <= segment.last_number]
        entries = history.cursor(segment).entries(segment.first, tail=False)
        return (
            [(member.number, entry, *each) async for member, entry, visible, _ in entries for each in visible],
            [await history.cursor(segment).records_before(each.position) for each in everything],
            [await history.cursor(segment).stored_before(each.position) for each in everything],
            [await history.cursor(segment).find_record(number + 1) for number in range(len(records))],
            [await history.cursor(segment).find_stored(number) for number in range(len(records))],
            await history.cursor(segment).find_txid(records[-1].txid),
            await history.is_listed(segment),
        )

    everything = await read(ns)
    for _ in range(4):
        versions += [(each, await answers(each)) for each in await history.segments() if each.number < 5]
        await ns.compact("a")
        await write(ns, "j", "k")
    assert (await shape(ns))[0] > 4
    for segment, expected in versions:
        assert await answers(segment) == expected


async def test_a_subscriber_and_a_tailing_reader_continue_across_merges(ns):
    await write(ns, "abc", "de", "fg", "h")
    async with ns.open_reader("a") as tailing:
        async with ns.open_reader("a", subscriber="s") as subscriber:
            await subscriber.ack((await subscriber.read(4))[-1])
        got = await tailing.read(1)
        await ns.compact("a")
        await write(ns, "i", "j")
        await ns.compact("a")
        while len(got) < 10:
            got += await tailing.read()
    assert letters(got) == "abcdefghij"
    assert letters(await read(ns, subscriber="s")) == "efghij"


async def test_a_position_of_an_earlier_stream_stays_invalid_inside_a_merged_segment(ns):
    await reuse_the_name(ns)
    await write(ns, "a", "bc", "d")
    stale = (await read(ns))[2].position
    await ns.delete("a")
    await write(ns, "a", "bc", "d", "e")
    await ns.compact("a")
    with pytest.raises(StalePositionError):
        await read(ns, start=stale)


async def test_retention_waits_for_the_newest_member_and_for_subscribers(ns, advance):
    await write(ns, "a", "b", "c", "d")
    await ns.compact("a")
    await ns.subscriptions("a").commit("s", DLSN(3, 0, 0))
    advance(2 * HOUR)
    assert not (await ns.purge("a", RetentionPolicy(RetentionMode.AUTO, HOUR, min_segments=1))).deleted
    await ns.subscriptions("a").delete("s")
    assert not (await ns.purge("a", RetentionPolicy(RetentionMode.AUTO, HOUR, min_segments=2))).deleted
    await ns.purge("a", RetentionPolicy(RetentionMode.AUTO, HOUR, min_segments=1))
    assert (letters(await read(ns, start=DLSN(4, 0, 0))), await shape(ns), await spare_ledgers(ns)) == ("d", [1], set())


async def test_replaced_ledgers_stay_for_the_grace_period_so_that_a_backup_restores(ns, advance):
    await write(ns, "a", "b", "c")
    await ns.set_policy(StreamPolicy(codec=Codec.KV1, merging=MergingPolicy(min_segments=2, grace=2 * HOUR)), "a")
    originals = {each.ledger_id for each in (await ns.info("a")).segments[:2]}
    assert (await ns.maintain(orphan_grace=0)).compacted["a"].merged == 2
    advance(HOUR)
    await ns.maintain(orphan_grace=0)
    assert await spare_ledgers(ns) == originals
    advance(2 * HOUR)
    await ns.maintain(orphan_grace=0)
    assert (letters(await read(ns)), await spare_ledgers(ns)) == ("abc", set())


async def test_a_lost_merged_ledger_is_reported_with_its_whole_range(ns):
    await write(ns, "ab", "c", "de", "f")
    await ns.compact("a")
    await ns.client.delete_ledger((await ns.info("a")).segments[0].stored_ledger_id, ignore_stream=True)
    with pytest.raises(TruncatedError, match="was removed before it was read"):
        await read(ns)
    async with ns.open_reader("a", DLSN(2, 0, 0), tail=False, skip_lost=True) as reader:
        assert letters([each async for each in reader]) == "f"
        assert [(each.start, each.end, each.sequence_ids) for each in reader.skipped] == [
            ((2, 0, 0), (4, 0, 0), range(2, 5))
        ]


async def test_a_missing_ledger_does_not_keep_other_segments_from_merging(ns):
    await write(ns, *"abcdef")
    await ns.client.delete_ledger((await ns.info("a")).segments[2].ledger_id, ignore_stream=True)
    await ns.compact("a")
    assert await shape(ns) == [2, 1, 2, 1]


async def test_a_merge_that_dies_at_any_step_loses_and_leaks_nothing(ns):
    for life in lives():
        if await ns.exists("a"):
            await ns.delete("a")
        await write(ns, "ab", "c", "de", "f")
        before, finished, dying = await read(ns), None, copy(ns.context)
        dying.tree = DyingTree(ns.context.tree, life)
        with suppress(Killed):
            finished = await (await Stream.load(dying, "a")).compact(None)
        assert await read(ns) == before
        for _ in range(2):
            await ns.maintain(orphan_grace=0)
        assert (await read(ns), await shape(ns), await spare_ledgers(ns)) == (before, [3, 1], set())
        if finished:
            break


@pytest.mark.parametrize(
    ("interfere", "expected", "members"),
    [
        (lambda ns: ns.compact("a"), "abcaef", [3, 1]),
        (compact, "bcaef", [3, 1]),
        (lambda ns: ns.truncate("a", DLSN(2, 0, 0), delete=True), "caef", [1, 1, 1]),
        (lambda ns: ns.truncate("a", DLSN(1, 0, 1)), "bcaef", [1, 1, 1, 1]),
        (lambda ns: ns.set_policy(StreamPolicy(), replace=True), "abcaef", [1, 1, 1, 1]),
    ],
)
async def test_a_merge_gives_way_to_a_concurrent_change(ns, interfere, expected, members):
    await write(ns, "ab", "c", "ae", "f")
    steps = [interfere]

    async def pause(_):
        if steps and await spare_ledgers(ns):
            await steps.pop()(ns)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bookkeeper.streams.compaction.source.STEP_RECORDS", 1)
        assert (await compact(ns, None, pause=pause)).merged == 0
    assert (steps, letters(await read(ns)), await shape(ns), await spare_ledgers(ns)) == ([], expected, members, set())


async def test_by_default_only_a_compacted_stream_merges(ns):
    await ns.set_policy(StreamPolicy(), replace=True)
    await write(ns, *(f"{letter}z" for letter in "abcdefghij"))
    assert (await ns.compact("a")).merged == 0
    await compact(ns)
    assert (letters(await read(ns)), await shape(ns)) == ("abcdefghijz", [9, 1])


async def test_an_existing_namespace_merges_only_once_that_is_enabled(bookies):
    client = await bookies.connect()
    await bind(client.context.driver.tree, "/old", encode_binding(Binding.to(bookies.uri)))
    async with open_namespace("/old", client=client, create=True) as ns:
        await ns.set_policy(StreamPolicy(merging=PAIRS))
        await write(ns, *"abc")
        await ns.maintain()
        assert await shape(ns) == [1, 1, 1]
        await ns.enable_merging()
        await ns.set_policy(await ns.policy())
        await ns.maintain()
        assert await shape(ns) == [2, 1]


async def test_a_stream_is_either_merged_or_offloaded(ns):
    await write(ns, *"abc")
    await ns.context.offloads("a").add(Offloaded((await ns.info("a")).segments[0], 0, 1, 1, 1, "file:///a", 1, ""))
    assert (await ns.compact("a")).merged == 0
    await ns.context.offloads("a").clear()
    assert (await ns.compact("a")).merged == 2
    with pytest.raises(Unsupported, match="compacted or merged"):
        await ns.context.offloads("a").add(Offloaded((await ns.info("a")).segments[1], 2, 1, 1, 1, "file:///b", 1, ""))


async def test_a_long_merged_stream_is_read_by_windows_renamed_and_written_on(ns, monkeypatch):
    monkeypatch.setattr("bookkeeper.streams.segments.named.NamedSegments.label", lambda *_: b"")  # keeps them tiny
    await ns.set_policy(StreamPolicy(merging=MergingPolicy(400, 2, 0)))
    await write(ns, *"abcdefghij" * 30)
    before = await read(ns)
    await ns.set_policy(StreamPolicy(merging=MergingPolicy(700, 2, 0)))
    await ns.compact("a")
    assert 32 < len(await shape(ns)) < 100
    await ns.rename("a", "b")
    await ns.rename("b", "a", reuse_name=True)
    await write(ns, "z")
    for record in before[::37]:
        assert (await read(ns, start=SequenceId(record.sequence_id)))[:-1] == before[record.sequence_id :]
