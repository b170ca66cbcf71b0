"""A change touches only what it names, and one that would lose or alter records needs an explicit choice."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper import (
    Codec,
    CompactionPolicy,
    KeyedRecord,
    Position,
    Replication,
    RetentionMode,
    RetentionPolicy,
    StalePositionError,
    StreamPolicy,
)
from bookkeeper.errors import ConfigurationError, IncorrectParameterError, UnsafeOperationError

YEAR = RetentionPolicy(RetentionMode.AUTO, max_age=365 * 86400)
LOOKS_DELETED = b"KV\x01\x09\x01k"
"""The encoding of a tombstone for the key `k`."""


async def write(ns, name, *segments, **options):
    for payloads in segments:
        async with ns.open_writer(name, create=True, **options) as writer:
            await writer.append_batch(payloads)


async def read(ns, name, start=None):
    async with ns.open_reader(name, start, tail=False) as reader:
        return [(record.key, record.value) async for record in reader]


# --- policies ---


async def test_set_policy_names_swapped_arguments(ns):
    with pytest.raises(IncorrectParameterError, match="the policy first"):
        await ns.set_policy("a", StreamPolicy())


@pytest.mark.parametrize("name", ["a", None])
async def test_set_policy_drops_a_stored_field_only_when_told_to(ns, name):
    await ns.create("a")
    await ns.set_policy(StreamPolicy(YEAR), name)
    replicated = StreamPolicy(replication=Replication(3, 3, 3))
    with pytest.raises(UnsafeOperationError, match=r": retention\. .*update_policy.*replace=True"):
        await ns.set_policy(replicated, name)
    assert await ns.policy(name) == StreamPolicy(YEAR)
    await ns.set_policy(replace(replicated, retention=YEAR), name)
    await ns.set_policy(replicated, name, replace=True)
    assert await ns.policy(name) == replicated


async def test_a_compaction_policy_can_be_set_again_but_does_not_replace_retention(ns):
    await ns.create("a")
    compacted = StreamPolicy(codec=Codec.KV1, compaction=CompactionPolicy())
    for _ in range(2):
        await ns.set_policy(compacted, "a")
    await ns.update_policy("a", retention=YEAR)
    with pytest.raises(UnsafeOperationError, match="retention"):
        await ns.set_policy(compacted, "a")


async def test_concurrent_updates_of_different_fields_are_all_kept(ns):
    await ns.create("a")
    changes = {"max_age": 60, "max_bytes": 1000, "ack_quorum": 3, "roll_records": 7, "offloaded_files": "keep"}
    await asyncio.gather(*(ns.update_policy("a", **{name: value}) for name, value in changes.items()))
    policy = await ns.policy("a")
    assert policy.retention == RetentionPolicy(RetentionMode.AUTO, 60, 1000)
    assert (policy.replication.ack_quorum, policy.write.roll_records, policy.offloaded_files) == (3, 7, "keep")
    await ns.update_policy("a", replication=None, max_bytes=None)
    assert await ns.policy("a") == replace(policy, replication=None, retention=RetentionPolicy(RetentionMode.AUTO, 60))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"max_ages": 5}, "no field max_ages"),
        ({"max_age": "soon"}, "max_age='soon' is invalid"),
        ({"retention": 5}, "must be a RetentionPolicy"),
        ({"max_bytes": 0}, "would delete every completed segment"),
    ],
)
async def test_a_wrong_update_changes_nothing(ns, changes, message):
    await ns.create("a")
    with pytest.raises((ConfigurationError, IncorrectParameterError), match=message):
        await ns.update_policy("a", ack_quorum=3, **changes)
    assert await ns.policy("a") == StreamPolicy()


@pytest.mark.parametrize("limit", ["max_age", "max_bytes"])
def test_a_limit_needs_a_mode(limit):
    with pytest.raises(ConfigurationError, match="needs a mode"):
        RetentionPolicy(**{limit: 1})


async def test_a_stored_limit_without_a_mode_never_starts_deleting_by_itself(ns):
    await write(ns, "a", [b"1"], [b"2"])
    stored = {"mode": "none", "max_age": None, "max_bytes": 1, "min_segments": 1, "protect_subscriptions": True}
    await ns.context.settings("a").update(lambda own: {**own, "retention": stored})
    await ns.update_policy("a", ack_quorum=3)
    with pytest.raises(ConfigurationError, match="would also apply the stored max_bytes 1"):
        await ns.update_policy("a", max_age=86400)
    await ns.maintain()
    assert await ns.count("a") == 2
    await ns.update_policy("a", mode="auto")
    await ns.maintain()
    assert await ns.count("a") == 1


# --- deletion, truncation and renaming ---


async def test_a_streams_ledger_is_deleted_only_when_told_to(ns):
    async with ns.open_writer("a", create=True) as writer:
        await writer.append(b"1")
        [segment] = (await ns.info("a")).segments
        with pytest.raises(UnsafeOperationError, match="ignore_stream=True"):
            await ns.client.delete_ledger(segment.ledger_id)
        await writer.append(b"the writer was not fenced")
    await ns.client.delete_ledger(segment.ledger_id, ignore_stream=True)
    assert [each.is_gone async for each in ns.verify("a")] == [True]


async def test_truncation_passes_a_subscriber_or_the_end_only_when_told_to(ns):
    await write(ns, "a", [b"1", b"2"], [b"3"])
    await ns.subscriptions("a").commit("billing", Position(1, 0, 1))
    await ns.truncate("a", Position(1, 0, 1))
    with pytest.raises(UnsafeOperationError, match=r"have not read: billing.*force=True"):
        await ns.truncate("a", Position(2, 0, 0))
    with pytest.raises(UnsafeOperationError, match="beyond the end"):
        await ns.truncate("a", Position(9, 0, 0))
    assert await ns.count("a") == 2
    await ns.truncate("a", Position(2, 0, 0), force=True)
    await ns.truncate("a", Position(2, 0, 0))  # a repetition hides nothing more
    assert await ns.count("a") == 1


async def test_a_rename_does_not_make_saved_positions_valid_again(ns):
    await write(ns, "a", [b"old"])
    await ns.delete("a")
    await write(ns, "b", [b"1", b"2"])
    with pytest.raises(UnsafeOperationError, match="reuse_name=True"):
        await ns.rename("b", "a")
    await ns.create("empty")
    await ns.rename("empty", "a")
    await write(ns, "a", [b"1", b"2"])
    with pytest.raises(StalePositionError):
        await read(ns, "a", str(Position(1, 0, 1)))
    await ns.delete("a")
    await ns.rename("b", "a", reuse_name=True)
    assert await ns.count("a") == 2


# --- values on keyed streams ---


async def test_no_append_turns_a_value_into_another_record(ns):
    async def items():
        yield LOOKS_DELETED

    async with ns.open_writer("a", create=True, keyed=True) as writer:
        for value in (LOOKS_DELETED, bytearray(LOOKS_DELETED), b"KV\x01\x00short"):
            for append in (writer.append, writer.append_soon, writer.append_nowait):
                with pytest.raises(IncorrectParameterError, match="key=None"):
                    await append(value)
            for append in (writer.append_batch, writer.append_many):
                with pytest.raises(IncorrectParameterError, match="key=None"):
                    await append([value])
        with pytest.raises(IncorrectParameterError):
            await writer.append_many(items())
        await writer.append(LOOKS_DELETED, key=None)
        await writer.append_batch([b"KV\x01\xffno frame", KeyedRecord(b"v", b"k").encode()])
    await write(ns, "a", [LOOKS_DELETED], encoded=True)
    assert await read(ns, "a") == [(None, LOOKS_DELETED), (None, b"KV\x01\xffno frame"), (b"k", b"v"), (b"k", None)]


async def test_a_staged_segment_refuses_such_a_value_only_for_a_keyed_stream(ns):
    await write(ns, "keyed", [b"1"], keyed=True)
    staging = await ns.stage("sink", 0)
    async with await staging.open_segment("keyed") as keyed, await staging.open_segment("plain") as plain:
        with pytest.raises(IncorrectParameterError):
            await keyed.append_batch([LOOKS_DELETED])
        await keyed.append_batch([LOOKS_DELETED], encoded=True)
        await plain.append_batch([LOOKS_DELETED])
        assert (keyed.records, plain.records) == (1, 1)


@pytest.mark.parametrize("name", ["a", None])
async def test_a_new_codec_does_not_alter_stored_values(ns, name):
    await write(ns, "a", [b"plain", LOOKS_DELETED])
    with pytest.raises(UnsafeOperationError, match="its value at 1/0/1"):
        await ns.update_policy(name, codec="kv1")
    assert await read(ns, "a") == [(None, b"plain"), (None, LOOKS_DELETED)]
    await ns.set_policy(StreamPolicy(codec=Codec.KV1), name, encoded=True)
    assert await read(ns, "a") == [(None, b"plain"), (b"k", None)]


async def test_the_codec_changes_only_after_a_plain_writer_has_left(ns):
    async with ns.open_writer("a", create=True) as writer:
        await writer.append(b"plain")
        with pytest.raises(UnsafeOperationError, match="Close that writer"):
            await ns.update_policy("a", codec="kv1")
    await ns.update_policy("a", codec="kv1")
    assert await read(ns, "a") == [(None, b"plain")]
