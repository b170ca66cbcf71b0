"""Compaction keeps the last record of each key at its position, and leaks no ledger (spec streams §10.7)."""

import math
import random
from contextlib import suppress
from copy import copy
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper import (
    Codec,
    CompactionPolicy,
    Compression,
    RetentionMode,
    RetentionPolicy,
    SequenceId,
    StreamPolicy,
    TxId,
    WritePolicy,
)
from bookkeeper.administration.backup.namespaces import read_namespace, write_namespace
from bookkeeper.client.cluster_clock import ClusterClock, Reading
from bookkeeper.errors import (
    BKError,
    ConfigurationError,
    IncorrectParameterError,
    LockError,
    StreamNotFoundError,
    Unsupported,
)
from bookkeeper.metadata.tree import TransactionLimits
from bookkeeper.streams.catalog import paging
from bookkeeper.streams.catalog.compaction_ledgers import unreferenced
from bookkeeper.streams.catalog.offloads import Offloaded
from bookkeeper.streams.compaction import compactor, marking, writing
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.errors import CorruptEntryError, EndOfStreamError, TruncatedError
from bookkeeper.streams.formats.keyed import KeyedRecord, is_tombstone
from bookkeeper.streams.formats.keyed_fields import MAGIC, key_of
from bookkeeper.streams.ledgers import StreamLedgers
from bookkeeper.streams.reading.seek import position_of
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.offsets import stream_offsets
from tests.support.dying_tree import DyingTree, Killed, lives
from tests.support.long_streams import data_ledgers

EAGER = CompactionPolicy(min_dirty_ratio=0, grace=0)
HOUR = 3600


@pytest.fixture
async def ns(ns, monkeypatch):
    monkeypatch.setattr(writing, "BLOCK_BYTES", 100)
    monkeypatch.setattr(paging, "PAGE_SEGMENTS", 4)
    return ns


@pytest.fixture
def advance(ns, monkeypatch):
    """Moves the cluster's clock forward by some seconds."""
    steps = []

    async def now(self, fresh=False):
        time = ns.context.runtime.wall_ms() + 1000 * sum(steps)
        return Reading(time, time, True)

    monkeypatch.setattr(ClusterClock, "read", now)
    return steps.append


def payload(letter):
    """A small letter updates its key, a capital deletes it, and `-` has no key."""
    return KeyedRecord(None if letter.isupper() else b"v", None if letter == "-" else letter.lower().encode()).encode()


async def write(ns, *segments, as_sets=False, **policy):
    policy = WritePolicy(**{"buffer_bytes": 70, **policy})
    for text in segments:
        async with ns.open_writer("a", create=True, keyed=True, policy=policy) as writer:
            await writer.append_batch([*map(payload, text)], as_sets=as_sets)


async def read(ns, name="a", **options):
    async with ns.open_reader(name, tail=False, **options) as reader:
        return [record async for record in reader]


def letters(records):
    return b"".join((each.key or b"-") if each.value else each.key.upper() for each in records).decode()


async def compact(ns, policy=EAGER, **options):
    return await (await Stream.load(ns.context, "a")).compact(policy, **options)


async def spare_ledgers(ns, name="a"):
    used = {each.stored_ledger_id for each in (await ns.info(name)).segments} if await ns.exists(name) else set()
    return set(await data_ledgers(ns.client)) - used


def last_of_each_key(records):
    last = {each.key: each for each in records}
    return [each for each in records if each.key is None or last[each.key] is each]


