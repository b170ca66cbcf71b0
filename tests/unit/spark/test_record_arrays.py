"""Records as arrays: the same rows as from records one by one, and the same entries as the packer's."""

from __future__ import annotations

import random
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from bookkeeper.client.reads.columns import PackedRun
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.spark.pieces import EntryRun
from bookkeeper.spark.streaming.partitions import SegmentSlice
from bookkeeper.spark.streaming.records import RecordBatches
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.writing.bodies import bodies, can_encode_in_bulk
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.errors import CorruptEntryError
from bookkeeper.streams.formats.codec import Compression
from bookkeeper.streams.formats.columns import Spans, decode_columns, split_keyed
from bookkeeper.streams.formats.entry import decode_entry, encode_entry
from bookkeeper.streams.formats.keyed import KeyedRecord, encode_keyed
from bookkeeper.streams.formats.record_set import encode_set
from bookkeeper.streams.formats.records import CONTROL, LARGEST_PAYLOAD, SET, encode_record, encode_records
from bookkeeper.streams.formats.segment import TAGGED, SegmentMetadata
from tests.support.keyed_payloads import records_of

CHANCE = random.Random(20)
EVEN = [CHANCE.randbytes(100) for _ in range(90)]
UNEVEN = [CHANCE.randbytes(CHANCE.choice((0, 1, 7, 200, 3000))) for _ in range(90)]
EMPTY = [b""] * 300
URI = "distributedlog-sqlite:///no/such.db?namespace=/ns"


def slice_of(first=(0, 0), stop=None, **fields):
    segment = SegmentMetadata(ledger_id=7, number=4, **{"first_txid": 0, "start_sequence_id": 0, **fields})
    return SegmentSlice("s", segment, first, stop)


def rows(entries: Sequence[bytes], part: SegmentSlice, **options: str) -> list[dict[str, Any]]:
    """What Spark gets of these entries, all of one ledger."""
    return [row for batch in batches(entries, part, **options) for row in batch.to_pylist()]


def batches(entries, part, **options):
    parsed = StreamOptions.parse({"uri": URI, "stream": "s", **options}, streaming=True)
    offsets = np.cumsum([0, *map(len, entries)]).astype(np.int32)
    none = np.zeros(len(entries), np.int64)
    run = PackedRun(7, 0, none, none, offsets, list(map(memoryview, entries)), np.zeros((len(entries), 4), np.uint8))
    metadata = LedgerMetadata.__new__(LedgerMetadata)  # nobody looks at it here
    return RecordBatches(parsed, {7: part}).batches([EntryRun(metadata, run, {})])


def by_objects(entries, part, **options):
    """The expected rows, from the decoder of the Python reader."""
    names = StreamOptions.parse({"uri": URI, "stream": "s", **options}, streaming=True).columns
    found = []
    for entry, data in enumerate(entries):
        for slot, _, position, txid, payload in decode_entry(data).users():
            if (entry, slot) < part.first or (part.stop and part.stop <= (entry, slot)):
                continue
            txid, number = max(txid, part.segment.first_txid), part.segment.sequence_id + position - 1
            timed = txid < 1 << 60 and "txidAsTimestamp" not in options
            row = {
                "stream": "s", "segment": 4, "ledger_id": 7, "entry_id": entry, "slot": slot, "txid": txid,
                "dlsn": str(DLSN(4, entry, slot)), "sequence_id": number, "payload": payload,
                "timestamp": datetime.fromtimestamp(txid / 1000, UTC) if timed else None,
                "topic": "s", "offset": number, "value": payload, "partition": 0, "timestampType": 0,
            }  # fmt: skip
            found.append({name: row.get(name) for name in names})
    return found


@pytest.mark.parametrize("options", [{}, {"rowMode": "kafka", "includeHeaders": "true"}, {"txidAsTimestamp": "false"}])
@pytest.mark.parametrize("codec", Compression)
@pytest.mark.parametrize("payloads", [EVEN, UNEVEN, EMPTY], ids=["even", "uneven", "empty"])
@pytest.mark.parametrize("cut", [((0, 0), None), ((1, 5), (2, 60)), ((1, 80), (1, 80)), ((2, 400), None)])
def test_rows_are_those_of_records_one_by_one(
    payloads: list[bytes],
    codec: Compression,
    options: dict[str, str],
    cut: tuple[tuple[int, int], tuple[int, int] | None],
) -> None:
    txids = [[0] * len(payloads), range(1000, 1000 + len(payloads)), range(1 << 60, (1 << 60) + len(payloads))]
    entries = [encode_entry(encode_records(payloads, txids[n], 1 + n * len(payloads)), codec) for n in range(3)]
    part = slice_of(*cut, first_txid=900, start_sequence_id=5000)
    found = rows(entries, part, **options)
    assert found == by_objects(entries, part, **options)


def test_large_and_small_entries_keep_their_order() -> None:
    every = [EVEN, EVEN[:3], UNEVEN[:2], UNEVEN, [b"x"], EVEN]
    entries, position = [], 1
    for payloads in every:
        entries.append(encode_entry(encode_records(payloads, [1] * len(payloads), position)))
        position += len(payloads)
    part = slice_of()
    for bounds in ({}, {"maxBatchRows": "7"}, {"maxBatchBytes": "2000"}):
        found = rows(entries, part, **bounds)
        assert [row["payload"] for row in found] == [payload for payloads in every for payload in payloads]
        assert [row["sequence_id"] for row in found] == list(range(position - 1))
        assert found == by_objects(entries, part, **bounds)


