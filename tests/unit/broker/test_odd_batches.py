"""Valid batches that few producers send, and the responses to retries (spec broker §3.1, §4)."""

import asyncio
import random
import struct

import google_crc32c
import lz4.frame
import pytest

from bookkeeper.broker.encoding import batches, lz4_frames
from bookkeeper.streams.formats.kafka_header import LZ4
from tests.simulator.workloads.broker.client import KafkaRecord, decode_batches, encode_batch, encode_records

from .rig import batch_of, simulated
from .test_backlog import fetch_bytes

RECORDS = [KafkaRecord(b"record %d " % number * 20) for number in range(500)]
BODY = encode_records(RECORDS)
ODD_LZ4 = {
    "linked blocks": lz4.frame.compress(BODY, block_linked=True),
    "two frames": b"".join(lz4.frame.compress(part, block_linked=False) for part in (BODY[:999], BODY[999:])),
}


def assert_java_reads(fetched):
    """Java decodes only the first frame of a batch, and only if its blocks are independent."""
    assert [*decode_batches(fetched).values()] == RECORDS
    while fetched:
        end = 12 + int.from_bytes(fetched[8:12])
        body, fetched = fetched[61:end], fetched[end:]
        assert not lz4.frame.get_frame_info(body)["block_linked"]
        assert lz4.frame.decompress(body, return_bytes_read=True)[1] == len(body)


@pytest.mark.parametrize("case", ODD_LZ4)
@simulated()
async def test_any_lz4_batch_is_served_in_the_form_that_java_reads(k, case):
    await k.create()
    assert await k.produce(encode_batch(RECORDS, flags=LZ4, body=ODD_LZ4[case])) == 0
    assert_java_reads(await fetch_bytes(k))
    await k.restart()
    assert_java_reads(await fetch_bytes(k))


@pytest.mark.parametrize("case", ODD_LZ4)
@simulated()
async def test_so_is_one_that_release_0_7_0_stored_as_it_came(k, case, monkeypatch):
    await k.create()
    with monkeypatch.context() as patch:
        patch.setattr(batches, "is_portable", lambda *_: True)
        await k.produce(encode_batch(RECORDS, flags=LZ4, body=ODD_LZ4[case]))
    await k.restart()
    assert_java_reads(await fetch_bytes(k))


@pytest.mark.parametrize("option", ["store_size", "block_checksum", "content_checksum"])
@pytest.mark.parametrize("data", [b"", BODY, bytes(range(256))], ids=["empty", "two blocks", "incompressible"])
def test_one_frame_of_independent_blocks_is_portable(option, data):
    frame = lz4.frame.compress(data, block_linked=False, **{"store_size": False, option: True})
    assert lz4_frames.is_portable(frame)
    assert not any(map(lz4_frames.is_portable, (frame[:-1], frame + b"\0", frame[:7], b"")))


@simulated()
async def test_a_record_without_a_timestamp_is_exempt_from_the_limits(k):
    await k.create(message_timestamp_before_max_ms=60_000)
    undated, recent, old = (KafkaRecord(b"x", timestamp=time) for time in (-1, k.now_ms(), k.now_ms() - 3_600_000))
    assert (await k.send(undated), await k.send(undated, recent)) == (0, 1)
    assert await k.send(undated, old) == "INVALID_TIMESTAMP"


@simulated()
async def test_a_wrong_highest_timestamp_is_corrected(k):
    await k.create()
    batch = bytearray(batch_of(*(KafkaRecord(bytes(1000), timestamp=time) for time in (5, 9, 7))))
    struct.pack_into(">q", batch, 35, -1)
    struct.pack_into(">I", batch, 17, google_crc32c.value(bytes(batch[21:])))
    await k.produce(bytes(batch))
    for _ in range(2):
        fetched = await fetch_bytes(k)
        assert (int.from_bytes(fetched[35:43]), len(decode_batches(fetched))) == (9, 3)
        await k.restart()


@simulated()
async def test_a_retry_is_acknowledged_with_the_stored_time_or_with_none(k):
    async def reported_time(sequence):
        await asyncio.sleep(2)
        batch = batch_of(b"x", producer=(producer, 0, sequence))
        result = await k.client.retry(lambda: k.client.produce("t", 0, batch))
        assert result["base_offset"] == sequence
        return result["log_append_time_ms"]

    await k.create(message_timestamp_type="LogAppendTime")
    producer = await k.producer_id()
    reported = [await reported_time(sequence) for sequence in (0, 1, 0, 1)]
    assert reported == [record.timestamp for record in await k.records()] * 2
    await k.restart()
    assert await reported_time(1) == -1


@pytest.mark.parametrize("size", [0, 1, 65_536, 65_537, 300_000])
def test_our_lz4_frames_are_portable_also_with_blocks_that_do_not_shrink(size):
    data = (random.Random(1).randbytes(70_000) + b"text " * 50_000)[:size]
    frame = lz4_frames.compress(data)
    assert lz4_frames.is_portable(frame)
    assert lz4.frame.decompress(frame, return_bytes_read=True) == (data, len(frame))