@pytest.mark.parametrize("seed", range(4))
async def test_every_way_of_reading_gives_the_last_record_of_each_key(ns, monkeypatch, seed):
    rng, everything = random.Random(seed), []
    monkeypatch.setattr(marking, "BITMAP_RECORDS", 12 if seed & 1 else 1000)
    ns.context.tree.limits = TransactionLimits(operations=12)
    for _ in range(3):
        texts = ("".join(rng.choices("aaabbcdefghijklABC-", k=rng.randint(1, 12))) for _ in range(2))
        await write(ns, *texts, as_sets=rng.random() < 0.3, compression=rng.choice(list(Compression)))
        everything += await read(ns, start=SequenceId(len(everything)))
        await compact(ns, memory=1 if seed & 2 else 1 << 20)
        kept = last_of_each_key(everything)
        assert await read(ns) == kept
    for record in rng.sample(everything, 10):
        later = [each for each in kept if each.position >= record.position]
        assert await read(ns, start=record.position) == await read(ns, start=SequenceId(record.sequence_id)) == later
        assert await read(ns, until=record.position) + later == kept
        assert await read(ns, start=TxId(record.txid)) == [each for each in kept if each.txid >= record.txid]
        assert await ns.count("a", record.position) == len(later)
        assert await read(ns, start=f"last:{len(later)}") == later
    assert (await ns.first("a"), await ns.last("a"), (await ns.info("a")).records) == (kept[0], kept[-1], len(kept))
    assert await stream_offsets(ns, "a") == (0, len(everything))
    assert [each.findings async for each in ns.verify("a")] == [[]] * 6
    assert not await spare_ledgers(ns)


@given(st.integers(0, 17), st.lists(st.sampled_from([0, 1, 2, 3, 128]), max_size=14))
def test_the_fast_key_parser_agrees_with_the_decoder(flags, rest):
    data, record = MAGIC + bytes([flags, *rest]), KeyedRecord(b"")
    with suppress(CorruptEntryError):
        record = KeyedRecord.decode(data)
    assert (key_of(data), is_tombstone(data)) == (record.key, record.key is not None and record.value is None)


async def test_empty_and_long_keys_count_and_malformed_records_stay(ns):
    keyed = [KeyedRecord(b"v", key).encode() for key in (b"", bytes(200), bytes(201))]
    async with ns.open_writer("a", create=True, keyed=True) as writer:
        await writer.append_batch([*keyed, keyed[1][:50], b"plain"] * 2)
    await compact(ns)
    assert [each.sequence_id for each in await read(ns)] == list(range(3, 10))


async def test_tombstones_and_replaced_ledgers_stay_for_their_periods(ns, advance):
    policy = CompactionPolicy(delete_retention=5 * HOUR, grace=2 * HOUR)
    await write(ns, "abb", "A")
    original = (await ns.info("a")).segments[0].ledger_id
    advance(100 * HOUR)
    assert HOUR < (await compact(ns, policy)).due_in <= 2 * HOUR
    await ns.maintain(orphan_grace=0)
    assert await spare_ledgers(ns) == await unreferenced(ns.context.tree, ns.context.logs.paths("a")) == {original}
    advance(3 * HOUR)
    assert (await compact(ns, policy)).deleted == (original,)
    assert letters(await read(ns)) == "bA"
    await write(ns, "c")
    await compact(ns, policy)
    assert letters(await read(ns)) == "bAc"
    advance(3 * HOUR)
    await compact(ns, policy)
    assert (letters(await read(ns)), await stream_offsets(ns, "a")) == ("bc", (0, 5))
    advance(3 * HOUR)
    assert (await compact(ns, None)).due_in == math.inf
    assert not await spare_ledgers(ns)


@pytest.mark.parametrize(
    ("segments", "start", "kept"),
    [(["ab", "A"], 0, "bA"), (["abcBA"], 0, "cA"), (["aB", "CdEfghijA", ""], 0, "dfghijA"), (["XYZbCA"], 2, "bA")],
)
async def test_the_last_record_stays_until_a_later_one_exists(ns, advance, segments, start, kept):
    await write(ns, *segments)
    await ns.truncate("a", (await read(ns))[start].position)
    for _ in range(3):
        done = await compact(ns)
        advance(30 * HOUR)
    assert letters(await read(ns)) == kept
    assert (done.bytes_read, done.due_in) == (0, math.inf)
    async with ns.open_writer("a") as writer:
        await writer.append(payload("z"))
        await writer.flush()
        await compact(ns)
    assert letters(await read(ns)) == kept[:-1] + "z"


async def test_lags_and_the_ratio_decide_when_to_compact(ns, advance):
    policy = CompactionPolicy(min_lag=2 * HOUR, max_lag=5 * HOUR, grace=0)
    await write(ns, "abcdefgh")
    assert HOUR < (await compact(ns, policy)).due_in < 3 * HOUR
    advance(3 * HOUR)
    done = await compact(ns, policy)
    assert (done.segments, done.bytes_written) == (1, 0)
    await write(ns, "a")
    assert (await compact(ns, policy)).bytes_read == 0
    advance(3 * HOUR)
    assert (await compact(ns, policy)).removed == 1