@pytest.mark.parametrize(
    "body",
    [
        encode_records(EVEN, [1] * 90, 1) + encode_record(b"control", 1, 90, CONTROL),
        encode_record(encode_set(EVEN), 1, 1, SET),
        encode_records(EVEN[:40], [1] * 40, 1) + encode_records(EVEN[40:], [1] * 50, 60),
        encode_records(UNEVEN, [1] * 90, 1) + encode_records(EVEN, [1] * 90, 7),
    ],
    ids=["control", "set", "gap", "gap, uneven"],
)
def test_control_records_sets_and_gaps(body: bytes) -> None:
    entry = encode_entry(body)
    part = slice_of()
    assert rows([entry] * 2, part) == by_objects([entry] * 2, part)


def test_the_size_of_a_batch_counts_uncompressed_bytes() -> None:
    entries = [encode_entry(encode_record(bytes(100_000), 1, 1 + n), Compression.LZ4) for n in range(12)]
    assert [each.num_rows for each in batches(entries, slice_of(), maxBatchBytes="250k")] == [3] * 4


def test_entries_without_envelopes() -> None:
    entries = [encode_records(EVEN, [1] * 90, 1), encode_records(UNEVEN, [1] * 90, 91)]
    found = rows(entries, slice_of(version=3))
    assert [row["payload"] for row in found] == EVEN + UNEVEN


def test_corruption_is_reported_with_its_position() -> None:
    body = encode_records(UNEVEN, [1] * 90, 1)
    for damaged in (encode_entry(body[:-1]), encode_entry(body)[:-1], b"\x07" + encode_entry(body)[1:]):
        with pytest.raises(CorruptEntryError, match="stream s, segment 4, ledger 7, entry 1: "):
            rows([encode_entry(body), damaged], slice_of())


@pytest.mark.parametrize("payloads", [EVEN * 30, UNEVEN * 3, EMPTY], ids=["even", "uneven", "empty"])
@pytest.mark.parametrize("wanted", [1, 5000, 100_000, 1 << 30])
def test_a_column_becomes_entries(payloads: list[bytes], wanted: int) -> None:
    column = pa.array([b"before", *payloads, b"behind"], pa.binary())[1:-1]
    found, position = [], 8
    for body, count in bodies(column, position, wanted):
        stored = decode_entry(encode_entry(body))
        assert len(stored) == count
        assert list(stored.positions) == list(range(position, position + count))
        assert set(stored.txids) == {0}
        assert stored.flags is None
        assert count == 1 or len(body) <= 2 * wanted
        found += stored.payloads
        position += count
    assert found == payloads


def test_few_bytes_and_too_large_records_go_another_way() -> None:
    assert not can_encode_in_bulk(pa.array([b"x" * 100], pa.binary()))
    assert not can_encode_in_bulk(pa.array([b"x" * 100_000, bytes(LARGEST_PAYLOAD + 1)], pa.binary()))
    assert can_encode_in_bulk(pa.array([b"x" * 100_000, bytes(LARGEST_PAYLOAD)], pa.binary()))


def spans(payloads: list[bytes]) -> Spans:
    return decode_columns([encode_record(each, 1, 1) for each in payloads], 0, enveloped=False).payloads


WHOLE = encode_record(b"abc", 1, 1)


@pytest.mark.parametrize("body", [b"", WHOLE[:-1], WHOLE + b"x", WHOLE[:16] + b"\xff\xff\xff\xec", WHOLE[:20]])
@pytest.mark.parametrize("after", [[], [b"abc"], [WHOLE]])
def test_a_record_never_extends_into_the_next_entry(body, after):
    with pytest.raises(CorruptEntryError):
        decode_columns([WHOLE, body, *after], 0, enveloped=False)


@pytest.mark.parametrize("other", [[], [b"not framed"], [b""], [encode_keyed(b"v", None, [("h", None)])]])
def test_keyed_columns_match_keyed_records(other):
    rng = random.Random(1)
    values, keys = (rng.choices([None, b"", b"x", bytes(200)], k=50) for _ in range(2))
    times = rng.choices([None, 0, -5, 1 << 62], k=50)
    payloads = list(map(encode_keyed, values, keys, [()] * 50, times))
    payloads[20:20] = other
    assert records_of(split_keyed(spans(payloads[1:]))) == list(map(KeyedRecord.decode, payloads[1:]))
    for damaged in b"KV\1", b"KV\1\1\5abc", b"KV\1\4abc", b"KV\1\x08x":
        assert records_of(split_keyed(spans([damaged, *payloads])))[0] == KeyedRecord(damaged)


def test_positions_carry_the_tag_of_their_segment() -> None:
    (row,) = rows([encode_entry(encode_record(b"x", 5, 1))], slice_of(status=TAGGED))
    assert row["dlsn"] == str(DLSN(4, row["entry_id"], 0).tagged(7))
