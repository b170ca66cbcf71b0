"""The parsers of messages, records and SASL tokens: against kafka-python, and with damaged input."""

import random
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kafka.protocol import admin, consumer, metadata, producer, sasl

from bookkeeper import KeyedRecord
from bookkeeper.broker.access.sasl import Authentication, Users
from bookkeeper.broker.encoding import codec
from bookkeeper.broker.encoding.batches import Decompressor, build_batch, check_batch
from bookkeeper.broker.encoding.produced import ProducedBatch
from bookkeeper.broker.errors import KafkaError
from bookkeeper.broker.network.messages import KEYS, VERSIONS, find_api, subscribed_topics
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.streams.formats import transcode
from bookkeeper.streams.formats.records import decode_records
from bookkeeper.topics.admission import Admission
from bookkeeper.topics.topic import Topic
from tests.simulator.workloads.broker.client import KafkaRecord, decode_batches, encode_batch, encode_records
from tests.support.scale import scaled

CLASSES = {name: each for module in (admin, consumer, metadata, producer, sasl) for name, each in vars(module).items()}
ROUNDS = scaled(2000, 300_000)


def random_message(rng, layout, numbers=(-128, -1, 0, 1, 127), words=("", "a", "\u00fc" * 200)):
    def value(field):
        match field.kind:
            case codec.STRUCT:
                return random_message(rng, field, numbers, words)
            case codec.BOOL:
                return rng.random() < 0.5
            case codec.UUID:
                return rng.randbytes(16)
            case codec.STRING:
                return rng.choice(words)
            case codec.BYTES:
                return rng.randbytes(rng.choice([0, 3, 200]))
            case codec.RECORDS:
                return [rng.randbytes(rng.choice([1, codec.COPY_BELOW])) for _ in range(rng.randrange(3))]
        return rng.choice(numbers)

    def filled(field):
        if field.nullable and field.kind != codec.RECORDS and rng.random() < 0.2:
            return None
        return [value(field) for _ in range(rng.randrange(3))] if field.array else value(field)

    return {field.name: filled(field) for field in layout.fields}


def encoded(layout, flexible, message):
    frame = b"".join(codec.encode_frame(b"", layout, flexible, message))
    assert int.from_bytes(frame[:4]) == len(frame) - 4
    return frame[4:]


def agrees(layout, ours, theirs):
    """Compare a decoded message with kafka-python's, field by field in wire order."""
    fields = theirs._struct.array_of if hasattr(theirs._struct, "array_of") else theirs._struct
    for field, other_field in zip(layout.fields, fields.untagged_fields(theirs.version), strict=True):
        mine, other = ours[field.name], getattr(theirs, other_field.name)
        if field.kind == codec.STRUCT and mine is not None:
            for pair in zip(mine, other, strict=True):
                agrees(field, *pair)
        elif field.kind == codec.UUID:
            assert mine == other.bytes
        elif field.name != "authorized_operations":  # kafka-python makes a set of it
            assert mine == other, field.name


def mutated(rng, data):
    data = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(len(data) + 1)
        data[at : at + rng.choice([0, 1, 1, 1, 4, 999])] = rng.choice(
            [b"", b"\0", b"\xff" * 11, b"\x7f", rng.randbytes(1)]
        )
    return bytes(data)


@pytest.mark.parametrize("name", [name for name in VERSIONS if f"{name}Request" in CLASSES])
def test_every_version_agrees_with_kafka_python(name):
    rng = random.Random(name)
    for version in range(VERSIONS[name][0], VERSIONS[name][1] + 1):
        api = find_api(KEYS[name], version)
        for side, layout in (("Request", api.request), ("Response", api.response)) * scaled(2, 50):
            message = random_message(rng, layout) | ({"error_code": 0} if name == "ApiVersions" else {})
            data = encoded(layout, api.flexible, message)
            ours = codec.Decoder(data, 0, len(data), api.flexible).struct(layout)
            agrees(layout, ours, CLASSES[name + side].decode(data, version=version))
            encoder, in_steps = codec.Encoder(b"", api.flexible), {}
            list(encoder.steps(layout, message))
            list(codec.Decoder(data, 0, len(data), api.flexible).steps(layout, in_steps))
            assert (b"".join(encoder.finish())[4:], in_steps) == (data, ours)


def test_unknown_tagged_fields_are_skipped():
    api = find_api(KEYS["Heartbeat"], 4)
    data = encoded(api.request, True, {"group_id": "g"})[:-1] + b"\2\5\3abc\x80\1\0"
    assert codec.Decoder(data, 0, len(data), True).struct(api.request)["group_id"] == "g"


def test_a_damaged_request_is_decoded_or_refused():
    rng, refused = random.Random(1), 0
    for _ in range(ROUNDS):
        name = rng.choice(list(VERSIONS))
        api = find_api(KEYS[name], rng.randint(*VERSIONS[name]))
        data = mutated(rng, encoded(api.request, api.flexible, random_message(rng, api.request)))
        subscribed_topics("consumer", data)
        try:
            codec.Decoder(data + b"next request", 0, len(data), api.flexible).struct(api.request)
        except ValueError:
            refused += 1
    assert ROUNDS / 4 < refused < ROUNDS