async def test_compaction_stops_at_the_slowest_subscriber_and_the_open_segment(ns):
    await write(ns, "aa", "aa")
    await ns.subscriptions("a").commit("s", (await read(ns))[2].position.next())
    async with ns.open_writer("a") as writer:
        await writer.append(payload("a"))
        assert (await compact(ns)).due_in == 0
        await ns.subscriptions("a").delete("s")
        assert (await compact(ns)).removed == 2
        await writer.roll()
        await writer.append(payload("a"))
    assert [each.sequence_id for each in await read(ns)] == [3, 4, 5]


async def test_outdated_segment_metadata_leads_to_the_current_ledger(ns):
    await write(ns, "abacde")
    history, versions = (await Stream.load(ns.context, "a")).history, []
    for text in "bd":
        versions.append((await history.segments())[0])
        await write(ns, text)
        await compact(ns)
    last = (await read(ns))[2].position
    for old in versions:
        entries = history.cursor(old).entries(old.first, tail=False)
        assert [number async for *_, stored in entries for number in stored.positions] == [3, 4, 6]
        assert (await history.cursor(old).find_record(6), await history.cursor(old).records_before(last)) == (last, 5)


async def test_a_tailing_reader_passes_emptied_segments_and_finds_the_seal(ns):
    await write(ns, "a", "bb", "b")
    async with ns.open_reader("a") as reader:
        assert letters(await reader.read(1)) == "a"
        async with ns.open_writer("a") as writer:
            await writer.append_batch([payload("b")] * 2)
            await writer.mark_end()
        await compact(ns)
        assert [each.sequence_id for each in await reader.read()] == [5]
        with pytest.raises(EndOfStreamError):
            await reader.read()


@pytest.mark.parametrize("again", [False, True])
async def test_truncation_in_a_gap_keeps_its_exact_offset(ns, again):
    await write(ns, "aaaabaaaaaacdaaa", "a")
    await compact(ns)
    history = (await Stream.load(ns.context, "a")).history
    for offset in range(1, 17):
        before = await read(ns)
        await ns.truncate("a", await position_of(history, await history.segments(), offset), delete=True)
        assert await read(ns) == [each for each in before if each.sequence_id >= offset]
        if again and offset in (2, 7):
            await write(ns, "d" if offset == 2 else "c")
            assert (await compact(ns)).segments == 2
        assert (await stream_offsets(ns, "a")).start == offset
        with pytest.raises(TruncatedError):
            await read(ns, start=SequenceId(offset - 1))
    assert not await spare_ledgers(ns)


async def test_retention_counts_the_compacted_size(ns):
    await write(ns, "a" * 50, "b" * 50, "c" * 50)
    await compact(ns)
    await ns.purge("a", RetentionPolicy(RetentionMode.AUTO, max_bytes=200))
    assert letters(await read(ns)) == "bc"
    assert not await spare_ledgers(ns)


async def test_a_purge_does_not_write_back_a_page_that_was_compacted_meanwhile(ns, monkeypatch):
    await write(ns, "a", "bc")
    await compact(ns)
    await write(ns, "b")
    delete = StreamLedgers.delete

    async def compact_first(*arguments):
        monkeypatch.setattr(StreamLedgers, "delete", delete)
        monkeypatch.setattr(paging, "PAGE_SEGMENTS", 2)  # keeps the page's name
        await compact(ns)
        return await delete(*arguments)

    monkeypatch.setattr(StreamLedgers, "delete", compact_first)
    await ns.truncate("a", DLSN(2, 0, 0), delete=True)
    assert letters(await read(ns)) == "cb"


async def test_a_crash_at_any_step_loses_no_record_and_leaks_no_ledger(ns, monkeypatch):
    monkeypatch.setattr(compactor, "PUBLISH_SEGMENTS", 1)
    for life in lives():
        await ns.delete("a", missing_ok=True)
        await write(ns, "ab", "cAc")
        kept, dying, finished = last_of_each_key(await read(ns)), copy(ns.context), False
        dying.tree = DyingTree(ns.context.tree, life)
        with suppress(Killed):
            finished = await (await Stream.load(dying, "a")).compact(EAGER)
        assert last_of_each_key(await read(ns)) == kept
        await compact(ns)
        await ns.maintain(orphan_grace=0)
        assert (await read(ns), await spare_ledgers(ns)) == (kept, set())
        if finished:
            break


