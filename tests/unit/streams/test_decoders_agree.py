"""The decoders for Python, Fetch and Arrow give the same result for any payload and any hidden ranges."""

import random
from itertools import compress

import pytest

pytest.importorskip("pyarrow")

import numpy as np
import pyarrow as pa

from bookkeeper import KeyedRecord
from bookkeeper.broker.encoding.batches import build_batch
from bookkeeper.streams.formats.columns import HEADERS, decode_columns, join_keyed, shown, split_keyed
from bookkeeper.streams.formats.keyed import encode_keyed, is_tombstone
from bookkeeper.streams.formats.keyed_fields import MAGIC, split_payloads, timestamps_of
from bookkeeper.streams.formats.records import decode_records, encode_records
from bookkeeper.streams.formats.transcode import RecordsBuilder
from bookkeeper.streams.formats.visibility import Visibility
from bookkeeper.streams.reading.records import DecodedRecord
from tests.simulator.workloads.broker.client import decode_batches
from tests.support.keyed_payloads import expected_record, random_payload, random_record, records_of

WHOLE = [encode_keyed(b"v", key, headers, 7) for key in (None, b"key") for headers in ((), [("h", b"1")])]
PAYLOADS = [
    *(each[:end] for each in WHOLE for end in range(len(each) + 1)),
    *(MAGIC + bytes([flags]) + bytes(10) for flags in range(18)),
    *(MAGIC + b"\x01" + b"\x80" * padding + b"\0v" for padding in range(11)),
]


def fetched(body, bounds=()):
    builder = RecordsBuilder(True, 1, 0, bounds=bounds)
    assert builder.add(body, 0, len(body))
    return decode_batches(build_batch(builder, 0, 0, append_time=False))


@pytest.mark.parametrize("seed", range(3))
def test_every_reader_splits_any_payload_as_the_format_says(seed):
    rng = random.Random(seed)
    payloads = [*PAYLOADS, *(random_payload(rng) for _ in range(600))]
    expected = list(map(expected_record, payloads))
    records = [DecodedRecord(each, 0, 0, 0, 0, 0) for each in payloads]
    assert [KeyedRecord(each.value, each.key, each.headers, each.timestamp) for each in records] == expected
    assert list(map(KeyedRecord, *split_payloads(payloads))) == expected
    assert timestamps_of(payloads) == [each.event_ms for each in expected]
    assert list(map(is_tombstone, payloads)) == [each.value is None and each.key is not None for each in expected]

    body = encode_records(payloads, [1] * len(payloads), 1)
    served = [(each.key, each.value, tuple(each.headers)) for each in fetched(body).values()]
    assert served == [(each.key, each.value, each.headers) for each in expected]

    spans = split_keyed(decode_columns([body], 0, enveloped=False).payloads)
    assert records_of(spans) == expected
    regular = [each.encode() == payload for each, payload in zip(expected, payloads, strict=True)]
    assert (~spans.irregular()).tolist() == regular
    assert spans.where(np.array(regular)).array().to_pylist() == list(compress(payloads, regular))


@pytest.mark.parametrize("count", [0, 1, 2, 300])
def test_columns_are_joined_as_single_records_are_encoded(count):
    rng = random.Random(count)
    records = [random_record(rng) for _ in range(count + 1)]
    joined = join_keyed(
        values=pa.array([each.value for each in records], pa.binary())[1:],
        keys=pa.array([each.key for each in records], pa.binary())[1:],
        headers=pa.array([each.headers or rng.choice([None, ()]) for each in records], HEADERS)[1:],
        times=pa.array([each.event_ms for each in records], pa.int64())[1:],
    )
    assert joined.to_pylist() == [each.encode() for each in records[1:]]


def test_hidden_ranges_are_applied_alike():
    rng, body = random.Random(1), encode_records([b"v"] * 10, [1] * 10, 1)
    offsets = decode_columns([body], 0, enveloped=False).positions - 1
    for _ in range(100):
        bounds = tuple(sorted(rng.sample(range(-2, 13), 2 * rng.randrange(4))))
        expected = [at for at in range(10) if sum(bound <= at for bound in bounds) % 2 == 0]
        assert list(Visibility(bounds).select(decode_records(body), 0).slots) == expected
        assert list(offsets[shown(Visibility(bounds), offsets)]) == expected
        assert list(fetched(body, tuple(bound + 1 for bound in bounds))) == expected
