"""The batch codec against the single-message codecs, which use `struct` for v2 and protobuf for v3."""

from __future__ import annotations

import struct
from dataclasses import replace
from itertools import groupby, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.errors import ProtocolError
from bookkeeper.protocol import codec, v2, v3
from bookkeeper.protocol.batches import AddBatch, ReadBatch
from bookkeeper.protocol.digest import digest_for
from bookkeeper.protocol.frames import FrameSplitter
from bookkeeper.protocol.messages import V2, V3, AddRequest, AddResponse, Flags, ReadRequest, ReadResponse, Status
from bookkeeper.types import DigestType
from tests.support.batches import messages_of, without_priority
from tests.support.wire import recorded, v2_responses, v3_responses

from .vectors import ENTRY, KEY, LEDGER, bytes_of

SINGLE = {V2: v2, V3: v3}
IDS = st.sampled_from([0, 2**63 - 1, *(2**bits + d for bits in (*range(7, 63, 7), 62) for d in (-1, 0))])
PAYLOADS = st.binary(max_size=8) | (st.integers(30, 130) | st.sampled_from([4095, 4096, 16_384])).map(bytes)
FLAGS = st.sampled_from([0, 0, 0, 2, 4, 6])


@pytest.fixture(scope="module", params=["v2", "v3", *([] if codec.COMPILED else ["v3 interpreted loops"])])
def version(request):
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "v3 interpreted loops":
            patch.setattr(codec, "COMPILED", True)
        yield V2 if request.param == "v2" else V3


def add(version, ledger_id, entry_id, payload=b"", key=KEY, flags=0, write_flags=0, txn_id=1):
    entry = struct.pack(">qqq", ledger_id, entry_id, entry_id - 1) + payload
    if version == V2:
        return AddRequest(ledger_id, entry_id, entry, key, flags)
    return AddRequest(ledger_id, entry_id, entry, key, flags, write_flags, txn_id=txn_id, version=V3)


def bodies_of(requests):
    return [SINGLE[request.version].encode_request(request)[4:] for request in requests]


def batches_of(decode, bodies):
    at = 0
    while at < len(bodies):
        batch = decode(bodies, at, len(bodies) + 5)
        at += len(batch)
        yield batch


KEYS = st.sampled_from([KEY, bytes(20)])
TXN_IDS = IDS | st.sampled_from([2**63, 2**64 - 1])


@given(
    rows=st.lists(st.tuples(IDS, IDS, PAYLOADS, KEYS, FLAGS, st.integers(0, 1), TXN_IDS), max_size=8),
    status=st.sampled_from(Status),
)
def test_uneven_adds_are_batched_by_flags_and_answered_in_order(version, rows, status):
    adds = [add(version, *row) for row in rows]
    batches = list(batches_of(codec.decode_adds, bodies_of(adds)))
    assert [*map(messages_of, batches)] == [[*same] for _, same in groupby(adds, lambda a: (a.flags, a.write_flags))]
    assert b"".join(codec.encode_add_responses(batch, status) for batch in batches) == b"".join(
        SINGLE[version].encode_response(AddResponse(status, a.ledger_id, a.entry_id, txn_id=a.txn_id)) for a in adds
    )


def test_an_add_batch_ends_at_anything_else(version):
    good = add(version, 7, 5)
    malformed = [add(version, -1, 5), add(version, 7, -1), replace(good, entry=good.entry[:23])]
    if version == V3:
        malformed += [replace(good, ledger_id=8), replace(good, entry_id=6)]
    assert [AddBatch.of(request) for request in malformed] == [None] * len(malformed)
    other_versions = ["01010000 K E", "03010000 K E", "0a06 0802 1002 1801 aa0646 08b424 1005 1a14 K 2229 E"]
    others = [*bodies_of([*malformed, ReadRequest(7, 5, version=version)]), *map(bytes_of, other_versions)]
    (body,) = bodies_of([good])
    for other in (*others, b"", b"\xff\xff"):
        bodies = [body, body, other, body]
        assert messages_of(codec.decode_adds(bodies, 0, 4)) == [good, good]
        assert codec.decode_adds(bodies, 2, 4) is None
        assert messages_of(codec.decode_adds(bodies, 3, 4)) == [good]
    assert len(codec.decode_adds([body] * 5, 1, 3)) == 2
    assert len(codec.decode_adds(bodies_of([good, add(V2 + V3 - version, 7, 6)]), 0, 2)) == 1