async def recreate(ns):
    await ns.delete("a")
    await write(ns, "xx", "xx")


async def rename_twice(ns):
    await ns.rename("a", "b")
    await ns.rename("b", "a", reuse_name=True)


@pytest.mark.parametrize(
    ("interfere", "expected"),
    [
        (compact, "bAc"),
        (recreate, "xxxx"),
        (rename_twice, "abcAc"),
        (lambda ns: ns.truncate("a", DLSN(2, 0, 0), delete=True), "Ac"),
        (lambda ns: ns.truncate("a", DLSN(2, 0, 2), delete=True), "c"),
        (lambda ns: ns.maintain(orphan_grace=0), "abcAc"),
        (lambda ns: ns.subscriptions("a").commit("s", DLSN(1, 0, 0)), "abcAc"),
    ],
)
async def test_a_change_just_before_publication_is_respected(ns, interfere, expected):
    await write(ns, "ab", "cAc")
    pending = [interfere]

    async def in_force():
        if pending:
            await pending.pop()(ns)
        return True

    with suppress(StreamNotFoundError):
        await compact(ns, in_force=in_force)
    assert (letters(await read(ns)), await spare_ledgers(ns)) == (expected, set())


async def test_a_slow_compaction_is_not_taken_for_a_crashed_one(ns, advance, monkeypatch):
    await write(ns, "aab", "-" * 600 + "cc", buffer_bytes=4000)
    monkeypatch.setattr(compactor, "KEEP_ALIVE_SECONDS", 0)
    paused = []
    monkeypatch.setattr(compactor.Compactor, "_latest_ms", lambda self: self._earliest_ms() + 1000 * sum(paused))

    async def pause(_):
        paused.append(2400)
        advance(2400)
        assert not (await compact(ns, None)).deleted

    monkeypatch.setattr(writing, "BLOCK_BYTES", 1 << 16)
    assert (await compact(ns, pause=pause)).removed == 2


async def test_nothing_is_compacted_while_garbage_collection_is_suspended(ns, monkeypatch):
    await write(ns, "aa")
    with monkeypatch.context() as patch:
        patch.setattr(ns.client.context.driver, "gc_suspended", AsyncMock(return_value=True))
        done = await compact(ns)
    assert (done.removed, done.deleted, done.due_in) == (0, (), compactor.RETRY_SECONDS)
    assert (await compact(ns)).deleted


async def test_compactions_are_spaced_out_while_many_ledgers_wait(ns, monkeypatch):
    monkeypatch.setattr(compactor, "MAX_WAITING", 1)
    for removed in (1, 2, 0):
        await write(ns, "aa")
        assert (await compact(ns, replace(EAGER, grace=HOUR))).removed == removed


async def test_retention_during_a_compaction_does_not_abort_it(ns):
    await write(ns, "ab", "a" * 300, buffer_bytes=4000)
    await compact(ns, pause=lambda _: ns.truncate("a", DLSN(2, 0, 0), delete=True))
    assert (letters(await read(ns)), await spare_ledgers(ns)) == ("a", set())


async def test_replaced_ledgers_follow_a_rename_and_go_with_the_stream(ns):
    await write(ns, "a", "aa")
    await compact(ns, CompactionPolicy())
    async with ns.open_reader("a", exclusive=True):
        with pytest.raises(LockError):
            await ns.delete("a")
    await write(ns, "a")
    assert (await compact(ns, CompactionPolicy(), force=True)).removed == 1
    await ns.rename("a", "b")
    assert (letters(await read(ns, "b")), len(await spare_ledgers(ns, "b"))) == ("a", 3)
    await ns.delete("b")
    assert not await spare_ledgers(ns)