def test_a_request_cannot_hold_more_elements_than_the_limit():
    api = find_api(KEYS["DescribeGroups"], 5)
    data = encoded(api.request, True, {"groups": [""] * (codec.MAX_ELEMENTS + 1)})
    with pytest.raises(ValueError, match="array elements"):
        codec.Decoder(data, 0, len(data), True).struct(api.request)


def to_stream_and_back(data, start, base_time, entry_bytes=100):
    entries = transcode.EntryBuilder(True, 0, 0, b"", entry_bytes).convert(data, start, 0, base_time, False)
    builder, native = transcode.RecordsBuilder(True, 1, 0), []
    for body, count in entries:
        assert not transcode.has_record_sets(body, 0, len(body))
        builder.add(b"before" + body + b"after", 6, 6 + len(body))
        stored = decode_records(body)
        assert len(stored) == count
        native += stored
    return native, list(decode_batches(build_batch(builder, 0, 0, append_time=False)).values())


optional = st.none() | st.binary(max_size=200)
times = st.integers(-transcode.MAX_TIMESTAMP + 1, transcode.MAX_TIMESTAMP - 1)
headers = st.lists(st.tuples(st.text(max_size=70), optional), max_size=3).map(tuple)


@given(st.lists(st.builds(KafkaRecord, optional, optional, times, headers), min_size=1, max_size=9))
def test_records_become_keyed_records_and_return_unchanged(records):
    data = encode_records(records)
    summary = transcode.validate(data, 0, len(records), records[0].timestamp)
    native, fetched = to_stream_and_back(data, 0, records[0].timestamp)
    assert fetched == records
    assert [KeyedRecord.decode(each.payload) for each in native] == [KeyedRecord(v, k, h, t) for v, k, t, h in records]
    assert summary.largest >= max(len(each.payload) for each in native)
    assert [each.txid for each in native] == [
        max(0, *(r.timestamp for r in records[: n + 1])) for n in range(len(native))
    ]


def test_a_damaged_batch_is_refused_or_stored_so_that_every_reader_can_read_it():
    rng, decompressor, accepted = random.Random(1), Decompressor(1 << 20), 0
    records = [KafkaRecord(b"value", b"key", 5, (("name", b"x"), ("", None))), KafkaRecord(None, None, 1)]
    for _ in range(ROUNDS):
        flags = rng.choice([0] * 8 + [1, 2, 3, 4])
        data = encode_batch(records, flags=flags, body=mutated(rng, encode_records(records)))
        with suppress(KafkaError):
            batch = ProducedBatch(mutated(rng, data) if rng.random() < 0.1 else data)
            check_batch(batch, Admission(Topic("t", "", 1, (0,))), 0, lambda: (0, 0), decompressor)
            native, fetched = to_stream_and_back(batch.records, batch.start, batch.base_time)
            assert [KeyedRecord.decode(each.payload).value for each in native] == [each.value for each in fetched]
            accepted += 1
    assert 0 < accepted < ROUNDS / 2


def test_a_damaged_entry_is_refused_or_served_as_valid_records():
    rng = random.Random(1)
    data = encode_records([KafkaRecord(b"value", b"key", 5, (("name", b"x"),))] * 2)
    [(body, _)] = transcode.EntryBuilder(True, 0, 0, b"", 999).convert(data, 0, 0, 5, False)
    for _ in range(ROUNDS):
        damaged, builder = mutated(rng, body), transcode.RecordsBuilder(True, 1, 0)
        try:
            transcode.has_record_sets(damaged + body, 0, len(damaged))
            builder.add(damaged + body, 0, len(damaged))
        except ValueError:
            continue
        if builder.count:
            assert len(decode_batches(build_batch(builder, 0, 0, append_time=False))) == builder.count


def test_no_damaged_sasl_token_authenticates(tmp_path, monkeypatch):
    monkeypatch.setattr("bookkeeper.broker.access.sasl.MIN_ITERATIONS", 1)
    (tmp_path / "users").write_text("alice=secret\n")
    rng, users = random.Random(1), Users(RealRuntime(), str(tmp_path / "users"))
    exchanges = {"PLAIN": [b"\0alice\0wrong"], "SCRAM-SHA-256": [b"n,,n=alice,r=a", b"c=biws,r=anonce,p=AAAA"]}
    for mechanism, tokens in list(exchanges.items()) * (ROUNDS // 2):
        authentication = Authentication(mechanism, users, "nonce")
        with suppress(KafkaError):
            for token in tokens:
                authentication.step(mutated(rng, token) if rng.random() < 0.7 else token)
        assert authentication.user is None
    with pytest.raises(KafkaError, match="invalid user name or password"):
        Authentication("PLAIN", users, "").step(b"\0nobody\0")