@pytest.mark.usefixtures("version")
@pytest.mark.parametrize(
    "text",
    [
        "0a08 0803 1002 1801 2064 aa0649 a00601 08b424 1005 1a14 K 2229 E",  # flag first, as newer Java writes it
        "0a06 0803 1002 1801 aa0646 08b424 1005 1a14 K 2229 E c20c06 0a016b 120176",  # request context
        "0a07 0803 1002 188100 aa0646 08b424 1005 1a14 K 2229 E",  # overlong txn id
        "0a06 0803 1002 1801 aa0632 08b424 1005 1a00 2229 E",  # empty key
    ],
)
def test_other_legal_encodings_of_an_add_are_batched(text):
    body = bytes_of(text)
    assert messages_of(codec.decode_adds([body] * 2, 0, 2)) == [without_priority(v3.decode_request(body))] * 2


@pytest.mark.parametrize("legacy", [0, 1])
def test_a_legacy_add_is_answered_in_its_version(legacy):
    batch = AddBatch.of(AddRequest(LEDGER, 5, ENTRY, KEY, version=legacy))
    assert codec.encode_add_responses(batch) == v2.encode_response(AddResponse(0, LEDGER, 5, version=legacy))


def test_selected_rows_keep_their_columns_together():
    adds = [add(V3, n, 2 * n, bytes(n), bytes([n]) * 20, 2, 1, 2**64 - 1 - n) for n in range(4)]
    assert messages_of(codec.decode_adds(bodies_of(adds), 0, 4).select([1, 3])) == adds[1::2]
    reads = ReadBatch(7, V3, [1, 2, 3], [4, 5, 6])
    assert messages_of(reads.select(iter([0, 2]))) == messages_of(reads)[::2]
    assert messages_of(reads.part(1)) == messages_of(reads)[1:]


@given(kind=st.sampled_from(DigestType), ids=st.tuples(IDS, IDS), payload=PAYLOADS, flags=FLAGS, defer=st.booleans())
def test_the_add_encoder_matches_the_single_encoder(version, kind, ids, payload, flags, defer):
    digest, write_flags = digest_for(kind, b"pw"), int(defer and version == V3)
    entry = digest.package(*ids, ids[1] - 1, 1000, payload)
    expected = SINGLE[version].encode_request(AddRequest(*ids, entry, KEY, flags, write_flags, txn_id=2**62 | ids[1]))
    encoder = codec.AddEncoder(version, KEY, digest, flags, write_flags)
    assert encoder.encode(*ids, ids[1] - 1, 1000, payload) == expected
    assert encoder.encode_packaged(*ids, entry) == expected


def test_the_v2_add_encoder_rejects_a_key_of_another_size():
    with pytest.raises(ValueError, match="20 bytes"):
        codec.AddEncoder(V2, b"short", None)


