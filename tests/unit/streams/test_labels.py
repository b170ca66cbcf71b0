"""The place of a segment's label, and the ensembles that a restore derives (spec streams §5.7)."""

import random

import pytest

from bookkeeper import WritePolicy
from bookkeeper.protocol.availability import decode_availability, encode_availability
from bookkeeper.protocol.frames import DEFAULT_MAX_FRAME_SIZE
from bookkeeper.restoring.layout import as_bits, find_ensembles
from bookkeeper.streams.formats.codec import Compression
from bookkeeper.streams.formats.entry import decode_entry, open_entry
from bookkeeper.streams.formats.label import decode_label
from bookkeeper.streams.formats.records import LARGEST_PAYLOAD
from bookkeeper.streams.writing.packing import EntryPacker, LargeRecord
from bookkeeper.topics.configs import LARGEST_RECORD


@pytest.mark.parametrize("compression", Compression)
async def test_the_label_ends_the_first_entry_and_recovery_skips_it(ns, compression):
    writer = await ns.open_writer("a", create=True, policy=WritePolicy(compression=compression))
    assert list(await writer.append_batch([b"x", b"y"])) == [(1, 0, 0), (1, 0, 1)]
    await writer.abort()
    await ns.recover("a")
    [segment] = (await ns.info("a")).segments
    assert (segment.records, segment.last_entry, segment.last_slot) == (2, 0, 1)
    async with await ns.context.ledgers.open(segment.ledger_id) as ledger:
        record = decode_entry((await ledger.read_entry(0)).data)[-1]
    assert decode_label(record, segment.ledger_id).streams[0].name == "a"
    assert decode_label(record, segment.ledger_id + 1) is None


@pytest.mark.parametrize(("label_bytes", "entry"), [(8000, 0), (9000, 1)])
def test_a_label_that_does_not_fit_beside_the_largest_record_precedes_it(label_bytes, entry):
    packer = EntryPacker(1, WritePolicy(), 0)
    packer.label = label = b"L" * label_bytes
    entries, [run] = packer.add([bytes(LARGEST_PAYLOAD)], [1])
    assert run.first == (1, entry, 0)
    assert decode_entry(entries[0].payload)[-1].payload == label
    assert all(len(open_entry(each.payload)) <= 1 << 20 for each in entries), "the limit of release 0.2.0"


@pytest.mark.parametrize("size", [LARGEST_PAYLOAD + 1, LARGEST_RECORD])
def test_a_large_record_of_a_topic_keeps_the_first_position(size):
    packer, rng = EntryPacker(1, WritePolicy(), 0), random.Random(0)
    packer.label = label = rng.randbytes(170_000)
    [entry] = packer.add_encoded(LargeRecord(payload := rng.randbytes(size), 1, Compression.LZ4))
    assert packer.last == (1, 0, 0)
    assert [each.payload for each in decode_entry(entry.payload)] == [payload, label]
    assert len(entry.payload) < DEFAULT_MAX_FRAME_SIZE - 1000


def test_derived_ensembles_name_every_surviving_replica_in_few_fragments():
    for rng in map(random.Random, range(100)):
        size = rng.randint(2, 5)
        quorum, first, held = rng.randint(2, size), [*"abcde"[:size]], {}
        ensemble, changes = first.copy(), dict(zip(rng.sample(range(100), 3), "xyz", strict=True))
        for entry in range(100):
            if entry in changes:
                ensemble[rng.randrange(size)] = changes[entry]
            for index in range(quorum):
                held.setdefault(ensemble[(entry + index) % size], []).append(entry)
        del held[rng.choice([*held])]
        bits = {bookie: as_bits(decode_availability(encode_availability(ids))) for bookie, ids in held.items()}
        ensembles, incomplete = find_ensembles(bits, first, quorum, 100)
        assert len(ensembles) <= 8
        for entry in range(100):
            members = ensembles[max(start for start in ensembles if start <= entry)]
            named = {members[(entry + index) % size] for index in range(quorum)}
            holders = {bookie for bookie, ids in held.items() if entry in ids}
            assert holders <= named <= holders | incomplete


@pytest.mark.parametrize(
    ("first", "quorum", "held", "expected"),
    [
        ("a1 b1", 2, {"a1": 0b11, "a2": 0b11, "c1": 0b11}, ({0: ("a1", "c1")}, set())),
        ("a1 b1", 2, {"a1": 0b11, "a2": 0b11}, ({0: ("a1", "b1")}, {"b1"})),
        ("b1 a1", 2, {"a2": 0b11}, ({0: ("b1", "a2")}, {"b1"})),
        ("a1 a2", 2, {"a1": 0b11, "a3": 0b11}, ({0: ("a1", "a3")}, set())),
        ("a1 b1", 1, {"a1": 0b01, "a2": 0b10}, ({0: ("a1", "b1"), 1: ("a1", "a2")}, set())),
    ],
)
def test_a_machine_gets_a_further_member_only_for_a_last_replica(first, quorum, held, expected):
    assert find_ensembles(held, first.split(), quorum, 2, lambda bookie: bookie[0]) == expected