async def test_a_backup_within_the_grace_period_restores_the_stream(ns, bookies):
    tree = ns.context.tree
    await write(ns, "aab")
    await compact(ns, CompactionPolicy())
    await write(ns, "b")
    backup, before = await read_namespace(tree, "/ns"), await read(ns)
    await compact(ns, CompactionPolicy(), force=True)
    for node in reversed(await read_namespace(tree, "/ns")):
        await tree.delete(node.path)
    await write_namespace(tree, backup, bookies.uri)
    assert await read(ns) == before
    assert len((await compact(ns)).deleted) == 2
    assert await read(ns) == last_of_each_key(before)


async def test_a_stream_that_is_being_deleted_is_not_compacted(ns, monkeypatch):
    await write(ns, "aab")
    await ns.set_policy(StreamPolicy(codec=Codec.KV1, compaction=EAGER), "a")
    delete = StreamLedgers.delete

    async def compact_first(*arguments):
        monkeypatch.setattr(StreamLedgers, "delete", delete)
        assert not (await compact(ns)).segments
        return await delete(*arguments)

    monkeypatch.setattr(StreamLedgers, "delete", compact_first)
    await ns.delete("a")
    assert not await spare_ledgers(ns)


@pytest.mark.parametrize(("block", "left", "lost"), [(0, "cdefg", (0, 3)), (1, "abefg", (3, 5)), (2, "abcdg", (5, 7))])
async def test_a_lost_block_is_an_error_unless_it_is_skipped(ns, bookies, block, left, lost):
    await write(ns, "aabcdef")
    await compact(ns)
    await write(ns, "g")
    ledger_id = (await ns.info("a")).segments[0].stored_ledger_id
    for bookie in bookies.bookies:
        del bookie.ledger(ledger_id).entries[block]
    for use in (read, compact):
        with pytest.raises(BKError):
            await use(ns)
    async with ns.open_reader("a", tail=False, skip_lost=True) as reader:
        assert letters([record async for record in reader]) == left
        assert [each.sequence_ids for each in reader.skipped] == [range(*lost)]


async def test_maintenance_applies_the_stored_policy_and_writers_need_keys(ns):
    await write(ns, "a-a")
    assert not (await ns.maintain()).compacted
    await ns.set_policy(policy := StreamPolicy(codec=Codec.KV1, compaction=replace(EAGER, max_lag=HOUR)), "a")
    assert await ns.policy("a") == replace(policy, retention=RetentionPolicy())
    assert policy.for_writer(None).roll_age == HOUR
    assert (await ns.maintain()).compacted["a"].removed == 1
    with pytest.raises(IncorrectParameterError, match="needs a key"):
        await write(ns, "b-")
    assert letters(await read(ns)) == "-a"


async def test_a_raised_grace_period_outlives_the_policy(ns, advance):
    await write(ns, "aa")
    for policy in (replace(EAGER, grace=HOUR), replace(EAGER, grace=5 * HOUR), None):
        await ns.set_policy(StreamPolicy(codec=Codec.KV1, compaction=policy), "a", replace=True)
        assert not (await ns.compact("a")).deleted
        advance(2 * HOUR)
    assert (await ns.compact("a")).deleted


async def test_compaction_needs_a_keyed_stream_without_offloaded_segments(ns):
    policy = StreamPolicy(codec=Codec.KV1, compaction=EAGER)
    await write(ns, "aa", "aa")
    with pytest.raises(IncorrectParameterError, match="for each stream"):
        await ns.set_policy(policy)
    with pytest.raises(IncorrectParameterError, match="kv1"):
        await ns.set_policy(replace(policy, codec=Codec.RAW), "a")
    first, second = (Offloaded(each, 0, 1, 1, 2, "file", 1, "") for each in (await ns.info("a")).segments)
    await ns.context.offloads("a").add(first)
    for call in (ns.set_policy(policy, "a"), compact(ns)):
        with pytest.raises(Unsupported, match="offloaded segments"):
            await call
    await ns.truncate("a", DLSN(2, 0, 0))
    assert (await compact(ns)).removed == 1
    with pytest.raises(Unsupported, match="it is compacted"):
        await ns.context.offloads("a").add(second)


@pytest.mark.parametrize(
    "values",
    [{"grace": -1}, {"min_lag": math.nan}, {"min_dirty_ratio": 2}, {"min_lag": 2, "max_lag": 1}, {"grace": "1"}],
)
def test_invalid_policies_are_refused(values):
    with pytest.raises(ConfigurationError, match="is invalid"):
        CompactionPolicy(**values)
