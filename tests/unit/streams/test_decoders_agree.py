"""The decoders for Python, Fetch and Arrow give the same result for any payload and any hidden ranges."""

import random

import pytest

pytest.importorskip("pyarrow")

from bookkeeper.broker.encoding.batches import build_batch
from bookkeeper.streams.formats.columns import decode_columns, shown, split_keyed
from bookkeeper.streams.formats.keyed import MAGIC, decode_keyed, encode_keyed, stamped_from
from bookkeeper.streams.formats.records import decode_records, encode_record, encode_records
from bookkeeper.streams.formats.transcode import RecordsBuilder
from bookkeeper.streams.formats.visibility import Visibility
from tests.simulator.workloads.broker.client import decode_batches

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


def test_malformed_payloads_are_split_alike():
    for payload in PAYLOADS:
        body, record = encode_record(payload, 1, 1), decode_keyed(payload)
        kafka, arrow = fetched(body)[0], split_keyed(decode_columns([body], 0, enveloped=False).payloads)
        assert (record.key, record.value) == (kafka.key, kafka.value), payload
        assert (record.key, record.value) == (arrow.keys[0].as_py(), arrow.values[0].as_py()), payload


@pytest.mark.parametrize("ms", [0, 7, 8, 1 << 70])
def test_the_quick_filter_by_time_misses_no_record(ms):
    times = [decode_keyed(each).event_ms for each in PAYLOADS]
    for unstamped in (False, True):
        wanted = {index for index, time in enumerate(times) if (unstamped if time is None else time >= ms)}
        assert wanted <= set(stamped_from(PAYLOADS, ms, or_unstamped=unstamped))


def test_hidden_ranges_are_applied_alike():
    rng, body = random.Random(1), encode_records([b"v"] * 10, [1] * 10, 1)
    offsets = decode_columns([body], 0, enveloped=False).positions - 1
    for _ in range(100):
        bounds = tuple(sorted(rng.sample(range(-2, 13), 2 * rng.randrange(4))))
        expected = [at for at in range(10) if sum(bound <= at for bound in bounds) % 2 == 0]
        assert list(Visibility(bounds).select(decode_records(body), 0).slots) == expected
        assert list(offsets[shown(Visibility(bounds), offsets)]) == expected
        assert list(fetched(body, tuple(bound + 1 for bound in bounds))) == expected