@given(data=st.data(), cuts=st.lists(st.integers(0, 500), max_size=6))
def test_every_response_arrives_once_wherever_the_stream_is_cut(version, data, cuts):
    acks = st.builds(AddResponse, st.just(0), IDS, IDS | st.just(-1), txn_id=TXN_IDS, version=st.just(version))
    sent = data.draw(st.lists(acks, max_size=8))
    sent.insert(len(sent) // 2, data.draw(v2_responses if version == V2 else v3_responses))
    encode = SINGLE[version].encode_response
    stream, splitter = b"".join(map(encode, sent)), FrameSplitter()
    acked, others = [], []
    for start, end in pairwise([0, *sorted(cuts), None]):
        some, rest = codec.split_acks(version, splitter.feed(stream[start:end]))
        acked += messages_of(some)
        others += rest
    stored = [r for r in sent if isinstance(r, AddResponse) and not r.status and r.version == version]
    assert acked == [AddResponse(0, r.ledger_id, r.entry_id) for r in stored]
    assert others == [encode(r)[4:] for r in sent if r not in stored]


def test_a_failure_or_a_malformed_response_is_never_an_acknowledgement(version):
    texts = [
        "02010000 00000068 0000000000001234 0000000000000005",
        "02020000 00000000 0000000000001234 0000000000000005",  # a read
        "0a06 0803 1002 1801 10f803 aa0607 0800 10b424 1805",  # only the outer status fails
        "0a06 0803 1002 1801 1000 aa0608 08f803 10b424 1805",  # only the inner status fails
        "0a06 0803 1002 1801 1000",  # no message
        "0a06 0803 1002 1801 1000 aa0605 0800 10b424",  # no entry id
        "0a06 0803 1002 1801 1000 aa0606 0800 10b424 1805",  # wrong size
        "0a06 0803 1002 1801 1000 aa0608 0800 10b42400 1805",  # a stray byte
        "",
    ]
    bodies = [*map(bytes_of, texts)]
    acks, others = codec.split_acks(version, bodies)
    assert (len(acks), others) == (0, bodies)


def test_acknowledgements_before_an_oversized_frame_are_delivered(version):
    ack, splitter = SINGLE[version].encode_response(AddResponse(0, LEDGER, 5)), FrameSplitter(1000)
    acks, others = codec.split_acks(version, splitter.feed(ack * 20 + b"\xff\xff\xff\xff"))
    assert (acks.entry_ids, others) == ([5] * 20, [])
    with pytest.raises(ProtocolError):
        splitter.feed(ack)


@given(
    ledger_id=IDS,
    rows=st.lists(st.tuples(IDS, PAYLOADS), min_size=1, max_size=6),
    first_txn=st.sampled_from([0, 126, 2**14 - 2, 2**62 - 2]),
    lac=st.sampled_from([None, -1]) | IDS,
)
def test_uneven_reads_match_the_single_codec_in_both_directions(version, ledger_id, rows, first_txn, lac):
    entry_ids, entries = map(list, zip(*rows, strict=True))
    reads, responses = [], []
    for txn_id, (entry_id, entry) in enumerate(rows, first_txn):
        extra = {"txn_id": txn_id, "version": V3} if version == V3 else {}
        reads.append(ReadRequest(ledger_id, entry_id, **extra))
        responses.append(ReadResponse(0, ledger_id, entry_id, entry, lac if version == V3 else None, **extra))
    bodies = FrameSplitter().feed(codec.encode_read_requests(version, ledger_id, entry_ids, first_txn))
    assert bodies == bodies_of(reads)
    batch = codec.decode_reads(bodies, 0, 100)
    assert messages_of(batch) == reads
    frames = [*map(SINGLE[version].encode_response, responses)]
    assert codec.encode_read_responses(batch, entries, lac) == b"".join(frames)
    assert codec.encode_read_responses(batch, entries[:-1], lac) == b"".join(frames[:-1])
    results = codec.decode_read_responses(version, [b"", *(frame[4:] for frame in frames)], 1)
    assert messages_of(results, version) == responses


def test_a_read_batch_ends_at_anything_but_a_plain_read_of_its_ledger(version):
    good = ReadRequest(7, 5, version=version)
    changes = [{"entry_id": -1}, {"ledger_id": -1}, {"flags": 1, "master_key": KEY}, {"flags": Flags.HIGH_PRIORITY}]
    if version == V3:
        changes += [{"previous_lac": 0}, {"timeout_ms": 0}, {"master_key": b""}, {"txn_id": 2**63}]
    for change in changes:
        bodies = bodies_of([good, replace(good, **change), good])
        assert messages_of(codec.decode_reads(bodies, 0, 3)) == [good]
        assert codec.decode_reads(bodies, 1, 3) is None
    bodies = bodies_of([good, good, replace(good, ledger_id=8), good])
    assert [len(batch) for batch in batches_of(codec.decode_reads, bodies)] == [2, 1, 1]
    assert len(codec.decode_reads(bodies, 0, 1)) == 1


def test_read_results_end_at_anything_but_an_entry(version):
    good = ReadResponse(0, LEDGER, 5, ENTRY, version=version)
    others = [replace(good, status=Status.ENOENTRY), AddResponse(0, LEDGER, 5)]
    if version == V3:
        others += [replace(good, entry=None), replace(good, lac_update_timestamp=1)]
    for other in others:
        bodies = [SINGLE[version].encode_response(response)[4:] for response in (good, other, good)]
        assert messages_of(codec.decode_read_responses(version, bodies, 0), version) == [good]


def test_frames_recorded_from_java_are_batched(version):
    for item in recorded(version):
        if item.is_request:
            message = SINGLE[version].decode_request(item.body)
            plain = isinstance(message, ReadRequest) and not message.flags and message.entry_id >= 0
            expected = [without_priority(message)] if plain or isinstance(message, AddRequest) else []
            batch = codec.decode_adds([item.body], 0, 1) or codec.decode_reads([item.body], 0, 1)
        else:
            match SINGLE[version].decode_response(item.body):
                case AddResponse(status=0) as message:
                    expected = [AddResponse(0, message.ledger_id, message.entry_id)]
                case ReadResponse(status=0, entry=bytes(), lac_update_timestamp=None) as message:
                    expected = [message]
                case _:
                    expected = []
            batch = codec.split_acks(version, [item.body])[0] or codec.decode_read_responses(version, [item.body], 0)
        assert (messages_of(batch, version) if batch else []) == expected
